"""Tests direct channels, with both ends in one process: framing, tokens and buffering."""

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

from tests.knobs import shrunk
from tests.waiting import wait_until
from zray.errors import LocalProtocolError
from zray.net import direct_channel, direct_transport, node_sockets, tokens
from zray.net.direct_channel import DirectChannel
from zray.net.direct_transport import DirectTransport
from zray.net.endpoints import LISTENER_SUFFIX
from zray.net.node_sockets import Message
from zray.net.relay_sender import RelaySender
from zray.net.send_buffer import SendBuffer
from zray.protocol import messages
from zray.protocol.codec import encode
from zray.protocol.ids import node_id, process_id
from zray.protocol.limits import DIRECT_MESSAGE_BYTES_MAX, UNNAMED_CONNECTIONS_MAX
from zray.protocol.relay import Reassembly, seal

SECRET, NODE = b"s" * 32, node_id(b"home")
ONE, TWO, THREE = (process_id(NODE, own) for own in (b"-one", b"-two", b"-tre"))
ELSEWHERE = process_id(node_id(b"away"), b"-one")
FORWARDED = encode(messages.Forwarded())
READY_ALONE = b"\x05READY"


class Ends:
    """A factory of direct transports whose sockets are in one directory."""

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
        """Open an unauthenticated connection to a process."""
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
    """Return the receiver's next message, while the others flush their buffers."""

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


def test_messages_arrive_in_order_in_both_directions(ends: Ends) -> None:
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


def test_messages_to_another_node_use_the_forwarding_callback(ends: Ends) -> None:
    one = ends(ONE)
    assert not one.send(ELSEWHERE, b"header"), "no forwarder is set"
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


def test_relayed_messages_keep_their_sender_and_a_malformed_one_affects_no_other(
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
        for size in (1, 1000):  # Sent one at a time, like replies to a synchronous caller.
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


@pytest.mark.slow
def test_a_long_frame_is_read_in_place_without_repeated_copies(
    ends: Ends, monkeypatch: pytest.MonkeyPatch
) -> None:
    one, two = ends(ONE), ends(TWO)
    one.connect(TWO, two.endpoint)
    parsed: list[int] = []
    take_apart = DirectChannel.parse

    def counted(self, *arguments):
        parsed.append(sum(map(len, self.inbound.received)))
        take_apart(self, *arguments)

    monkeypatch.setattr(DirectChannel, "parse", counted)
    payload = os.urandom(1 << 20) * 16
    one.send(TWO, b"header", [payload])
    one.send(TWO, b"next")
    sender, header, payloads = arrives(two, one)
    assert (sender, header, payloads == [payload]) == (ONE, b"header", True)
    assert arrives(two, one) == (ONE, b"next", [])
    assert sum(parsed) < 1 << 20


@pytest.mark.parametrize("pieces", [2, 3])
def test_parsing_does_not_depend_on_where_the_stream_is_split(pieces: int) -> None:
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
            assert [*arrived] == messages_, f"split at {at}"
        del other


def _take(one: DirectChannel, data: bytes, arrived: deque[Message]) -> None:
    """Feed a piece of a stream to a channel, as if it had been read from the socket."""
    one.inbound.received.append(data)
    one.parse(arrived, lambda _edge, first, last: _message(first, last), tuple)


def _message(first: list[bytes], last: bytes) -> Message:
    header, *payloads = [*first, last]
    return ONE, header, payloads


def test_joining_a_split_frame_does_not_copy_the_other_frames() -> None:
    results = b"".join(frame(0, bytes(300)) for _ in range(100))
    pieces = direct_channel._join_reads([results[:100], results[100:]])
    assert [len(data) for data, _at in pieces] == [309, len(results) - 100]
    assert b"".join(data[at:] for data, at in pieces) == results


def test_an_oversized_frame_closes_the_channel(ends: Ends) -> None:
    two = ends(ONE)
    with ends.connect(ONE) as sock:
        sock.sendall(HELLO + frame(0, b"fine"))
        assert arrives(two) == (TWO, b"fine", [])
        sock.sendall(b"\x02" + struct.pack(">Q", DIRECT_MESSAGE_BYTES_MAX + 1))
        wait_until(lambda: two.receive() is None and two.malformed == 1)
    assert not two.knows(TWO)


@pytest.mark.reaches("net.direct_channel._FRAMES_MAX")
def test_a_message_with_too_many_frames_closes_the_channel(ends: Ends) -> None:
    one = ends(ONE)
    with ends.connect(ONE) as sock:
        sock.sendall(HELLO + frame(1, b"more") * 2000)
        wait_until(lambda: one.receive() is None and one.malformed == 1)


# -- unauthenticated peers -----------------------------------------------------------------------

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
def test_a_peer_without_a_valid_token_is_rejected_before_any_message(
    ends: Ends, said: bytes
) -> None:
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


def test_an_impostor_does_not_take_over_the_route_to_a_process(ends: Ends) -> None:
    one, two = ends(ONE), ends(TWO)
    with ends.connect(ONE) as sock:
        sock.sendall(GREETING + frame(4, ready(TWO, bytes(32))))
        wait_until(lambda: one.receive() is None and one.malformed == 1)
    one.connect(TWO, two.endpoint)
    one.send(TWO, b"for you")
    assert arrives(two) == (ONE, b"for you", [])


def test_an_impostor_that_listens_at_the_address_of_a_process_is_rejected(ends: Ends) -> None:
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


def test_half_open_connections_do_not_lock_out_peers(ends: Ends) -> None:
    one, two = ends(ONE), ends(TWO)
    with contextlib.ExitStack() as stack:
        for _ in range(UNNAMED_CONNECTIONS_MAX + 20):
            stack.enter_context(ends.connect(ONE)).sendall(GREETING[:30])
            assert one.receive() is None
        assert one.malformed == 20
        two.connect(ONE, one.endpoint)
        two.send(ONE, b"let me in")
        assert arrives(one) == (TWO, b"let me in", [])


def test_a_peer_that_sends_no_token_in_time_is_rejected(
    ends: Ends, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(direct_transport, "HELLO_TIMEOUT_S", 0.03)
    one, two = ends(ONE), ends(TWO)
    two.connect(ONE, one.endpoint)
    two.send(ONE, b"hello")
    assert arrives(one) == (TWO, b"hello", [])
    with ends.connect(ONE), ends.connect(ONE):
        wait_until(lambda: one.receive() is None and one.malformed == 2)
    two.send(ONE, b"still here")
    assert arrives(one) == (TWO, b"still here", [])


def test_a_token_sent_in_time_is_accepted_even_if_it_is_read_late(
    ends: Ends, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: an actor that accepted a connection and then ran for long lost its first call."""
    monkeypatch.setattr(direct_transport, "HELLO_TIMEOUT_S", 0.01)
    one, two = ends(ONE), ends(TWO)
    two.connect(ONE, one.endpoint)
    two.send(ONE, b"hello")
    assert one.receive() is None, "the first poll accepts the connection, and the second reads it"
    (until,) = one._unauthenticated.values()
    wait_until(lambda: time.monotonic() > until)
    assert one.receive() == (TWO, b"hello", [])
    assert not one.malformed


def test_data_read_before_an_interrupt_is_delivered_while_another_thread_is_sending(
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


def test_an_interrupt_after_the_last_read_of_a_large_frame_keeps_the_channel(
    ends: Ends, monkeypatch: pytest.MonkeyPatch
) -> None:
    one, two = ends(ONE), ends(TWO)
    two.connect(ONE, one.endpoint)
    parse = DirectChannel._parse_large

    def cut_off(channel, inbound, *arguments):
        if sum(inbound.counts) == len(inbound.large):
            raise KeyboardInterrupt
        parse(channel, inbound, *arguments)

    two.send(ONE, b"first", [large := os.urandom(3 << 20)])
    two.send(ONE, b"second")
    with monkeypatch.context() as cut:
        cut.setattr(DirectChannel, "_parse_large", cut_off)
        with pytest.raises(KeyboardInterrupt):
            arrives(one, two)
    assert arrives(one, two) == (TWO, b"first", [large])
    assert one.knows(TWO)
    assert arrives(one, two) == (TWO, b"second", [])


# -- messages from the node ----------------------------------------------------------------------


def test_the_node_socket_accepts_only_the_node(ends: Ends) -> None:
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


def test_a_node_message_read_together_with_another_needs_no_further_event(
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
    assert one.poll(), "the buffered message would be stuck until another one arrives"
    assert one.receive() == (NODE, b"second", [])


def test_a_node_message_is_delivered_after_all_data_that_a_peer_had_written(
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


# -- resource exhaustion -------------------------------------------------------------------------


@pytest.mark.parametrize("refused", ["socket", "poll"])
def test_messages_sent_while_connect_fails_are_delivered_in_order_later(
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


def test_queued_messages_use_a_connection_that_the_peer_opens(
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
def test_a_failed_accept_loses_no_message(
    ends: Ends, monkeypatch: pytest.MonkeyPatch, refused: str
) -> None:
    one, two = ends(ONE), ends(TWO)

    def refuses(*_arguments: object) -> None:
        raise OSError(errno.ENOMEM, "no memory")

    with monkeypatch.context() as patched:
        place = (two._server, "accept_atomically") if refused == "accept" else (two, "_register")
        patched.setattr(*place, refuses)
        one.connect(TWO, two.endpoint)
        one.send(TWO, b"header")
        wait_until(lambda: two.receive() is None and two.needs_retry)
        assert not two.poll(blocking=True), (
            "an event that cannot be handled would cause a busy loop"
        )
    two.retry()
    assert arrives(two, one) == (ONE, b"header", [])
    assert not two.needs_retry


# -- send buffers --------------------------------------------------------------------------------


def test_unread_bytes_count_as_backlog_until_the_peer_reads_them(ends: Ends) -> None:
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


def test_an_interrupted_send_completes_while_another_peer_is_not_reading(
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


def test_a_few_hundred_kilobytes_are_sent_before_the_peer_reads(ends: Ends) -> None:
    one, two = ends(ONE), ends(TWO)
    one.connect(TWO, two.endpoint)
    one.send(TWO, b"header", [bytes(300_000)])
    assert one.backlog_bytes == 0


def test_the_backlog_of_a_dead_peer_is_released(ends: Ends) -> None:
    one, two = ends(ONE), ends(TWO)
    one.connect(TWO, two.endpoint)
    one.send(TWO, b"header", [bytes(1 << 22)])
    assert one.backlog_bytes > 1 << 20
    two.close()
    wait_until(lambda: one.receive() is None and one.backlog_bytes == 0)
    assert one.backlogged_channels == 0


# -- limits --------------------------------------------------------------------------------------


@pytest.mark.reaches("net.direct_channel._READY_BYTES_MAX")
def test_an_oversized_greeting_closes_the_channel(ends: Ends) -> None:
    one = ends(ONE)
    with ends.connect(ONE) as sock:
        sock.sendall(STRANGERS["a long READY"])
        wait_until(lambda: one.receive() is None and one.malformed == 1)


@pytest.mark.reaches("net.direct_channel._FRAMES_MAX", 1)
def test_large_frames_count_towards_the_frames_of_a_message(ends: Ends) -> None:
    one, two = ends(ONE), ends(TWO)
    two.connect(ONE, one.endpoint)
    two.send(ONE, b"header", [bytes(3 << 20), b"last"])
    wait_until(lambda: two.receive() is one.receive() is None and one.malformed == 1)


@pytest.mark.reaches("SOCKET_MESSAGE_BYTES_MAX", 1000)
def test_an_oversized_frame_raises_in_its_sender_and_keeps_the_channel(ends: Ends) -> None:
    one, two = ends(ONE), ends(TWO)
    two.connect(ONE, one.endpoint)
    with pytest.raises(LocalProtocolError, match="1001 bytes"):
        two.send(ONE, b"header", [bytes(1001)])
    two.send(ONE, b"header", [bytes(1000)])
    assert arrives(one, two) == (TWO, b"header", [bytes(1000)])


@pytest.mark.reaches("net.direct_transport._ACCEPTS_MAX", 1)
def test_connections_beyond_one_poll_are_accepted_in_the_next(ends: Ends) -> None:
    one = ends(ONE)
    for process in TWO, THREE:
        sender = ends(process)
        sender.connect(ONE, one.endpoint)
        sender.send(ONE, b"hello")
    assert {arrives(one)[0], arrives(one)[0]} == {TWO, THREE}


@pytest.mark.reaches("net.direct_transport._DRAIN_ROUNDS", 1)
def test_a_peer_that_keeps_writing_does_not_hold_up_a_node_message(ends: Ends) -> None:
    one, two = ends(ONE), ends(TWO)
    node = node_sockets.ProcessDealers(ends.context, tokens.routing_id(SECRET, NODE))
    ends.peers.append(node)
    node.connect(b"one", one.endpoint + LISTENER_SUFFIX)
    node.send(b"one", b"there", [])
    assert arrives(one) == (NODE, b"there", [])
    two.connect(ONE, one.endpoint)
    two.send(ONE, b"later")
    node.send(b"one", b"notice", [])
    wait_until(lambda: len(one._epoll.poll(0)) == 2)
    assert {arrives(one)[1], arrives(one)[1]} == {b"notice", b"later"}


@pytest.mark.reaches("net.node_sockets._SOCKETS_MAX", 2)
def test_a_node_without_a_free_socket_raises(ends: Ends) -> None:
    node = node_sockets.ProcessDealers(ends.context, NODE)
    ends.peers.append(node)
    endpoint = node_sockets.ipc_endpoint(ends.directory, "process")
    node.connect(ONE, endpoint)
    node.connect(TWO, endpoint)
    with pytest.raises(OSError, match="Too many open files"):
        node.connect(THREE, endpoint)
    assert not node.knows(THREE)


@pytest.mark.reaches("IPC_PATH_BYTES_MAX")
def test_a_socket_path_that_the_kernel_would_refuse_raises() -> None:
    assert node_sockets.ipc_endpoint("/", "x" * 106) == "ipc:///" + "x" * 106
    with pytest.raises(OSError, match="choose a shorter directory"):
        node_sockets.ipc_endpoint("/", "x" * 107)


@pytest.mark.parametrize("interrupted_at", [None, *range(1, 7)])
def test_fragmented_messages_that_arrive_in_one_read_stay_whole(
    ends: Ends, monkeypatch: pytest.MonkeyPatch, interrupted_at: int | None
) -> None:
    """Each read ends one message and begins the next, and an exception may make it start over."""
    one, said = ends(ONE), [bytes([number]) * 30 for number in range(3)]
    with shrunk({"ENVELOPE_BYTES_MAX": 32}):
        fragments = [each for body in said for each in seal(ONE, ELSEWHERE, [b"h", body])]
    assert len(fragments) == 6
    add, calls = Reassembly.add, itertools.count(1)

    def add_and_interrupt(reassembly: Reassembly, envelope: bytes) -> Message | None:
        message = add(reassembly, envelope)
        if next(calls) == interrupted_at:
            raise KeyboardInterrupt
        return message

    def look() -> Message | None:
        deliveries.serve()
        try:
            return one.receive(blocking=True)
        except KeyboardInterrupt:
            return None

    monkeypatch.setattr(Reassembly, "add", add_and_interrupt)
    with contextlib.closing(RelaySender(NODE, SECRET, FORWARDED)) as deliveries:
        for body, sent in zip(said, (fragments[:3], fragments[3:5], fragments[5:]), strict=True):
            deliveries.send(ONE, one.endpoint, sent)
            assert wait_until(look, 10) == (ELSEWHERE, b"h", [body])
    assert one.malformed == 0
