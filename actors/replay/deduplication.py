"""Call deduplication: a journaled actor answers a repeated call without running it again.

The outcomes are in the table of dedup_table.py. This module also holds references to the objects
that they are or contain, because the original caller may be dead by the time of the repeat. A
stored result is then copied into a new object for the new caller.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import Any

from zray import errors
from zray.protocol import messages, outcome
from zray.protocol.ids import object_id, return_number
from zray.protocol.packing import packb
from zray.refs import ObjectRef, restore
from zray.store.journal import Journal

from ..execution_context import Workplace
from ..methods.instance import Instance
from ..work_queue import ActorCall
from .dedup_table import IN_MEMORY, KnownCall, KnownCalls
from .idempotency_keys import POSITION_BYTES, Maker, Mark, maker_of, mark_of

Reply = tuple[bytes, int, bytes, bool]
"""The caller, the number, the outcome, and whether that is more than a plain value."""
_NONE = b"\x80\x05N."
PLAIN = frozenset((outcome.PICKLE, outcome.BLOB, outcome.ERROR))
"""The tags of outcomes that refer to no objects."""
_MARKED_MAX = 64
_NOTHING: dict[int, bytes] = {}


class Repeats:
    """Deduplicates the calls of one journaled actor."""

    def __init__(self, context: Workplace, journal: Journal, instance: Instance) -> None:
        self._workplace = context
        self._objects = context.runtime.objects
        self._journal = journal
        self._actor: bytes = instance.actor
        self._running = instance.running
        self._last: tuple[bytes, int, Mark | None] = (b"", 0, None)
        """The caller, number and key of the last call that may have had a key."""
        self.early: list[ObjectRef[Any]] = []
        """References to the running call's results, taken before the node learns of them. The node
        would otherwise free a result whose caller is dead."""
        self._held: dict[tuple[Maker, int], list[ObjectRef[Any]]] = {}
        """References to the objects that each entry's outcomes are or contain."""
        self.known = KnownCalls(self._write, self._dropped)
        self._marked: dict[bytes, tuple[str, Mark]] = {}
        """The parsed method and key, without a position, for each prefix of a keyed wire name."""

    def _write(self, kind: int, content: Any) -> int:
        return self._journal.append(kind, packb(content))

    def _dropped(self, parent: Maker, position: int) -> None:
        self._held.pop((parent, position), None)

    def held(self) -> Iterator[ObjectRef[Any]]:
        """Yield the references that the table's outcomes need."""
        return chain.from_iterable(self._held.values())

    def read(self, records: list[tuple[int, Any]], *, ended: int) -> None:
        """Rebuild the table and its references from the journal."""
        self.known.read(records, ended=ended)
        for entry in self.known.with_objects():
            refs = self._references(entry)
            if refs:
                self._held[entry.maker, entry.position] = refs

    # -- calls -------------------------------------------------------------------------------------

    @property
    def maker(self) -> Maker:
        """The id of the running call in the keys of its own outgoing calls."""
        client, number = self._running.client, self._running.number
        if not number:
            return self._actor  # The call is __init__.
        caller, last, idempotency_key = self._last
        is_last = caller == client and last == number
        return maker_of(self._actor, client, number, idempotency_key if is_last else None)

    def enter_plainly(self, call: ActorCall) -> bool:
        """Start a new keyed call on the fast path; return False if it needs enter().

        This costs a tenth of enter().
        """
        wire: Any = call.method
        parsed = self._marked.get(wire[:-POSITION_BYTES])
        if parsed is None:
            return False
        method, idempotency_key = parsed
        idempotency_key.position = int.from_bytes(wire[-POSITION_BYTES:], "big")
        table = self.known
        if idempotency_key.position in table.makers.get(idempotency_key.maker, _NOTHING):
            return False
        table.mark, table.method = idempotency_key, method
        call.method = method
        self._last = (call.client, call.number, idempotency_key)
        self._objects.before_result = self._hold_early
        return True

    def ran_after_all(self, reply: Reply, number: int) -> int:
        """Do as record() does for a fast-path call whose outcome turns out to refer to objects."""
        client, call_number, result, _special = reply
        self.replied(result)
        call = ActorCall(client, [self._actor, call_number, self.known.method, 1, b""], 0)
        return self.ran(call, [reply], number)

    def runs_again(self, method: str | bytes, result: bytes, number: int) -> None:
        """Add the call that has just been replayed, unless the journal already has its entry."""
        _client, _number, idempotency_key = self._last
        if idempotency_key is not None and idempotency_key.maker and number > self.known.said:
            assert isinstance(method, str), "a call with options must have its entry in the journal"
            self.known.mark, self.known.method = idempotency_key, method
            self.known.keep_plain(result, number)

    def enter(self, call: ActorCall) -> KnownCall | bool:
        """Strip the key from a call that is about to run, and look the call up.

        Returns its entry if it is a duplicate, True if it must run, and False if it only reports
        finished parents.
        """
        idempotency_key = self._read(call)
        if idempotency_key is None:
            return True
        if idempotency_key.over:
            self.known.over(idempotency_key.over)
        if not idempotency_key.maker:
            return False
        return self.known.find(idempotency_key, call.method) or True

    def enter_again(self, call: ActorCall) -> KnownCall | bool:
        """Do as enter() does during a replay, but without changing the table."""
        idempotency_key = self._read(call)
        if idempotency_key is None:
            return True
        if not idempotency_key.maker:
            return False
        return self.known.get(idempotency_key) or True

    def _read(self, call: ActorCall) -> Mark | None:
        wire: Any = call.method
        method, idempotency_key = mark_of(wire)
        call.method = method
        self._last = (call.client, call.number, idempotency_key)
        if (
            idempotency_key is not None
            and idempotency_key.maker
            and not idempotency_key.over
            and isinstance(method, str)
        ):
            if len(self._marked) > _MARKED_MAX:
                self._marked.clear()
            self._marked[wire[:-POSITION_BYTES]] = method, Mark(idempotency_key.maker, 0, [])
        return idempotency_key

    def begins(self) -> None:
        """Prepare to hold the results of the entered call, if it has a key."""
        _client, _number, idempotency_key = self._last
        if idempotency_key is not None:
            self._objects.before_result = self._hold_early

    def rests(self) -> None:
        """Stop holding results, because the next call has no key."""
        self._objects.before_result = None

    def _hold_early(self, result_id: bytes) -> None:
        self.early.append(self._refer(result_id))

    def replied(self, result: bytes) -> None:
        """Take references to the objects inside an outcome, while the call still holds them."""
        _client, _number, idempotency_key = self._last
        if idempotency_key is not None and result[0] == outcome.HOLDING:
            self.early += map(restore, outcome.held(result)[0])

    def ran(self, call: ActorCall, replies: list[Reply], number: int) -> int:
        """Add the entered call to the table if it has a key; return the number of references taken.

        Args:
            number: the call's sequence number in the journal.
        """
        _client, _number, idempotency_key = self._last
        if idempotency_key is None:
            return 0
        self._objects.before_result = None
        early, self.early = self.early, []
        if call.returns < 0 or not replies:
            return len(early)
        outcomes = [result for _client, _number, result, _special in replies]
        caller_fields = (call.client, call.number, outcomes)
        entry = KnownCall(
            idempotency_key.maker, idempotency_key.position, call.method, *caller_fields
        )
        refs = self._references(entry)
        if refs:
            # The node must know the objects that the journal names.
            self._workplace.runtime.sender.flush()
        self.known.keep(entry, call=number)
        if refs:
            # Last, because add() may drop an old entry.
            self._held[idempotency_key.maker, idempotency_key.position] = refs
        return len(refs) + len(early)

    def _refer(self, result_id: bytes) -> ObjectRef[Any]:
        """Return a reference to a result, whose caller may be an actor of this same worker."""
        runtime = self._workplace.runtime
        references = runtime.session.references
        key = references.key_of(result_id)
        with runtime.lock:
            if type(key) is int and not (key in references.dropped or references.is_shared(key)):
                references.add(key)
                return ObjectRef(runtime, key)
        return restore(result_id)

    def _references(self, entry: KnownCall) -> list[ObjectRef[Any]]:
        """Return references to a call's objects, which would otherwise die with its caller."""
        refs: list[ObjectRef[Any]] = []
        for index, result in enumerate(entry.outcomes):
            if result[0] in IN_MEMORY:
                number = return_number(entry.number, index)
                refs.append(self._refer(object_id(entry.client, number)))
            elif result[0] == outcome.HOLDING:
                refs += map(restore, outcome.held(result)[0])
        return refs

    def replies(self, call: ActorCall, entry: KnownCall | bool) -> list[Reply]:
        """Return the replies to a call that enter() has found must not run."""
        if not isinstance(entry, KnownCall):
            return [(call.client, call.number, _NONE, False)]
        refs = iter(self._held.get((entry.maker, entry.position), ()))
        replies = []
        for index, result in enumerate(entry.outcomes):
            number = return_number(call.number, index)
            if result[0] in IN_MEMORY:
                result = self._made_anew(next(refs), call.client, number)
            elif result[0] == outcome.HOLDING:
                contained = outcome.held(result)[0]
                for _each in contained:
                    next(refs)
                runtime = self._workplace.runtime
                with runtime.lock:
                    result_id = object_id(call.client, number)
                    runtime.session.outbox.call(messages.HOLD_FOR, result_id, contained)
            replies.append((call.client, number, result, True))
        return replies

    def _made_anew(self, ref: ObjectRef[Any], client: bytes, number: int) -> bytes:
        values = self._workplace.values
        try:
            return values.make_outcome(ref.result(), client, number)
        except errors.ZrayError as error:  # The object was lost with a node.
            return values.make_error(error, "the call that this one repeats")
