"""Fails a retried task if a journaled actor has refused one of its calls, and nobody has read that.

Only a retry's calls can be refused (recovery/call_matching.py), so only a retry waits for its
one-way calls before it returns. An actor may itself be waiting for the task, so the wait has a
limit.
"""

from typing import Any, NamedTuple

from zray import errors
from zray.client.core_worker import CoreWorker
from zray.protocol import knobs, outcome
from zray.protocol.ids import owner_of
from zray.protocol.sweep import Sweep
from zray.refs import ObjectRef
from zray.serialization.exceptions import report_or_error_of
from zray.session.routes import ActorRoute

from .task_ancestry import TaskAttempt

_STALL_S = knobs.tunes(120.0)
"""The time for which a retried task waits at its end for the next reply of a journaled actor. The
task then fails with CallRecoveryError."""
_SUBMITTER_STALL_S = 1.0
"""The same time for the actor that has submitted the task, and so probably waits for its result.
The task then succeeds, and its worker reports a later refusal as an unhandled error."""


class _Call(NamedTuple):
    route: ActorRoute
    ref: ObjectRef[Any]


class UncheckedCalls:
    """The calls of one attempt that a journaled actor may refuse."""

    def __init__(self, runtime: CoreWorker, attempt: TaskAttempt) -> None:
        self._runtime = runtime
        self._submitters = {*map(owner_of, (*attempt.ancestors, attempt.task_id))}
        self._calls: list[_Call] = []
        self._sweep = Sweep()

    def add(self, route: ActorRoute, number: int) -> None:
        """Hold a reference to a new call, and release those of the calls that have succeeded."""
        runtime = self._runtime
        if self._sweep.is_due(len(self._calls)):
            self._calls = [each for each in self._calls if self._may_be_refused(each)]
        with runtime.lock:
            runtime.session.references.add(number)
            self._calls.append(_Call(route, ObjectRef(runtime, number)))

    def _may_be_refused(self, call: _Call) -> bool:
        result = self._runtime.results.get(call.ref.key)
        return result is None or (
            result[0] == outcome.ERROR
            and isinstance(report_or_error_of(result[1:]), errors.CallRecoveryError)
        )

    def check(self) -> None:
        """Wait for all replies. Raise the first CallRecoveryError that the task has not read."""
        runtime, stalled = self._runtime, set[ActorRoute]()
        unread = runtime.session.references.unhandled_errors.keys
        for call in self._calls:
            if call.route in stalled:
                continue
            if not self._await_reply(call):
                stalled.add(call.route)
            elif self._may_be_refused(call) and unread.get(call.ref.key) is not None:
                runtime.getter.mark_all_retrieved(each.ref for each in self._calls)
                runtime.getter.get_one(call.ref, None)

    def _await_reply(self, call: _Call) -> bool:
        """Wait while the actor answers any calls. Return False if it may wait for this task."""
        runtime, route, key = self._runtime, call.route, call.ref.key
        is_submitter = route.process in self._submitters
        while key not in runtime.results:
            before = len(route.pending)
            runtime.receiver.wait_until(
                lambda: key in runtime.results, _SUBMITTER_STALL_S if is_submitter else _STALL_S
            )
            if key in runtime.results or len(route.pending) < before:
                continue
            if route.process in self._submitters:
                return False
            reason = f"actor {route.class_name} has answered none of its calls for {_STALL_S:g} s"
            raise errors.CallRecoveryError(
                f"this retry of a task cannot learn whether its calls are refused: {reason}. Have"
                " the task wait for them, or declare their methods with"
                " @zray.method(deduplicate=False) if a call may run twice",
                actor_id=route.actor.hex(),
                reason=reason,
            )
        return True
