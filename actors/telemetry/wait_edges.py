"""The edges that one worker's tasks and calls have in the wait-for graph, in the AND-OR model.

An item has *options*, and can go on if all items of one option can. It has none if it runs, or
waits for anything unknown. A timeout is no option: it would end the wait without its result.
"""

from collections import defaultdict
from collections.abc import Mapping
from functools import cached_property
from types import FrameType
from typing import Any

from zray.client.task_context import Execution
from zray.protocol import knobs
from zray.protocol.ids import ObjectId, number_of, object_id, owner_of, task_number_of

from .. import current_task
from ..actor_call import ActorCall
from ..lifecycle.actor_executor import ActorExecutor
from ..methods.awaited_calls import AwaitedObjects, has_thread
from ..methods.batches import members_of
from ..methods.executor import CallQueue, RunningCall
from ..methods.instance import Instance
from .signals import SignalWait, thread_of

Options = list[list[ObjectId]]
_EDGES_MAX = knobs.tunes(128)
"""The number of edges of one item. With more options, it counts as able to go on."""


def id_of(call: ActorCall) -> ObjectId:
    return object_id(call.client, call.number)


class WaitEdges:
    """The waits of one worker at one moment (I/O thread)."""

    def __init__(self, actors: ActorExecutor, threads: Mapping[int, FrameType]) -> None:
        self._actors, self._runtime, self._threads = actors, actors.context.runtime, threads
        self._awaited = AwaitedObjects(self._runtime, with_timed=True)

    def describe(self, item: ObjectId) -> dict[str, Any]:
        """Return the options of an item, which are "objects", or else "calls" of this worker."""
        identity = owner_of(item), task_number_of(number_of(item))
        actors, task = self._actors, current_task.main
        if actors.context.queue.running and task and task.task_id == object_id(*identity):
            return {"objects": self.objects_of(task)}
        creating = {each.actor: each for each in list(actors.creating.values())}
        if item in creating:
            return {"objects": self.objects_of(creating[item].running)}
        queued = actors.dispatcher.waiting_calls()
        for instance in list(actors.instances.values()):
            queued += instance.running_calls()  # An asyncio task may wait for its first step.
            for running in instance.executor.running(instance):
                if any((each.client, each.number) == identity for each in members_of(running.call)):
                    return self._of_running(running)
        for call in queued:
            if (call.client, call.number) == identity and not call.is_answered:
                options = [[call.actor]] if call.actor in creating else self._of_queued(call)
                return {"calls": options if len(options) <= _EDGES_MAX else []}
        return {}

    def objects_of(self, execution: Execution, call: RunningCall | None = None) -> Options:
        """Return the options of code that waits for objects."""
        runtime = self._runtime
        if call is not None and (suspension := call.suspension) is not None:
            keys, needs_all = suspension.ref_keys, bool(call.parked_for)
            if not keys and execution.task is None:
                return []  # The waits of its thread are those of another turn.
        else:
            thread = thread_of(execution) or self._actors.context.main_thread
            keys, needs_all = runtime.receiver.awaited.get(
                thread if has_thread(execution) else 0, ((), False)
            )
        if not keys:
            keys, needs_all = self._awaited.of(execution), True
        with runtime.lock:
            missing = [key for key in keys if not runtime.waiter.is_ready(key)]
            ids = [*map(runtime.session.references.id_of, missing[:_EDGES_MAX])]
        if needs_all and ids:
            return [ids]
        return [[each] for each in ids] if len(ids) == len(missing) else []

    def queues_of(self, instance: Instance) -> list[CallQueue]:
        with instance.lock:
            return [*instance.executor.queues(instance, self._undelivered[instance.actor])]

    @cached_property
    def _undelivered(self) -> Mapping[bytes, list[ActorCall]]:
        calls = defaultdict[bytes, list[ActorCall]](list)
        for call in self._actors.context.queue.calls():
            calls[call.actor].append(call)
        return calls

    def _of_running(self, running: RunningCall) -> dict[str, Any]:
        instance = running.instance
        if blockers := instance.executor.blockers(instance, running.call):
            return {"calls": [[id_of(each.call) for each in blockers]]}
        if objects := self.objects_of(running.execution, running):
            return {"objects": objects}
        wait = SignalWait(running, self._threads)
        for queue in self.queues_of(instance) if wait.signals else ():
            if running.call in queue.running:
                queued = (each for each in queue.waiting if each.target.key == running.key)
                siblings = [each.execution for each in queue.running if each.execution]
                if call := wait.signaller(queued, siblings, self._ref_futures()):
                    kind, name = type(wait.primitive).__name__, call.target.name
                    signal = f"waits for its {kind}, which the queued call of {name} would signal"
                    return {"calls": [[id_of(call)]], "signal": signal}
        return {}

    def _ref_futures(self) -> list[object]:
        """Return the asyncio futures and the concurrent futures that wait for objects."""
        with self._runtime.lock:
            callbacks = [each for all_ in self._runtime.session.callbacks.values() for each in all_]
        return [getattr(each, name, None) for each in callbacks for name in ("future", "__self__")]

    def _of_queued(self, call: ActorCall) -> Options:
        if (instance := self._actors.instances.get(call.actor)) is None:
            return []
        if blockers := instance.executor.blockers(instance, call):
            return [[id_of(each.call) for each in blockers]]
        # Any running call of its concurrency group would free a slot.
        queues = (each for each in self.queues_of(instance) if each.key is None)
        return [
            [id_of(each)] for queue in queues if call in queue.waiting for each in queue.running
        ]
