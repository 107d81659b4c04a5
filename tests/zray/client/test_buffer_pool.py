"""The extents of a process: asked for ahead, each lent once, all of them given back.

What    Extents and Questions as they are, on a stream whose other end has answered already.
Never   touches shared memory.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.offline import OfflineConnection
from tests.waiting import wait_until
from zray import errors
from zray.client.buffer_pool import BufferPool
from zray.client.requests import RequestQueue
from zray.client.rpc import RpcClient
from zray.interrupts.atomic import atomically
from zray.net.rpc_stream import RpcStream
from zray.protocol import frames, messages
from zray.serialization.exceptions import encode_exception

SIZE = 1 << 20


class Node(OfflineConnection):
    """A client whose node replies when the test says so."""

    def __init__(self) -> None:
        super().__init__()
        ours, self.theirs = socket.socketpair()
        ours.settimeout(5)
        self.theirs.setblocking(False)
        self.rpc_stream = RpcStream(ours)
        self.rpc = RpcClient(self, self, RequestQueue())
        self.extents = BufferPool(self, self, self.rpc)

    def node_lost(self, reason: str) -> None:
        raise AssertionError(reason)

    def flush(self) -> None:
        """Send what was asked ahead, and what is said to the node."""
        with self.send_lock:
            packed, steps = self.rpc.queue.take_prefetches()
            self.rpc_stream.send([*self.session.outbox.calls, *packed], lambda: atomically(*steps))
        self.session.outbox.calls.clear()

    def take(self, nbytes: int) -> tuple[int, int, bool]:
        """Take an extent, and name what is to lie in it."""
        taken = self.extents.take(nbytes)
        self.extents.assign_step(taken[0])()
        return taken

    def answer(self, value: object, refusal: bytes | None = None) -> None:
        """Answer what is asked next, or was."""
        packed = frames.pack(messages.RPC_REPLY, refusal, value)
        self.theirs.sendall(struct.pack("<I", len(packed)) + packed)

    def heard(self) -> list[tuple[int, object]]:
        """Return what the node has been told and asked: kind and first field."""
        data, found = b"", []
        try:
            while True:
                data += self.theirs.recv(1 << 16)
        except BlockingIOError:
            pass
        while data:
            (length,) = struct.unpack_from("<I", data)
            message = frames.unpack(data[4 : 4 + length])
            found.append((message[1], message[3]))
            data = data[4 + length :]
        return found


@pytest.fixture
def node() -> Iterator[Node]:
    node = Node()
    yield node
    node.rpc_stream.close()
    node.theirs.close()


def test_who_takes_the_last_idle_extent_has_more_before_it_needs_them(node: Node) -> None:
    node.answer([0, SIZE, True, [SIZE]])
    assert node.take(SIZE) == (0, SIZE, True)
    assert node.take(SIZE) == (SIZE, SIZE, False)
    node.flush()
    assert node.heard() == [(messages.ALLOCATE, SIZE), (messages.SPARES, SIZE)]
    node.answer([[2 * SIZE], [3 * SIZE]])
    assert node.take(SIZE) == (2 * SIZE, SIZE, False)
    assert node.take(SIZE) == (3 * SIZE, SIZE, True), "it is to be committed"
    node.flush()
    assert node.heard() == [(messages.SPARES, SIZE)], "asked once more, without a wait"


def test_where_nothing_was_lent_ahead_the_node_is_asked_and_waited_for(node: Node) -> None:
    node.answer([0, SIZE, True, [SIZE]])
    node.take(SIZE)
    node.take(SIZE)
    node.flush()
    node.answer([[], []])
    node.answer([7 * SIZE, SIZE, True, []])
    assert node.take(SIZE) == (7 * SIZE, SIZE, True)


def test_a_question_that_has_not_left_is_answered_along_with_the_next(node: Node) -> None:
    node.answer([0, SIZE, True, [SIZE]])
    node.take(SIZE)
    node.take(SIZE)
    node.answer([[2 * SIZE], []])
    node.answer([4 * SIZE, SIZE, False, []])
    assert node.take(SIZE) == (4 * SIZE, SIZE, False)
    assert node.take(SIZE) == (2 * SIZE, SIZE, False)


def test_what_was_lent_ahead_and_is_unread_goes_back_where_memory_is_short(node: Node) -> None:
    node.answer([0, SIZE, True, [SIZE]])
    node.take(SIZE)
    node.take(SIZE)
    node.flush()
    node.heard()
    node.answer([[2 * SIZE], [3 * SIZE]])
    node.extents.collect_prefetches()
    node.extents.free_idle()
    node.flush()
    assert node.heard() == [(messages.FREE, [3 * SIZE, 2 * SIZE])]


def test_an_extent_that_was_not_named_is_given_back_by_the_next_call(node: Node) -> None:
    node.answer([0, SIZE, True, [SIZE]])
    node.extents.take(SIZE)
    node.heard()
    node.take(SIZE)
    assert node.heard() == [(messages.FREE, [0])]


def test_a_refusal_is_raised_once(node: Node) -> None:
    node.answer([0, SIZE, True, [SIZE]])
    node.take(SIZE)
    node.take(SIZE)
    node.flush()
    node.answer(None, encode_exception(errors.ClusterError("not now"), where="node"))
    with pytest.raises(errors.ClusterError, match="not now"):
        node.take(SIZE)
    node.answer([5 * SIZE, SIZE, False, []])
    assert node.take(SIZE) == (5 * SIZE, SIZE, False)


def test_who_looks_for_an_idle_extent_keeps_what_it_has_taken(node: Node) -> None:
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
    assert node.rpc.queue.prefetches, "the node is asked for more"


def test_nothing_is_asked_ahead_while_another_thread_waits_for_room(node: Node) -> None:
    """The node would answer it first, and each would get the other's answer."""
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(node.take, 2 * SIZE)
        assert wait_until(node.heard) == [(messages.ALLOCATE, 2 * SIZE)]
        assert node.extents.take_idle(SIZE) is None
        node.flush()
        heard = node.heard()
        node.answer([0, 2 * SIZE, False, []])
        assert waiting.result(10) == (0, 2 * SIZE, False)
    assert heard == []
    node.flush()
    assert node.heard() == [(messages.SPARES, SIZE)]
