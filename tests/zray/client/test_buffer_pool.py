"""Tests a process's pool of extents: prefetching, reuse and returning them to the node."""

import socket
import struct
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from tests.offline import OfflineConnection
from tests.waiting import wait_until
from tests.wire import plain
from zray import errors
from zray.client.buffer_pool import BufferPool
from zray.client.requests import RequestQueue
from zray.client.rpc import RpcClient
from zray.interrupts.atomic import atomically
from zray.net.rpc_stream import RpcStream
from zray.protocol import messages
from zray.protocol.codec import encode
from zray.serialization.exceptions import encode_exception

SIZE = 1 << 20


class Node(OfflineConnection):
    """A client whose node's replies are scripted by the test."""

    def __init__(self) -> None:
        super().__init__()
        ours, self.theirs = socket.socketpair()
        ours.settimeout(5)
        self.theirs.setblocking(False)
        self.rpc_stream = RpcStream(ours)
        self.links = SimpleNamespace(rpcs=0)
        self.rpc = RpcClient(self, self, RequestQueue())
        self.extents = BufferPool(self, self, self.rpc)

    def node_lost(self, reason: str) -> None:
        raise AssertionError(reason)

    def flush(self) -> None:
        """Send the prefetch requests and the other pending messages to the node."""
        with self.send_lock:
            packed, steps = self.rpc.queue.take_prefetches()
            self.rpc_stream.send([*self.session.outbox.calls, *packed], lambda: atomically(*steps))
        self.session.outbox.calls.clear()

    def take(self, nbytes: int) -> tuple[int, int, bool]:
        """Take an extent and assign it to an object."""
        taken = self.extents.take(nbytes)
        self.extents.assign_step(taken[0])()
        return taken

    def answer(self, value: object, refusal: bytes | None = None) -> None:
        """Write the node's reply to the pending or next request."""
        packed = encode(messages.RpcReply(refusal, value))
        self.theirs.sendall(struct.pack("<I", len(packed)) + packed)

    def heard(self) -> list[tuple[int, object]]:
        """Return the kind and first field of each message that the node has received."""
        data, found = b"", []
        try:
            while True:
                data += self.theirs.recv(1 << 16)
        except BlockingIOError:
            pass
        while data:
            (length,) = struct.unpack_from("<I", data)
            found.append(tuple(plain(data[4 : 4 + length])))
            data = data[4 + length :]
        return found


@pytest.fixture
def node() -> Iterator[Node]:
    node = Node()
    yield node
    node.rpc_stream.close()
    node.theirs.close()


def test_taking_the_last_idle_extent_prefetches_more(node: Node) -> None:
    node.answer([0, SIZE, True, [SIZE]])
    assert node.take(SIZE) == (0, SIZE, True)
    assert node.take(SIZE) == (SIZE, SIZE, False)
    node.flush()
    assert node.heard() == [(messages.Allocate, SIZE), (messages.Spares, SIZE)]
    node.answer([[2 * SIZE], [3 * SIZE]])
    assert node.take(SIZE) == (2 * SIZE, SIZE, False)
    assert node.take(SIZE) == (3 * SIZE, SIZE, True), "the extent must be committed"
    node.flush()
    assert node.heard() == [(messages.Spares, SIZE)], "the client requests more without waiting"


def test_take_blocks_on_the_node_if_the_prefetch_was_empty(node: Node) -> None:
    node.answer([0, SIZE, True, [SIZE]])
    node.take(SIZE)
    node.take(SIZE)
    node.flush()
    node.answer([[], []])
    node.answer([7 * SIZE, SIZE, True, []])
    assert node.take(SIZE) == (7 * SIZE, SIZE, True)


def test_an_unsent_prefetch_is_sent_with_the_next_request(node: Node) -> None:
    node.answer([0, SIZE, True, [SIZE]])
    node.take(SIZE)
    node.take(SIZE)
    node.answer([[2 * SIZE], []])
    node.answer([4 * SIZE, SIZE, False, []])
    assert node.take(SIZE) == (4 * SIZE, SIZE, False)
    assert node.take(SIZE) == (2 * SIZE, SIZE, False)


def test_unread_prefetched_extents_are_returned_under_memory_pressure(node: Node) -> None:
    node.answer([0, SIZE, True, [SIZE]])
    node.take(SIZE)
    node.take(SIZE)
    node.flush()
    node.heard()
    node.answer([[2 * SIZE], [3 * SIZE]])
    node.extents.collect_prefetches()
    node.extents.free_idle()
    node.flush()
    assert node.heard() == [(messages.Free, [3 * SIZE, 2 * SIZE])]


def test_an_unassigned_extent_is_returned_by_the_next_take(node: Node) -> None:
    node.answer([0, SIZE, True, [SIZE]])
    node.extents.take(SIZE)
    node.heard()
    node.take(SIZE)
    assert node.heard() == [(messages.Free, [0])]


def test_a_prefetch_error_is_raised_once(node: Node) -> None:
    node.answer([0, SIZE, True, [SIZE]])
    node.take(SIZE)
    node.take(SIZE)
    node.flush()
    node.answer(None, encode_exception(errors.ClusterError("not now"), where="node"))
    with pytest.raises(errors.ClusterError, match="not now"):
        node.take(SIZE)
    node.answer([5 * SIZE, SIZE, False, []])
    assert node.take(SIZE) == (5 * SIZE, SIZE, False)


def test_take_idle_keeps_extents_that_are_already_taken(node: Node) -> None:
    extents = node.extents
    with node.lock:
        for offset in (0, SIZE):
            extents.recycle(offset, SIZE, bool)
    taken = extents.take(SIZE)
    found = extents.take_idle(SIZE)
    assert found is not None
    assert {taken[0], found[0]} == {0, SIZE} == set(extents._taken)
    assert extents.take_idle(SIZE) is None
    assert set(extents._taken) == {0, SIZE}
    assert node.rpc.queue.prefetches, "the client requests more extents"


def test_no_prefetch_is_sent_while_another_thread_waits_for_space(node: Node) -> None:
    """The node would reply to the prefetch first, and the two replies would be swapped."""
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(node.take, 2 * SIZE)
        assert wait_until(node.heard) == [(messages.Allocate, 2 * SIZE)]
        assert node.extents.take_idle(SIZE) is None
        node.flush()
        heard = node.heard()
        node.answer([0, 2 * SIZE, False, []])
        assert waiting.result(10) == (0, 2 * SIZE, False)
    assert heard == []
    node.flush()
    assert node.heard() == [(messages.Spares, SIZE)]
