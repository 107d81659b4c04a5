"""Call deduplication: a journaled actor answers a repeated call without running it again.

The outcomes are in the table of dedup_table.py. This module also holds references to the objects
that they are or contain, because the original caller may be dead by the time of the repeat. A
stored result is then copied into a new object for the new caller. Entries with equal stored results
share one object (content addressing).
"""

import pickle
from dataclasses import dataclass
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

from zray import errors
from zray.client.actor_client import STREAMING
from zray.journal.checkpoints import Reply
from zray.protocol import knobs, messages, outcome
from zray.protocol.arguments import unpack_record
from zray.protocol.attempts import split_attempt
from zray.protocol.ids import ObjectId, node_of, object_id, return_number, task_number_of
from zray.protocol.method_names import (
    ATTEMPT_BYTES,
    EARLIER_CALLS,
    TAG,
    CallTarget,
    IdempotencyKey,
    MethodField,
    ParentId,
    target_of,
)
from zray.protocol.packing import packb
from zray.protocol.specs import is_repeatable
from zray.refs import ObjectRef, restore
from zray.serialization import blob
from zray.serialization.exceptions import encode_exception

from ..actor_call import ActorCall
from ..execution_context import ExecutionContext
from ..method_warnings import warn_once
from ..methods.batches import BATCHED, members_of
from ..methods.instance import Instance
from ..stream_items import StreamItems
from . import dedup_table
from .attempts import LOST_RESULT
from .call_log import CallLog
from .call_matching import MOVED, NESTED_BITS, Claim, Match, Verdict, as_new
from .dedup_table import IN_MEMORY, DedupTable, FinishedCall, callee_of, claim_of
from .idempotency_keys import parent_id_of
from .ledger import OUTCOMES

_REPORT = FinishedCall(b"", 0, "", b"", 0, [b"\x80\x05N."])
"""Answers a call that only reports finished parents, with None."""
PLAIN = frozenset((outcome.PICKLE, outcome.BLOB, outcome.ERROR))
"""The tags of outcomes that refer to no objects."""
_FINGERPRINTS_CACHED = knobs.memoized(256)
_ADVICE = (
    "Declare the method with @zray.method(deduplicate=False) if a call may run twice. Otherwise"
    " make the task repeat its calls with the same arguments, or give it max_retries=0"
)
_OTHER_ARGUMENTS = "an earlier attempt of its task has called the method with other arguments"
_BY_ORDER = (
    "is matched with one of its task's earlier attempt only by their order, because its arguments"
    " contain a reference of unknown origin"
)


@dataclass
class _Written:
    """A stored result of a running call."""

    ref: ObjectRef[Any]
    nbytes: int
    content: tuple[bytes, int]
    """The owner node and the checksum. A result must not be lost with another caller's node."""


class Deduplicator:
    """Deduplicates the calls of one journaled actor."""

    def __init__(self, context: ExecutionContext, instance: Instance, log: CallLog) -> None:
        self._interactions = log.interactions
        self._pins, self._is_replayed = log.pins, log.is_replayed
        self._context = context
        self._objects = context.runtime.objects
        self._journal = log.journal
        self.identity: bytes = instance.actor
        """The actor's id in idempotency keys. It stays the same if the actor resumes."""
        may_resume = instance.spec.durable or instance.lifecycle.generation
        self.origin = b"" if may_resume else instance.actor
        """The start of the ids of this actor's calls as parents."""
        self._instance, self._running = instance, instance.running
        self.early_refs: list[object] = []
        """References to the running call's results, taken before the node learns of them. The node
        would otherwise free a result whose caller is dead."""
        self._refs: dict[tuple[ParentId, int], list[ObjectRef[Any]]] = {}
        """References to the objects that each entry's outcomes are or contain."""
        self.table = DedupTable(self._write, self._dropped, self._objects.capacity_bytes)
        self._written = WeakValueDictionary[ObjectId, _Written]()
        self._by_content: dict[tuple[bytes, int], tuple[ObjectId, bytes]] = {}
        """The id and the attempt id of the stored outcome with each content."""
        self._claims: dict[ActorCall, Claim] = {}
        """The claims of those running calls whose method fields do not determine them."""
        self._answered: dict[ActorCall, list[Reply]] = {}
        """The replies to the calls that have left each running batch."""
        self._fingerprints: dict[ObjectId, int] = {}
        """Those of recent arguments, because many calls may pass one large object."""

    def _write(self, kind: int, content: Any) -> int:
        return self._journal.append(kind, packb(content))

    def _dropped(self, parent: ParentId, position: int) -> None:
        if self._refs.pop((parent, position), None) is not None:
            self._pins.ledger.remove((OUTCOMES, (parent, position)))

    def _keep(self, entry: FinishedCall, refs: list[ObjectRef[Any]]) -> None:
        self._refs[entry.parent, entry.position] = refs
        self._pins.ledger.put((OUTCOMES, (entry.parent, entry.position)), None, refs)

    def read(self, records: list[tuple[int, Any]], *, finished: int) -> None:
        """Rebuild the table and its references from the journal."""
        self.table.read(records, finished=finished)
        for entry in self.table.with_objects():
            refs = self._references(entry)
            if refs:
                self._keep(entry, refs)
                self._accept(entry)

    def _accept(self, entry: FinishedCall) -> None:
        """Accept the results of a committed call, whose reply may not have left before a crash.

        This incarnation may have to read them before their owner has heard of them.
        """
        runtime = self._context.runtime
        for index, result in enumerate(entry.outcomes):
            if result[0] in IN_MEMORY and (attempt := split_attempt(result)[1]):
                accept = messages.Accept(entry.result_id(index), attempt, is_shared=False)
                with runtime.lock:
                    runtime.session.outbox.call(accept)

    def rebind_objects(self) -> None:
        """Give the objects in the table's outcomes their current ids, after a resume."""
        runtime = self._context.runtime
        for entry in list(self.table.with_objects()):
            refs = [*self._refs.get((entry.parent, entry.position), ())]
            self._dropped(entry.parent, entry.position)
            for index, result in enumerate(entry.outcomes):
                if result[0] == outcome.WITH_REFS:
                    value = runtime.objects.value(b"", result)
                    ref: ObjectRef[Any] = runtime.objects.put(value, partial(ObjectRef, runtime))
                elif result[0] in IN_MEMORY:
                    ref = self._ref_to(entry.result_id(index))
                else:
                    continue
                with runtime.lock:
                    runtime.session.references.share(ref.key)
                refs.append(ref)
                entry.outcomes[index] = outcome.REMOTE_OUTCOME + ref.id
            self.table.replace(entry)
            if refs:
                self._keep(entry, self._references(entry))

    # -- calls -------------------------------------------------------------------------------------

    @property
    def parent_id(self) -> ParentId:
        """The id of the running call in the idempotency keys of its own outgoing calls."""
        running = self._running
        if not running.number:
            return self.origin + self.identity  # The call is __init__.
        own = target_of(running.method).idempotency_key if type(running.method) is bytes else None
        for call in self._claims:
            if call.method is running.method:  # The call may have moved to another position.
                own = call.target.idempotency_key
        return self.origin + parent_id_of(self.identity, running.submitter, running.number, own)

    def admit(self, call: ActorCall) -> list[Reply] | None:
        """Return the replies to a call that must not run, or else prepare to record() it."""
        if call.returns == BATCHED:
            return self._admit_batch(call)
        target = call.decoded = call.decoded or target_of(call.method)  # Inlines call.target.
        if (idempotency_key := target.idempotency_key) is not None:
            if idempotency_key.tag:
                if (replies := self._admit_tagged(call, idempotency_key)) is not None:
                    return replies
            elif (
                idempotency_key.position in self.table.parents.get(idempotency_key.parent, ())
                or idempotency_key.finished
                or self.table.marks
            ):
                if (entry := self._find(target)) is not None:
                    return self._repeat(call, entry)
                if self.table.is_lost(idempotency_key):
                    return self._refuse_lost(call)
            self._objects.before_result = self._hold_early
            if call.returns == STREAMING:
                call.items = StreamItems(self._make_item, self.table.bytes_max)
        return None

    def _admit_batch(self, call: ActorCall) -> list[Reply] | None:
        """Take the tagged repeats out of a batch. The mailbox has left the other repeats out."""
        members, new, answered = members_of(call), list[ActorCall](), list[Reply]()
        for member in members:
            key = member.target.idempotency_key
            if key is None or not key.tag or (replies := self._admit_tagged(member, key)) is None:
                new.append(member)
            else:
                answered += replies
        if not new:
            return answered
        if any(each.target.idempotency_key for each in members_of(call)):
            self.hold_results()
        if answered:
            members[:], self._answered[call] = new, answered
            self._interactions.mark_unreplayable()  # The log has the whole batch.
        return None

    def _admit_tagged(self, call: ActorCall, key: IdempotencyKey) -> list[Reply] | None:
        table, has_refs = self.table, key.tag[-1]
        if key.finished:
            self._forget(key.finished)
        if not key.position and call.target.name == EARLIER_CALLS:  # See unchecked_calls.py.
            is_complete = key.parent not in table.marks
            counts = table.matcher(key).count_earlier(call.target.key) if is_complete else None
            return [(call.client, call.number, pickle.dumps(counts, 5), True)]
        if table.is_first(key):
            if has_refs:
                self._claims[call] = self._claim_of(call, key)
            return None
        entry = table.answer_to(key)  # The actor may have restarted before its reply left.
        if entry is not None and (entry.claims or table.find(key, call.target.address)):
            return self._repeat(call, entry)
        claim = self._claim_of(call, key)  # Other keys may change the table while this waits.
        is_taken = key.position in table.parents.get(key.parent, ())
        if is_repeatable(self._instance.spec.methods, call.target.name):
            # The sender is a topic, or has a handle from before the method's declaration.
            return self._apply(call, key, as_new(claim, is_taken=is_taken))
        if table.is_lost(key):
            return self._refuse_lost(call)
        match = table.matcher(key).match(callee_of(call.target.address), claim, is_taken=is_taken)
        if match.verdict is not Verdict.REPEAT and table.may_repeat_lost(key):
            return self._refuse_lost(call)
        is_known = claim.fingerprint & NESTED_BITS and match.claim.fingerprint & NESTED_BITS
        if match.verdict is Verdict.REPEAT and not is_known:
            warn_once(f"warning: a call of {self._label(call)} {_BY_ORDER}. {_ADVICE}")
        return self._apply(call, key, match)

    def _apply(self, call: ActorCall, key: IdempotencyKey, match: Match) -> list[Reply] | None:
        verdict, position, claim = match
        if verdict is Verdict.REFUSE:
            return _fail(call, self._error(call, _OTHER_ARGUMENTS, _ADVICE, "is refused"))
        if verdict is Verdict.RUN:
            if position & MOVED:
                self._interactions.mark_unreplayable()  # The log has the call as it was sent.
            # The ids of the call's own outgoing calls derive from its position.
            key.position, self._claims[call] = position, claim
            return None
        entry = self.table.at(key.parent, position)
        assert entry is not None
        self.table.claim(entry, claim)
        return self._repeat(call, entry)

    def _label(self, call: ActorCall) -> str:
        return f"{self._instance.class_name}.{call.target.name}"

    def _claim_of(self, call: ActorCall, key: IdempotencyKey) -> Claim:
        """Return the claim of a call, whose fingerprint covers the values of its references."""
        attempt, fingerprint, has_refs = TAG.unpack(key.tag)
        if has_refs:
            with self._interactions.suspended():
                parts = self._of_references(call.arguments)
            fingerprint ^= self._context.fingerprints.of((*parts,)) & ~NESTED_BITS
        return Claim(attempt, key.position, fingerprint)

    def _of_references(self, arguments: bytes) -> list[int]:
        values, of, cache = self._context.values, self._context.fingerprints.of, self._fingerprints
        entries = sorted(unpack_record(arguments).entries.items(), key=lambda each: str(each[0]))
        refs = [(ref_id, result) for _position, (ref_id, result) in entries if ref_id is not None]
        if len(cache) > _FINGERPRINTS_CACHED:
            cache = self._fingerprints = {}
        try:
            if not refs:  # The sender has replaced a sole reference with its value.
                return [*map(of, values.load_arguments(arguments)[0])]
            for ref_id, result in refs:
                if ref_id not in cache or result[0] not in IN_MEMORY:
                    cache[ref_id] = of(values.fetch(ref_id, result))
        except Exception as error:  # The call fails with the same error when it loads them.
            return [of(type(error).__name__)]
        return [cache[ref_id] for ref_id, _result in refs]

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
        entry = None if idempotency_key is None else self.table.answer_to(idempotency_key)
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
        return _fail(call, error)

    def _error(
        self,
        call: ActorCall,
        reason: str,
        advice: str,
        fate: str = "has run before, and does not run again",
    ) -> bytes:
        label = self._label(call)
        text = f"this call of {label} {fate}: {reason}. {advice}"
        error = errors.CallRecoveryError(text, actor_id=self._instance.actor.hex(), reason=reason)
        return outcome.error(encode_exception(error, where=label))

    def _find(self, target: CallTarget) -> FinishedCall | None:
        idempotency_key = target.idempotency_key
        assert idempotency_key is not None
        if idempotency_key.finished:
            self._forget(idempotency_key.finished)
        return (
            self.table.find(idempotency_key, target.address) if idempotency_key.parent else _REPORT
        )

    def _forget(self, finished: list[ParentId]) -> None:
        self.table.remove_parents(finished)
        self._pins.forget_refusals(finished)

    def entry_of(self, call: ActorCall) -> FinishedCall | None:
        """Return the entry whose replies answer a call, without changing the table."""
        if (idempotency_key := call.target.idempotency_key) is None or call.returns == STREAMING:
            return None
        return self.table.answer_to(idempotency_key) if idempotency_key.parent else _REPORT

    def has_run(self, call: ActorCall) -> bool:
        """Return whether a call repeats the one at its position, so admit() would answer it.

        Any thread may ask.
        """
        key = call.target.idempotency_key
        entry = None if key is None else self.table.get(key)
        if (
            key is None
            or entry is None
            or callee_of(entry.method) != callee_of(call.target.address)
        ):
            return False
        if not (key.tag and entry.claims):
            return True
        claim = claim_of(key.tag, key.position)
        # The call must not overtake an equal one, and take its reply.
        before = self.table.at(key.parent, key.position - 1)
        return (
            claim.fingerprint == entry.claims[0].fingerprint
            and all(each.attempt != claim.attempt for each in entry.claims)
            and (before is None or any(each.attempt == claim.attempt for each in before.claims))
        )

    def is_repeat(self, call: ActorCall, seen: set[Any]) -> bool:
        """Return whether the table or `seen` has a call's idempotency key, and add it to `seen`."""
        if (idempotency_key := call.target.idempotency_key) is None:
            return False
        if idempotency_key.tag:  # Two attempts must not share a batch. admit() does the rest.
            attempt = idempotency_key.parent, idempotency_key.tag[:ATTEMPT_BYTES]
            is_other = idempotency_key.parent in seen and attempt not in seen
            seen.update((idempotency_key.parent, attempt))
            return is_other
        seen.add(idempotency_key.parent)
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

    def _hold_early(self, result_id: ObjectId, encoded: blob.Encoded) -> None:
        # Without a value, the checksum covers the bytes, so the shared object is an exact copy.
        content = node_of(result_id), self._context.fingerprints.of_result(None, encoded)
        written = self._written[result_id] = _Written(
            self._ref_to(result_id), encoded.nbytes, content
        )
        self.early_refs.append(written)

    def make_outcome(self, value: Any, client: bytes, number: int, method: MethodField) -> bytes:
        """Encode a result, and hold the objects inside it while the call still has them."""
        result = self._context.values.make_outcome(value, client, number, method, is_recorded=True)
        if result[0] == outcome.WITH_REFS and self.is_holding:
            with self._interactions.suspended():
                self.early_refs += map(restore, outcome.split_refs(result)[0])
        return result

    def _make_item(
        self, value: Any, client: bytes, number: int, method: MethodField
    ) -> tuple[bytes, list[object], int]:
        result = self.make_outcome(value, client, number, method)
        refs, self.early_refs = self.early_refs, []
        stored_bytes = sum(each.nbytes for each in refs if isinstance(each, _Written))
        return result, refs, dedup_table.ENTRY_BYTES + len(result) + stored_bytes

    def record(self, call: ActorCall, replies: list[Reply], number: int) -> None:
        """Add an admitted call that has run to the table.

        Args:
            number: the call's sequence number in the journal.
        """
        if self._objects.before_result is None:
            return
        self._objects.before_result = None
        if call.returns == 1 and replies and not self.early_refs and call not in self._claims:
            target, result = call.decoded or call.target, replies[0][2]
            key, address = target.idempotency_key, target.address
            is_plain = key and (type(address) is str or not (key.tag or self._is_replayed))
            if key and is_plain and result[0] in PLAIN:
                self.table.add_plain(key, address, result, number)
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
                claim = self._claims.pop(member, None)
                self._add(member, outcomes, number, claim, is_admitted=member is call)
        early.clear()
        if (answered := self._answered.pop(call, None)) and replies:
            _merge(replies, answered)

    def _add(
        self,
        call: ActorCall,
        outcomes: list[bytes],
        number: int,
        claim: Claim | None,
        *,
        is_admitted: bool,
    ) -> None:
        idempotency_key = call.target.idempotency_key
        if idempotency_key is None or not outcomes:
            return
        identity = idempotency_key.parent, idempotency_key.position
        entry = FinishedCall(*identity, call.target.address, call.client, call.number, outcomes[:])
        if idempotency_key.tag:
            entry.claims = [claim or claim_of(idempotency_key.tag, idempotency_key.position)]
        if call.returns == STREAMING:
            items, call.items = call.items, None
            if items is None:
                return  # The generator may run again.
            if items.is_too_large:
                self.table.add_lost(entry, call=number)
                return
            if items.is_cut:
                reason = "its generator has changed the state, and has stopped with its consumer"
                outcomes = [self._error(call, reason, "Make a new call for the remaining items")]
            entry.outcomes = [outcomes[0], *items.outcomes]
        if not (is_admitted or entry.claims) and self._find(call.target) is not None:
            return
        if self._written:
            self._share_equal(entry)
        if refs := self._references(entry):
            self._keep(entry, refs)
            # The node must know the objects that the journal names.
            self._context.runtime.sender.flush()
        self.table.add(entry, call=number)

    def _share_equal(self, entry: FinishedCall) -> None:
        """Give an entry its sizes, and replace the stored outcomes that the table has already."""
        kept, sizes = self.table.objects, [0] * len(entry.outcomes)
        if len(self._by_content) > 2 * len(kept):
            self._by_content = {
                key: each for key, each in self._by_content.items() if each[0] in kept
            }
        for index, result in enumerate(entry.outcomes):
            if result[0] in IN_MEMORY and (written := self._written.get(entry.result_id(index))):
                sizes[index] = written.nbytes
                equal, attempt = self._by_content.get(written.content, (b"", b""))
                if equal in kept:
                    entry.outcomes[index] = outcome.REMOTE_OUTCOME + equal + attempt
                else:
                    own = entry.result_id(index), split_attempt(result)[1]
                    self._by_content[written.content] = own
        entry.sizes = sizes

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
                refs.append(self._ref_to(entry.result_id(index)))
            elif result[0] == outcome.WITH_REFS:
                refs += map(restore, outcome.split_refs(result)[0])
        return refs

    def replies(self, call: ActorCall, entry: FinishedCall) -> list[Reply]:
        """Return the replies to a call that repeats an entry."""
        if not entry.outcomes:
            return self._refuse_lost(call)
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


def _fail(call: ActorCall, error: bytes) -> list[Reply]:
    numbers = (return_number(call.number, index) for index in range(max(1, call.returns)))
    return [(call.client, number, error, True) for number in numbers]


def _merge(replies: list[Reply], others: list[Reply]) -> None:
    """Add replies, or replace those to the same calls. Each caller's replies stay in order."""
    merged = {(each[0], task_number_of(each[1]), each[1]): each for each in (*replies, *others)}
    replies[:] = [merged[key] for key in sorted(merged)]
