"""Edges between two processes' ends in one process, and what a stranger can do to one.

What    Messages of all sizes, long frames read into place, tokens, limits on whoever has shown
        none, and the count of what a peer does not read.
Never   starts a node.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import socket
import struct
import tempfile
import time
from collections import deque
from collections.abc import Callable, Iterator

import pytest

from tests.waiting import wait_until
from zray.net import direct_channel, direct_transport, node_sockets, tokens
from zray.net.direct_channel import DirectChannel, MessageBuilder
from zray.net.direct_transport import DirectTransport
from zray.net.endpoints import LISTENER_SUFFIX
from zray.net.node_sockets import Message
from zray.net.relay_sender import RelaySender
from zray.net.send_buffer import SendBuffer
from zray.protocol import frames, messages
from zray.protocol.ids import node_id, process_id
from zray.protocol.limits import DIRECT_MESSAGE_BYTES_MAX, UNNAMED_CONNECTIONS_MAX
from zray.protocol.relay import seal

SECRET, NODE = b"s" * 32, node_id(b"home")
ONE, TWO, THREE = (process_id(NODE, own) for own in (b"-one", b"-two", b"-tre"))
ELSEWHERE = process_id(node_id(b"away"), b"-one")
FORWARDED = frames.pack(messages.FORWARDED, payloads=1)
READY_ALONE = b"\x05READY"


class Ends:
    """Processes' ends of edges and mailboxes, below one directory."""

    def __init__(self, directory: str) -> None:
        self.directory = directory
        self.context = node_sockets.new_context()
        self.made: list[DirectTransport] = []
        self.peers: list[node_sockets.ProcessDealers] = []

    def __call__(self, process: bytes, secret: bytes = SECRET) -> DirectTransport:
        endpoint = node_sockets.ipc_endpoint(self.directory, process.hex())
        made = DirectTransport(endpoint, process, on_backlog=lambda: None)
        made.authorize(secret, NODE)
        made.timeout_s = 0.005
        self.made.append(made)
        return made

    def connect(self, process: bytes) -> socket.socket:
        """Connect to a process as a stranger does."""
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        sock.settimeout(10)
        sock.connect(os.path.join(self.directory, process.hex() + ".e"))
        return sock

    def close(self) -> None:
        for each in self.made:
            each.close()
        for peers in self.peers:
            peers.close()
        self.context.destroy(0)


@pytest.fixture
def ends() -> Iterator[Ends]:
    with tempfile.TemporaryDirectory() as directory:
        made = Ends(directory)
        yield made
        made.close()


def arrives(receiver: DirectTransport, *others: DirectTransport) -> Message:
    """Return the next message; the others write meanwhile what they have kept."""

    def look() -> Message | None:
        for other in others:
            assert other.receive() is None
        return receiver.receive(blocking=True)

    message = wait_until(look)
    assert message is not None
    return message


def frame(flags: int, body: bytes) -> bytes:
    if len(body) > 255:
        return bytes((flags | 2,)) + struct.pack(">Q", len(body)) + body
    return bytes((flags, len(body))) + body


def ready(identity: bytes, token: bytes) -> bytes:
    items = [(b"Identity", identity), (b"X-Token", token), (b"Socket-Type", b"DEALER")]
    return READY_ALONE + b"".join(
        bytes((len(name),)) + name + struct.pack(">I", len(value)) + value for name, value in items
    )


GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"NULL".ljust(20, b"\0") + bytes(32)
HELLO = GREETING + frame(4, ready(TWO, tokens.token(SECRET, TWO)))


# -- messages --------------------------------------------------------------------------------------


def test_messages_of_both_directions_come_in_order(ends: Ends) -> None:
    one, two = ends(ONE), ends(TWO)
    one.connect(TWO, two.endpoint)
    for number in range(300):
        one.send(TWO, b"header %d" % number, [b"x" * number, b""] if number % 2 else [])
    for number in range(300):
        payloads = [b"x" * number, b""] if number % 2 else []
        assert arrives(two, one) == (ONE, b"header %d" % number, payloads)
    assert two.send(ONE, b"back")
    assert arrives(one) == (TWO, b"back", [])
    assert not two.send(THREE, b"to nobody")


def test_to_a_process_of_another_node_the_way_is_the_one_that_was_given(ends: Ends) -> None:
    one = ends(ONE)
    assert not one.send(ELSEWHERE, b"header"), "nobody forwards"
    forwarded: list[tuple[bytes, list[bytes]]] = []

    def forward(peer: bytes, parts: list[bytes], then: Callable[[int], object]) -> bool:
        forwarded.append((peer, parts))
        then(0)
        return True

    one.forward = forward
    one.connect(ELSEWHERE, "ipc:///nowhere")
    assert one.knows(ELSEWHERE)
    assert one.send(ELSEWHERE, b"header", [b"payload"])
    assert not one.send(TWO, b"to one of our own node")
    assert forwarded == [(ELSEWHERE, [b"header", b"payload"])]


def test_what_the_node_brings_of_others_comes_as_theirs_and_one_bad_message_spoils_no_other(
    ends: Ends,
) -> None:
    one = ends(ONE)
    deliveries = RelaySender(NODE, SECRET, FORWARDED)
    try:
        long = seal(ONE, ELSEWHERE, [b"long", bytes(3 << 20)])
        assert len(long) > 1
        deliveries.send(ONE, one.endpoint, [*long, ONE + ELSEWHERE + bytes(4) + b"no message"])
        deliveries.send(ONE, one.endpoint, seal(ONE, ELSEWHERE, [b"header", b"payload"]))

        def look() -> Message | None:
            deliveries.serve()
            return one.receive(blocking=True)

        assert wait_until(look) == (ELSEWHERE, b"long", [bytes(3 << 20)])
        assert wait_until(look) == (ELSEWHERE, b"header", [b"payload"])
        assert one.malformed == 1
        for size in (1, 1000):  # Each by itself, as what somebody waits for.
            deliveries.send(ONE, one.endpoint, seal(ONE, ELSEWHERE, [b"alone", bytes(size)]))
            assert wait_until(look) == (ELSEWHERE, b"alone", [bytes(size)])
        deliveries.send(ONE, one.endpoint, [ONE + ELSEWHERE + bytes(4) + b"no message"])
        wait_until(lambda: look() or one.malformed == 2)
        assert not deliveries.send(TWO, "ipc:///nowhere", seal(TWO, ELSEWHERE, [b"to nobody"]))
    finally:
        deliveries.close()


@pytest.mark.parametrize("size", [0, 255, 256, 65_535, (1 << 18) - 9, 1 << 18, (1 << 18) + 1])
def test_a_frame_of_any_size_arrives_whole(ends: Ends, size: int) -> None:
    one, two = ends(ONE), ends(TWO)
    one.connect(TWO, two.endpoint)
    payload = os.urandom(size)
    for _ in range(3):
        one.send(TWO, b"header", [payload, b"behind"])
    for _ in range(3):
        assert arrives(two, one) == (ONE, b"header", [payload, b"behind"])


def test_a_long_frame_is_read_into_place_and_not_copied_with_each_piece(
    ends: Ends, monkeypatch: pytest.MonkeyPatch
) -> None:
    one, two = ends(ONE), ends(TWO)
    one.connect(TWO, two.endpoint)
    parsed: list[int] = []
    take_apart = DirectChannel.parse

    def counted(self: DirectChannel, arrived: deque[Message], deliver: MessageBuilder) -> None:
        parsed.append(sum(map(len, self.inbound.received)))
        take_apart(self, arrived, deliver)

    monkeypatch.setattr(DirectChannel, "parse", counted)
    payload = os.urandom(1 << 20) * 16
    one.send(TWO, b"header", [payload])
    one.send(TWO, b"next")
    sender, header, payloads = arrives(two, one)
    assert (sender, header, payloads == [payload]) == (ONE, b"header", True)
    assert arrives(two, one) == (ONE, b"next", [])
    assert sum(parsed) < 1 << 20


@pytest.mark.parametrize("pieces", [2, 3])
def test_a_stream_says_the_same_wherever_it_is_cut(pieces: int) -> None:
    long, longer = os.urandom(300), os.urandom(1000)
    said = [frame(1, b"one") + frame(0, long), frame(0, b""), frame(1, longer) + frame(0, b"x")]
    data = b"".join(said)
    messages_ = [(ONE, b"one", [long]), (ONE, b"", []), (ONE, longer, [b"x"])]
    with contextlib.ExitStack() as stack:
        mine, other = (stack.enter_context(each) for each in socket.socketpair())
        for at in range(len(data) + 1):
            one, arrived = DirectChannel(mine, ONE), deque[Message]()
            for begin, end in itertools.pairwise((0, at, *range(at + 9, at + 9 * pieces - 9, 9))):
                _take(one, data[begin:end], arrived)
            _take(one, data[end:], arrived)
            assert [*arrived] == messages_, f"cut at {at}"
        del other


def _take(one: DirectChannel, data: bytes, arrived: deque[Message]) -> None:
    """Have an edge take a piece of a stream, as if the kernel had given it."""
    one.inbound.received.append(data)
    one.parse(arrived, lambda _edge, first, last: _message(first, last))


def _message(first: list[bytes], last: bytes) -> Message:
    header, *payloads = [*first, last]
    return ONE, header, payloads


def test_a_frame_that_two_pieces_share_does_not_have_the_others_copied() -> None:
    results = b"".join(frame(0, bytes(300)) for _ in range(100))
    pieces = direct_channel._join_reads([results[:100], results[100:]])
    assert [len(data) for data, _at in pieces] == [309, len(results) - 100]
    assert b"".join(data[at:] for data, at in pieces) == results


def test_a_frame_beyond_the_limit_ends_the_edge(ends: Ends) -> None:
    two = ends(ONE)
    with ends.connect(ONE) as sock:
        sock.sendall(HELLO + frame(0, b"fine"))
        assert arrives(two) == (TWO, b"fine", [])
        sock.sendall(b"\x02" + struct.pack(">Q", DIRECT_MESSAGE_BYTES_MAX + 1))
        wait_until(lambda: two.receive() is None and two.malformed == 1)
    assert not two.knows(TWO)


def test_a_message_of_endless_frames_ends_the_edge(ends: Ends) -> None:
    one = ends(ONE)
    with ends.connect(ONE) as sock:
        sock.sendall(HELLO + frame(1, b"more") * 2000)
        wait_until(lambda: one.receive() is None and one.malformed == 1)


# -- strangers -------------------------------------------------------------------------------------

STRANGERS = {
    "no token": GREETING + frame(4, ready(TWO, b"")),
    "a token of nobody": GREETING + frame(4, ready(TWO, bytes(32))),
    "a token of another process": GREETING + frame(4, ready(TWO, tokens.token(SECRET, THREE))),
    "a token of another node": GREETING + frame(4, ready(TWO, tokens.token(b"t" * 32, TWO))),
    "no READY": GREETING,
    "another command": GREETING + frame(4, b"\x04PING\0\0"),
    "a long READY": GREETING + frame(4, ready(TWO, tokens.token(SECRET, TWO)) + bytes(600)),
    "a cut READY": GREETING + frame(4, ready(TWO, tokens.token(SECRET, TWO))[:30]),
    "a long frame": GREETING + b"\x02" + struct.pack(">Q", 1 << 28),
}


@pytest.mark.parametrize("said", STRANGERS.values(), ids=STRANGERS)
def test_who_shows_no_token_is_refused_before_any_message(ends: Ends, said: bytes) -> None:
    one = ends(ONE)
    with ends.connect(ONE) as sock:
        sock.sendall(said + frame(0, b"believe me"))

        def refused() -> bool:
            assert one.receive() is None
            return one.malformed == 1

        wait_until(refused)
        with contextlib.suppress(ConnectionResetError):
            while sock.recv(1000):
                pass
    assert not one.knows(TWO)


def test_the_way_to_a_process_is_not_taken_by_who_says_it_is_that_process(ends: Ends) -> None:
    one, two = ends(ONE), ends(TWO)
    with ends.connect(ONE) as sock:
        sock.sendall(GREETING + frame(4, ready(TWO, bytes(32))))
        wait_until(lambda: one.receive() is None and one.malformed == 1)
    one.connect(TWO, two.endpoint)
    one.send(TWO, b"for you")
    assert arrives(two) == (ONE, b"for you", [])


def test_whoever_listens_at_a_process_s_place_is_not_believed(ends: Ends) -> None:
    one, false_two = ends(ONE), ends(TWO, secret=b"another" * 4)
    one.connect(TWO, false_two.endpoint)
    one.send(TWO, b"for two")
    wait_until(lambda: false_two.receive() is None and false_two.malformed == 1)
    wait_until(lambda: one.receive() is None and one.malformed == 1)
    assert not one.knows(TWO)


def test_a_plain_zeromq_socket_with_the_token_is_a_peer(ends: Ends) -> None:
    import zmq

    one = ends(ONE)
    dealer = ends.context.socket(zmq.DEALER)
    dealer.setsockopt(zmq.ROUTING_ID, TWO)
    dealer.setsockopt(zmq.METADATA, b"X-Token:" + tokens.token(SECRET, TWO))
    dealer.connect(one.endpoint + ".e")
    dealer.send_multipart([b"header", b"payload"])
    assert arrives(one) == (TWO, b"header", [b"payload"])
    one.send(TWO, b"answer", [b"payload"])
    assert dealer.poll(5000)
    assert dealer.recv_multipart() == [b"answer", b"payload"]
    dealer.close(0)


def test_half_open_connections_keep_nobody_out(ends: Ends) -> None:
    one, two = ends(ONE), ends(TWO)
    with contextlib.ExitStack() as stack:
        for _ in range(UNNAMED_CONNECTIONS_MAX + 20):
            stack.enter_context(ends.connect(ONE)).sendall(GREETING[:30])
            assert one.receive() is None
        assert one.malformed == 20
        two.connect(ONE, one.endpoint)
        two.send(ONE, b"let me in")
        assert arrives(one) == (TWO, b"let me in", [])


def test_who_shows_no_token_in_time_is_refused(ends: Ends, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(direct_transport, "HELLO_TIMEOUT_S", 0.03)
    one, two = ends(ONE), ends(TWO)
    two.connect(ONE, one.endpoint)
    two.send(ONE, b"hello")
    assert arrives(one) == (TWO, b"hello", [])
    with ends.connect(ONE), ends.connect(ONE):
        wait_until(lambda: one.receive() is None and one.malformed == 2)
    two.send(ONE, b"still here")
    assert arrives(one) == (TWO, b"still here", [])


def test_who_has_shown_its_token_while_nobody_looked_is_heard(
    ends: Ends, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An actor that had taken a caller in, and then ran for long, lost that caller's first call."""
    monkeypatch.setattr(direct_transport, "HELLO_TIMEOUT_S", 0.01)
    one, two = ends(ONE), ends(TWO)
    two.connect(ONE, one.endpoint)
    two.send(ONE, b"hello")
    assert one.receive() is None, "it is let in with the first look, and read with the next"
    (until,) = one._unauthenticated.values()
    wait_until(lambda: time.monotonic() > until)
    assert one.receive() == (TWO, b"hello", [])
    assert not one.malformed


def test_what_was_read_when_a_look_was_cut_off_comes_though_another_thread_was_sending(
    ends: Ends, monkeypatch: pytest.MonkeyPatch
) -> None:
    one, two = ends(ONE), ends(TWO)
    two.connect(ONE, one.endpoint)
    two.send(ONE, b"first")
    assert arrives(one, two) == (TWO, b"first", [])
    two.send(ONE, b"second")
    wait_until(lambda: one._epoll.poll(0))

    def cut_off(*_arguments: object) -> bool:
        raise KeyboardInterrupt

    with monkeypatch.context() as cut:
        cut.setattr(direct_channel, "run_all", cut_off)
        cut.setattr(one, "_requeue_partial_send", lambda: None)
        cut.setattr(one, "_sending", [()])
        with pytest.raises(KeyboardInterrupt):
            one.poll()
    assert one.poll()
    assert one.receive() == (TWO, b"second", [])


# -- the mailbox -----------------------------------------------------------------------------------


def test_only_the_node_is_believed_at_the_mailbox(ends: Ends) -> None:
    one = ends(ONE)
    numbers = itertools.count()

    def sender(routing_id: bytes) -> Callable[[bytes], bool]:
        peers = node_sockets.ProcessDealers(ends.context, routing_id)
        ends.peers.append(peers)
        name = b"%d" % next(numbers)
        peers.connect(name, one.endpoint + LISTENER_SUFFIX)
        return lambda header: peers.send(name, header, [b"payload"])

    node = sender(tokens.routing_id(SECRET, NODE))
    strangers = [
        sender(each)
        for each in (NODE, NODE + bytes(32), ONE, tokens.routing_id(SECRET, ONE), b"x" * 200)
    ]
    node(b"first")
    assert arrives(one) == (NODE, b"first", [b"payload"])
    for stranger in strangers:
        stranger(b"believe me")
    wait_until(lambda: one.receive() is None and one.malformed == len(strangers))
    node(b"second")
    assert arrives(one) == (NODE, b"second", [b"payload"])


def test_what_the_node_says_while_it_is_heard_needs_no_event_of_its_own(
    ends: Ends, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = ends(ONE)
    node = node_sockets.ProcessDealers(ends.context, tokens.routing_id(SECRET, NODE))
    ends.peers.append(node)
    node.connect(b"one", one.endpoint + LISTENER_SUFFIX)
    node.send(b"one", b"first", [])
    hear_node = one._deliver_node_messages

    def hear_node_say_more() -> None:
        monkeypatch.undo()
        node.send(b"one", b"second", [])
        wait_until(lambda: one._epoll.poll(0))
        hear_node()

    monkeypatch.setattr(one, "_deliver_node_messages", hear_node_say_more)
    assert arrives(one) == (NODE, b"first", [])
    assert one.poll(), "it has been read, and would stay here until somebody else says something"
    assert one.receive() == (NODE, b"second", [])


def test_the_node_is_heard_behind_all_that_a_peer_had_written_however_much_that_is(
    ends: Ends,
) -> None:
    one, two = ends(ONE), ends(TWO)
    node = node_sockets.ProcessDealers(ends.context, tokens.routing_id(SECRET, NODE))
    ends.peers.append(node)
    node.connect(b"one", one.endpoint + LISTENER_SUFFIX)
    node.send(b"one", b"there", [])
    assert arrives(one) == (NODE, b"there", [])
    result = bytes(30_000)
    two.connect(ONE, one.endpoint)
    for _ in range(10):
        two.send(ONE, b"result", [result])
    assert two.backlog_bytes == 0
    two.close()
    node.send(b"one", b"it is dead", [])
    wait_until(lambda: len(one._epoll.poll(0)) == 2)
    expected = [(TWO, b"result", [result])] * 10 + [(NODE, b"it is dead", [])]
    assert [arrives(one) for _ in expected] == expected


# -- what the kernel refuses -----------------------------------------------------------------------


@pytest.mark.parametrize("refused", ["socket", "poll"])
def test_what_is_sent_while_no_way_can_be_opened_leaves_in_order_once_one_can(
    ends: Ends, monkeypatch: pytest.MonkeyPatch, refused: str
) -> None:
    one, two = ends(ONE), ends(TWO)

    def refuses(*_arguments: object) -> None:
        raise OSError(errno.EMFILE, "too many")

    with monkeypatch.context() as patched:
        if refused == "socket":
            patched.setattr(direct_transport.socket, "socket", refuses)
        else:
            patched.setattr(one, "_register", refuses)
        one.connect(TWO, two.endpoint)
        assert one.knows(TWO)
        assert one.send(TWO, b"first")
        one.retry()
        assert one.needs_retry
        assert one.send(TWO, b"second", [b"payload"])
    one.retry()
    assert not one.needs_retry
    one.send(TWO, b"third")
    assert [arrives(two, one)[1] for _ in range(3)] == [b"first", b"second", b"third"]


def test_what_waits_for_a_way_leaves_by_the_one_that_the_peer_opens(
    ends: Ends, monkeypatch: pytest.MonkeyPatch
) -> None:
    one, two = ends(ONE), ends(TWO)

    def refuses(_path: str) -> None:
        raise OSError(errno.EMFILE, "too many")

    with monkeypatch.context() as patched:
        patched.setattr(direct_transport, "_connect_unix", refuses)
        one.connect(TWO, two.endpoint)
        one.send(TWO, b"first")
    two.connect(ONE, one.endpoint)
    two.send(ONE, b"hello")
    assert arrives(one, two) == (TWO, b"hello", [])
    one.send(TWO, b"second")
    assert [arrives(two, one)[1] for _ in range(2)] == [b"first", b"second"]
    assert not one.needs_retry


@pytest.mark.parametrize("refused", ["accept", "poll"])
def test_who_cannot_be_let_in_loses_no_message(
    ends: Ends, monkeypatch: pytest.MonkeyPatch, refused: str
) -> None:
    one, two = ends(ONE), ends(TWO)

    def refuses(*_arguments: object) -> None:
        raise OSError(errno.ENOMEM, "no memory")

    with monkeypatch.context() as patched:
        place = (two._server, "take") if refused == "accept" else (two, "_register")
        patched.setattr(*place, refuses)
        one.connect(TWO, two.endpoint)
        one.send(TWO, b"header")
        wait_until(lambda: two.receive() is None and two.needs_retry)
        assert not two.poll(blocking=True), "an event for what can't be served would be endless"
    two.retry()
    assert arrives(two, one) == (ONE, b"header", [])
    assert not two.needs_retry


# -- what is kept ----------------------------------------------------------------------------------


def test_what_a_peer_does_not_read_is_counted_until_it_does(ends: Ends) -> None:
    one, two = ends(ONE), ends(TWO)
    one.connect(TWO, two.endpoint)
    payload = bytes(1 << 20)
    for _ in range(8):
        one.send(TWO, b"header", [payload])
    assert 7 << 20 < one.backlog_bytes <= 8 << 20 | 1 << 10
    assert one.backlogged_channels == 1
    for _ in range(8):
        assert arrives(two, one) == (ONE, b"header", [payload])
    assert (one.backlog_bytes, one.backlogged_channels) == (0, 0)


def test_a_message_that_is_cut_off_leaves_while_another_peer_does_not_read(
    ends: Ends, monkeypatch: pytest.MonkeyPatch
) -> None:
    one, two, three = ends(ONE), ends(TWO), ends(THREE)
    one.connect(TWO, two.endpoint)
    one.connect(THREE, three.endpoint)
    one.send(TWO, b"header", [bytes(8 << 20)])

    def cut_off(_outflow: SendBuffer) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch, contextlib.suppress(KeyboardInterrupt):
        patch.setattr(SendBuffer, "flush", cut_off)
        one.send(THREE, b"first")
    assert arrives(three, one) == (ONE, b"first", [])


def test_the_results_of_some_tasks_leave_though_nobody_reads_yet(ends: Ends) -> None:
    one, two = ends(ONE), ends(TWO)
    one.connect(TWO, two.endpoint)
    one.send(TWO, b"header", [bytes(300_000)])
    assert one.backlog_bytes == 0


def test_what_a_dead_peer_has_not_read_is_let_go(ends: Ends) -> None:
    one, two = ends(ONE), ends(TWO)
    one.connect(TWO, two.endpoint)
    one.send(TWO, b"header", [bytes(1 << 22)])
    assert one.backlog_bytes > 1 << 20
    two.close()
    wait_until(lambda: one.receive() is None and one.backlog_bytes == 0)
    assert one.backlogged_channels == 0
