"""The Executor of the serial, threaded and async actors that have no journal."""

from collections.abc import Iterator

from ..actor_call import ActorCall
from ..execution_context import ExecutionContext
from .awaited_calls import has_thread
from .concurrency_groups import GroupLoops
from .event_loop import EventLoop
from .executor import CallQueue, RunningCall
from .instance import Instance
from .mailbox import Group, Mailbox
from .quiescence import Quiescence
from .saved_state import SavedState, save_state
from .stop_hook import Stop


class PlainExecutor:
    """Reads the calls of an actor from its only mailbox. One object serves a whole worker."""

    probe_after_s = 10.0  # Until then, `zray-node why` shows the cycle.

    def __init__(self, context: ExecutionContext) -> None:
        self._context = context

    def running(self, instance: Instance, /) -> list[RunningCall]:
        mailbox = instance.mailbox
        with instance.lock:
            groups = sorted(mailbox.groups.values(), key=lambda group: not group.waiting)
            calls = [call for group in groups for call in group.running]
            calls += [mailbox.barrier.call] if mailbox.barrier else ()
        return sorted(_started(instance, calls), key=lambda each: not has_thread(each.execution))

    def queued(self, instance: Instance, /) -> list[ActorCall]:
        with instance.lock:
            return instance.mailbox.waiting()

    def queues(self, instance: Instance, undelivered: list[ActorCall], /) -> Iterator[CallQueue]:
        mailbox, is_async = instance.mailbox, instance.spec.is_async
        unadmitted = [*mailbox.unadmitted(), *undelivered]
        if mailbox.inbox and mailbox.is_filling(mailbox.inbox[0]):
            unadmitted = undelivered  # The others wait for their batch to fill.
        for group in mailbox.groups.values():
            # The asyncio task of a call may wait for its first step.
            waiting = [call for call in group.running if is_async and call.execution is None]
            waiting += [*group.waiting, *(unadmitted if group is mailbox.default else ())]
            if not (waiting := [call for call in waiting if not call.is_answered]):
                continue
            is_full = len(group.running) >= group.limit
            is_own = is_full or isinstance(instance.runner, GroupLoops)
            started = [call for call in group.running if call.execution is not None]
            blocking = [call for call in started if call.execution and has_thread(call.execution)]
            advanced_at = last_start(instance, group) if is_own else None
            yield CallQueue(advanced_at, waiting, blocking or (started if is_full else []))

    def blockers(self, instance: Instance, call: ActorCall, /) -> list[RunningCall]:
        group = instance.mailbox.groups.get(call.target.group, instance.mailbox.default)
        if group.limit == 1 and call.execution is None:
            with instance.lock:
                return _started(instance, [*group.running])
        if not isinstance(instance.runner, EventLoop):
            return []
        others = _started(instance, [each for each in instance.running_calls() if each is not call])
        return [each for each in others if has_thread(each.execution)]

    def mailbox_of(self, instance: Instance, _client: bytes, _number: int, /) -> Mailbox:
        return instance.mailbox

    def has_run(self, _call: ActorCall, /) -> bool:
        return False

    def is_idle(self, instance: Instance, /) -> bool:
        return not (instance.busy or instance.running_calls())

    def resume(self, instance: Instance, /) -> None:
        mailbox = instance.mailbox
        if not instance.ended and (mailbox.inbox or mailbox.parked or mailbox.admitted_count):
            self._context.queue.items.append(instance)

    def quiesce(self, instance: Instance, timeout_s: float, /) -> bool:
        if not instance.mailbox.is_serial:
            Quiescence(self._context, instance, Stop(True, timeout_s)).await_calls()
        return True

    def save(self, instance: Instance, stop: Stop, /) -> SavedState | None:
        if instance.mailbox.is_serial:
            return save_state(instance, instance.transient)
        saved = Quiescence(self._context, instance, stop).stop_and_save()
        instance.has_started = False  # Its __ray_shutdown__ has run.
        return saved


def last_start(instance: Instance, group: Group) -> float:
    """Return the time at which a group has last started a call."""
    is_serial = instance.mailbox.is_serial
    return max(instance.created_at, instance.running.started_at if is_serial else group.started_at)


def _started(instance: Instance, calls: list[ActorCall]) -> list[RunningCall]:
    return [RunningCall(instance, each, run) for each in calls if (run := each.execution)]
