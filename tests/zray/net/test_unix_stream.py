"""Tests the framing of the unix stream to the node, and descriptor passing."""

import contextlib
import os
import socket
from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from zray.errors import RemoteProtocolError
from zray.net.unix_stream import Channel

READ_BYTES = 64 * 1024


@pytest.fixture
def ends() -> Iterator[tuple[socket.socket, Channel]]:
    one, two = socket.socketpair()
    for each in (one, two):
        each.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 << 20)
    two.setblocking(False)
    made = Channel(two, takes_descriptors=False)
    yield one, made
    one.close()
    made.close()


def framed(message: bytes) -> bytes:
    return len(message).to_bytes(4, "little") + message


@given(st.lists(st.binary(max_size=20), max_size=5), st.data())
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], max_examples=60)
def test_messages_arrive_whole_wherever_the_stream_is_split(ends, messages, data):
    sock, channel = ends
    stream = b"".join(map(framed, messages))
    cuts = sorted(data.draw(st.lists(st.integers(0, len(stream)), max_size=4)))
    found: list[bytes] = []
    for start, end in zip([0, *cuts], [*cuts, len(stream)], strict=True):
        if end > start:
            sock.sendall(stream[start:end])
            received, alive = channel.drain()
            assert alive
            found += received
    assert found == messages
    assert channel.inbound_bytes == 0


@pytest.mark.parametrize("beside", [-1, 0, 1])
def test_drain_reads_everything_if_a_message_exactly_fills_one_read(ends, beside):
    sock, channel = ends
    large = bytes(READ_BYTES - 4 + beside)
    sock.sendall(framed(large) + framed(b"behind it"))
    received, alive = channel.drain()
    assert alive
    assert received == [large, b"behind it"]


def test_a_closed_channel_drops_its_backlog(ends):
    _sock, channel = ends
    channel.queue(bytes(16 << 20))
    assert channel.outbound
    channel.close()
    assert not channel.outbound
    assert channel.outbound_bytes == 0


def test_an_oversized_message_is_rejected(ends):
    sock, channel = ends
    channel.message_bytes_max = 10
    sock.sendall(framed(bytes(10)))
    assert channel.drain() == ([bytes(10)], True)
    sock.sendall(framed(bytes(11)))
    with pytest.raises(RemoteProtocolError, match="11 bytes"):
        channel.drain()


def test_end_of_stream_is_reported_after_the_last_message(ends):
    sock, channel = ends
    sock.sendall(framed(b"last"))
    sock.close()
    messages, alive = channel.drain()
    while alive:
        more, alive = channel.drain()
        messages += more
    assert messages == [b"last"]


def test_unexpected_descriptors_are_closed(ends):
    sock, channel = ends
    reading, writing = os.pipe()
    try:
        socket.send_fds(sock, [framed(b"take this")], [writing])
        os.close(writing)
        assert channel.drain()[0] == [b"take this"]
        assert os.read(reading, 1) == b"", "the other end is still open"
    finally:
        os.close(reading)


def test_descriptors_for_a_dead_peer_are_dropped_with_their_message():
    """Regression: killing a worker between its HELLO and the WELCOME crashed the node."""
    ours, its = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
    its.close()
    ours.setblocking(False)
    stream = Channel(ours)
    with open(os.devnull, "rb") as file:
        stream.queue(b"welcome", (file.fileno(),))
    assert stream.drain() == ([], False)
    stream.close()


@pytest.mark.reaches("net.send_buffer.GATHERED_MAX", 2)
def test_long_and_short_messages_survive_partial_writes_and_reads() -> None:
    sent = [os.urandom(size) for size in (5, 9000, 65_532, 0, 1_200_000, 70_000, 1, 300_000)]
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.setblocking(False)
        theirs.setblocking(False)
        writer, reader = Channel(ours), Channel(theirs, takes_descriptors=False)
        for message in sent:
            writer.write_buffers([len(message).to_bytes(4, "little"), message])
        received = []
        while not writer.flush():
            received += reader.drain_buffers()[0]
        received += reader.drain_buffers()[0]
    assert received == sent
    assert [type(each) is memoryview for each in received] == [len(each) > 5 for each in sent]
    assert reader.inbound_bytes == writer.outbound_bytes == 0


@pytest.mark.reaches("net.unix_stream._DRAIN_BYTES_MAX", 100_000)
def test_bytes_beyond_one_drain_stay_for_the_next(ends):
    sock, channel = ends
    sent = [b"%1000d" % number for number in range(150)]
    sock.sendall(b"".join(map(framed, sent)))
    first, _alive = channel.drain()
    assert len(first) < len(sent)
    assert first + channel.drain()[0] == sent


@pytest.mark.reaches("net.unix_stream._DESCRIPTORS_MAX")
def test_descriptors_that_do_not_fit_are_not_dropped_in_silence():
    ours, theirs = socket.socketpair()
    with ours, open(os.devnull, "rb") as file, contextlib.closing(Channel(theirs)) as channel:
        socket.send_fds(ours, [framed(b"nine")], [file.fileno()] * 9)
        with pytest.raises(RemoteProtocolError, match="more than 8 descriptors"):
            channel.receive()
