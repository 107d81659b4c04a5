"""Sends malformed input to every local socket of a running node and its processes.

The input includes random and truncated frames, wrong versions, invalid fields, foreign ids, floods
and half-open connections, both before and after HELLO. Tasks must run before and after each test,
and the node's log must have no traceback.
"""

import contextlib
import os
import pickle
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import msgpack
import psutil
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

import zray
from tests.cluster.programs import double
from tests.waiting import wait_until
from tests.wire import decode, forged
from zray.client import global_state
from zray.host.node_directory import new_process_id
from zray.net import node_sockets, tokens, unix_stream
from zray.net.direct_transport import DirectTransport
from zray.net.endpoints import LISTENER_SUFFIX
from zray.protocol import messages
from zray.protocol.codec import encode, kind_of, kinds_of, name_of
from zray.protocol.limits import (
    CHANNEL_MESSAGE_BYTES_MAX,
    HELLO_BYTES_MAX,
    PROTOCOL_VERSION,
    REPLY_BACKLOG_BYTES_MAX,
    UNNAMED_CONNECTIONS_MAX,
)
from zray.protocol.specs import TaskSpec
from zray.state import ask

pytestmark = pytest.mark.node(object_store_memory=64 << 20)
FIELDS = {kind: kind.__struct_fields__ for kind in kinds_of(messages.LocalMessage)}
# STOP and GOODBYE are excluded, because the node rightly exits or disconnects on them.
CALLS = [kind for kind in kinds_of(messages.Rpc) if kind not in (messages.Stop, messages.Goodbye)]
MAIL = [*kinds_of(messages.ToNode), messages.Ping]


class Member:
    """A process that completes the handshake and then sends arbitrary messages."""

    def __init__(self, directory: str, role: str = "driver") -> None:
        self.identity = new_process_id(directory)
        self.directory = directory
        path = os.path.join(directory, "node.sock")
        self.lifeline = unix_stream.connect(path)
        self.lifeline.socket.settimeout(10)
        details = {"log": False, "path": [], "cwd": None, "namespace": "", "entrypoint": "hostile"}
        self.lifeline.send(encode(messages.Hello(self.identity, role, os.getpid(), details)))
        welcome = self.lifeline.receive()
        assert welcome is not None
        self.welcome = decode(welcome).details
        self.calls = unix_stream.connect(path)
        self.calls.socket.settimeout(10)
        self.calls.send(encode(messages.Hello(self.identity, "calls", os.getpid(), {})))
        self.context = node_sockets.new_context()
        routing_id = tokens.routing_id(self.welcome["secret"], self.identity)
        self.peers = node_sockets.ProcessDealers(self.context, routing_id)
        self.peers.connect(self.welcome["node"], self.welcome["endpoint"])

    def mail(self, *frames_: bytes) -> None:
        self.peers.send(self.welcome["node"], frames_[0], list(frames_[1:]))

    def answered(self) -> bool:
        """Request the status after all earlier messages, and skip the replies to those."""
        self.calls.send(encode(messages.Inspect("status", {})))
        deadline = time.monotonic() + 10
        while time.monotonic() < deadline:
            reply = self.calls.receive()
            assert reply is not None, "the node has closed the connection"
            value = decode(reply).value
            if isinstance(value, dict) and "malformed_messages" in value:
                return True
        return False

    def close(self) -> None:
        self.calls.close()
        self.lifeline.close()
        self.peers.close()
        self.context.destroy(0)


@pytest.fixture(scope="module")
def node(node):
    """Return the initial status of the module's node, including its pid and directory."""
    return ask("status")


@pytest.fixture(autouse=True)
def works_before_and_after(node) -> Iterator[None]:
    process = psutil.Process(node["pid"])
    assert zray.get(double.remote(4), timeout=20) == 8
    memory = process.memory_info().rss
    yield
    assert zray.get([double.remote(i) for i in range(100)], timeout=20) == list(range(0, 200, 2))
    wait_until(
        lambda: process.memory_info().rss < memory + (200 << 20),
        10,
        what="the node's memory to come back",
    )
    text = Path(node["directory"], "node.log").read_text(errors="replace")
    assert "Traceback" not in text, text[text.index("Traceback") :][:3000]


@pytest.fixture
def member(node) -> Iterator[Member]:
    made = Member(node["directory"])
    yield made
    made.close()


def malformed() -> int:
    count: int = ask("status")["malformed_messages"]
    return count


def wait_for_one_driver() -> None:
    """Wait until the node has dropped every Member."""
    try:
        wait_until(lambda: ask("status")["drivers"] == 1)
    except AssertionError:
        raise AssertionError(f"not cleaned up: {ask('jobs')}, {ask('status')}") from None


# -- the unix socket -------------------------------------------------------------------------------


def connect(node) -> socket.socket:
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    sock.settimeout(10)
    sock.connect(os.path.join(node["directory"], "node.sock"))
    return sock


def framed(data: bytes) -> bytes:
    return struct.pack("<I", len(data)) + data


ID = b"12345678"
"""A placeholder that each test replaces with a valid process id of the node."""
STRANGE_HELLOS = [
    b"\0",
    os.urandom(300),
    framed(b""),
    framed(os.urandom(100)),
    framed(b"\xc1"),
    framed(msgpack.packb([PROTOCOL_VERSION - 1, kind_of(messages.Hello), 0, ID, "driver", 1, {}])),
    framed(forged(messages.Submit, [])),
    framed(forged(messages.Hello, ID, "driver")),
    framed(msgpack.packb({"version": 1})),
    framed(msgpack.packb(7)),
    framed(b"\x91" * 100_000),
    framed(b"\xdd\xff\xff\xff\xff"),
    *(
        framed(encode(messages.Hello(*fields)))
        for fields in [
            (b"short", "driver", 1, {}),
            ("text", "driver", 1, {}),
            (None, "driver", 1, {}),
            (ID, "king", 1, {}),
            (ID, 7, 1, {}),
            (ID, ["driver"], 1, {}),
            (ID, "worker", 1, {}),
            (ID, "calls", 1, {}),
            (ID, "driver", "1", {}),
            (ID, "driver", -1, {}),
            (ID, "driver", 1, None),
            (ID, "driver", 1, {"path": 7}),
            (ID, "driver", 1, {1: 2}),
            (ID, "driver", 1, {"cwd": [1]}),
            (ID, "driver", 1, {"path": [b"x", 1]}),
        ]
    ),
    struct.pack("<I", HELLO_BYTES_MAX + 1),
    struct.pack("<I", 0xFFFFFFFF),
    b"GET / HTTP/1.1\r\n\r\n" + b"x" * 64,
]


@pytest.mark.slow
@pytest.mark.parametrize("data", STRANGE_HELLOS, ids=range(len(STRANGE_HELLOS)))
def test_a_connection_without_a_valid_hello_is_closed_and_counted(node, data):
    before = malformed()
    with connect(node) as sock, contextlib.suppress(BrokenPipeError, ConnectionResetError):
        sock.sendall(data.replace(ID, new_process_id(node["directory"])))
        sock.shutdown(socket.SHUT_WR)
        assert sock.recv(100) == b""
    wait_until(lambda: malformed() > before)


def test_a_process_with_an_id_of_another_node_is_rejected(node):
    """Its object metadata and its messages would be routed to that other node."""
    before, own = malformed(), global_state.runtime().connection.node
    neighbour = own[:3] + bytes((own[3] ^ 1,)) + ID[:4]
    for identity in (bytes(4) + ID[:4], neighbour, own):
        for role in ("driver", "observer", "worker", "calls"):
            with connect(node) as sock:
                sock.sendall(framed(encode(messages.Hello(identity, role, os.getpid(), {}))))
                assert sock.recv(100) == b""
    assert malformed() == before + 12
    said = Path(node["directory"], "node.log").read_text(errors="replace")
    assert "HELLO with an id that is not of this node" in said


def test_a_hello_with_the_id_of_a_connected_process_is_rejected(node, member):
    before = malformed()
    for identity, role in [
        (member.identity, "driver"),
        (member.identity, "calls"),
        (global_state.runtime().connection.process, "driver"),
        (member.identity, "worker"),
    ]:
        with connect(node) as sock:
            sock.sendall(framed(encode(messages.Hello(identity, role, 1, {}))))
            assert sock.recv(100) == b""
    assert malformed() == before + 4
    assert member.answered()


HELLO_FOR_CALLS = """
import socket, sys
with socket.socket(socket.AF_UNIX) as sock:
    sock.settimeout(10)
    sock.connect(sys.argv[1])
    sock.sendall(bytes.fromhex(sys.argv[2]))
    assert sock.recv(100) == b""
"""


def test_a_process_cannot_open_the_rpc_stream_of_another_process(node):
    path = os.path.join(node["directory"], "node.sock")
    identity, before = new_process_id(node["directory"]), malformed()
    with contextlib.closing(unix_stream.connect(path)) as lifeline:
        lifeline.send(encode(messages.Hello(identity, "driver", os.getpid(), {"log": False})))
        assert lifeline.receive() is not None
        hello = framed(encode(messages.Hello(identity, "calls", os.getpid(), {})))
        subprocess.run(
            [sys.executable, "-c", HELLO_FOR_CALLS, path, hello.hex()], check=True, timeout=20
        )
        assert malformed() == before + 1


def test_half_open_connections_do_not_block_other_clients(node):
    process = psutil.Process(node["pid"])
    before = process.num_fds()
    half = [connect(node) for _ in range(UNNAMED_CONNECTIONS_MAX + 50)]
    for sock in half[::2]:
        with contextlib.suppress(BrokenPipeError, ConnectionResetError):
            sock.sendall(b"\x40\0\0\0half a message")
    assert zray.get(double.remote(3), timeout=20) == 6
    wait_until(lambda: process.num_fds() <= before + UNNAMED_CONNECTIONS_MAX + 10)
    for sock in half:
        sock.close()
    wait_until(lambda: process.num_fds() <= before + 4)


def test_descriptors_sent_to_the_node_are_closed(node, member):
    process = psutil.Process(node["pid"])
    with open(os.devnull, "rb") as file, connect(node) as sock:
        assert member.answered()
        before = process.num_fds()
        for stream in (sock, member.calls.socket, member.lifeline.socket):
            stream.sendall(struct.pack("<I", 1000))
            for _ in range(20):
                socket.send_fds(stream, [b"\x01"], [file.fileno()] * 4)
        wait_until(lambda: process.num_fds() <= before + 3)


WITHOUT_DESCRIPTORS = """
import json, os, resource, socket
import zray
from tests.waiting import wait_until
from zray import current

context = zray.init(num_cpus=1)
double = zray.remote(lambda x: 2 * x)
assert zray.get(double.remote(4), timeout=20) == 8
folder = context.address
pid = json.load(open(f"{folder}/node.json"))["pid"]
before = resource.prlimit(pid, resource.RLIMIT_NOFILE)
count = len(os.listdir(f"/proc/{pid}/fd"))
resource.prlimit(pid, resource.RLIMIT_NOFILE, (count + 3, before[1]))
half = []
for _ in range(30):
    half.append(socket.socket(socket.AF_UNIX))
    half[-1].connect(f"{folder}/node.sock")
wait_until(lambda: "ulimit" in open(f"{folder}/node.log").read())
assert zray.get(double.remote(5), timeout=20) == 10
resource.prlimit(pid, resource.RLIMIT_NOFILE, before)
for each in half:
    each.close()
connected = current.connect(folder)
connected.close()
assert zray.get(double.remote(6), timeout=20) == 12
zray.shutdown()
"""


@pytest.mark.slow
def test_a_node_that_is_out_of_descriptors_refuses_connections_and_recovers():
    # Use a fresh node: the limit is on descriptor numbers, so gaps would make it imprecise.
    done = subprocess.run(
        [sys.executable, "-c", WITHOUT_DESCRIPTORS],
        cwd=Path(__file__).parents[3],
        capture_output=True,
        text=True,
        timeout=50,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("stream", ["calls", "lifeline"])
def test_a_member_with_an_oversize_length_prefix_is_disconnected(node, member, stream):
    sock = getattr(member, stream).socket
    sock.sendall(struct.pack("<I", CHANNEL_MESSAGE_BYTES_MAX + 1) + b"x" * 1000)
    assert sock.recv(1 << 16) == b""
    wait_for_one_driver()


def test_a_large_message_right_after_hello_is_accepted(node):
    member = Member(node["directory"])
    value = os.urandom(5 * HELLO_BYTES_MAX)
    member.calls.send(encode(messages.Kv("put", ["n", b"key", value, True])))
    assert member.calls.receive() is not None
    member.calls.send(encode(messages.Kv("get", ["n", b"key"])))
    # The reply exceeds the socket buffer, and the node must not block on it.
    assert zray.get(double.remote(2), timeout=20) == 4
    reply = member.calls.receive()
    member.close()
    assert reply is not None
    assert decode(reply).value == value


@pytest.mark.slow
def test_a_member_that_never_reads_its_replies_is_disconnected(node):
    process = psutil.Process(node["pid"])
    member = Member(node["directory"])
    value = bytes(16 << 20)
    member.calls.send(encode(messages.Kv("put", ["n", b"large", value, True])))
    assert member.calls.receive() is not None
    before = malformed()
    with contextlib.suppress(BrokenPipeError, ConnectionResetError):
        for _ in range(2 * REPLY_BACKLOG_BYTES_MAX // len(value)):
            member.calls.send(encode(messages.Kv("get", ["n", b"large"])))
    wait_until(lambda: malformed() == before + 1)
    assert process.memory_info().rss < 2 * REPLY_BACKLOG_BYTES_MAX
    member.close()
    wait_for_one_driver()


# -- the node socket -----------------------------------------------------------------------------


def test_random_bytes_from_an_unauthenticated_peer_are_dropped(node, member):
    context = node_sockets.new_context()
    stranger = node_sockets.ProcessDealers(context, os.urandom(8))
    stranger.connect(b"node", ask("status") and member.welcome["endpoint"])
    for size in (0, 1, 10, 1000, 100_000):
        stranger.send(b"node", os.urandom(size), [os.urandom(size), b""])
        stranger.send(b"node", encode(messages.Submit([])))
    wait_until(lambda: malformed() >= 10)
    stranger.close()
    context.destroy(0)


def test_frames_that_do_not_match_their_header_are_counted(node, member):
    before = malformed()
    member.mail(b"")
    member.mail(os.urandom(50), b"payload")
    member.mail(encode(messages.Submit([[0, 1, 1, 0, 1, 0, 3]])))
    member.mail(encode(messages.Submit([])), b"unannounced")
    member.mail(encode(messages.Run(*[None] * len(FIELDS[messages.Run]))))
    wait_until(lambda: malformed() >= before + 5)
    assert member.answered()


def test_calls_too_short_to_have_a_kind_are_counted(node, member):
    before = malformed()
    for packed in (b"", b"\x93", b"\x93\x02"):
        member.calls.send(packed)
    wait_until(lambda: malformed() >= before + 3)
    assert member.answered()


# -- fields ----------------------------------------------------------------------------------------

BYTES = st.one_of(
    st.binary(max_size=20), st.binary(min_size=8, max_size=8), st.binary(min_size=16, max_size=16)
)
NUMBERS = st.one_of(st.integers(-5, 5), st.integers(-(1 << 63), (1 << 64) - 1))
SCALARS = st.one_of(st.none(), st.booleans(), NUMBERS, st.floats(), st.text(max_size=8), BYTES)
VALUES = st.recursive(
    SCALARS,
    lambda inner: st.one_of(
        st.lists(inner, max_size=8), st.dictionaries(st.text(max_size=5), inner, max_size=4)
    ),
    max_leaves=12,
)
OBJECTS = st.lists(st.binary(min_size=16, max_size=16), max_size=3)
RESOURCES = st.dictionaries(st.sampled_from(["CPU", "GPU", "memory", "x"]), NUMBERS, max_size=2)
ENVIRONMENT = st.dictionaries(st.sampled_from(["A", "ZRAY_JOB"]), st.text(max_size=4), max_size=2)
ROWS = st.lists(
    st.lists(
        st.one_of(NUMBERS, st.binary(min_size=8, max_size=8), st.none()), min_size=2, max_size=7
    ),
    max_size=3,
)
SPEC = st.tuples(
    st.binary(max_size=16),
    st.text(max_size=5),
    RESOURCES,
    NUMBERS,
    NUMBERS,
    st.none(),
    NUMBERS,
    ENVIRONMENT,
    NUMBERS,
).map(list)
DETAILS = st.fixed_dictionaries(
    {
        "name": st.one_of(st.none(), st.sampled_from(["same", "other"])),
        "namespace": st.just("n"),
        "class": st.text(max_size=4),
        "restarts": NUMBERS,
        "detached": st.just(False),
        "isolation": st.sampled_from(["process", "shared", "what"]),
        "env": ENVIRONMENT,
        "placement": RESOURCES,
        "resources": RESOURCES,
        "pending": NUMBERS,
        "methods": VALUES,
    }
)
NEARLY_RIGHT = {
    "objects": OBJECTS,
    "contained": OBJECTS,
    "object": OBJECTS.map(lambda ids: (ids or [b""])[0]),
    "actor": st.binary(min_size=16, max_size=16),
    "rows": ROWS,
    "batches": ROWS,
    "reports": ROWS,
    "deltas": st.lists(st.tuples(st.binary(min_size=16, max_size=16), NUMBERS), max_size=3),
    "ranges": ROWS,
    "tasks": ROWS,
    "started": ROWS,
    "spec": SPEC,
    "options": DETAILS,
    "nbytes": NUMBERS,
    "offset": NUMBERS,
    "offsets": st.lists(NUMBERS, max_size=4),
    "process": st.binary(min_size=8, max_size=8),
    "holder": st.binary(min_size=8, max_size=8),
    "worker": st.one_of(st.none(), st.binary(min_size=8, max_size=8)),
    "what": st.sampled_from(["status", "objects", "events", "tasks", "why", "no such"]),
    "op": st.sampled_from(["put", "get", "delete", "exists", "keys", "drop"]),
    "arguments": st.one_of(
        st.binary(max_size=8),
        st.lists(SCALARS, max_size=4),
        st.dictionaries(st.text(max_size=6), SCALARS, max_size=2),
    ),
    "first": NUMBERS,
    "item": NUMBERS,
    "class_no": st.integers(0, 2),
    "certain": st.booleans(),
    "name": st.text(max_size=4),
    "namespace": st.one_of(st.none(), st.text(max_size=4)),
    "function": st.binary(max_size=16),
    "code": st.binary(max_size=64),
    "outcome": st.one_of(st.none(), st.binary(min_size=1, max_size=8)),
}


def fields_of(kind: int) -> st.SearchStrategy[list]:
    return st.tuples(
        *(
            st.one_of(NEARLY_RIGHT.get(name, VALUES), NEARLY_RIGHT.get(name, VALUES), VALUES)
            for name in FIELDS[kind]
        )
    ).map(list)


UNPACKABLE = (OverflowError, ValueError, TypeError, UnicodeEncodeError)


def packable(fields: list) -> bytes | None:
    with contextlib.suppress(*UNPACKABLE):
        return forged(messages.Ping, *fields)
    return None


@contextlib.contextmanager
def sender_of_absurd_things(node) -> Iterator[Member]:
    """Yield a Member with one task class, and check that the node still answers it afterwards."""
    sender = Member(node["directory"])
    sender.calls.send(
        encode(messages.RegisterTaskSpec(0, TaskSpec(b"f", "f", {"CPU": 10000}, 1, 0)))
    )
    try:
        yield sender
        assert sender.answered()
    finally:
        sender.close()
    wait_for_one_driver()


FUZZ = settings(
    max_examples=25, deadline=None, derandomize=True, suppress_health_check=list(HealthCheck)
)


@pytest.mark.slow
@pytest.mark.parametrize("kind", CALLS, ids=name_of)
def test_fuzzed_rpc_fields_do_not_stop_the_node(node, kind):
    with sender_of_absurd_things(node) as sender:

        @FUZZ
        @given(fields_of(kind))
        def send(fields):
            with contextlib.suppress(*UNPACKABLE):
                sender.calls.send(forged(kind, *fields))

        send()


@pytest.mark.parametrize("kind", MAIL, ids=name_of)
def test_fuzzed_message_fields_do_not_stop_the_node(node, kind):
    with sender_of_absurd_things(node) as sender:

        @FUZZ
        @given(fields_of(kind), st.lists(st.binary(max_size=30), max_size=3))
        def send(fields, payloads):
            with contextlib.suppress(*UNPACKABLE):
                sender.mail(forged(kind, *fields), *payloads)

        send()


def test_a_member_cannot_free_or_replace_the_objects_of_others(node, member):
    import numpy as np

    ref = zray.put(np.full(1 << 20, 7, "u1"))
    zray.get(double.remote(ref), timeout=20)
    row = next(row for row in ask("objects") if row["bytes"] >= 1 << 20)
    identity = bytes.fromhex(row["object_id"])
    for offset in range(0, 8 << 20, 4096):
        member.calls.send(encode(messages.Free([offset])))
    member.calls.send(encode(messages.Register(identity, 0, 4096, [], member.identity)))
    member.calls.send(encode(messages.Unpinned([identity])))
    member.mail(encode(messages.RemoveRef([[identity, 5]], [identity])))
    assert member.answered()
    assert (zray.get(ref) == 7).all()
    others = [zray.put(np.full(1 << 20, 9, "u1")) for _ in range(20)]
    assert (zray.get(ref) == 7).all()
    del others


# -- the direct channels of drivers and workers --------------------------------------------------


def inboxes() -> list[str]:
    return [
        global_state.runtime().connection.process.hex(),
        *(row["worker"] for row in ask("workers")),
    ]


def test_drivers_and_workers_survive_garbage_from_a_member_on_a_direct_channel(node, member):
    directory, identity = member.directory, member.identity
    endpoint = node_sockets.ipc_endpoint(directory, identity.hex())
    ways = DirectTransport(endpoint, identity, on_backlog=lambda: None)
    ways.authorize(member.welcome["secret"], member.welcome["node"])
    kinds = kinds_of(messages.OnTransport)
    for name in inboxes():
        peer = bytes.fromhex(name)
        ways.connect(peer, node_sockets.ipc_endpoint(directory, name))
        assert ways.send(peer, b"", [])
        ways.send(peer, os.urandom(200), [b"x"])
        for kind in kinds:
            for value in (None, -1, 1 << 63, [], [[]], {}, "text", b"bytes", [[1, 2, 3]]):
                header = forged(kind, *[value] * len(FIELDS[kind]))
                ways.send(peer, header, [b"\xc1"])
        assert zray.get(double.remote(2), timeout=20) == 4
        assert ways.knows(peer)
    assert zray.get([double.remote(i) for i in range(200)], timeout=20) == list(range(0, 400, 2))
    ways.close()


def test_garbage_on_an_unauthenticated_direct_channel_is_rejected(node):
    for name in inboxes():
        path = os.path.join(node["directory"], name + ".e")
        for data in (b"", os.urandom(64), os.urandom(5000), b"\xff" + bytes(8) + b"\x7f\x03"):
            with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as sock:
                sock.connect(path)
                with contextlib.suppress(BrokenPipeError, ConnectionResetError):
                    sock.sendall(data)
                assert zray.get(double.remote(2), timeout=20) == 4


class Trap:
    """Creates a file when it is unpickled."""

    def __init__(self, path: str) -> None:
        self.path = path

    def __reduce__(self):
        return open, (self.path, "w")


def results_of(number: int, path: str) -> tuple[bytes, bytes]:
    """Return a RESULTS message for task ``number`` whose value is a Trap."""
    value = pickle.dumps(Trap(path), 5)
    header = encode(messages.Results(number, 0, 1, False, 0))
    return header, msgpack.packb([value])


@zray.remote
def wait_for(path):
    wait_until(lambda: os.path.exists(path), 20)
    return "of the task"


def framed_by_zmtp(flags: int, body: bytes) -> bytes:
    if len(body) > 255:
        return bytes((flags | 2,)) + struct.pack(">Q", len(body)) + body
    return bytes((flags, len(body))) + body


def test_results_from_an_unauthenticated_peer_are_ignored(node, tmp_path):
    """The peer runs as the same user, and knows all paths and the pending task's number."""
    runtime = global_state.runtime()
    trap, go = str(tmp_path / "trap"), str(tmp_path / "go")
    ref = wait_for.remote(go)
    header, payload = results_of(ref.key, trap)
    worker = bytes.fromhex(ask("workers")[0]["worker"])
    before = runtime.connection.transport.malformed
    context = node_sockets.new_context()
    strangers = []
    for identity in (
        runtime.connection.node,
        worker,
        runtime.connection.process,
        os.urandom(8),
        os.urandom(72),
    ):
        strangers.append(node_sockets.ProcessDealers(context, identity))
        strangers[-1].connect(b"driver", runtime.connection.transport.endpoint + LISTENER_SUFFIX)
        strangers[-1].send(b"driver", header, [payload])
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as sock:
        sock.connect(os.path.join(node["directory"], runtime.connection.process.hex() + ".e"))
        greeting = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"NULL".ljust(20, b"\0") + bytes(32)
        identity = b"\x05READY\x08Identity" + struct.pack(">I", 8) + worker
        sock.sendall(greeting + framed_by_zmtp(4, identity))
        with contextlib.suppress(BrokenPipeError, ConnectionResetError):
            sock.sendall(framed_by_zmtp(1, header) + framed_by_zmtp(0, payload))

        def refused() -> bool:
            ready, _pending = zray.wait([ref], timeout=0.05)
            assert not ready
            # ZeroMQ sockets reconnect after a rejection, so the count may be higher.
            return runtime.connection.transport.malformed >= before + len(strangers) + 1

        wait_until(refused)
    open(go, "w").close()
    assert zray.get(ref, timeout=20) == "of the task"
    assert not os.path.exists(trap)
    for stranger in strangers:
        stranger.close()
    context.destroy(0)


def test_the_node_rejects_messages_with_a_spoofed_sender(node, member):
    before = malformed()
    context = node_sockets.new_context()
    strangers = []
    for identity in (member.identity, global_state.runtime().connection.process):
        strangers.append(node_sockets.ProcessDealers(context, identity))
        strangers[-1].connect(b"node", member.welcome["endpoint"])
        for _ in range(3):
            strangers[-1].send(b"node", encode(messages.Ping()))
    wait_until(lambda: malformed() == before + 6)
    member.mail(encode(messages.Ping()))
    assert member.answered()
    assert malformed() == before + 6
    for stranger in strangers:
        stranger.close()
    context.destroy(0)
