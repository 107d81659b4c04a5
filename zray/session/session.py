"""The state machine of a client: references, tasks, actor calls and streams.

Session has one handler for each message that reaches a client (docs/reference/protocol.md), and
turns the death of a process into retries or errors. It does no I/O and never unpickles.
"""

from collections.abc import Callable, Collection, Iterable, Sized
from functools import partial
from typing import Any, ClassVar

import msgpack

from zray.interrupts.atomic import at_once
from zray.protocol import messages, outcome
from zray.protocol.arguments import ArgumentRecord
from zray.protocol.ids import (
    ProcessId,
    node_of,
    number_of,
    return_number,
    task_number_of,
)
from zray.protocol.method_names import name_of
from zray.protocol.purposes import Purpose

from .actor_submitter import ActorCalls
from .batches import TaskBatch
from .dependency_resolver import DependencyResolver, Origin, RefArgs, WaitingCall
from .generators import Streams
from .outbox import Outbox
from .reference_counter import Key, References
from .routes import DEAD, ActorRoute
from .task_submitter import Tasks
from .wait_set import Watch

ErrorOutcome = Callable[[str, str], bytes]


class Session:
    """All client state of one process. The shell holds ``lock`` around every method."""

    def __init__(self, process: ProcessId, node: ProcessId, error_outcome: ErrorOutcome) -> None:
        self.process = process
        self.node = node
        self.error_outcome = error_outcome
        self.results: dict[Key, bytes] = {}
        self.outbox = Outbox()
        self.references = References(process, node, self.results, self.outbox)
        self.tasks = Tasks(node, self.results, self.references, self.outbox)
        self.actors = ActorCalls(self.references, self.outbox)
        self.streams = Streams(self.references, self.outbox)
        self.resolver = resolver = DependencyResolver(self.references, self.tasks, self.actors)
        self.callbacks: dict[Key, list[Callable[[], None]]] = {}
        self.watches: list[Watch] = []
        self.references.waiting = (resolver.waiting, self.callbacks, self.watches)
        self.lost: set[ProcessId] = set()
        """Workers whose death the node has told of since it was asked what it still has."""
        self.is_asking = False
        """The node was asked, and has not answered."""
        # What was dropped unread may hold much memory, and nobody will ever wait for it.
        self.served: tuple[Sized, ...] = (
            *(resolver.waiting, self.callbacks, self.references.publish, self.references.dropped),
            *(self.actors.placeless, self.actors.behind),
            *(self.tasks.leases.waiting, self.lost),
        )
        """Where anything lies, something moves only if somebody reads the inbox soon."""
        self.gathered: tuple[Sized, ...] = (
            *(self.references.garbage, self.references.voided, self.references.released),
            *(self.references.news, self.tasks.open, self.tasks.ready, self.actors.dirty),
            *(self.outbox.calls, self.outbox.messages, self.outbox.connections),
        )
        """What flush() turns into messages, and those that wait to be sent."""
        self.followed: tuple[Sized, ...] = (
            *(self.tasks.ready, self.actors.dirty),
            *(self.outbox.calls, self.outbox.messages, self.outbox.connections),
        )
        """The same of what messages may have brought about."""
        self.on_cancel_asked: Callable[[int, bool, bool], None] = lambda *_fields: None
        """Called with the lock held: number, force, recursive."""
        self.unhandled = 0

    @property
    def is_needed(self) -> bool:
        """Whether others lose something with this process: its tasks, calls, or their results."""
        tasks = self.tasks
        waiting = tasks.open or tasks.ready or tasks.batches or self.resolver.tasks
        return bool(
            waiting or self.resolver.waiting or self.actors.by_number or self.references.publish
        )

    @property
    def needs_tick(self) -> bool:
        """Whether the I/O layer must call resolver.tick() after TICK_S."""
        return bool(self.resolver.soft)

    @property
    def expects_results(self) -> bool:
        """Whether some are on their way, or will be."""
        return bool(self.tasks.batches or self.actors.by_number or self.references.actors)

    def flush(self) -> None:
        """Turn everything gathered into messages."""
        if self.references.garbage or self.references.voided:
            self.references.collect()
        self.gather()

    def gather(self) -> None:
        """Do as flush() does, but leave what was dropped: nobody waits for that."""
        if self.tasks.open:
            self.tasks.close_open()
        if self.tasks.ready:
            self.tasks.close_ready()
        if self.actors.dirty:
            self.actors.flush()
        if self.references.news:
            self.after_arrival()  # Whoever had taken them in was cut off.

    @property
    def has_unsent(self) -> bool:
        """Whether flush() has something to send of what messages have brought about."""
        return any(self.followed)

    def after_arrival(self, *, more_follow: bool = False) -> None:
        """Serve those who waited for what has just arrived.

        Only the news are looked at: with thousands of waits a look at each of them for every
        message would cost their square.

        Args:
            more_follow: flush() is called when the messages behind this one have been obeyed too:
                the tasks that had waited for any of them leave together.
        """
        references = self.references
        arrived: list[Key] = []
        while references.news:  # A held call that fails is the outcome another waits for.
            news = references.news[:]
            arrived += news
            if self.resolver.waiting:
                self.resolver.arrived(news)
            del references.news[: len(news)]
        if not more_follow:  # Into the outbox: the shell looks there, and nobody else calls.
            if self.tasks.ready:
                self.tasks.close_ready()
            if self.actors.dirty:
                self.actors.flush()
        if self.callbacks:
            for key in arrived:
                if key in self.callbacks and self._is_here(key):
                    for callback in self.callbacks[key]:
                        callback()
                    del self.callbacks[key]
        for watch in list(self.watches):
            if watch.closed:
                self.watches.remove(watch)
            else:
                self._show(watch, arrived)

    def _is_here(self, key: Key) -> bool:
        """Whether the outcome is here; the node is asked for one that is elsewhere."""
        found = self.results.get(key)
        if found is None:
            return False
        if found[0] == outcome.ELSEWHERE:
            self.references.locate(key)
            return False
        return True

    def follow(self, watch: Watch, keys: Collection[Key]) -> None:
        """Let a watch tell of these keys (too); those that are here have arrived, in this order."""
        awaited = keys if isinstance(keys, set) else set(keys)
        # One copy of what may be thousands of keys, and this each time for one of them.
        watch.keys = watch.keys | awaited if watch.keys else awaited.copy()
        if watch not in self.watches:
            self.watches.append(watch)
        if here := self.results.keys() & awaited:
            self._show(watch, here if awaited is keys else [key for key in keys if key in here])
        # Whatever only the node knows is among what it counts for us.
        for key in self.references.units.keys() & awaited & watch.keys:
            self.references.locate(key, watch.purpose)

    def _show(self, watch: Watch, news: Iterable[Key]) -> None:
        awaited = watch.keys
        here = [
            key
            for key in dict.fromkeys(filter(awaited.__contains__, news))
            if watch.purpose == Purpose.PLACE or self._is_here(key)
        ]
        if here:
            at_once(partial(watch.arrived.extend, here), partial(awaited.difference_update, here))

    def arguments_later(
        self, route: ActorRoute, record: ArgumentRecord, ref_args: RefArgs, keep: object = None
    ) -> None:
        """Send the arguments of an actor that the node knows of as soon as they are here."""

        # What it waits for must come even where the actor is killed meanwhile: hence the default.
        def complete(arguments: bytes, _keep: object = keep) -> None:
            self.outbox.call(messages.ACTOR_ARGUMENTS, route.actor, arguments, b"")

        def fail(found: bytes) -> None:
            self.outbox.call(messages.ACTOR_ARGUMENTS, route.actor, None, found)
            self.actors.state_changed(route.actor, DEAD, None, None, 0, found)

        origin = Origin(number_of(route.actor), 1, "__init__", route.actor)
        self.resolver.add(WaitingCall(record, ref_args, origin, complete, fail))

    def name_of(self, number: int) -> str:
        """Return the name of a task or call that has no outcome yet, for its error; "": it has."""
        route = self.actors.by_number.get(number)
        if route is not None:
            return name_of(route.pending[number].method)
        held = self.resolver.tasks.get(number)
        return self.tasks.name_of(number) if held is None else name_of(held.origin.name)

    def cancel_unsent(self, number: int, found: bytes) -> bool:
        """End a task or call that has not left this process; False: it has."""
        held = self.resolver.tasks.get(number)
        if held is not None:
            held.fail(found)
        elif not (self.actors.cancel_unsent(number, found) or self.tasks.cancel(number, found)):
            return False
        self.after_arrival()
        return True

    def mend(self) -> None:
        """Complete what an exception from outside has left half done of a call or a message.

        A message is obeyed again as a whole. What waits for outcomes that are here is told of them
        again: news that were taken and not passed on are nowhere else.
        """
        self.tasks.mend()
        self.actors.mend()
        awaited = {*self.resolver.waiting, *self.callbacks}
        awaited.update(*(watch.keys for watch in self.watches))
        self.references.news.extend(key for key in awaited if key in self.results)

    def statistics(self) -> dict[str, int]:
        """Return the counts of all machines."""
        return {
            **self.references.statistics(),
            **self.tasks.statistics(),
            **self.actors.statistics(),
            "streams": len(self.streams.open),
            "held_calls": len(list(self.resolver.calls())),
        }

    def check(self) -> None:
        """Raise AssertionError where an invariant is broken."""
        self.references.check()
        self.tasks.check()
        self.actors.check()
        self.resolver.check()
        for number, stream in self.streams.open.items():
            assert stream.number == number
            assert 0 <= stream.consumed <= stream.arrived, "an item taken before it came"
        news = set(self.references.news)
        for key in self.callbacks:
            assert key in news or not self._has(key), f"{key!r} is here and nobody was called"
        for watch in self.watches:
            told = self.results.__contains__ if watch.purpose == Purpose.PLACE else self._has
            assert all(key in news or not told(key) for key in watch.keys), "news untold"

    def _has(self, key: Key) -> bool:
        return self.results.get(key, outcome.ELSEWHERE_OUTCOME)[0] != outcome.ELSEWHERE

    # -- messages ----------------------------------------------------------------------------------

    def handle(self, sender: bytes, message: list[Any], payloads: list[bytes]) -> None:
        """Apply one mailbox message. Unknown kinds for a client are counted, not obeyed."""
        _version, kind, _payload_count, *fields = message
        if kind in self._HANDLERS:
            self._HANDLERS[kind](self, sender, payloads, *fields)
        elif kind not in self._NODE_HANDLERS:
            self.unhandled += 1
        elif sender == self.node:
            self._NODE_HANDLERS[kind](self, *fields)

    def _results(
        self,
        _sender: bytes,
        payloads: list[bytes],
        first: int,
        low: int,
        count: int,
        special: bool,
        busy_us: int,
    ) -> None:
        outcomes = payloads if len(payloads) > 1 else msgpack.unpackb(payloads[0])
        if busy_us:
            self.tasks.timed(first, count, busy_us)
        self.tasks.results_arrived(first, low, count, outcomes, special)

    def _given_back(self, sender: bytes, _: list[bytes], first: int, low: int, high: int) -> None:
        self.tasks.given_back(sender, first, low, high)

    def _map_results(self, _: bytes, values: list[bytes], first: int, low: int, count: int) -> None:
        self.tasks.map_arrived(first, low, count, values[0])

    def _replies(
        self,
        _: bytes,
        payloads: list[bytes],
        numbers: list[int],
        inline: list[bytes],
        special: bool,
    ) -> None:
        batches, outcomes = self.tasks.batches, payloads or inline
        if batches and not batches.keys().isdisjoint(numbers):
            self.tasks.replied(numbers, outcomes, special)  # No worker has both kinds.
        else:
            self.actors.replied(numbers, outcomes, special)

    def _actor_state(self, states: list[list[Any]]) -> None:
        for state in states:
            self.actors.state_changed(*state)

    def _keeps_up(self, sender: bytes, _: list[bytes], process: bytes, keeps_up: bool) -> None:
        if node_of(process) == sender:
            self.actors.is_behind(process, not keeps_up)

    def _process_died(self, process: bytes, reason: str) -> None:
        self.outbox.disconnect(process)
        for batch in self.tasks.worker_died(process, reason):
            self._crash(batch, 0, batch.count, reason)
        self.actors.process_died(process)
        if self.tasks.batches:
            self.lost.add(process)

    def _cancel_asked(
        self, _sender: bytes, _: list[bytes], number: int, force: bool, recursive: bool
    ) -> None:
        self.on_cancel_asked(number, bool(force), bool(recursive))

    def _left_behind(self, _sender: bytes, _: list[bytes], objects: list[bytes]) -> None:
        # Whoever says it: only that goes of which we have no word.
        references = self.references
        for identity in objects:
            key = references.key_of(identity)
            if isinstance(key, int) and key not in references.registered:
                references.left_behind(key, is_awaited=self._is_awaited(key))

    def _is_awaited(self, number: int) -> bool:
        """Whether word of this result may come still, from another execution perhaps."""
        task = task_number_of(number)
        stream, route = self.streams.open.get(task), self.actors.by_number.get(task)
        if stream is not None and number != task:
            return number > return_number(task, stream.arrived)
        batch = self.tasks.batch_of(task)
        made_by = route.pending[task] if route is not None else batch and batch.task_class
        if made_by and made_by.returns < 0 and number != task:
            return False  # An item of a generator whose consumer has gone.
        if route is not None:
            return number >= return_number(task, route.pending[task].arrived)
        return self.tasks.is_outstanding(task)

    def reconcile(self) -> None:
        """Ask the node which outstanding tasks it does not have. The shell waits a moment first.

        One question at a time: two answers that miss the same task would have it sent twice, and
        use up two of its retries. While one is under way, ``lost`` has the shell come again.
        """
        if self.is_asking:
            return
        rows = self.tasks.unfinished()
        if rows:
            # By mailbox, behind the submissions it asks about.
            asked = (self.lost.clear, partial(setattr, self, "is_asking", True))
            self.outbox.message(self.node, messages.RECONCILE, rows, then=asked)
        else:
            self.lost.clear()

    def _reconciled(self, unknown: list[list[int]]) -> None:
        for first, low, high in unknown:
            batch = self.tasks.batches.get(first)
            if batch is None:
                continue
            for start, end in list(batch.missing()):
                for at, to in self.tasks.again(batch, max(start, low), min(end, high)):
                    self._crash(batch, at, to, "its worker died before the result left it")
        self.is_asking = False

    def _crash(self, batch: TaskBatch, low: int, high: int, reason: str) -> None:
        found = self.error_outcome(
            "task", f"{reason}; max_retries={batch.task_class.max_retries} are used up"
        )
        for item in range(low, high):
            self.tasks.failed(batch, item, found)

    def _task_failed(self, first: int, items: list[int], error: bytes) -> None:
        batch = self.tasks.batches.get(first)
        if batch is not None:
            for item in items:
                self.tasks.failed(batch, item, error)

    def _leased(self, class_no: int, worker: bytes | None, endpoint: str, revoked: bool) -> None:
        if worker is not None:
            self.outbox.connect(worker, endpoint)
        self.tasks.leases.granted(self.tasks.classes[class_no].shape, worker, is_revoked=revoked)

    def _located(self, objects: list[list[Any]]) -> None:
        for identity, found, ticket in objects:
            self.references.found(identity, found, ticket)

    def _yielded(
        self, sender: bytes, _: list[bytes], number: int, index: int, found: bytes
    ) -> None:
        self.streams.yielded(sender, number, index, found)

    _HANDLERS: ClassVar[dict[int, Callable[..., None]]] = {
        messages.RESULTS: _results,
        messages.GIVEN_BACK: _given_back,
        messages.MAP_RESULTS: _map_results,
        messages.REPLIES: _replies,
        messages.KEEPS_UP: _keeps_up,
        messages.LEFT_BEHIND: _left_behind,
        messages.CANCEL_ASKED: _cancel_asked,
        messages.YIELDED: _yielded,
        messages.PING: lambda *_: None,
    }
    """Each takes the sender, the payloads and the fields of its message."""
    _NODE_HANDLERS: ClassVar[dict[int, Callable[..., None]]] = {
        messages.ACTOR_STATE: _actor_state,
        messages.PROCESS_DIED: _process_died,
        messages.RECONCILED: _reconciled,
        messages.TASK_FAILED: _task_failed,
        messages.LEASED: _leased,
        messages.LOCATED: _located,
    }
    """Each takes the fields of a message that only this process's node may send."""
