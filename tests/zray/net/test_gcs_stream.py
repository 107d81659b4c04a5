"""Tests the streams between the GCS process and its clients, with both ends in this process."""

import os
import select
import socket
import struct
import time
from collections.abc import Iterator
from pathlib import Path

import msgpack
import pytest

from tests.waiting import wait_until
from zray.errors import NodeStartError
from zray.net.gcs_stream import FRAME_BYTES_MAX, GcsEndpoint, GcsPeer

MB = 1 << 20


@pytest.fixture
def address(run_folder: Path) -> Iterator[str]:
    path = run_folder / f"gcs-{os.urandom(4).hex()}.sock"
    yield f"ipc://{path}"
    path.unlink(missing_ok=True)


@pytest.fixture
def endpoint(address: str) -> Iterator[GcsEndpoint]:
    made = GcsEndpoint(address)
    yield made
    made.close()


@pytest.fixture
def peer(endpoint: GcsEndpoint) -> Iterator[GcsPeer]:
    made = GcsPeer(endpoint.endpoint, b"peer")
    yield made
    made.close()


def heard(endpoint: GcsEndpoint) -> tuple[bytes, list[bytes]] | None:
    """Poll the endpoint briefly and return its next message, if any."""
    assert endpoint.has_message() or select.select(endpoint.descriptors, [], [], 0.05)
    assert endpoint.poll_disconnects() == []
    return endpoint.receive()


def broken(endpoint: GcsEndpoint) -> list[bytes]:
    select.select(endpoint.descriptors, [], [], 0.05)
    return endpoint.poll_disconnects()


def answered(peer: GcsPeer) -> list[bytes] | None:
    select.select([peer.descriptor], [], [], 0.05)
    return peer.receive()


def passed(endpoint: GcsEndpoint, peer: GcsPeer) -> list[bytes]:
    """Let both ends read and write until one of them has received something."""
    deadline = time.monotonic() + 10
    while time.monotonic() < deadline:
        select.select([*endpoint.descriptors, peer.descriptor], [], [], 0.05)
        assert endpoint.poll_disconnects() == []
        received = endpoint.receive()
        found = peer.receive() if received is None else received[1]
        if found is not None:
            return found
    raise AssertionError("no value has arrived")


def test_messages_go_both_ways_whole_and_in_order(endpoint: GcsEndpoint, peer: GcsPeer) -> None:
    for number in range(100):
        assert peer.send(b"name", b"%d" % number, b"")
    found: list[object] = []
    while len(found) < 100:
        received = wait_until(lambda: heard(endpoint))
        found.append(received)
    assert found == [(b"peer", [b"name", b"%d" % number, b""]) for number in range(100)]
    assert endpoint.send(b"peer", b"one", b"frame more")
    assert wait_until(lambda: answered(peer)) == [b"one", b"frame more"]
    assert not endpoint.send(b"nobody", b"frame")


def test_a_large_message_passes_through_a_small_buffer(
    endpoint: GcsEndpoint, peer: GcsPeer
) -> None:
    large = os.urandom(1 << 10) * (20 << 10)
    assert peer.send(large)
    assert passed(endpoint, peer) == [large]
    assert endpoint.send(b"peer", large, b"end")
    assert passed(endpoint, peer) == [large, b"end"]


@pytest.mark.reaches("net.gcs_stream._UNSENT_BYTES_MAX")
def test_a_peer_that_does_not_read_causes_backpressure_and_loses_nothing(
    endpoint: GcsEndpoint, peer: GcsPeer
) -> None:
    peer.send(b"hello")
    wait_until(lambda: heard(endpoint))
    sent = 0
    while endpoint.send(b"peer", sent.to_bytes(4, "big"), bytes(4 * MB)):
        sent += 1
        assert sent < 64, "a peer that does not read causes no backpressure"
    found: list[list[bytes]] = []
    while len(found) < sent:
        found.append(passed(endpoint, peer))
    assert [int.from_bytes(frames[0], "big") for frames in found] == list(range(sent))
    assert endpoint.send(b"peer", b"again")


def test_a_disconnect_is_reported_once(endpoint: GcsEndpoint) -> None:
    peer = GcsPeer(endpoint.endpoint, b"short")
    peer.send(b"last word")
    peer.close()
    assert wait_until(lambda: broken(endpoint)) == [b"short"]
    assert endpoint.receive() == (b"short", [b"last word"])
    assert broken(endpoint) == []
    assert not endpoint.send(b"short", b"anything")


def test_a_reconnect_is_not_reported_as_a_disconnect(endpoint: GcsEndpoint) -> None:
    first, second = (GcsPeer(endpoint.endpoint, b"same") for _ in range(2))
    first.send(b"1")
    assert wait_until(lambda: heard(endpoint)) == (b"same", [b"1"])
    second.send(b"2")
    assert wait_until(lambda: heard(endpoint)) == (b"same", [b"2"])
    endpoint.send(b"same", b"to the younger")
    assert wait_until(lambda: answered(second)) == [b"to the younger"]
    first.close()
    assert broken(endpoint) == []
    second.close()
    assert wait_until(lambda: broken(endpoint)) == [b"same"]


def test_a_peer_reconnects_to_a_restarted_gcs(address: str) -> None:
    peer = GcsPeer(address, b"early")
    assert not peer.send(b"nobody listens"), "messages are not buffered for an absent peer"
    for life in range(3):
        endpoint = GcsEndpoint(address)
        wait_until(lambda: peer.send(b"%d" % life))  # noqa: B023
        assert wait_until(lambda: heard(endpoint)) == (b"early", [b"%d" % life])  # noqa: B023
        endpoint.close()
        wait_until(lambda: answered(peer) is None and not peer.send(b"?"))
    peer.close()


def test_close_lingers_for_queued_messages(address: str) -> None:
    endpoint = GcsEndpoint(address)
    peer = GcsPeer(address, b"peer")
    peer.send(b"hello")
    wait_until(lambda: heard(endpoint))
    endpoint.send(b"peer", bytes(4 * MB))
    endpoint.close(linger_ms=1)
    assert not os.path.exists(address.removeprefix("ipc://"))
    endpoint = GcsEndpoint(address)
    peer.receive()
    wait_until(lambda: peer.send(b"hello"))
    peer.close(linger_ms=100)
    assert wait_until(lambda: (endpoint.poll_disconnects(), endpoint.receive())[1]) == (
        b"peer",
        [b"hello"],
    )
    endpoint.close()


def pack_message(frames) -> bytes:
    packed = msgpack.packb(frames)
    return struct.pack("<I", len(packed)) + packed


@pytest.mark.parametrize(
    "words",
    [
        b"GET / HTTP/1.1\r\n\r\n",
        struct.pack("<I", 0),
        pack_message([b"frame"] * 5),
        pack_message([1, 2]),
        pack_message((b"no hello", b"name")),
        pack_message((b"zray gcs 1", b"")),
        pack_message((b"zray gcs 1",)),
        pack_message((b"zray gcs 1", b"name")) + struct.pack("<I", FRAME_BYTES_MAX + 1),
    ],
    ids=repr,
)
def test_a_protocol_violation_closes_the_connection(
    endpoint: GcsEndpoint, peer: GcsPeer, words: bytes
) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as stranger:
        stranger.connect(endpoint.endpoint.removeprefix("ipc://"))
        stranger.sendall(words)
        stranger.setblocking(False)

        def is_over() -> bool:
            endpoint.poll_disconnects()
            assert endpoint.receive() is None
            try:
                return stranger.recv(1) == b""
            except BlockingIOError:
                return False
            except ConnectionResetError:
                return True

        wait_until(is_over)
    peer.send(b"others go on")
    assert wait_until(lambda: heard(endpoint)) == (b"peer", [b"others go on"])


def test_non_ipc_and_invalid_addresses_are_not_bound(run_folder: Path) -> None:
    with pytest.raises(NodeStartError, match="binds only ipc://"):
        GcsEndpoint("tcp://127.0.0.1:0")
    with pytest.raises(NodeStartError, match="shorter"):
        GcsEndpoint(f"ipc://{run_folder}/{'x' * 120}")
    with pytest.raises(NodeStartError, match="exists"):
        GcsEndpoint(f"ipc://{run_folder}/nowhere/gcs.sock")


@pytest.mark.reaches("net.gcs_stream._UNSENT_LEN_MAX", 3)
def test_a_buffer_of_many_messages_causes_backpressure(
    endpoint: GcsEndpoint, peer: GcsPeer
) -> None:
    sent = 0
    while peer.send(b"%d" % sent, bytes(10_000)):
        sent += 1
    assert [int(passed(endpoint, peer)[0]) for _ in range(sent)] == [*range(sent)]
    assert peer.send(b"again")


@pytest.mark.reaches("net.gcs_stream.FRAME_BYTES_MAX", 100)
def test_an_oversized_message_closes_its_connection(endpoint: GcsEndpoint, peer: GcsPeer) -> None:
    peer.send(b"short")
    assert passed(endpoint, peer) == [b"short"]
    peer.send(bytes(100))
    assert wait_until(lambda: broken(endpoint)) == [b"peer"]
    assert endpoint.receive() is None
