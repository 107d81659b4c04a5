"""Answers calls that have come before: an actor with a journal does not run them twice.

What    Keeps the outcomes of calls that may come again, for as long as their makers may make them.
        One that lies in shared memory, or refers to objects, is held here: its own process may be
        dead when it is asked for, and the answer is made anew for who asks.
Never   runs a call.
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
"""Caller, number, outcome, and whether that is more than a plain value."""
_NONE = b"\x80\x05N."
PLAIN = frozenset((outcome.PICKLE, outcome.BLOB, outcome.ERROR))
"""Outcomes that refer to nothing."""
_MARKED_MAX = 64
_NOTHING: dict[int, bytes] = {}


class Repeats:
    """Calls that may come again to the one actor with a journal that lives here.

    Args:
        workplace: of its worker.
        journal: of the actor.
        instance: the actor.
    """

    def __init__(self, workplace: Workplace, journal: Journal, instance: Instance) -> None:
        self._workplace = workplace
        self._objects = workplace.runtime.objects
        self._journal = journal
        self._actor: bytes = instance.actor
        self._running = instance.running
        self._last: tuple[bytes, int, Mark | None] = (b"", 0, None)
        """Caller, number and mark of the last call that may have had one."""
        self.early: list[ObjectRef[Any]] = []
        """What the outcomes of the call that runs are, or refer to: held before the node hears of
        them. It would drop what was made for a caller that is dead."""
        self._held: dict[tuple[Maker, int], list[ObjectRef[Any]]] = {}
        """What the outcomes of a known call are, or refer to."""
        self.known = KnownCalls(self._write, self._dropped)
        self._marked: dict[bytes, tuple[str, Mark]] = {}
        """By how marked names begin: the method, and a mark to which the position is missing."""

    def _write(self, kind: int, content: Any) -> int:
        return self._journal.append(kind, packb(content))

    def _dropped(self, maker: Maker, position: int) -> None:
        self._held.pop((maker, position), None)

    def held(self) -> Iterator[ObjectRef[Any]]:
        """Yield references to what the outcomes of known calls are, or refer to."""
        return chain.from_iterable(self._held.values())

    def read(self, records: list[tuple[int, Any]], *, ended: int) -> None:
        """Know what former lives have known."""
        self.known.read(records, ended=ended)
        for known in self.known.with_objects():
            held = self._references(known)
            if held:
                self._held[known.maker, known.position] = held

    # -- calls -------------------------------------------------------------------------------------

    @property
    def maker(self) -> Maker:
        """What runs is known by this where it calls other actors."""
        client, number = self._running.client, self._running.number
        if not number:
            return self._actor  # It is __init__.
        caller, last, mark = self._last
        is_last = caller == client and last == number
        return maker_of(self._actor, client, number, mark if is_last else None)

    def enter_plainly(self, call: ActorCall) -> bool:
        """A call with a mark is about to run: whether it is to run, and nothing else follows.

        Where not, enter() says what does. This one costs a tenth of that.
        """
        wire: Any = call.method
        found = self._marked.get(wire[:-POSITION_BYTES])
        if found is None:
            return False
        method, mark = found
        mark.position = int.from_bytes(wire[-POSITION_BYTES:], "big")
        known = self.known
        if mark.position in known.makers.get(mark.maker, _NOTHING):
            return False
        known.mark, known.method = mark, method
        call.method = method
        self._last = (call.client, call.number, mark)
        self._objects.before_result = self._hold_early
        return True

    def ran_after_all(self, reply: Reply, number: int) -> int:
        """That call has run, and its outcome may refer to something: do as ran() does."""
        client, of_caller, found, _special = reply
        self.replied(found)
        call = ActorCall(client, [self._actor, of_caller, self.known.method, 1, b""], 0)
        return self.ran(call, [reply], number)

    def runs_again(self, method: str | bytes, found: bytes, number: int) -> None:
        """The last call has run once more: the journal may not say what came of it."""
        _client, _number, mark = self._last
        if mark is not None and mark.maker and number > self.known.said:
            assert isinstance(method, str), "the journal has what came of all others"
            self.known.mark, self.known.method = mark, method
            self.known.keep_plain(found, number)

    def enter(self, call: ActorCall) -> KnownCall | bool:
        """A call is about to run: its name loses the mark.

        Returns what is known of it; True: nothing, and it is to run; False: it runs nothing at all.
        """
        mark = self._read(call)
        if mark is None:
            return True
        if mark.over:
            self.known.over(mark.over)
        if not mark.maker:
            return False
        return self.known.find(mark, call.method) or True

    def enter_again(self, call: ActorCall) -> KnownCall | bool:
        """Do as enter() has done in the life before: what is known has changed since."""
        mark = self._read(call)
        if mark is None:
            return True
        if not mark.maker:
            return False
        return self.known.get(mark) or True

    def _read(self, call: ActorCall) -> Mark | None:
        wire: Any = call.method
        method, mark = mark_of(wire)
        call.method = method
        self._last = (call.client, call.number, mark)
        if mark is not None and mark.maker and not mark.over and isinstance(method, str):
            if len(self._marked) > _MARKED_MAX:
                self._marked.clear()
            self._marked[wire[:-POSITION_BYTES]] = method, Mark(mark.maker, 0, [])
        return mark

    def begins(self) -> None:
        """The call that has come last begins."""
        _client, _number, mark = self._last
        if mark is not None:
            self._objects.before_result = self._hold_early

    def rests(self) -> None:
        """The next call has no mark: nothing that it makes is to be held."""
        self._objects.before_result = None

    def _hold_early(self, identity: bytes) -> None:
        self.early.append(self._refer(identity))

    def replied(self, found: bytes) -> None:
        """That call has this outcome, or one of several; what it refers to is still held by it."""
        _client, _number, mark = self._last
        if mark is not None and found[0] == outcome.HOLDING:
            self.early += map(restore, outcome.held(found)[0])

    def ran(self, call: ActorCall, replies: list[Reply], number: int) -> int:
        """The call that has come last has run: keep its outcomes if it may come again.

        Args:
            call: which.
            replies: that it has made.
            number: of the call, in the journal.

        Returns how many references it has taken for that.
        """
        _client, _number, mark = self._last
        if mark is None:
            return 0
        self._objects.before_result = None
        early, self.early = self.early, []
        if call.returns < 0 or not replies:
            return len(early)
        outcomes = [found for _client, _number, found, _special in replies]
        of_caller = (call.client, call.number, outcomes)
        known = KnownCall(mark.maker, mark.position, call.method, *of_caller)
        held = self._references(known)
        if held:
            self._workplace.runtime.sender.flush()  # The node is to know of what the journal names.
        self.known.keep(known, call=number)
        if held:
            self._held[mark.maker, mark.position] = held  # Now: it may have taken another's place.
        return len(held) + len(early)

    def _refer(self, identity: bytes) -> ObjectRef[Any]:
        """Return a reference to an outcome: who awaits it may be an actor of this very worker."""
        runtime = self._workplace.runtime
        references = runtime.session.references
        key = references.key_of(identity)
        with runtime.lock:
            if type(key) is int and not (key in references.dropped or references.is_shared(key)):
                references.add(key)
                return ObjectRef(runtime, key)
        return restore(identity)

    def _references(self, known: KnownCall) -> list[ObjectRef[Any]]:
        """Return references to what outcomes name: with their caller it would go."""
        held: list[ObjectRef[Any]] = []
        for index, found in enumerate(known.outcomes):
            if found[0] in IN_MEMORY:
                number = return_number(known.number, index)
                held.append(self._refer(object_id(known.client, number)))
            elif found[0] == outcome.HOLDING:
                held += map(restore, outcome.held(found)[0])
        return held

    def replies(self, call: ActorCall, known: KnownCall | bool) -> list[Reply]:
        """Return what a call is answered that does not run, as enter() has said."""
        if not isinstance(known, KnownCall):
            return [(call.client, call.number, _NONE, False)]
        held = iter(self._held.get((known.maker, known.position), ()))
        replies = []
        for index, found in enumerate(known.outcomes):
            number = return_number(call.number, index)
            if found[0] in IN_MEMORY:
                found = self._made_anew(next(held), call.client, number)
            elif found[0] == outcome.HOLDING:
                contained = outcome.held(found)[0]
                for _each in contained:
                    next(held)
                runtime = self._workplace.runtime
                with runtime.lock:
                    identity = object_id(call.client, number)
                    runtime.session.outbox.call(messages.HOLD_FOR, identity, contained)
            replies.append((call.client, number, found, True))
        return replies

    def _made_anew(self, ref: ObjectRef[Any], client: bytes, number: int) -> bytes:
        values = self._workplace.values
        try:
            return values.make_outcome(ref.result(), client, number)
        except errors.ZrayError as error:  # Its memory was lost with a node.
            return values.make_error(error, "the call that this one repeats")
