"""Tests a live cluster against unauthenticated peers and a malicious member.

Both ports get 1,000 connections, random bytes and slow handshakes. A member with a valid key sends
mutated frames, canary pickles and forged messages about other nodes. Afterwards the nodes must run
tasks, and their memory and descriptor counts must be back to normal.
"""

import contextlib
import os
import pickle
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

import zray
from tests.brokers.peers.test_validation import HONEST, OTHER, OURS, THEIRS, payloads_of, replaced
from tests.leases import DEFAULT_LEASE_S
from tests.waiting import wait_until
from tests.whitebox.multinode.hostile import HostileNode, Vitals
from tests.wire import forged_peer
from zray.launch.admin_client import AdminClient
from zray.net.curve import ClusterKeys, Role
from zray.net.peer_dealers import LinkState
from zray.protocol import peer_messages
from zray.protocol.ids import process_id
from zray.protocol.relay import seal
from zray.testing import Cluster, TestNode

MIB = 1 << 20
AUDIT = """
import os, sys
if "zray.brokers" in sys.orig_argv and "node" in sys.orig_argv:
    node = os.getpid()
    def hook(event, arguments):
        if event != "pickle.find_class" or os.getpid() != node:
            return
        if arguments[0] != "zray.errors":
            with open({path!r}, "a") as file:
                file.write(repr(arguments) + chr(10))
    sys.addaudithook(hook)
"""
"""An audit hook that logs each class that a node process unpickles. It ignores workers, and zray's
own errors, which the node creates and test-loads itself."""
_unpickled: list[Path] = []
"""The path of the audit log."""


class Bomb:
    """Creates a file when it is unpickled."""

    def __init__(self, path: str) -> None:
        self.path = path

    def __reduce__(self) -> tuple[Any, tuple[str, int]]:
        return os.open, (self.path, os.O_CREAT | os.O_WRONLY)


@pytest.fixture(scope="module")
def besieged(own_nodes: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Return two nodes that log what they unpickle, with a connected driver."""
    folder = tmp_path_factory.mktemp("audit")
    (folder / "sitecustomize.py").write_text(AUDIT.format(path=str(folder / "unpickled")))
    before = os.environ.get("PYTHONPATH", "")
    os.environ["PYTHONPATH"] = f"{folder}{os.pathsep}{before}"
    _unpickled.append(folder / "unpickled")
    try:
        with Cluster(lease_s=DEFAULT_LEASE_S) as made:
            made.add_node(num_cpus=1)
            made.add_node(num_cpus=1, resources={"far": 1})
            with zray.init(made.address):
                assert zray.get(_square.remote(2)) == 4
                yield made
    finally:
        os.environ["PYTHONPATH"] = before
        _unpickled.clear()


@zray.remote
def _square(number: int) -> int:
    return number * number


@pytest.fixture
def target(besieged: Cluster) -> TestNode:
    return besieged.nodes[0]


@pytest.fixture(scope="module")
def member(besieged: Cluster, tmp_path_factory: pytest.TempPathFactory) -> ClusterKeys:
    """Return the keys of an additional member."""
    assert besieged._keys is not None
    authority = ClusterKeys.load(besieged._keys)
    return authority.issue("liar", Role.NODE, str(tmp_path_factory.mktemp("liar") / "keys"))


def _security(node: TestNode) -> dict[str, Any]:
    with AdminClient(node.directory) as observer:
        found: dict[str, Any] = observer.query("cluster")["security"]
    return found


def _evicted(node: TestNode, counter: str) -> int:
    return _security(node)[counter].get("too many handshakes from one address", 0)


def _node_id(node: TestNode) -> bytes:
    return bytes.fromhex(node.node_id)


def _assert_all_is_well(cluster: Cluster) -> None:
    """Check that both nodes run tasks and see each other, and that neither has unpickled."""
    far = _square.options(resources={"far": 1})
    assert zray.get([_square.remote(3), far.remote(4)], timeout=60) == [9, 16]
    cluster.wait_for_nodes(2, timeout_s=30)
    assert not _unpickled[0].exists(), _unpickled[0].read_text()


def _ports(node: TestNode) -> list[int]:
    with AdminClient(node.directory) as observer:
        found = observer.query("cluster")
    return [int(found[name].rpartition(":")[2]) for name in ("address", "bulk_address")]


# -- unauthenticated peers -----------------------------------------------------------------------


def test_a_thousand_connections_with_random_bytes_do_no_harm(
    besieged: Cluster, target: TestNode
) -> None:
    vitals = Vitals(target.pid)
    counters = ("refused_connections", "refused_bulk_connections")
    for port, counter in zip(_ports(target), counters, strict=True):
        with contextlib.ExitStack() as made:
            for number in range(1000):
                with contextlib.suppress(OSError):  # Some are closed immediately.
                    one = socket.create_connection(("127.0.0.1", port), timeout=10)
                    made.enter_context(one)
                    # Half of them send nothing, which is the slowest possible handshake.
                    one.sendall(os.urandom(number % 2 * number))
            # The kernel queues the connections, so the node may not have seen any of them yet.
            wait_until(lambda counter=counter: _evicted(target, counter) > 300, what="evictions")
            wait_until(lambda: vitals.more_descriptors < 400)
            _assert_all_is_well(besieged)
    assert vitals.grown_bytes < 100 * MIB
    wait_until(lambda: vitals.more_descriptors < 20, 30, what="the descriptors to come back")


# -- a malicious member --------------------------------------------------------------------------


def _lies(third: bytes) -> dict[str, tuple[type, list[Any]]]:
    """Return forged messages about a third node. Regression: each was once accepted."""
    worker = process_id(third, b"\0\0\0\1")
    thing = worker + bytes(8)
    return {
        "a call in another's name": (peer_messages.Relay, []),
        "a row of another's load": (
            peer_messages.Offer,
            [[third, 9, 9, {}, {}, {}, 0, 0, 0, 0, "DEAD", "3.12"]],
        ),
        "the death of another's worker": (
            peer_messages.WorkerDied,
            [worker, "I say so", None, False],
        ),
        "the end of another's job": (peer_messages.JobEnded, [worker.hex()]),
        "the state of another's actor": (
            peer_messages.ActorState,
            [[[thing, "DEAD", None, None, 9, b""]]],
        ),
        "where another's object is": (peer_messages.LocateReply, [[[thing, b"\x80", -1, []]]]),
        "a loan of another's worker": (peer_messages.WorkerGranted, [1, worker, 1, [], None]),
        "what another's worker did": (peer_messages.FromWorker, [worker, b""]),
        "keys that are not its to change": (peer_messages.AclUpdate, [{}]),
        "another's name": (peer_messages.LinkHello, [{}]),
    }


@pytest.mark.parametrize("lie", _lies(OTHER))
def test_a_member_that_forges_a_message_is_banned_and_reported(
    besieged: Cluster, target: TestNode, member: ClusterKeys, lie: str
) -> None:
    third = _node_id(besieged.nodes[1])
    before = _security(target)["refused_messages"]
    with HostileNode(member, target.address) as liar:
        liar.join()
        kind, fields = _lies(third)[lie]
        if kind == peer_messages.LinkHello:
            fields = [liar.greeting(node=third)]
        sealed = seal(process_id(_node_id(target), b"\0\0\0\1"), third, [b"header"])
        payloads = tuple(sealed) if kind == peer_messages.Relay else ()
        liar.send(kind, *fields, payloads=payloads)
        liar.await_cut()
        found = _security(target)
        assert found["refused_messages"] > before
        (row,) = (row for row in found["shut_out"] if row["node"] == liar.own.hex())
        assert row["key"] == member.pair(Role.NODE).public.decode()
        with AdminClient(target.directory) as observer:
            problems = observer.query("status")["problems"]
        assert any(f"{liar.own.hex()} is shut out" in each for each in problems)
        # The node rejects this id from now on.
        liar.states.clear()
        liar.heard.clear()
        liar.send(peer_messages.LinkHello, liar.greeting())
        liar.until(lambda: LinkState.REFUSED in liar.states, "a refusal")
    _assert_all_is_well(besieged)


def test_a_node_that_claims_the_id_of_another_is_rejected(
    besieged: Cluster, target: TestNode, member: ClusterKeys
) -> None:
    third = _node_id(besieged.nodes[1])
    with HostileNode(member, target.address) as liar:
        liar.links.close()
        liar.own = third
        from zray.net.peer_dealers import PeerDealers

        liar.links = PeerDealers(liar.contexts[1], third, member)
        liar.links.connect(b"the node", liar.address)
        liar.send(peer_messages.LinkHello, liar.greeting())
        liar.await_cut()
    assert _security(target)["refused_connections"]["name of another"] > 0
    _assert_all_is_well(besieged)


_kinds = list(HONEST)
_values = (
    st.none()
    | st.booleans()
    | st.integers(-(1 << 63), (1 << 64) - 1)
    | st.floats(allow_nan=False)
    | st.text(max_size=50)
    | st.binary(max_size=50)
    | st.lists(st.integers(0, 3) | st.binary(max_size=16), max_size=3)
)


Said = tuple[type, list[Any], int, list[tuple[int, int]]]
"""The kind, the fields, the number of payloads, and the header bytes to flip."""


@st.composite
def _mutated(draw: st.DrawFn) -> Said:
    """Draw a valid message, and mutate its fields, payloads and header bytes."""
    kind = draw(st.sampled_from(_kinds))
    fields = list(HONEST[kind])
    for _ in range(draw(st.integers(0, 2)) if fields else 0):
        fields[draw(st.integers(0, len(fields) - 1))] = draw(_values)
    payloads = draw(st.sampled_from([payloads_of(kind)] * 3 + [0, 1, 3]))
    flips = draw(st.lists(st.tuples(st.integers(0, 200), st.integers(1, 255)), max_size=3))
    return kind, fields, payloads, flips


_honest: st.SearchStrategy[Any] = st.sampled_from(
    [*_kinds, *[peer_messages.Relay, peer_messages.ToWorker] * 3]
).map(lambda kind: (kind, HONEST[kind], payloads_of(kind), []))
"""Valid messages, which the node handles before a mutated one ends the connection."""


_TWICE: list[Said] = [(peer_messages.RequestWorker, HONEST[peer_messages.RequestWorker], 0, [])] * 6
"""Regression: granting a second worker for a repeated request crashed the node."""


@settings(
    max_examples=80, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
@given(st.lists(_honest, max_size=8), st.lists(_mutated(), min_size=1, max_size=4))
@example(honest=[], mutated=[(peer_messages.LinkJournal, HONEST[peer_messages.LinkJournal], 0, [])])
@example(honest=_TWICE, mutated=[_TWICE[0]])
def test_mutated_frames_from_a_valid_key_do_not_stop_the_node(
    besieged: Cluster,
    target: TestNode,
    member: ClusterKeys,
    tmp_path_factory: pytest.TempPathFactory,
    honest: list[Said],
    mutated: list[Said],
) -> None:
    bomb = str(tmp_path_factory.getbasetemp() / "exploded")
    payload = pickle.dumps(Bomb(bomb))
    worker = process_id(_node_id(target), b"\0\0\0\1")
    vitals = _vitals(target)
    with HostileNode(member, target.address) as liar:
        liar.join()
        for kind, said, payloads, flips in honest + mutated:
            fields = replaced(said, OURS, _node_id(target))
            fields = replaced(fields, THEIRS, liar.own)
            header = bytearray(forged_peer(kind, *fields))
            for at, flip in flips:
                header[at % len(header)] ^= flip
            part = payload
            if kind == peer_messages.Relay:
                (part,) = seal(worker, process_id(liar.own, b"\0\0\0\1"), [payload])
            liar.send_raw(bytes(header), (part,) * payloads)
        liar.send_raw(b"\xc1")  # Invalid MessagePack: the disconnect shows that all was read.
        liar.await_cut()
    assert not os.path.exists(bomb)
    assert vitals.grown_bytes < 100 * MIB
    assert vitals.more_descriptors < 200


_known: dict[int, Vitals] = {}


def _vitals(node: TestNode) -> Vitals:
    """Return a node's baseline from before the first mutated frame."""
    return _known.setdefault(node.pid, Vitals(node.pid))


def test_the_nodes_are_healthy_after_all_attacks(besieged: Cluster, target: TestNode) -> None:
    _assert_all_is_well(besieged)
    vitals = _vitals(target)
    assert vitals.grown_bytes < 100 * MIB
    wait_until(lambda: vitals.more_descriptors < 20, 60, what="the descriptors to come back")
    log = Path(target.directory, "node.log").read_text()
    assert "Traceback" not in log, log[log.index("Traceback") - 500 :][:3000]
