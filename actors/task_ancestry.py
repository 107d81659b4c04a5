"""Gives a child task the same identity in each attempt of its parent.

A retry submits its children again, under new ids. A journaled actor would take the calls of such a
child for new ones. Each child therefore gets an Ancestry with its arguments, and its identity is a
hash of its parent's identity, its name and its index among the parent's children of that name. The
child of a retry is then a retry of the earlier child (recovery/call_matching.py).
"""

from threading import RLock

from xxhash import xxh3_128_digest

from zray.protocol import knobs, version
from zray.protocol.arguments import ANCESTRY_SINCE, Ancestry, ancestry_in
from zray.protocol.ids import ObjectId, object_id
from zray.protocol.method_names import ParentId
from zray.session.batches import MODE_MAP

from . import current_task
from .work_queue import TaskRange

_ANCESTORS_MAX = knobs.tunes(32)
"""The number of ancestors that a child task knows: the outermost one and the nearest ones."""
_counting = RLock()
"""A task may submit from several threads, and from signal handlers."""
_new = tuple.__new__


class TaskAttempt:
    """One attempt of a task, with what it has inherited from the tasks above it."""

    def __init__(self, work: TaskRange, number: int) -> None:
        self.number = number
        self.task_id = self._identity = object_id(work.client, number)
        self.ancestors: list[ObjectId] = []
        """The tasks above this one that may run again, outermost first."""
        self.is_retry = work.is_retry
        self.is_reconstruction = bool(work.reconstruct)
        self._origin, self._runs_once = work.task_class.origin, work.task_class.runs_once
        self._next: dict[str, Ancestry] = {}
        """The Ancestry of the next child with each name."""
        item, is_map = number - work.first, work.mode == MODE_MAP
        data = work.payload if is_map or work.calls is None else work.calls[item]
        if (ancestry := ancestry_in(data)) is not None:
            index = ancestry.ordinal + (item if is_map else 0)
            self._identity = xxh3_128_digest(ancestry.family + index.to_bytes(8))
            self.ancestors = [*ancestry.ancestors]
            self.is_retry |= ancestry.is_retry
            self.is_reconstruction |= ancestry.is_reconstruction

    @property
    def may_run_again(self) -> bool:
        """Whether the task has retries, or an ancestor whose retry would submit it again."""
        return bool(self.ancestors) or not self._runs_once

    @property
    def parent_id(self) -> ParentId:
        """The id of the task in the idempotency keys of its calls."""
        return self._origin + self._identity

    def add_children(self, name: str, count: int) -> Ancestry | None:
        """Count new child tasks, and return the Ancestry of the first one if it needs any."""
        with _counting:
            if (first := self._next.get(name) or self._new_family(name)) is not None:
                family, ordinal, *inherited = first
                self._next[name] = _new(Ancestry, (family, ordinal + count, *inherited))
            return first

    def _new_family(self, name: str) -> Ancestry | None:
        if not self.may_run_again or version.in_use() < ANCESTRY_SINCE:
            return None
        ancestors = self.ancestors if self._runs_once else [*self.ancestors, self.task_id]
        if len(ancestors) > _ANCESTORS_MAX:  # A task may submit its successor for ever.
            ancestors = [ancestors[0], *ancestors[2:]]
        family = xxh3_128_digest(self._identity + name.encode(errors="replace"))
        return Ancestry(family, 0, ancestors, self.is_retry, self.is_reconstruction)


def running_attempt(work: TaskRange | None) -> TaskAttempt | None:
    """Return the attempt of the calling task of a running range, or None outside a task."""
    execution = current_task.current()
    if work is None or execution is None or execution.info.actor_id:
        return None
    number = execution.current_number()
    if execution.attempt is None or execution.attempt.number != number:
        if execution.submitter != work.client or not 0 <= number - work.first < work.count:
            return None  # The calling thread has outlived its task.
        with _counting:
            if execution.attempt is None or execution.attempt.number != number:
                execution.attempt = TaskAttempt(work, number)
    attempt: TaskAttempt = execution.attempt
    return attempt
