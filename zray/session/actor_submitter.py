"""Calls to actors: in order, to wherever the actor lives now.

What    A route per actor: calls wait until the node has said where it lives, then go straight
        to its worker, numbered by the caller so that the worker can drop a duplicate. A call
        whose arguments are not ready holds back the later ones of its line: those of this caller
        and one concurrency group. Actors whose calls have no order have no lines. When a life of
        the actor is over, its node says which calls had begun in it: the others go to the next
        life. Where only the way to it was lost, calls without an outcome go there once more.
Never   decides whether an actor restarts: the node does.
"""

from collections import deque
from collections.abc import Sequence
from typing import Any

from zray.interrupts.atomic import at_once, called, run_all
from zray.protocol import messages, outcome
from zray.protocol.arguments import stored_inputs
from zray.protocol.ids import (
    NODE_PREFIX_BYTES,
    TASK_NUMBER_MAX,
    ActorId,
    ProcessId,
    is_guest,
    node_of,
    return_number,
)
from zray.protocol.limits import (
    CALLS_BYTES_MAX,
    CALLS_MAX,
    PROTOCOL_VERSION,
)
from zray.protocol.method_names import group_of
from zray.protocol.packing import packb

from .outbox import Outbox
from .reference_counter import Key, References
from .routes import CALLS_TOGETHER, CALLS_TOGETHER_FAR, DEAD, ActorCall, ActorRoute

_ALL = slice(None)
_ARGUMENTS = 4  # Of a CALL row: actor, number, method, returns, arguments.
_WITH_OBJECTS = bytes([outcome.RECORD])
NOTHING_LOST = -1
"""In place of the last call that had begun: the next life knows what came of each."""
_CALL_NUMBER = 1
"""The position of the number in a row of CALL: [actor, number, method, returns, arguments]."""
_ROW_FIELDS = 5
"""Of a call as it leaves. A late one has another: the lowest number that may still come."""


class ActorCalls:
    """The actor calls that this process made. Methods need the session's lock."""

    def __init__(self, references: References, outbox: Outbox) -> None:
        self.references = references
        self.outbox = outbox
        self.routes: dict[ActorId, ActorRoute] = {}
        self.dirty: dict[ActorId, ActorRoute] = {}
        self.by_number: dict[int, ActorRoute] = {}
        self.cancelled: dict[int, bytes] = {}
        """Of calls that their workers were asked to end: what they come to if the worker dies."""
        self.behind: set[ProcessId] = set()
        """Processes elsewhere that do not keep up: calls to them wait here until they do."""
        self.placeless: dict[ActorId, ActorRoute] = {}
        """Routes whose calls nothing but an ACTOR_STATE can move: somebody must read the inbox."""

    def route(self, actor: ActorId, pending_calls_max: int = -1) -> ActorRoute:
        """Return the route of an actor, making it at first sight."""
        route = self.routes.get(actor)
        if route is None:
            route = self.routes[actor] = ActorRoute(actor, pending_calls_max)
        return route

    def call(self, route: ActorRoute, call: ActorCall) -> None:
        """Add a call; one without arguments yet (None) holds back those behind it."""
        number, arguments = call.number, call.arguments
        route.pending[number] = call
        self.by_number[number] = route
        if arguments is not None:
            route.pending_bytes += len(arguments)
        if arguments is None or route.unready:
            self._line_up(route, call)
        elif route.process is None:
            self._ready(route, call)
        else:  # _ready() inlined, which saves 5 % of a pipelined call.
            route.outgoing.append((route.actor, number, call.method, call.returns, arguments))
            self.dirty[route.actor] = route

    def _line_up(self, route: ActorRoute, call: ActorCall) -> None:
        """Some calls wait: this one does if it is of their line, or not ready itself."""
        name = _line_of(route, call)
        line = route.unready.get(name)
        if line is not None:
            line.append(call)
        elif call.arguments is None:
            route.unready[name] = deque((call,))
        else:
            route.overtaker = call.number
            self._ready(route, call)

    def arguments_ready(self, route: ActorRoute, number: int, arguments: bytes) -> None:
        """The arguments of a held call are complete."""
        call = route.pending.get(number)
        if call is None:
            return
        if call.arguments is None:
            call.arguments = arguments
            route.pending_bytes += len(arguments)
        self._let_go(route, _line_of(route, call))  # Also where whoever has set them was cut off.

    def argument_failed(self, route: ActorRoute, number: int, found: bytes) -> None:
        """An argument of a held call is an error: so is the call."""
        call = route.pending.get(number)
        if call is not None:
            self._fail(route, number, found)
            self._let_go(route, _line_of(route, call))
        else:
            self._let_all_go(route)

    def _let_all_go(self, route: ActorRoute) -> None:
        for name in list(route.unready):
            self._let_go(route, name)

    def _let_go(self, route: ActorRoute, name: str | int) -> None:
        """Send the calls of a line that nothing holds back any more; pass over the failed ones."""
        line = route.unready.get(name)
        if line is None:
            return
        pending = route.pending
        while line:
            ready = line[0]
            number = ready.number
            if number in pending:
                if ready.arguments is None:
                    return
                if not self._is_outgoing(route, number):
                    if number < route.overtaker:
                        ready.is_late = True
                    else:
                        route.overtaker = number
                    self._ready(route, ready)
            line.popleft()
        route.unready.pop(name, None)

    @staticmethod
    def _is_outgoing(route: ActorRoute, number: int) -> bool:
        """Whether it is the last that is to be sent: whoever let it go was cut off."""
        return bool(route.outgoing) and route.outgoing[-1][_CALL_NUMBER] == number

    def disown(self, route: ActorRoute, number: int) -> None:
        """Whoever makes this call was cut off, and has no reference: forget what is half done."""
        if self._is_outgoing(route, number):
            self.references.garbage.append(number)  # It runs, and what comes of it is let go.
        else:
            self.by_number.pop(number, None)
            route.pending.pop(number, None)
        self._let_all_go(route)

    @staticmethod
    def held_behind(route: ActorRoute, call: ActorCall) -> ActorCall | None:
        """Return the call whose arguments this one waits for, itself perhaps; None: it has left."""
        line = route.unready.get(_line_of(route, call)) if route.unready else None
        return line[0] if line is not None and call in line else None

    def cancel_sent(self, number: int, found: bytes) -> None:
        """Its worker is asked to end a call: no later life of the actor shall run it."""
        by_number = self.by_number
        if len(self.cancelled) > 2 * len(by_number):  # Most are over. Seldom: it looks at each.
            self.cancelled = {each: it for each, it in self.cancelled.items() if each in by_number}
        self.cancelled[number] = found

    def cancel_unsent(self, number: int, found: bytes) -> bool:
        """End a call that has not left this process; False: there is no such call."""
        route = self.by_number.get(number)
        if route is None:
            return False
        call = route.pending[number]
        if self.held_behind(route, call) is not None:
            self.argument_failed(route, number, found)
            return True
        left = [row for row in route.outgoing if row[_CALL_NUMBER] != number]
        if len(left) == len(route.outgoing):
            return False
        route.outgoing = left
        self._look_for_place(route)
        self._fail(route, number, found)
        return True

    def _ready(self, route: ActorRoute, call: ActorCall) -> None:
        if route.state == DEAD:
            self._fail(route, call.number, route.cause)
            return
        row = [route.actor, call.number, call.method, call.returns, call.arguments]
        if call.is_late:
            row.append(_oldest(route))
        route.outgoing.append(row)
        if route.process is not None:
            self.dirty[route.actor] = route
        else:
            self.placeless[route.actor] = route

    def _look_for_place(self, route: ActorRoute) -> None:
        """Its process or its outgoing calls have changed: note whether these wait for a place."""
        if route.process is None and route.outgoing:
            self.placeless[route.actor] = route
        elif self.placeless.get(route.actor) is route:  # Not that of a later handle.
            del self.placeless[route.actor]

    def flush(self) -> None:
        """Turn outgoing calls into one message for each worker."""
        dirty = self.dirty
        if self.behind:
            for actor, route in list(dirty.items()):
                if route.process in self.behind:
                    del dirty[actor]
        if len(dirty) == 1:  # One actor called in a loop: no grouping to do.
            ((actor, route),) = dirty.items()
            calls = route.outgoing
            if route.process is not None and calls:
                route.resent = False
                is_short = route.pending_bytes <= CALLS_BYTES_MAX and len(calls) <= CALLS_MAX
                if is_short and (len(calls) > 1 or calls[0][_ARGUMENTS][:1] != _WITH_OBJECTS):
                    fields = (PROTOCOL_VERSION, messages.CALL, 0, calls, route.incarnation)
                    row = (route.process, packb(fields), ())
                    # Outbox.message() and at_once() spelled out: this is in the way of each call.
                    steps = (self.outbox.messages.append, calls.__delitem__)
                    run_all(map(called, steps, (row, _ALL)))
                else:
                    self._send(route.process, route.incarnation, [route], calls)
            del dirty[actor]
            return
        by_worker: dict[tuple[ProcessId, int], list[ActorRoute]] = {}
        for route in dirty.values():
            if route.process is not None and route.outgoing:
                by_worker.setdefault((route.process, route.incarnation), []).append(route)
                route.resent = False
        for (worker, incarnation), routes in by_worker.items():
            calls = [call for route in routes for call in route.outgoing]
            self._send(worker, incarnation, routes, calls)
        dirty.clear()

    def _send(
        self,
        worker: ProcessId,
        incarnation: int,
        routes: list[ActorRoute],
        calls: list[Sequence[Any]],
    ) -> None:
        """Send the calls of these routes in messages of a bounded size, and forget them there."""
        sent = [route.outgoing.clear for route in routes]
        keys = self._to_transfer(worker, routes[0], calls[0][_ARGUMENTS]) if len(calls) == 1 else []
        if keys:
            held, told = self.references.transfer(worker, keys)
            fields, holds = (calls, incarnation), (packb(held),)
            then = [*told, *sent]
            self.outbox.message(worker, messages.CALL, *fields, payloads=holds, then=then)
            return
        nbytes = sum(route.pending_bytes for route in routes)
        if nbytes <= CALLS_BYTES_MAX and len(calls) <= CALLS_MAX:
            self.outbox.message(worker, messages.CALL, calls, incarnation, then=sent)
            return
        # Where this is cut off some leave again: their worker knows them by their numbers.
        message: list[Sequence[Any]] = []
        nbytes = 0
        for call in calls:
            message.append(call)
            nbytes += len(call[_ARGUMENTS])
            if nbytes > CALLS_BYTES_MAX or len(message) == CALLS_MAX:
                self.outbox.message(worker, messages.CALL, message, incarnation)
                message, nbytes = [], 0
        if message:
            self.outbox.message(worker, messages.CALL, message, incarnation)
        at_once(*sent)

    def _to_transfer(self, worker: ProcessId, route: ActorRoute, arguments: bytes) -> list[Key]:
        """Return the large arguments of a call that leaves alone, for which we take the holds.

        Its worker would ask the node for them, and wait. Of calls that follow each other it asks
        for all at once, and it keeps what the call before has had too.
        """
        if (
            arguments[:1] != _WITH_OBJECTS
            or not route.has_order
            or node_of(worker) != self.references.node
            or is_guest(worker)  # A program that serves objects takes none.
        ):
            return []
        stored = stored_inputs(arguments).items()
        large = [identity for identity, found in stored if found[0] == outcome.STORED]
        before, route.transferred = route.transferred, large
        return [self.references.key_of(identity) for identity in large if identity not in before]

    def replied(self, numbers: list[int], outcomes: list[bytes], special: bool) -> None:
        """REPLIES: outcomes by object number."""
        references, by_number, results = self.references, self.by_number, self.references.results
        plain = not (special or references.dropped or references.publish or references.doubtful)
        for number, found in zip(numbers, outcomes, strict=True):
            task = number & TASK_NUMBER_MAX
            route = by_number.get(task)
            if route is None:
                references.arrived_again(number, found)  # It has failed already: that stands.
                continue
            call = route.pending[task]
            if call.returns > 1 and number != return_number(call.number, call.arrived):
                references.arrived_again(number, found)  # A first execution delivered it.
                continue
            # First the outcome, then what waits for it: whoever is cut off comes here again.
            if plain:
                results[number] = found
            else:
                references.arrived(number, found)
            if call.returns > 1:
                call.arrived += 1
                if call.arrived < call.returns:
                    continue
            if call.arguments:
                route.pending_bytes -= len(call.arguments)
            del route.pending[task]
            del by_number[task]
            if route.resent:
                self._not_again(route, task)
        if plain and any(references.waiting):
            references.news.extend(numbers)

    def _not_again(self, route: ActorRoute, number: int) -> None:
        """The reply to a call that was to be sent again has come after all."""
        route.outgoing = [row for row in route.outgoing if row[_CALL_NUMBER] != number]
        self._look_for_place(route)

    def state_changed(
        self,
        actor: ActorId,
        state: str,
        process: ProcessId | None,
        endpoint: str | None,
        incarnation: int,
        cause: bytes,
        begun: int | None = None,
    ) -> None:
        """ACTOR_STATE: where the actor lives, or that it does not.

        Args:
            actor: whose state it is.
            state: one of those above.
            process: its worker, where it has one.
            endpoint: of that worker.
            incarnation: the number of its life.
            cause: what its calls end with that are lost.
            begun: the highest number of a call of ours that had begun in the life before; None:
                nobody knows.
        """
        route = self.routes.get(actor)
        if route is None or incarnation < route.incarnation or route.state == DEAD:
            return
        if -1 < route.incarnation < incarnation and state != DEAD:
            is_known = begun == NOTHING_LOST or incarnation == route.incarnation + 1
            self._life_over(route, cause, begun if is_known else None)
        if state == DEAD:
            route.cause = cause  # First, so that whoever is cut off can go on: see mend().
        is_same_life = route.incarnation == incarnation
        route.incarnation = incarnation
        route.state = state
        if state == DEAD:
            self.references.actor_died(actor, cause, told=bool(route.pending))
            self._died(route, cause)
            return
        if incarnation <= route.over:
            return
        if process is not None and endpoint is not None and process != route.process:
            self.outbox.connect(process, endpoint)
            if is_same_life:  # There was no way to its node; who knows what has arrived?
                self._send_again(route, self._sent(route))
            route.process = process
            is_near = process[:NODE_PREFIX_BYTES] == self.references.node[:NODE_PREFIX_BYTES]
            route.together = route.together_min = CALLS_TOGETHER if is_near else CALLS_TOGETHER_FAR
            self._look_for_place(route)
            if route.outgoing:
                self.dirty[actor] = route

    def is_behind(self, process: ProcessId, is_behind: bool) -> None:
        """KEEPS_UP: a worker or program elsewhere does not keep up, or does again."""
        if is_behind:
            self.behind.add(process)
            return
        self.behind.discard(process)
        for route in self.routes.values():
            if route.process == process and route.outgoing:
                self.dirty[route.actor] = route

    def life_ended(self, actor: ActorId, incarnation: int) -> None:
        """An actor's lives up to this one are over: calls wait until its node names the next."""
        route = self.routes.get(actor)
        if route is not None:
            route.over = max(route.over, incarnation)
            if route.incarnation <= incarnation:
                self._leave(route)

    def process_died(self, process: ProcessId) -> None:
        """The worker is gone: what it was sent waits until the node says what became of it."""
        for route in self.routes.values():
            if route.process == process:
                self._leave(route)

    def _leave(self, route: ActorRoute) -> None:
        process = route.process
        if process is not None:
            route.process = None
            if process in self.behind:  # Its node may be out of reach, and can't say more of it.
                self.is_behind(process, False)
            self._look_for_place(route)

    def _life_over(self, route: ActorRoute, cause: bytes, begun: int | None) -> None:
        """Calls sent to that life go to the next one: what had begun in it only if it may."""
        self._leave(route)
        again = []
        for call in self._sent(route):
            if call.number in self.cancelled:
                self._fail(route, call.number, self.cancelled[call.number])
                continue
            if begun is None or call.number <= begun:
                if call.retries_left == 0:
                    self._fail(route, call.number, cause)
                    self.references.actor_died(route.actor, cause, told=True)
                    continue
                call.retries_left -= 1 if call.retries_left > 0 else 0
            again.append(call)
        self._send_again(route, again)
        self._look_for_place(route)

    @staticmethod
    def _sent(route: ActorRoute) -> list[ActorCall]:
        """Return the calls that have left and have no outcome."""
        unsent = {row[_CALL_NUMBER] for row in route.outgoing}
        unsent.update(call.number for line in route.unready.values() for call in line)
        return [
            call
            for number, call in route.pending.items()
            if call.arguments is not None and number not in unsent
        ]

    @staticmethod
    def _send_again(route: ActorRoute, calls: list[ActorCall]) -> None:
        """Calls that had left go before all others; who has them already knows their numbers."""
        again: list[Sequence[Any]] = [
            [route.actor, call.number, call.method, call.returns, call.arguments]
            + ([_oldest(route)] if call.is_late else [])
            for call in calls
        ]
        route.outgoing = again + route.outgoing
        route.resent = route.resent or bool(again)

    def _died(self, route: ActorRoute, cause: bytes) -> None:
        route.process, route.cause, route.outgoing = None, cause, []
        self._look_for_place(route)
        route.unready.clear()
        for number in list(route.pending):
            self._fail(route, number, cause)
        # Who has a handle has the route: whoever gets one later asks the node again.
        if self.routes.get(route.actor) is route:
            del self.routes[route.actor]

    def _fail(self, route: ActorRoute, number: int, outcome_bytes: bytes) -> None:
        call = route.pending[number]
        for index in range(call.arrived, max(1, call.returns)):
            self.references.arrived(return_number(number, index), outcome_bytes)
        route.pending_bytes -= len(call.arguments or b"")
        del route.pending[number]
        self.by_number.pop(number, None)

    def mend(self) -> None:
        """Complete what an exception has left half done: all but the calls follows from these."""
        routes = {id(route): route for route in (*self.routes.values(), *self.by_number.values())}
        self.placeless.clear()
        for route in routes.values():
            self.by_number.update(dict.fromkeys(route.pending, route))
            route.outgoing = [row for row in route.outgoing if row[_CALL_NUMBER] in route.pending]
            route.pending_bytes = sum(len(call.arguments or b"") for call in route.pending.values())
            self._let_all_go(route)
            if route.state == DEAD:
                route.outgoing = []
                self._died(route, route.cause)
            elif route.process is not None and route.outgoing:
                self.dirty[route.actor] = route
            self._look_for_place(route)
        over = [number for number, route in self.by_number.items() if number not in route.pending]
        for number in over:
            del self.by_number[number]

    # -- for people and tests ------------------------------------------------------------------

    def statistics(self) -> dict[str, int]:
        """Return counts for status and tests."""
        return {
            "routes": len(self.routes),
            "outstanding_calls": len(self.by_number),
            "waiting_for_place": sum(len(route.outgoing) for route in self.placeless.values()),
        }

    def check(self) -> None:
        """Raise AssertionError where an invariant is broken."""
        placeless = set()
        routes = {id(route): route for route in (*self.routes.values(), *self.by_number.values())}
        for route in routes.values():
            actor = route.actor
            numbers = [row[_CALL_NUMBER] for row in route.outgoing]
            unmarked = [row[_CALL_NUMBER] for row in route.outgoing if len(row) == _ROW_FIELDS]
            assert unmarked == sorted(unmarked), "calls would leave in another order than made"
            assert set(numbers) <= route.pending.keys(), "a call that is over would be sent"
            assert list(route.pending) == sorted(route.pending)
            unready = {call.number for line in route.unready.values() for call in line}
            for name, line in route.unready.items():
                first = line[0]
                assert first.arguments is None, "a ready call is held back"
                assert first.number in route.pending, "calls wait behind one that is over"
                line_up = [call.number for call in line]
                assert line_up == sorted(line_up)
                calls = [route.pending[number] for number in numbers]
                outgoing = [call.number for call in calls if _line_of(route, call) == name]
                assert not outgoing or outgoing[-1] < line_up[0], "a held call overtaken"
            if route.state == DEAD:
                assert route.pending.keys() <= unready, f"{actor.hex()} is dead, calls wait"
            elif route.process is None:
                placeless |= {actor} if numbers else set()
            else:
                assert route.incarnation > route.over, "calls go to a life that is over"
                waits = actor in self.dirty or route.process in self.behind
                assert not numbers or waits, "nothing would send these calls"
            for number in route.pending:
                assert self.by_number[number] is route
            arguments = [call.arguments or b"" for call in route.pending.values()]
            assert route.pending_bytes == sum(map(len, arguments))
        assert placeless == self.placeless.keys(), "calls wait for a place, and nobody looks"
        assert len(self.by_number) == sum(len(route.pending) for route in routes.values())


def _line_of(route: ActorRoute, call: ActorCall) -> str | int:
    """Return what names the calls that run in the order sent with this one."""
    method = call.method
    if not route.has_order:
        return call.number
    return "" if type(method) is str and "@" not in method else group_of(method)


def _oldest(route: ActorRoute) -> int:
    return next(iter(route.pending))
