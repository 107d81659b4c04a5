"""Fails a retried task if a journaled actor has refused one of its calls, and nobody has read that.

An actor refuses a call only while an earlier attempt's call of that method is unclaimed
(recovery/call_matching.py). So a retry asks each actor or key for the number of those calls, ahead
of its own first call. At its end, it waits only until as many of its own have succeeded.

An actor may itself be waiting for the task, so the wait has a limit.
"""

import pickle
from collections import Counter
from typing import Any, NamedTuple

from zray import errors
from zray.client.core_worker import CoreWorker
from zray.protocol import knobs, outcome, version
from zray.protocol.ids import owner_of
from zray.protocol.method_names import (
    EARLIER_CALLS,
    EARLIER_CALLS_SINCE,
    IF_EXISTS,
    IdempotencyKey,
    method_field,
    with_idempotency_key,
)
from zray.protocol.sweep import Sweep
from zray.refs import ObjectRef
from zray.serialization.exceptions import report_or_error_of
from zray.session.routes import RESTARTING, ActorRoute

from .task_ancestry import TaskAttempt

_STALL_S = knobs.tunes(120.0)
"""The time for which a retried task waits at its end for the next reply of a journaled actor. The
task then succeeds, and its worker reports a later refusal as an unhandled error."""
_SUBMITTER_STALL_S = 1.0
"""The same time for the actor that has submitted the task, and so probably waits for its result."""


class _Receiver:
    """One actor or key that an attempt calls."""

    def __init__(self, route: ActorRoute) -> None:
        self.route = route
        self.earlier: ObjectRef[Any] | None = None
        """The reply to EARLIER_CALLS: the count for each method, or None if that is unknown."""
        self.succeeded = Counter[str]()
        """The number of this attempt's calls of each method that have returned a value."""


class _Call(NamedTuple):
    receiver: _Receiver
    method: str
    ref: ObjectRef[Any]


class UncheckedCalls:
    """The calls of one attempt that a journaled actor may refuse."""

    def __init__(self, runtime: CoreWorker, attempt: TaskAttempt) -> None:
        self._runtime = runtime
        self._submitters = {*map(owner_of, (*attempt.ancestors, attempt.task_id))}
        self._receivers: dict[tuple[ActorRoute, bytes | None], _Receiver] = {}
        self._calls: list[_Call] = []
        self._sweep = Sweep()

    def count_earlier(self, route: ActorRoute, key: bytes | None, call: IdempotencyKey) -> None:
        """Ask an actor or key for the calls of earlier attempts, if `call` is the first to it."""
        if (route, key) in self._receivers:
            return
        runtime, receiver = self._runtime, _Receiver(route)
        is_first = self._receivers.setdefault((route, key), receiver) is receiver
        if is_first and version.in_use() >= EARLIER_CALLS_SINCE:
            options = {} if key is None else {"key": key, IF_EXISTS: True}
            query = IdempotencyKey(call.parent, 0, [], call.tag)
            field = with_idempotency_key(method_field(EARLIER_CALLS, "", options), query)
            number = runtime.actors.call(route, field, 1, (), {}, -1, None)
            receiver.earlier = ObjectRef(runtime, number)
            with runtime.lock:
                runtime.session.references.unhandled_errors.ignore(number)

    def add(self, route: ActorRoute, method: str, key: bytes | None, number: int) -> None:
        """Hold a reference to a new call, and release those of the calls that have succeeded."""
        runtime = self._runtime
        if self._sweep.is_due(len(self._calls)):
            self._calls = [each for each in self._calls if not self._settle(each)]
        with runtime.lock:
            runtime.session.references.add(number)
            ref: ObjectRef[Any] = ObjectRef(runtime, number)
        # A thread that outlives its task may have made its query for another attempt.
        receiver = self._receivers.get((route, key)) or _Receiver(route)
        self._calls.append(_Call(receiver, method, ref))

    def _settle(self, call: _Call) -> bool:
        """Count a call if it has succeeded. Return whether it has a reply that is no refusal."""
        if (result := self._runtime.results.get(call.ref.key)) is None:
            return False
        if result[0] == outcome.ERROR:
            return not isinstance(report_or_error_of(result[1:]), errors.CallRecoveryError)
        call.receiver.succeeded[call.method] += 1
        return True

    def _is_decided(self, call: _Call) -> bool:
        """Return whether a call has its reply, or no earlier call is left to refuse it for."""
        results, receiver = self._runtime.results, call.receiver
        if call.ref.key in results:
            return True
        reply = None if receiver.earlier is None else results.get(receiver.earlier.key)
        counts = pickle.loads(reply) if reply and reply[0] == outcome.PICKLE else None
        return counts is not None and counts.get(call.method, 0) <= receiver.succeeded[call.method]

    def check(self) -> None:
        """Wait for the calls that may be refused. Raise the first unread CallRecoveryError."""
        runtime, stalled = self._runtime, set[ActorRoute]()
        unread = runtime.session.references.unhandled_errors.keys
        for call in self._calls:
            if call.receiver.route not in stalled and not self._await_decision(call):
                stalled.add(call.receiver.route)
            has_reply = call.ref.key in runtime.results
            if has_reply and not self._settle(call) and unread.get(call.ref.key) is not None:
                runtime.getter.mark_all_retrieved(each.ref for each in self._calls)
                runtime.getter.get_one(call.ref, None)

    def _await_decision(self, call: _Call) -> bool:
        """Wait while the actor answers any calls. Return False if it may wait for this task."""
        route, wait_until = call.receiver.route, self._runtime.receiver.wait_until
        before, stalled_s = len(route.pending), 0.0
        # The waits are short, because a new route may not know its process yet.
        while not wait_until(lambda: self._is_decided(call), _SUBMITTER_STALL_S):
            is_stalled = len(route.pending) >= before and route.state != RESTARTING
            before = len(route.pending)
            stalled_s = stalled_s + _SUBMITTER_STALL_S if is_stalled else 0.0
            if is_stalled and (stalled_s >= _STALL_S or route.process in self._submitters):
                return False
        return True
