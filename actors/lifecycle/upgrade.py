"""The worker's side of zray.upgrade(), and of every other reload (see code_changes.py).

__zray_upgrade__ saves the state and ends the incarnation. The caller's next call,
__zray_upgrade_failure__, therefore reaches the incarnation that knows the result. An async or
threaded actor first comes to rest (methods/quiescence.py).
"""

import gc
import sys
import time

from msgspec.structs import replace

from zray import errors
from zray.protocol import knobs, messages
from zray.protocol.method_names import READ_ONLY_GROUP
from zray.protocol.rows import ActorStart
from zray.protocol.sizes import truncated
from zray.protocol.specs import NEW, ROLLBACK, CodeChange, UpgradeSpec
from zray.serialization.exception_fields import one_line
from zray.session.routes import ActorRoute

from ..execution_context import ExecutionContext
from ..methods.code_changes import Reload
from ..methods.executor import NotQuiescentError
from ..methods.instance import Instance
from ..methods.saved_state import SavedState
from ..methods.stop_hook import Stop, upgrade_stop
from .one_way_work import await_one_way_work
from .state_transfer import StateTransfer
from .stops import SerialStops

_SUBMISSIONS_WAIT_S = 5.0
"""The longest wait of the old process for the tasks and calls that it has submitted."""
_DRAIN_S, _REPORT_S = 1.0, 0.02
_FAILURE_LEN_MAX = knobs.counts(2000)
"""The length of the reason of a failed upgrade."""


def with_new_executor(start: ActorStart) -> ActorStart:
    """Return the start of an incarnation, with the executor that a pending upgrade needs."""
    change = start.lifecycle.code_change
    if change is None or change.upgrade is None or change.failure or not change.is_pending:
        return start
    return replace(start, spec=change.upgrade.with_concurrency(start.spec))


class Upgrades:
    """Reloads the actors of one worker."""

    def __init__(self, context: ExecutionContext, stops: SerialStops) -> None:
        self._context, self._stops = context, stops
        self._transfers: dict[Instance, StateTransfer] = {}

    # -- The system methods ----------------------------------------------------------------------

    def begin(self, instance: Instance, spec: UpgradeSpec, cancels_tasks: bool = False) -> str:
        """Implement __zray_upgrade__. Return the reason if the actor cannot be upgraded."""
        executor, changes = instance.executor, instance.code_changes
        groups = {each.concurrency_group for each in spec.methods.values()}
        if unknown := groups - {READ_ONLY_GROUP, *instance.mailbox.groups}:
            return f"it has no concurrency group {min(unknown)!r}, and an upgrade keeps its options"
        revision = 1 + (instance.version.revision if instance.version else 0)
        change = changes.to(NEW, upgrade=spec, revision=revision, failure="", is_pending=True)
        is_repeat = self.failure(instance, spec.request) is not None
        try:
            if is_repeat or not executor.quiesce(instance, spec.drain_timeout_s):
                return ""  # The caller asks for the result, and tries again if there is none.
            stop = upgrade_stop(spec.drain_timeout_s, cancels_tasks=cancels_tasks)
            if left := self._await_one_way_work(instance, stop):
                stop.refusal = (
                    f"it has submitted {left} tasks or calls without keeping their references, and"
                    f" none has finished within {stop.timeout_s:g} s. They would end with its"
                    " process. If they only take longer, raise drain_timeout"
                )
                return stop.obstacle
            saved = self._stop_and_save(instance, stop)
            self._await_one_way_work(instance, stop)  # The hooks may have submitted more.
            if saved is not None:
                if saved.failure:
                    change = change._replace(stage=ROLLBACK, failure=_reason(saved.failure))
                self._transfers[instance] = StateTransfer(self._context, instance, saved)
        except NotQuiescentError as error:
            return str(error)
        except errors.ZrayError as error:
            advice = "Create attributes that can't be pickled in __zray_start__"
            return f"its state can't be saved: {error}. {advice}"
        changes.next = change
        return ""

    def _await_one_way_work(self, instance: Instance, stop: Stop) -> int:
        if self._context.shared or not stop.may_refuse:  # A shared worker outlives its actor.
            return 0

        def is_lost(route: ActorRoute) -> bool:
            is_stored = instance.recovery is not None and route.is_journaled
            return not (is_stored or route.actor == instance.actor)

        return await_one_way_work(self._context.runtime, stop.timeout_s, is_lost)

    def _stop_and_save(self, instance: Instance, stop: Stop) -> SavedState | None:
        try:
            if self._stops.is_needed(instance):
                instance.executor.save(instance, stop)  # The trial comes before any change.
                self._stops.stop(instance, stop)
                if stop.obstacle:
                    raise NotQuiescentError(stop.obstacle)
            return instance.executor.save(instance, stop)
        except NotQuiescentError, errors.ZrayError:
            if instance.restart is not None:
                instance.restart()
            raise

    @staticmethod
    def failure(instance: Instance, request: bytes) -> str | None:
        """Implement __zray_upgrade_failure__. Return "" for success, and None if it is unknown."""
        change = instance.code_changes.current
        is_known = change.upgrade is not None and change.upgrade.request == request
        return change.failure if is_known else None

    # -- The start of an incarnation -------------------------------------------------------------

    def on_started(self, instance: Instance) -> None:
        """Report the result of a pending upgrade, before any call can depend on it."""
        changes = instance.code_changes
        if changes.current.is_pending and changes.next is None:
            failure = changes.current.failure or "its state can't be pickled"
            failure = "" if changes.is_upgraded else failure
            changes.current = changes.current.finished(failure)
            if changes.upgrade is not None:
                self.rename(instance, changes.upgrade)
            self._context.runtime.sender.notify(messages.ActorUpgraded(instance.actor, failure))

    @staticmethod
    def rename(instance: Instance, spec: UpgradeSpec) -> None:
        instance.spec = instance.info.spec = spec.applied_to(instance.spec)
        instance.info.class_name = instance.info.printed_name = spec.class_name
        instance.methods.clear()

    def after_failed_start(self, instance: Instance, error: BaseException) -> CodeChange | None:
        """Return the change with which the actor reloads, or None if the error is final."""
        changes = instance.code_changes
        if isinstance(error, Reload):
            return error.change
        if not changes.may_roll_back:
            return None
        self._context.load_error = None
        is_refusal = type(error) is errors.UserError and not error.__cause__
        if not (is_refusal or error is instance.refusal):  # Those need no traceback.
            self._context.report_failure(instance.class_name, error)
        failure = _reason(one_line(error))
        if changes.current.is_pending:
            return changes.to(ROLLBACK, failure=failure)
        text = "goes on with its stored code, because the changed code has failed to start"
        print(f"{instance.description} {text}: {failure}", file=sys.stderr)
        return changes.to(ROLLBACK)

    # -- The end of an incarnation ---------------------------------------------------------------

    def stop(self, instance: Instance) -> None:
        """Let an ended instance release its sockets and files, which the next one may need."""
        try:
            if instance.has_started:
                instance.stop_started()
            if instance.loop is not None:
                instance.loop.close()
        except BaseException as error:
            self._context.report_failure(f"{instance.class_name}.__ray_shutdown__", error)
        instance.value = instance.construction = None
        instance.methods.clear()
        gc.collect()

    def request_reload(self, instance: Instance, change: CodeChange, *, has_served: bool) -> None:
        """Ask the node to restart an ended incarnation. The node may then kill this process."""
        context, runtime = self._context, self._context.runtime
        numbers, process = context.started_calls.numbers, runtime.connection.process
        started = {caller: numbers[slot] for caller, slot in list(instance.slots.items())}
        own_calls = self._own_calls(instance)
        runtime.sender.flush()
        if has_served and not context.shared:
            self._await_submissions(instance, len(own_calls))
        transfer, pins = self._transfers.get(instance), list[bytes]()
        if transfer is not None:
            change = change._replace(handover=transfer.pack(self._own_calls(instance)))
            del self._transfers[instance]
            # The next incarnation drops duplicates. One number for each caller could not say that
            # an overtaken call, such as that of a timer, has not started.
            started = {}
            pins = [ref.id for ref in transfer.refs]
        if not instance.slots:  # The node keeps a dead worker's objects for the actors with a slot.
            instance.slots[process] = context.started_calls.open(instance.actor, process)
        sys.stdout.flush()
        sys.stderr.flush()
        runtime.sender.flush()
        runtime.receiver.drain_outbound(_DRAIN_S)
        if transfer is not None:
            time.sleep(_REPORT_S)  # No journal could repeat a reply that the restart overtakes.
        fields = (change, started if has_served else None, pins, self._submissions() > 0)
        runtime.sender.notify(messages.ReloadActor(instance.actor, instance.incarnation, *fields))

    def _own_calls(self, instance: Instance) -> list[int]:
        """Return this process's calls to the actor that have not started."""
        runtime, mailbox = self._context.runtime, instance.mailbox

        def has_started(number: int, route: ActorRoute) -> bool:
            if instance not in self._transfers:
                return False  # Its checkpoint has all of them.
            call = route.pending.get(number)
            return call is None or (
                call.arguments is not None
                and mailbox.has_admitted(runtime.connection.process, number, is_late=call.is_late)
            )

        calls = runtime.session.actors.by_number.copy().items()
        own = ((number, route) for number, route in calls if route.actor == instance.actor)
        return sorted(number for number, route in own if not has_started(number, route))

    def _submissions(self) -> int:
        session = self._context.runtime.session
        tasks = len(session.tasks.batches) + len(session.resolver.tasks) + bool(session.tasks.ready)
        return tasks + session.actors.work_count

    def _await_submissions(self, instance: Instance, own_calls: int) -> None:
        wait_until = self._context.runtime.receiver.wait_until
        if not wait_until(lambda: self._submissions() <= own_calls, _SUBMISSIONS_WAIT_S):
            print(
                f"{instance.description} leaves its process with unfinished tasks or calls. It"
                " submits those again that its state refers to, and the others may not finish",
                file=sys.stderr,
            )


def _reason(text: str) -> str:
    return truncated(text, _FAILURE_LEN_MAX, lambda: knobs.reached("_FAILURE_LEN_MAX"))
