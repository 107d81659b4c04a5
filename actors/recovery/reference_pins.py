"""Keeps alive the objects that a restart of an actor needs.

The node holds all references of a dead worker until its actor has restarted. So it is enough that
this process holds them, and that the node knows it. There are three kinds:

- The references in the latest checkpoint.
- The objects that logged calls have read, as arguments or with get(). These are *pinned* until the
  next checkpoint, and count towards the size of the log.
- The references that logged calls have created or received, and that the actor still has. Each is
  *retained* until the call that drops it has committed.

If the journal has a replica, these objects are replicated too. If it is durable, they are archived.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from zray.journal import journal_reader
from zray.journal.journal import Journal
from zray.protocol import outcome
from zray.protocol.arguments import stored_inputs
from zray.protocol.ids import ObjectId, task_number_of
from zray.protocol.packing import packb
from zray.refs import ObjectRef
from zray.session.reference_counter import RefKey

from ..execution_context import ExecutionContext
from .object_archive import ObjectArchive, Ref
from .output_commit import OutputCommit

_REMOTE_BYTES = 1 << 20
"""The assumed size of an object that is not on this node."""


class ReferencePins:
    """The pinned and retained objects of one actor."""

    def __init__(
        self,
        context: ExecutionContext,
        journal: Journal,
        output_commit: OutputCommit | None,
        archive: ObjectArchive,
    ) -> None:
        self._runtime, self._values = context.runtime, context.values
        self._references = context.runtime.session.references
        self._journal, self._output_commit, self._archive = journal, output_commit, archive
        self.nbytes = 0
        """The size of the objects that the next checkpoint will release."""
        self.is_replaying = False
        """The journal already names the objects, so they only need to be held."""
        self.created: list[weakref.ref[Ref]] = []
        """The references that the running call has created or received."""
        self.dropped: list[weakref.ref[Ref]] = []
        """The retained references that the actor no longer has. Any thread may append."""
        self._retained: dict[int, tuple[weakref.ref[Ref], Ref]] = {}
        """The actor's reference and a second one, by the id() of the weak reference."""
        self._state_refs: list[Ref] = []
        self._later_returns: dict[int, list[Ref]] = {}
        """Those that are not the first result of their call, by that call."""
        self._pinned: dict[ObjectId, Ref] = {}
        self._pinned_before: set[ObjectId] = set()
        self._recreated: list[Ref] = []
        self._recreated_ids: list[ObjectId] = []

    # -- Logged calls ----------------------------------------------------------------------------

    def pin_arguments(self, arguments: bytes) -> None:
        """Pin the shared-memory arguments of a logged call."""
        self.pin(stored_inputs(arguments))

    def pin(self, objects: Iterable[ObjectId]) -> None:
        unpinned = [each for each in objects if each not in self._pinned]
        if unpinned:
            ref_keys = self._values.acquire(unpinned)
            refs: dict[ObjectId, Ref] = {
                each: ObjectRef(self._runtime, ref_key) for each, ref_key in ref_keys.items()
            }
            self._protect([*refs.values()])
            self._hold(refs)

    def _hold(self, refs: Mapping[ObjectId, Ref]) -> None:
        self._pinned.update(refs)
        for object_id, ref in refs.items():
            # An object that outlasts checkpoints, such as a shared table, is no reason for one.
            if object_id not in self._pinned_before:
                self.nbytes += self._size_of(ref.key)

    def _size_of(self, ref_key: RefKey) -> int:
        result = self._runtime.results.get(ref_key, b"-")
        if result[0] == outcome.STORED:
            return outcome.stored_location(result)[1]
        return _REMOTE_BYTES if result[0] == outcome.REMOTE else len(result)

    def retain_created(self) -> None:
        """Retain the new references that the actor still has. This precedes the call's commit."""
        refs = [ref for each in self.created if (ref := each()) is not None]
        self.created.clear()
        if not refs:
            return
        with self._runtime.lock:
            for ref in refs:
                self._references.add(ref.key)
                second: Ref = ObjectRef(self._runtime, ref.key)
                if self._output_commit is None:
                    watcher = weakref.ref(ref, self.dropped.append)
                    self._retained[id(watcher)] = watcher, second
                elif ref.id not in self._pinned:  # The replica may lag behind the commit.
                    self._hold({ref.id: second})
        self._protect(refs)

    def release_dropped(self) -> None:
        """Release what the actor has dropped. All its calls must have been committed."""
        while self.dropped:
            self._retained.pop(id(self.dropped.pop()), None)

    def protect_results(self, numbers: list[int]) -> None:
        """Archive the results of answered calls, if the actor still refers to them."""
        references = self._references
        with self._runtime.lock:
            shared = [number for number in numbers if references.is_shared(number)]
            for number in shared:
                references.add(number)
            refs: list[Ref] = [ObjectRef(self._runtime, number) for number in shared]
        if self._later_returns:
            refs += (ref for number in numbers for ref in self._later_returns.get(number, ()))
        if refs:
            self._protect(refs)

    def _protect(self, refs: Sequence[Ref]) -> None:
        """Make objects survive this worker, and also its node or its cluster if the actor does."""
        self.share(refs)
        if not self.is_replaying:
            end = self._journal.end
            self._archive.write(self._archive.collect(refs, self._archive.written))
            self.nbytes += self._journal.end - end
            self.replicate([ref.id for ref in refs])
        if any(type(ref.key) is int for ref in refs) and self._runtime.session.outbox.calls:
            self._runtime.sender.flush()  # The node must know every object that the journal names.

    def share(self, refs: Sequence[Ref]) -> None:
        with self._runtime.lock:
            for ref in refs:
                self._references.share(ref.key)

    def replicate(self, objects: list[ObjectId]) -> None:
        """Withhold later replies until a second node has these objects, if one has the journal."""
        if self._output_commit is not None and objects:
            self._output_commit.require_objects(objects)
            self._journal.append(journal_reader.PINNED_OBJECTS, packb(objects))

    def await_replicas(self, passed: list[Any]) -> None:
        """Block until the objects that a call passes on are stored on two nodes."""
        if self._output_commit is None:
            return
        results = self._runtime.results
        refs = [each for each in passed if isinstance(each, ObjectRef)]
        ready = [ref for ref in refs if type(ref.key) is not int or ref.key in results]
        self.share(ready)
        if ready:
            self._output_commit.await_replicas([ref.id for ref in ready])

    # -- Checkpoints -----------------------------------------------------------------------------

    def recreate(self, objects: Mapping[ObjectId, bytes | memoryview]) -> None:
        """Store a durable journal's objects again. Their old ids work until the next checkpoint."""
        self._recreated_ids = [*objects]
        self._recreated = self._archive.recreate(objects)

    def commit_checkpoint(self, state_refs: Sequence[Ref]) -> None:
        """Pin the references of a new checkpoint, and release everything else."""
        if self._output_commit is not None and (self._state_refs or self._pinned):
            # A failover starts from the previous checkpoint until the replica has this one.
            earlier = (self._state_refs, self._pinned)
            self._output_commit.keep_for_replica(earlier)
        self._state_refs, self._later_returns = list(state_refs), {}
        for ref in state_refs:
            if type(ref.key) is int and task_number_of(ref.key) != ref.key:
                self._later_returns.setdefault(task_number_of(ref.key), []).append(ref)
        self._pinned_before = {*self._pinned, *(ref.id for ref in state_refs)}
        self._pinned, self._retained, self.nbytes = {}, {}, 0
        self.created.clear()
        if self._recreated:
            # The old objects may still exist, and a caller may pass them again.
            self._values.evict_pins(idle=True)
            self._values.release_ahead()
            for old_id in self._recreated_ids:
                self._references.recreated.pop(old_id, None)
            self._recreated = []
