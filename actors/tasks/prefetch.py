"""Prefetches the arguments of queued tasks while the current task waits or runs.

If one task's arguments are on another node, those of the next few probably are too. They are
requested at the lowest priority, and released after their task has run or has been stolen.
"""

from collections.abc import Iterable

from zray.client.core_worker import CoreWorker
from zray.protocol import knobs
from zray.protocol.arguments import stored_inputs
from zray.protocol.purposes import Purpose
from zray.session.reference_counter import RefKey

Task = tuple[bytes, int]
"""A task's caller and number."""

TASKS_MAX = knobs.tunes(2, tiny=1)
"""The prefetch depth. It hides one transfer behind another task's run. More would take memory that
other workers' tasks need now."""


class Prefetcher:
    """The prefetched arguments of one worker."""

    def __init__(self, runtime: CoreWorker) -> None:
        self.runtime = runtime
        self.refs: dict[Task, list[RefKey]] = {}
        """The local references to drop after each task has run."""

    def request(self, tasks: Iterable[tuple[Task, bytes]]) -> None:
        """Prefetch the arguments of these tasks, and release those of all others."""
        runtime = self.runtime
        references = runtime.session.references
        requested = False
        ahead = dict(tasks)
        for task in self.refs.keys() - ahead.keys():
            self.drop(task)  # It was stolen.
        for task, data in ahead.items():
            if task in self.refs:
                continue
            ref_keys = [references.ref_key_of(each) for each in stored_inputs(data)]
            if not ref_keys:
                continue
            with runtime.lock:
                for ref_key in ref_keys:
                    references.restore(ref_key)
            runtime.waiter.locate(ref_keys, Purpose.PREFETCH)
            self.refs[task] = ref_keys
            requested = True
        if requested:
            runtime.sender.flush()

    def drop(self, task: Task) -> None:
        """Release the prefetched arguments of one task."""
        self.runtime.garbage.extend(self.refs.pop(task, ()))

    def clear(self) -> None:
        refs, self.refs = self.refs, {}
        for ref_keys in refs.values():
            self.runtime.garbage.extend(ref_keys)
