"""Pins the objects that the checkpoint and the logged calls of an actor refer to."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from zray.protocol.arguments import stored_inputs
from zray.protocol.ids import ObjectId
from zray.protocol.packing import packb
from zray.refs import ObjectRef
from zray.session.reference_counter import Key
from zray.store import journal_reader
from zray.store.journal import Journal

from ..execution_context import ExecutionContext
from .output_commit import OutputCommit
from .pending_refs import PendingSubmissions

NO_RECORD = 1 << 62
"""An offset beyond the end of any journal."""


class ReferencePins:
    """The objects that a restart needs. With `output_commit` they are also replicated."""

    def __init__(
        self, context: ExecutionContext, journal: Journal, output_commit: OutputCommit | None
    ) -> None:
        self._runtime, self._values = context.runtime, context.values
        self._journal, self._output_commit = journal, output_commit
        self.pending = PendingSubmissions(context.runtime)
        self._state_refs: list[ObjectRef[Any]] = []
        self._arguments: dict[bytes, Key] = {}

    def pin_arguments(self, arguments: bytes) -> None:
        """Pin the shared-memory arguments of a logged call until the next checkpoint."""
        unpinned = [each for each in stored_inputs(arguments) if each not in self._arguments]
        if unpinned:
            self._log_replicated(unpinned)
            self._arguments.update(self._values.acquire(unpinned))

    def prepare_checkpoint(
        self, state_refs: Sequence[ObjectRef[Any]], result_refs: Iterable[ObjectRef[Any]]
    ) -> int:
        """Log what the state and the deduplicated results refer to, and return the first offset."""
        offset = self._log_pending(state_refs) if state_refs else NO_RECORD
        if self._output_commit is not None:
            offset = min(offset, self._log_replicated([ref.id for ref in result_refs]))
        return offset

    def commit_checkpoint(self, state_refs: Sequence[ObjectRef[Any]]) -> None:
        """Pin the references of a new checkpoint, and release all earlier pins."""
        self._state_refs = list(state_refs)
        self._runtime.garbage.extend(self._arguments.values())
        self._arguments.clear()

    def await_replicas(self, passed: list[Any]) -> None:
        """Block until the objects that a call passes on are stored on two nodes."""
        if self._output_commit is None:
            return
        session = self._runtime.session
        refs = [each for each in passed if isinstance(each, ObjectRef)]
        ready = [ref for ref in refs if type(ref.key) is not int or ref.key in session.results]
        self._share(ready)
        if ready:
            self._output_commit.await_replicas([ref.id for ref in ready])

    def _share(self, refs: Sequence[ObjectRef[Any]]) -> None:
        with self._runtime.lock:
            for ref in refs:
                self._runtime.session.references.share(ref.key)

    def _log_pending(self, refs: Sequence[ObjectRef[Any]]) -> int:
        self._share(refs)
        # The flush turns coalescing tasks into batches, which rows() reads.
        self._runtime.sender.flush()
        rows = self.pending.rows(refs)
        offset = (
            self._journal.append(journal_reader.PENDING_TASKS, packb(rows)) if rows else NO_RECORD
        )
        inputs = [object_id for *_fields, object_ids in rows for object_id in object_ids]
        return min(offset, self._log_replicated([ref.id for ref in refs] + inputs))

    def _log_replicated(self, objects: list[ObjectId]) -> int:
        if self._output_commit is None or not objects:
            return NO_RECORD
        self._output_commit.require_objects(objects)
        return self._journal.append(journal_reader.PINNED_OBJECTS, packb(objects))
