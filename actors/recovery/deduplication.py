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
from zray.journal.journal import Journal
from zray.protocol import knobs, messages, outcome
from zray.protocol.ids import object_id, return_number, task_number_of
from zray.protocol.method_names import MethodField
from zray.protocol.packing import packb
from zray.refs import ObjectRef, restore

from ..actor_call import ActorCall
from ..execution_context import ExecutionContext
from ..methods.batches import members_of
from ..methods.instance import Instance
from .dedup_table import IN_MEMORY, DedupTable, FinishedCall
from .idempotency_keys import POSITION_BYTES, IdempotencyKey, ParentId, parent_id_of, split_key

Reply = tuple[bytes, int, bytes, bool]
"""The caller, the number, the outcome, and whether that is more than a plain value."""
Entered = tuple[bytes, int, IdempotencyKey | None]
_NONE = b"\x80\x05N."
PLAIN = frozenset((outcome.PICKLE, outcome.BLOB, outcome.ERROR))
"""The tags of outcomes that refer to no objects."""
_PREFIXES_MAX = knobs.rebuilds(64, tiny=1)
"""The number of parsed wire names that are cached."""
_NOTHING: dict[int, bytes] = {}


class Deduplicator:
    """Deduplicates the calls of one journaled actor."""

    def __init__(self, context: ExecutionContext, journal: Journal, instance: Instance) -> None:
        self._context = context
        self._objects = context.runtime.objects
        self._journal = journal
        self._actor: bytes = instance.actor
        self.identity: bytes = instance.actor
        """The actor's id in idempotency keys. It stays the same if the actor resumes."""
        self._running = instance.running
        self._last: Entered = (b"", 0, None)
        """The caller, number and key of the last call that may have had a key."""
        self.early_refs: list[ObjectRef[Any]] = []
        """References to the running call's results, taken before the node learns of them. The node
        would otherwise free a result whose caller is dead."""
        self._refs: dict[tuple[ParentId, int], list[ObjectRef[Any]]] = {}
        """References to the objects that each entry's outcomes are or contain."""
        self.table = DedupTable(self._write, self._dropped)
        self._by_prefix: dict[bytes, tuple[str, IdempotencyKey]] = {}
        """The parsed method and key, without a position, for each prefix of a keyed wire name."""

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

    def rebind_objects(self) -> None:
        """Store each outcome with objects anew, because the actor has resumed under a new id."""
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
        """The id of the running call in the keys of its own outgoing calls."""
        client, number = self._running.submitter, self._running.number
        if not number:
            return self.identity  # The call is __init__.
        caller, last, idempotency_key = self._last
        is_last = caller == client and last == number
        return parent_id_of(self.identity, client, number, idempotency_key if is_last else None)

    def enter_fast(self, call: ActorCall) -> bool:
        """Start a new keyed call on the fast path; return False if it needs enter().

        This costs a tenth of enter().
        """
        wire: Any = call.method
        parsed = self._by_prefix.get(wire[:-POSITION_BYTES])
        if parsed is None:
            return False
        method, idempotency_key = parsed
        idempotency_key.position = int.from_bytes(wire[-POSITION_BYTES:], "big")
        table = self.table
        if idempotency_key.position in table.parents.get(idempotency_key.parent, _NOTHING):
            return False
        table.key, table.method = idempotency_key, method
        call.method = method
        self._last = (call.client, call.number, idempotency_key)
        self._objects.before_result = self._hold_early
        return True

    def record_with_objects(self, reply: Reply, number: int) -> None:
        """Do as record() does for a fast-path call whose outcome turns out to refer to objects."""
        client, call_number, result, _special = reply
        self.hold_nested(result)
        call = ActorCall(client, 0, self._actor, call_number, self.table.method, 1, b"")
        self.record(call, [reply], number)

    def record_replayed(self, method: MethodField, result: bytes, number: int) -> None:
        """Add the call that has just been replayed, unless the journal already has its entry."""
        _client, _number, idempotency_key = self._last
        if (
            idempotency_key is not None
            and idempotency_key.parent
            and number > self.table.written_up_to
        ):
            assert isinstance(method, str), "a call with options must have its entry in the journal"
            self.table.key, self.table.method = idempotency_key, method
            self.table.add_plain(result, number)

    def enter(self, call: ActorCall) -> FinishedCall | bool:
        """Strip the key from a call that is about to run, and look the call up.

        Returns its entry if it is a duplicate, True if it must run, and False if it only reports
        finished parents.
        """
        idempotency_key = self._strip_key(call)
        if idempotency_key is None:
            return True
        if idempotency_key.finished:
            self.table.remove_parents(idempotency_key.finished)
        if not idempotency_key.parent:
            return False
        return self.table.find(idempotency_key, call.method) or True

    def is_repeat(self, call: ActorCall, seen: set[Any]) -> bool:
        """Return whether the table or `seen` has a call's key, and add the key to `seen`."""
        method, key = split_key(call.method)
        if key is None:
            return False
        if (key.parent, key.position) in seen or self.table.find(key, method) is not None:
            return True
        seen.add((key.parent, key.position))
        return False

    def enter_batch(self, batch: ActorCall) -> None:
        """Have the results of an entered batch held, if any of its calls has a key."""
        if any(split_key(each.method)[1] for each in members_of(batch)):
            self._last = (batch.client, batch.number, IdempotencyKey(b"", 0, []))

    def record_batch(self, batch: ActorCall, replies: list[Reply], number: int) -> None:
        """Do as record() does for each call of a batch."""
        early, self.early_refs = self.early_refs, []
        for member in members_of(batch):
            if type(member.method) is bytes and self.enter(member) is True:
                own = (member.client, member.number)
                parts = [each for each in replies if (each[0], task_number_of(each[1])) == own]
                self.record(member, parts, number)
        self.stop_holding()
        early.clear()

    def enter_replayed(self, call: ActorCall) -> FinishedCall | bool:
        """Do as enter() does during a replay, but without changing the table."""
        idempotency_key = self._strip_key(call)
        if idempotency_key is None:
            return True
        if not idempotency_key.parent:
            return False
        return self.table.get(idempotency_key) or True

    def _strip_key(self, call: ActorCall) -> IdempotencyKey | None:
        wire: Any = call.method
        method, idempotency_key = split_key(wire)
        call.method = method
        self._last = (call.client, call.number, idempotency_key)
        if (
            idempotency_key is not None
            and idempotency_key.parent
            and not idempotency_key.finished
            and isinstance(method, str)
        ):
            if len(self._by_prefix) > _PREFIXES_MAX:
                knobs.reached("_PREFIXES_MAX")
                self._by_prefix.clear()
            self._by_prefix[wire[:-POSITION_BYTES]] = (
                method,
                IdempotencyKey(idempotency_key.parent, 0, []),
            )
        return idempotency_key

    def hold_results(self) -> None:
        """Prepare to hold the results of the entered call, if it has a key."""
        _client, _number, idempotency_key = self._last
        if idempotency_key is not None:
            self._objects.before_result = self._hold_early

    @property
    def entered(self) -> Entered:
        return self._last

    def resume(self, entered: Entered) -> None:
        """Go on with an entered call, during whose wait others have run."""
        self._last = entered
        self.hold_results()

    def stop_holding(self) -> None:
        """Stop holding results, because the next call has no key."""
        self._objects.before_result = None

    def _hold_early(self, result_id: bytes) -> None:
        self.early_refs.append(self._ref_to(result_id))

    def hold_nested(self, result: bytes) -> None:
        """Take references to the objects inside an outcome, while the call still holds them."""
        _client, _number, idempotency_key = self._last
        if idempotency_key is not None and result[0] == outcome.WITH_REFS:
            self.early_refs += map(restore, outcome.split_refs(result)[0])

    def record(self, call: ActorCall, replies: list[Reply], number: int) -> None:
        """Add the entered call to the table if it has a key.

        Args:
            number: the call's sequence number in the journal.
        """
        _client, _number, idempotency_key = self._last
        if idempotency_key is None:
            return
        self._objects.before_result = None
        early, self.early_refs = self.early_refs, []
        if call.returns < 0 or not replies:
            return
        outcomes = [result for _client, _number, result, _special in replies]
        caller_fields = (call.client, call.number, outcomes)
        entry = FinishedCall(
            idempotency_key.parent, idempotency_key.position, call.method, *caller_fields
        )
        refs = self._references(entry)
        if refs:
            # The node must know the objects that the journal names.
            self._context.runtime.sender.flush()
        self.table.add(entry, call=number)
        if refs:
            # Last, because add() may drop an old entry.
            self._refs[idempotency_key.parent, idempotency_key.position] = refs
        early.clear()

    def _ref_to(self, result_id: bytes) -> ObjectRef[Any]:
        """Return a reference to a result, whose caller may be an actor of this same worker."""
        runtime = self._context.runtime
        references = runtime.session.references
        key = references.ref_key_of(result_id)
        with runtime.lock:
            if type(key) is int and not (
                key in references.dropped_pending or references.is_shared(key)
            ):
                references.add(key)
                return ObjectRef(runtime, key)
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

    def replies(self, call: ActorCall, entry: FinishedCall | bool) -> list[Reply]:
        """Return the replies to a call that enter() has found must not run."""
        if not isinstance(entry, FinishedCall):
            return [(call.client, call.number, _NONE, False)]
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
    rebound = result[1:] if result[0] == outcome.REMOTE else b""
    return rebound or object_id(entry.client, return_number(entry.number, index))
