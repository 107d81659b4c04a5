"""Extents of the node's shared memory that this process may write to.

Extents of dropped objects are reused, because new memory is written at 1 GB/s and warm memory at
13 GB/s. An extent that was taken but not named is given back if an exception ends the call.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable
from functools import partial
from mmap import PAGESIZE
from threading import get_ident
from typing import TYPE_CHECKING

from zray import errors
from zray.client.requests import Request
from zray.interrupts.atomic import at_once
from zray.interrupts.reentrancy import is_within_another_call
from zray.protocol import messages
from zray.protocol.outcome import ON_DISK

if TYPE_CHECKING:
    from zray.client.connection import Connection
    from zray.client.rpc import RpcClient
    from zray.client.sender import Sender

_AHEAD_BYTES = 8 << 20
"""Larger ones are not asked for ahead: the node has no spare ones of that size."""
_CACHE_SHARE = 4
"""At most a quarter of the store lies idle in one process's cache."""


class Extents:
    """The extents of one process."""

    def __init__(self, connection: Connection, sender: Sender, rpc: RpcClient) -> None:
        self._connection = connection
        self._sender = sender
        self._rpc = rpc
        self._capacity_bytes: int = connection.welcome["capacity"]
        self._cache: dict[int, list[int]] = {}
        self._cached_bytes = 0
        self._fresh: set[int] = set()
        """Idle extents that have to be committed before they are written to."""
        self._taken: dict[int | Request, int] = {}
        """Extents that have no name yet, and questions for one, each with the thread that asked."""
        self._ahead: dict[int, Request] = {}
        """By size: questions for spare extents that nobody has needed yet."""

    def take_idle(self, nbytes: int) -> tuple[int, int, bool] | None:
        """Return what take() does, but None where none is idle: the node lends some ahead.

        What else this thread has taken stays its own.
        """
        wanted = _in_pages(nbytes)
        if not self._cache.get(wanted):
            self.hear_ahead(waits=False)
        with self._connection.lock:
            found = self._pop(wanted)
            if found is None:
                self._ask_ahead(wanted)
        return found

    def take(self, nbytes: int) -> tuple[int, int, bool]:
        """Return an extent to write to: (offset, its bytes, whether it has to be committed)."""
        wanted = _in_pages(nbytes)
        connection, me = self._connection, get_ident()
        if self._taken:
            self.give_up()
        if wanted in self._ahead and not self._cache.get(wanted):
            self._fetch_ahead(wanted)
        with connection.lock:
            if connection.session.references.garbage:
                connection.session.references.collect()
            found = self._pop(wanted)
            if found is not None:
                return found
        question = Request()
        asked = partial(self._taken.__setitem__, question, me)
        answer = self._rpc.send(question, messages.ALLOCATE, wanted, then=asked)
        offset, extent_bytes, fresh, spares = answer
        with connection.lock:
            cached = self._cache.setdefault(extent_bytes, [])
            at_once(
                partial(cached.extend, spares),
                partial(self._taken.__setitem__, offset, me),
                partial(self._taken.pop, question, None),
            )
            self._cached_bytes += extent_bytes * len(spares)
        return offset, extent_bytes, fresh

    def _pop(self, wanted: int) -> tuple[int, int, bool] | None:
        """Take an idle extent. The caller holds the session's lock."""
        offsets = self._cache.get(wanted)
        if not offsets:
            return None
        self._cached_bytes -= wanted
        offset = offsets[-1]
        fresh = offset in self._fresh
        at_once(
            partial(self._taken.__setitem__, offset, get_ident()),
            offsets.pop,
            partial(self._fresh.discard, offset),
        )
        if not offsets:
            self._ask_ahead(wanted)
        return offset, wanted, fresh

    def _ask_ahead(self, extent_bytes: int) -> None:
        if extent_bytes <= _AHEAD_BYTES and extent_bytes not in self._ahead:
            question = Request()
            noted = partial(self._ahead.__setitem__, extent_bytes, question)
            rpc = self._rpc
            rpc.queue.prefetch(question, messages.SPARES, extent_bytes, then=noted)

    def _fetch_ahead(self, extent_bytes: int) -> None:
        """Add what the node has lent ahead to the idle extents."""
        question, rpc = self._ahead.get(extent_bytes), self._rpc
        if question is None or rpc.queue.is_unsent(question):
            return  # Whoever needs one now asks for it, and has the others along with it.
        try:
            warm, fresh = rpc.await_reply(question)
        except errors.ZrayError:
            self._ahead.pop(extent_bytes, None)  # Told once: the next call asks anew.
            raise
        with self._connection.lock:
            if self._ahead.get(extent_bytes) is question:  # Of two threads one has them.
                at_once(
                    partial(self._fresh.update, fresh),
                    partial(self._cache.setdefault(extent_bytes, []).extend, (*fresh, *warm)),
                    partial(self._ahead.pop, extent_bytes),
                )
                self._cached_bytes += extent_bytes * (len(warm) + len(fresh))

    def named(self, offset: int) -> Callable[[], object]:
        """Return a function of C for the step that names an object in a taken extent."""
        return partial(self._taken.pop, offset, None)

    def give_up(self) -> None:
        """Give back the extents that this thread will not name: an exception has come between."""
        me = get_ident()
        left = [taken for taken, thread in list(self._taken.items()) if thread == me]
        if not left or is_within_another_call(sys._getframe(1)):
            return  # A finalizer's, in the midst of a call that goes on.
        offsets: list[int] = []
        for taken in left:
            if isinstance(taken, int):
                offsets.append(taken)
            elif taken.reply is not None:
                with contextlib.suppress(errors.ObjectStoreFullError):
                    offset, _extent_bytes, _fresh, spares = taken.value()
                    offsets += [offset, *spares]
        known = [taken for taken in left if isinstance(taken, int) or taken.reply is not None]
        forget = [partial(self._taken.pop, taken, None) for taken in known]
        if not offsets:
            at_once(*forget)
            return
        with self._connection.lock:
            self._connection.session.outbox.call(messages.FREE, offsets, then=forget)
        self._sender.flush()

    def keep(self, offset: int, extent_bytes: int, forget: Callable[[], object]) -> None:
        """Keep the extent of a private object that is gone. The caller holds the session's lock.

        Args:
            offset: where it begins.
            extent_bytes: its length.
            forget: a function of C for the step that does it.
        """
        if (
            offset >= ON_DISK
            or self._cached_bytes + extent_bytes > self._capacity_bytes // _CACHE_SHARE
        ):
            self._connection.session.outbox.call(messages.FREE, [offset], then=(forget,))
            return
        at_once(partial(self._cache.setdefault(extent_bytes, []).append, offset), forget)
        self._cached_bytes += extent_bytes

    def hear_ahead(self, *, waits: bool = True) -> None:
        """Learn what the node has lent ahead, so that give_back() has it. Takes no long time."""
        self._rpc.read_replies(self._ahead.values(), waits=waits)
        for extent_bytes, question in list(self._ahead.items()):
            if question.reply is not None:
                self._fetch_ahead(extent_bytes)

    def give_back(self) -> None:
        """Memory is short at the node: free what is idle. The caller holds the session's lock."""
        offsets = [offset for group in self._cache.values() for offset in group]
        self._cache.clear()
        self._fresh.clear()
        self._cached_bytes = 0
        if offsets:
            self._connection.session.outbox.call(messages.FREE, offsets)


def _in_pages(nbytes: int) -> int:
    return (nbytes + PAGESIZE - 1) // PAGESIZE * PAGESIZE
