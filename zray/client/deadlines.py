"""Fails the tasks and calls of this process that have no outcome at their deadline.

The submitter decides: it fails the reference at the deadline and cancels the work, whatever the
worker is doing. The worker also knows the deadline (zray/protocol/deadlines.py), so it starts no
expired work even if the cancellation is still in transit.

A one-way call, whose reference nobody holds, outlives the deadline that it has inherited. So does
the work that the outgoing calls of a journaled actor may need (actors/recovery/cancellation.py).
"""

import time
from functools import lru_cache
from heapq import heapify, heappop, heappush, heapreplace
from math import inf
from typing import TYPE_CHECKING

from zray import errors
from zray.protocol import knobs, outcome
from zray.serialization.exceptions import encode_exception

if TYPE_CHECKING:
    from zray.client.connection import Connection
    from zray.client.hooks import Hooks
    from zray.client.receiver import Receiver
    from zray.client.sender import Sender
    from zray.client.timers import Timers
    from zray.protocol.deadlines import Deadline

_PRUNE_MIN = 1024
SPARED_S = 0.1
"""The interval at which spared work is checked again."""
_EXPIRED_PER_RUN = knobs.tunes(256)
"""Bounds the time that an embedding program's loop spends here in one iteration."""


@lru_cache(maxsize=knobs.memoized(256))
def deadline_exceeded(name: str) -> bytes:
    """Return the outcome of an expired task or call. Overload makes many, so it is cached."""
    error = errors.DeadlineExceededError(
        f"{name} did not finish before its deadline: raise its timeout or that of its caller,"
        " or reduce the load"
    )
    return outcome.error(encode_exception(error, where="zray"))


class Deadlines:
    """The deadlines of one process's submissions."""

    def __init__(
        self,
        connection: Connection,
        timers: Timers,
        sender: Sender,
        receiver: Receiver,
        *,
        hooks: Hooks,
    ) -> None:
        self._connection, self._node, self._hooks = connection, connection.node, hooks
        self._timers, self._sender, self._receiver = timers, sender, receiver
        self._heap: list[tuple[float, int, float]] = []
        """Each deadline with its task number, and the end of the work's own timeout. Finished work
        is removed lazily."""
        self._prune_at = _PRUNE_MIN
        self._alarm_at = inf

    def new(self, timeout_s: float | None, *, inherits: bool = True) -> Deadline | None:
        """Return the earlier of a timeout and the caller's deadline. Infinity ignores both."""
        deadline = self.new_for_call(timeout_s, inherits=inherits)
        return deadline and (*deadline[:3], 0.0)

    def new_for_task(self, timeout_s: float | None) -> Deadline | None:
        """Do as new() does, but leave an inherited deadline to this process if it may spare it."""
        if self._hooks.spared is None:
            return self.new(timeout_s)
        return self.new_for_call(timeout_s, inherits=True)

    def new_for_call(self, timeout_s: float | None, *, inherits: bool) -> Deadline | None:
        """Do as new() does for an actor call, which inherits only while its reference is held."""
        inherited = self._hooks.deadline() if inherits and self._hooks.deadline else None
        if timeout_s == inf or (timeout_s is None and inherited is None):
            return None
        now = time.monotonic()
        if timeout_s is not None and (inherited is None or now + timeout_s <= inherited):
            return self._node, now + timeout_s, timeout_s, 0.0
        assert inherited is not None
        slack_s = inf if timeout_s is None else now + timeout_s - inherited
        return self._node, inherited, inherited - now, slack_s

    def add(self, number: int, deadline: Deadline) -> None:
        """Enforce the deadline of a submitted task or call. The caller holds the session's lock."""
        _node, at, _timeout_s, slack_s = deadline
        heappush(self._heap, (at, number, at + slack_s))
        if at < self._alarm_at:
            self._timers.set_alarm(self._expire, at)
            self._alarm_at = at
        if len(self._heap) > self._prune_at:
            self._prune()

    def _prune(self) -> None:
        pending = self._connection.session.pending_numbers()
        heap = [(at, number, end) for at, number, end in self._heap if number in pending]
        heapify(heap)
        self._heap, self._prune_at = heap, max(_PRUNE_MIN, 2 * len(pending))

    def _expire(self) -> None:
        session, now = self._connection.session, time.monotonic()
        self._receiver.read_in_background(_EXPIRED_PER_RUN)  # An unread result was in time.
        self._sender.flush()  # The node must have a task before its cancellation.
        expired = 0
        with self._connection.lock:
            session.flush()  # It also finds the calls whose references were dropped.
            heap, is_spared = self._heap, self._hooks.spared and self._hooks.spared()
            while heap and expired < _EXPIRED_PER_RUN:
                at, number, own_at = heap[0]
                name = session.name_of(number)
                if name and at > now:
                    break
                later = session.actors.deadline_if_spared(number, at) if name else None
                if later is None and name and now < own_at and is_spared and is_spared(number):
                    later = min(now + SPARED_S, own_at)
                if later is None and name:
                    session.expire(number, deadline_exceeded(name))
                    expired += 1
                if later is None or later == inf:
                    heappop(heap)
                else:
                    heapreplace(heap, (later, number, own_at))
            self._alarm_at = inf
            if heap:
                self._alarm_at, _number, _own_at = heap[0]
                self._timers.set_alarm(self._expire, self._alarm_at)
        self._sender.flush()
        if expired:
            self._connection.wake_waiters()
