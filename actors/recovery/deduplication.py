"""Call deduplication: a journaled actor answers a repeated call without running it again.

The outcomes are in the table of dedup_table.py. This module also holds references to the objects
that they are or contain, because the original caller may be dead by the time of the repeat. A
stored result is then copied into a new object for the new caller.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import chain
from typing import Any

from zray import errors
from zray.client.actor_client import STREAMING
from zray.journal.checkpoints import Reply
from zray.protocol import messages, outcome
from zray.protocol.attempts import split_attempt
from zray.protocol.ids import object_id, return_number, task_number_of
from zray.protocol.method_names import (
    CallTarget,
    MethodField,
    ParentId,
    target_of,
)
from zray.protocol.packing import packb
from zray.refs import ObjectRef, restore
from zray.serialization.exceptions import encode_exception

from ..actor_call import ActorCall
from ..execution_context import ExecutionContext
from ..methods.batches import BATCHED, members_of
from ..methods.instance import Instance
from ..stream_items import StreamItems
from . import dedup_table
from .attempts import LOST_RESULT
from .call_log import CallLog
from .dedup_table import IN_MEMORY, DedupTable, FinishedCall
from .idempotency_keys import parent_id_of

_REPORT = FinishedCall(b"", 0, "", b"", 0, [b"\x80\x05N."])
"""Answers a call that only reports finished parents, with None."""
PLAIN = frozenset((outcome.PICKLE, outcome.BLOB, outcome.ERROR))
"""The tags of outcomes that refer to no objects."""


class Deduplicator:
    """Deduplicates the calls of one journaled actor."""

    def __init__(self, context: ExecutionContext, instance: Instance, log: CallLog) -> None:
        self._interactions = log.interactions
        self._pins = log.pins
        self._context = context
        self._objects = context.runtime.objects
        self._journal = log.journal
        self.identity: bytes = instance.actor
        """The actor's id in idempotency keys. It stays the same if the actor resumes."""
        may_resume = instance.spec.durable or instance.lifecycle.generation
        self.origin = b"" if may_resume else instance.actor
        """The start of the ids of this actor's calls as parents."""
        self._instance, self._running = instance, instance.running
        self.early_refs: list[ObjectRef[Any]] = []
        """References to the running call's results, taken before the node learns of them. The node
        would otherwise free a result whose caller is dead."""
        self._refs: dict[tuple[ParentId, int], list[ObjectRef[Any]]] = {}
        """References to the objects that each entry's outcomes are or contain."""
        self.table = DedupTable(self._write, self._dropped)

    def _write(self, kind: int, content: Any) -> int:
        return self._journal.append(kind, packb(content))

    def _dropped(self, parent: ParentId, position: int) -> None:
        self._refs.pop((parent, position), None)

    def refs(self) -> Iterator[ObjectRef[Any]]:
        """Yield the references that the table's outcomes need."""
        return chain.from_iterable(self._refs.values())

    def read(self, records: list[tuple[int, Any]], *, finished: int) -> None:
        """Rebuild the table and its references from the journal."""
        self.table.read(records, finished=finished)
        for entry in self.table.with_objects():
            refs = self._references(entry)
            if refs:
                self._refs[entry.parent, entry.position] = refs
                self._accept(entry)

    def _accept(self, entry: FinishedCall) -> None:
        """Accept the results of a committed call, whose reply may not have left before a crash.

        This incarnation may have to read them before their owner has heard of them.
        """
        runtime = self._context.runtime
        for index, result in enumerate(entry.outcomes):
            if result[0] in IN_MEMORY and (attempt := split_attempt(result)[1]):
                accept = messages.Accept(_result_id(entry, index), attempt, is_shared=False)
                with runtime.lock:
                    runtime.session.outbox.call(accept)

    def rebind_objects(self) -> None:
        """Give the objects in the table's outcomes their current ids, after a resume."""
        runtime = self._context.runtime
        for entry in list(self.table.with_objects()):
            refs = self._refs.pop((entry.parent, entry.position), [])
            for index, result in enumerate(entry.outcomes):
                if result[0] == outcome.WITH_REFS:
                    value = runtime.objects.value(b"", result)
                    ref: ObjectRef[Any] = runtime.objects.put(value, partial(ObjectRef, runtime))
                elif result[0] in IN_MEMORY:
                    ref = self._ref_to(_result_id(entry, index))
                else:
                    continue
                with runtime.lock:
                    runtime.session.references.share(ref.key)
                refs.append(ref)
                entry.outcomes[index] = outcome.REMOTE_OUTCOME + ref.id
            self.table.replace(entry)
            if refs:
                self._refs[entry.parent, entry.position] = self._references(entry)

    # -- calls -------------------------------------------------------------------------------------

    @property
    def parent_id(self) -> ParentId:
        """The id of the running call in the idempotency keys of its own outgoing calls."""
        running = self._running
        if not running.number:
            return self.origin + self.identity  # The call is __init__.
        own = target_of(running.method).idempotency_key if type(running.method) is bytes else None
        return self.origin + parent_id_of(self.identity, running.submitter, running.number, own)

    def admit(self, call: ActorCall) -> list[Reply] | None:
        """Return the replies to a call that must not run, or else prepare to record() it."""
        if call.returns == BATCHED:  # The mailbox has left the repeats out.
            if any(each.target.idempotency_key for each in members_of(call)):
                self.hold_results()
            return None
        target = call.decoded = call.decoded or target_of(call.method)  # Inlines call.target.
        if (idempotency_key := target.idempotency_key) is not None:
            calls = self.table.parents.get(idempotency_key.parent, ())
            if idempotency_key.position in calls or idempotency_key.finished or self.table.marks:
                if (entry := self._find(target)) is not None:
                    return self._repeat(call, entry)
                if self.table.is_lost(idempotency_key):
                    return self._refuse_lost(call)
            self._objects.before_result = self._hold_early
            if call.returns == STREAMING:
                call.items = StreamItems(self._make_item, _item_size, dedup_table.BYTES_MAX)
        return None

    def _repeat(self, call: ActorCall, entry: FinishedCall) -> list[Reply]:
        if call.returns != STREAMING:
            return self.replies(call, entry)
        end, *items = self.replies(call, entry)
        for index, (client, _number, result, _special) in enumerate(items):
            self._context.outbound.send_item(client, call.number, index, result)
        return [end]

    def resend_stream(self, call: ActorCall) -> list[Reply]:
        """Send the items of a finished stream again if they are inline, and return its end."""
        idempotency_key = call.target.idempotency_key
        entry = None if idempotency_key is None else self.table.get(idempotency_key)
        if entry is None or any(each[0] not in PLAIN for each in entry.outcomes):
            return []
        return self._repeat(call, entry)

    def _refuse_lost(self, call: ActorCall) -> list[Reply]:
        error = self._error(
            call,
            LOST_RESULT,
            "An actor keeps only a limited size of results for a caller that may be retried:"
            " split the caller's work into smaller tasks or calls",
        )
        numbers = (return_number(call.number, index) for index in range(max(1, call.returns)))
        return [(call.client, number, error, True) for number in numbers]

    def _error(self, call: ActorCall, reason: str, advice: str) -> bytes:
        label = f"{self._instance.class_name}.{call.target.name}"
        text = f"this call of {label} has run before, and does not run again: {reason}. {advice}"
        error = errors.CallRecoveryError(text, actor_id=self._instance.actor.hex(), reason=reason)
        return outcome.error(encode_exception(error, where=label))

    def _find(self, target: CallTarget) -> FinishedCall | None:
        idempotency_key = target.idempotency_key
        assert idempotency_key is not None
        if idempotency_key.finished:
            self.table.remove_parents(idempotency_key.finished)
            self._pins.forget_refusals(idempotency_key.finished)
        return (
            self.table.find(idempotency_key, target.address) if idempotency_key.parent else _REPORT
        )

    def entry_of(self, call: ActorCall) -> FinishedCall | None:
        """Return the entry whose replies answer a call, without changing the table."""
        if (idempotency_key := call.target.idempotency_key) is None or call.returns == STREAMING:
            return None
        return self.table.get(idempotency_key) if idempotency_key.parent else _REPORT

    def has_run(self, call: ActorCall) -> bool:
        """Return whether admit() would answer a call (any thread)."""
        if (idempotency_key := call.target.idempotency_key) is None:
            return False
        return self.table.has_entry(idempotency_key, call.target.address)

    def is_repeat(self, call: ActorCall, seen: set[Any]) -> bool:
        """Return whether the table or `seen` has a call's idempotency key, and add it to `seen`."""
        if (idempotency_key := call.target.idempotency_key) is None:
            return False
        identity = idempotency_key.parent, idempotency_key.position
        if identity in seen or self.table.find(idempotency_key, call.target.address) is not None:
            return True
        if self.table.marks and self.table.is_lost(idempotency_key):
            return True
        seen.add(identity)
        return False

    @property
    def is_holding(self) -> bool:
        return self._objects.before_result is not None

    def hold_results(self, *, is_holding: bool = True) -> None:
        """Take references to the results of the running call, or stop while other calls run."""
        self._objects.before_result = self._hold_early if is_holding else None

    def _hold_early(self, result_id: bytes) -> None:
        self.early_refs.append(self._ref_to(result_id))

    def make_outcome(self, value: Any, client: bytes, number: int, method: MethodField) -> bytes:
        """Encode a result, and hold the objects inside it while the call still has them."""
        result = self._context.values.make_outcome(value, client, number, method, is_recorded=True)
        if result[0] == outcome.WITH_REFS and self.is_holding:
            with self._interactions.suspended():
                self.early_refs += map(restore, outcome.split_refs(result)[0])
        return result

    def _make_item(
        self, value: Any, client: bytes, number: int, method: MethodField
    ) -> tuple[bytes, list[ObjectRef[Any]]]:
        result = self.make_outcome(value, client, number, method)
        refs, self.early_refs = self.early_refs, []
        return result, refs

    def record(self, call: ActorCall, replies: list[Reply], number: int) -> None:
        """Add an admitted call that has run to the table.

        Args:
            number: the call's sequence number in the journal.
        """
        if self._objects.before_result is None:
            return
        self._objects.before_result = None
        if call.returns == 1 and replies and not self.early_refs:
            target, result = call.decoded or call.target, replies[0][2]
            if result[0] in PLAIN and type(target.address) is str and target.idempotency_key:
                self.table.add_plain(target.idempotency_key, target.address, result, number)
                return
        early, self.early_refs = self.early_refs, []
        with self._interactions.suspended():  # Taking references is no interaction of the call.
            for member in members_of(call):
                own = (member.client, member.number)
                outcomes = [
                    result
                    for client, each, result, _special in replies
                    if member is call or (client, task_number_of(each)) == own
                ]
                self._add(member, outcomes, number, is_admitted=member is call)
        early.clear()

    def _add(
        self, call: ActorCall, outcomes: list[bytes], number: int, *, is_admitted: bool
    ) -> None:
        idempotency_key = call.target.idempotency_key
        if idempotency_key is None or not outcomes:
            return
        if call.returns == STREAMING:
            items, call.items = call.items, None
            if items is None:
                return  # The generator may run again.
            if items.is_too_large:
                self.table.add_lost(idempotency_key, call=number)
                return
            if items.is_cut:
                reason = "its generator has changed the state, and has stopped with its consumer"
                outcomes = [self._error(call, reason, "Make a new call for the remaining items")]
            outcomes = [outcomes[0], *items.outcomes]
        if not is_admitted and self._find(call.target) is not None:
            return
        identity = idempotency_key.parent, idempotency_key.position
        entry = FinishedCall(*identity, call.target.address, call.client, call.number, outcomes)
        refs = self._references(entry)
        if refs:
            # The node must know the objects that the journal names.
            self._context.runtime.sender.flush()
        self.table.add(entry, call=number)
        if refs and self.table.get(idempotency_key) is not None:
            self._refs[identity] = refs  # Last, because add() may drop this or an older entry.

    def record_replayed(self, call: ActorCall, result: bytes, number: int) -> None:
        """Add a call that has just been replayed, unless the journal already has its entry."""
        idempotency_key, address = call.target.idempotency_key, call.target.address
        if idempotency_key is not None and number > self.table.written_up_to:
            assert isinstance(address, str), "a call with options has its entry in the journal"
            self.table.add_plain(idempotency_key, address, result, number)

    def _ref_to(self, result_id: bytes) -> ObjectRef[Any]:
        """Return a reference to a result, whose caller may be an actor of this same worker."""
        runtime = self._context.runtime
        references = runtime.session.references
        ref_key = references.ref_key_of(result_id)
        with runtime.lock:
            if type(ref_key) is int and not (
                ref_key in references.dropped_pending or references.is_shared(ref_key)
            ):
                references.add(ref_key)
                return ObjectRef(runtime, ref_key)
        return restore(result_id)

    def _references(self, entry: FinishedCall) -> list[ObjectRef[Any]]:
        """Return references to a call's objects, which would otherwise die with its caller."""
        refs: list[ObjectRef[Any]] = []
        for index, result in enumerate(entry.outcomes):
            if result[0] in IN_MEMORY:
                refs.append(self._ref_to(_result_id(entry, index)))
            elif result[0] == outcome.WITH_REFS:
                refs += map(restore, outcome.split_refs(result)[0])
        return refs

    def replies(self, call: ActorCall, entry: FinishedCall) -> list[Reply]:
        """Return the replies to a call that repeats an entry."""
        refs = iter(self._refs.get((entry.parent, entry.position), ()))
        replies = []
        for index, result in enumerate(entry.outcomes):
            number = return_number(call.number, index)
            if result[0] in IN_MEMORY:
                result = self._copy_for(next(refs), call.client, number)
            elif result[0] == outcome.WITH_REFS:
                contained = outcome.split_refs(result)[0]
                for _each in contained:
                    next(refs)
                runtime = self._context.runtime
                with runtime.lock:
                    result_id = object_id(call.client, number)
                    runtime.session.outbox.call(
                        messages.AddNestedRefs(result_id, contained, call.client)
                    )
            replies.append((call.client, number, result, True))
        return replies

    def _copy_for(self, ref: ObjectRef[Any], client: bytes, number: int) -> bytes:
        values = self._context.values
        try:
            if ref.key == number and client == self._context.runtime.connection.process:
                # The result's old id now names this very repeat, so a wait would never end.
                raise errors.ObjectLostError(
                    "this call has run once, but its result was lost when its caller restarted"
                )
            return values.make_outcome(ref.result(), client, number)
        except errors.ZrayError as error:  # The object was lost with a node.
            return values.make_error(error, "the call that this one repeats")


def _result_id(entry: FinishedCall, index: int) -> bytes:
    """Return the id of a stored outcome. After rebind_objects(), the outcome contains it."""
    result = entry.outcomes[index]
    rebound = split_attempt(result)[0][1:] if result[0] == outcome.REMOTE else b""
    return rebound or object_id(entry.client, return_number(entry.number, index))


def _item_size(result: bytes) -> int:
    return dedup_table.ENTRY_BYTES + len(result) + dedup_table.stored_size(result)
