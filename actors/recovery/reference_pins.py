"""Keeps alive the objects that a restart of an actor needs.

The node holds all references of a dead worker until its actor has restarted. So it is enough that
this process holds them, and that the node knows it. There are four kinds:

- The references in the latest checkpoint, which the Ledger holds.
- The arguments of the outgoing calls that it lists as unanswered, until the journal has the answer.
- The objects that logged calls have read, as arguments or with get(). These are *pinned* until the
  next checkpoint, and count towards the size of the log.
- The references that logged calls have created or received, and that the actor still has. Each is
  *retained* until the call that drops it has committed.

If the journal has a replica, these objects are replicated before the record that needs them is
written (a write-ahead rule). If it is durable, they are archived, and a restart or a resume
recreates those that the cluster lacks.

The actor *takes over* the stored arguments and the nested references of a call before that call
uses up its idempotency key. It holds a reference that may be pending, and does not wait for it.
If they have died with their sender, the call has not happened, and the sender's retry runs it. The
actor then refuses the later calls of that attempt too, so that the retry keeps their order.
"""

import weakref
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from zray import errors
from zray.journal import journal_reader
from zray.journal.journal import Journal
from zray.protocol import messages, outcome
from zray.protocol.arguments import SOLE_ENTRY, ArgumentRecord, nested_inputs, stored_inputs
from zray.protocol.ids import ObjectId, ProcessId, owner_of
from zray.protocol.method_names import ParentId
from zray.protocol.packing import packb
from zray.protocol.purposes import Purpose
from zray.refs import ObjectRef, restore
from zray.session.reference_counter import RefKey

from ..actor_call import ActorCall
from ..execution_context import ExecutionContext
from ..methods.batches import BATCHED, batch_of, members_of
from .interactions import InteractionTracker
from .ledger import Ledger
from .object_archive import ObjectArchive, Ref
from .output_commit import OutputCommit

_REMOTE_BYTES = 1 << 20
"""The assumed size of an object that is not on this node."""
_RESTART_FETCH_S = 10.0
"""A restart's wait for its archived objects. Their reconstruction may need this very actor."""


class ReferencePins:
    """The pinned and retained objects of one actor."""

    def __init__(
        self,
        context: ExecutionContext,
        journal: Journal,
        output_commit: OutputCommit | None,
        archive: ObjectArchive,
        interactions: InteractionTracker,
    ) -> None:
        self._interactions = interactions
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
        self.ledger = Ledger(context.runtime)
        self._pinned: dict[ObjectId, Ref] = {}
        self._nested: dict[ObjectId, Ref] = {}
        """Those of pin_nested(). They may be pending, so pin() must still protect their values."""
        self._replicated: set[tuple[ObjectId, bool]] = set()
        """The replicated objects of the journal, each with whether it had an outcome by then."""
        self._pinned_before: set[ObjectId] = set()
        self._recreated: list[Ref] = []
        self._recreated_ids: list[ObjectId] = []
        self.refusals: dict[ProcessId, dict[ParentId, bytes]] = {}
        """The error outcome for the calls of each dead sender's attempts."""

    # -- Arriving calls --------------------------------------------------------------------------

    def take_over(self, call: ActorCall) -> tuple[bytes | None, list[Ref]]:
        """Fetch a call's arguments. Return its refusal, if any, and references that keep them."""
        may_be_refused = self.refusals and (call.client in self.refusals or call.returns == BATCHED)
        if call.arguments[0] != outcome.RECORD and not may_be_refused:
            return None, []
        calls = [(each, _own_inputs(each)) for each in members_of(call)]
        lost: dict[ObjectId, BaseException] = {}
        refs: list[Ref] = []
        with self._interactions.suspended():
            if objects := {each: None for _call, inputs in calls for each in inputs}:
                lost, refs = self._values.find_lost(objects, None)
            for each, _inputs in calls:
                refs += self._take_over_nested(each)
        if not (lost or self.refusals):
            return None, refs
        refusals = [self._refusal(each, inputs, lost) for each, inputs in calls]
        if call.returns != BATCHED:
            return refusals[0], refs
        if any(refusals):
            _fail_members(call, refusals)
        return None, refs

    def _take_over_nested(self, call: ActorCall) -> list[Ref]:
        """Hold the sender's nested objects, or refuse its attempt if one has died with it."""
        idempotency_key, runtime = call.target.idempotency_key, self._runtime
        if idempotency_key is None or not (nested := nested_inputs(call.arguments)):
            return []
        own = [each for each in nested if owner_of(each) == call.client]
        refs = self._borrow(own)
        error: BaseException | None = None
        if len(refs) < len(own):
            error = errors.OwnerDiedError("an argument is gone: its owner has ended")
        elif ref_keys := [ref.key for each, ref in refs.items() if nested[each]]:
            runtime.waiter.await_keys(ref_keys, None, Purpose.ARGUMENT)
            for ref_key in filter(runtime.waiter.has_error, ref_keys):
                found = runtime.objects.error(ref_key, runtime.results[ref_key])
                if type(found) in (errors.ObjectLostError, errors.OwnerDiedError):
                    error = found
        if error is not None:
            refusal = self._values.make_error(error, "the arguments of the call")
            self.refusals.setdefault(call.client, {})[idempotency_key.parent] = refusal
        return [*refs.values()]

    def _borrow(self, objects: list[ObjectId]) -> dict[ObjectId, Ref]:
        """Return references to those of the objects that may still exist, and fetch no value."""
        runtime, references = self._runtime, self._references
        with runtime.lock:
            known = {each for each in objects if references.is_shared(references.ref_key_of(each))}
            refs: dict[ObjectId, Ref] = {each: restore(each) for each in sorted(known)}
        unknown = [each for each in objects if each not in known]
        replies = runtime.rpc.request(messages.AddRef(unknown, True)) if unknown else ()
        with runtime.lock:
            for each, location in replies:
                if location is not None:
                    ref_key = references.ref_key_of(each)
                    if references.ref_granted(ref_key, location)[0] == outcome.REMOTE:
                        del runtime.results[ref_key]  # The node says that of a pending object too.
                    refs[each] = ObjectRef(runtime, ref_key)
        return refs

    def _refusal(
        self, call: ActorCall, inputs: dict[ObjectId, bytes], lost: dict[ObjectId, BaseException]
    ) -> bytes | None:
        idempotency_key = call.target.idempotency_key
        if idempotency_key is None or not idempotency_key.parent:
            return None
        refusal = self.refusals.get(call.client, {}).get(idempotency_key.parent)
        missing = [each for each in inputs if each in lost]
        if refusal is None and missing:
            refusal = self._values.make_error(lost[missing[0]], "the arguments of the call")
            # A live sender may pass a lost object or free one, but its store loses no other.
            kept = (each for each in missing if type(lost[each]) is not errors.ObjectFreedError)
            if any(inputs[each][0] == outcome.STORED for each in kept):
                self.refusals.setdefault(call.client, {})[idempotency_key.parent] = refusal
        return refusal

    def forget_refusals(self, finished: list[ParentId]) -> None:
        """Drop the refusals of the tasks and calls whose last attempt has finished."""
        for sender, attempts in [*self.refusals.items()]:
            for parent in attempts.keys() & finished:
                del attempts[parent]
            if not attempts:
                del self.refusals[sender]

    # -- Logged calls ----------------------------------------------------------------------------

    def pin_arguments(self, arguments: bytes) -> None:
        """Pin the shared-memory arguments of a logged call."""
        self.pin(stored_inputs(arguments))

    def pin_nested(self, arguments: bytes) -> None:
        """Pin the nested references of a call that must finish, whose method may drop them."""
        nested = nested_inputs(arguments)
        refs = {each: restore(each) for each in nested if each not in self._nested}
        if refs:
            self._protect([*refs.values()])
            self._nested.update(refs)
            self.nbytes += sum(self._size_of(ref.key) for ref in refs.values())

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

    def received_handles(self) -> list[ObjectId]:
        """Return the actors that only their handles in the running call may keep alive."""
        routes = self._runtime.session.actors.routes
        refs = (ref for each in self.created if (ref := each()) is not None)
        return [ref.id for ref in refs if ref.id in routes]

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
            results = (key for each in numbers for key in {each, *self.ledger.results_of(each)})
            shared = [*filter(references.is_shared, results)]
            for number in shared:
                references.add(number)
            refs: list[Ref] = [ObjectRef(self._runtime, number) for number in shared]
        if refs:
            self._protect(refs)

    def release_answered(self, numbers: list[int]) -> None:
        """Release the arguments of outgoing calls, because the journal has their answers."""
        refs = self.ledger.take_inputs(numbers)
        if refs and self._output_commit is not None:
            self._output_commit.keep_for_replica(refs)

    def _protect(self, refs: Sequence[Ref]) -> None:
        """Make objects survive this worker, and also its node or its cluster if the actor does."""
        self.share(refs)
        if not self.is_replaying:
            end = self._journal.end
            self._archive.write(self._archive.collect(refs, self._archive.written))
            self.nbytes += self._journal.end - end
            self.replicate(refs)
        if any(type(ref.key) is int for ref in refs) and self._runtime.session.outbox.calls:
            self._runtime.sender.flush()  # The node must know every object that the journal names.

    def share(self, refs: Sequence[Ref]) -> None:
        with self._runtime.lock:
            for ref in refs:
                self._references.share(ref.key)

    def replicate(self, refs: Sequence[Ref], *, is_checkpoint: bool = False) -> None:
        """Wait until a second node has these objects, which the next record needs.

        The node may send any record to the replica as soon as the journal has it.
        """
        if self._output_commit is None:
            return
        needed = {(ref.id, ref.key in self._runtime.results) for ref in refs}
        if missing := needed - self._replicated:
            self._output_commit.await_replicas(sorted(each for each, _has_outcome in missing))
        if is_checkpoint:
            self._replicated.clear()
            # Their values may have arrived unnoticed.
            self._output_commit.require_objects(map(self._references.id_of, self.ledger.foreign))
        self._replicated |= needed
        if objects := [ref.id for ref in refs]:
            self._output_commit.require_objects(objects)  # A value may have arrived unnoticed.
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

    def recreate(
        self, archived: Mapping[ObjectId, bytes | memoryview], *, is_resumed: bool
    ) -> list[Ref]:
        """Store the archived objects that the cluster lacks, and return references to the others.

        The old ids work until the next checkpoint. A resumed actor has nothing of its earlier run.
        """
        refs: list[Ref] = []
        if archived and not is_resumed:
            self._archive.written.update(archived)
            lost, refs = self._values.find_lost(archived, _RESTART_FETCH_S)
            archived = {each: data for each, data in archived.items() if each in lost}
        self._recreated_ids = [*archived]
        self._recreated = self._archive.recreate(archived, is_resumed=is_resumed)
        return refs

    def commit_checkpoint(self, state_refs: Sequence[Ref]) -> None:
        """Release everything that a new checkpoint does not need."""
        earlier = (self.ledger.on_checkpoint(), self._pinned, self._nested)
        if self._output_commit is not None and any(earlier):
            # A failover starts from the previous checkpoint until the replica has this one.
            self._output_commit.keep_for_replica(earlier)
        self._pinned_before = {*self._pinned, *(ref.id for ref in state_refs)}
        self._pinned, self._nested, self._retained, self.nbytes = {}, {}, {}, 0
        self.created.clear()
        if self._recreated:
            # The old objects may still exist, and a caller may pass them again.
            self._values.evict_pins(idle=True)
            self._values.release_ahead()
            for old_id in self._recreated_ids:
                self._references.recreated.pop(old_id, None)
            self._recreated = []


def _own_inputs(call: ActorCall) -> dict[ObjectId, bytes]:
    """Return the stored arguments that die with the sender of a call, if a retry may follow."""
    inputs = {} if call.target.idempotency_key is None else stored_inputs(call.arguments)
    return {each: at for each, at in inputs.items() if owner_of(each) == call.client}


def _fail_members(batch: ActorCall, refusals: list[bytes | None]) -> None:
    """Give each refused call its error as the argument, and no key. A batch is logged whole."""
    members = members_of(batch)
    for member, refusal in zip(members, refusals, strict=True):
        if refusal is not None:
            member.method = member.target.address
            member.decoded = None
            member.arguments = ArgumentRecord(SOLE_ENTRY, {0: (b"", refusal)}, {}).pack()
    batch.arguments = batch_of(members, batch.method, is_logged=True).arguments
