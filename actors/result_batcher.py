"""What a worker has to tell: outcomes for callers, progress for the node, items of generators.

Results are coalesced into one message for each batch or caller, but never while the worker is idle.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from functools import partial
from operator import itemgetter
from typing import Any

from zray.client.core_worker import Runtime
from zray.interrupts.atomic import at_once, called, run_all
from zray.protocol import messages, outcome
from zray.protocol.ids import node_of, object_id
from zray.protocol.limits import CALLS_MAX, PROTOCOL_VERSION, RESULT_LINGER_MAX_US, RESULT_LINGER_US
from zray.protocol.packing import pack_bytes, packb
from zray.session.outbox import MailboxMessage, packed

from .methods.reply_cache import Answers
from .work_queue import TaskRange

_Reply = tuple[bytes, int, bytes, bool]
"""Caller, number, outcome, and whether that is more than a plain value."""
_Results = tuple[TaskRange, int, int, list[bytes] | bytes, bool, int]
"""Range, first item, count, outcomes or the values of a map, special as above, microseconds."""
_Started = tuple[()]
"""An ACTOR_STARTED lies in the outbox."""
_LINGER_S, _LINGER_MAX_S = RESULT_LINGER_US / 1e6, RESULT_LINGER_MAX_US / 1e6
_first_of = itemgetter(0)
_APART_BYTES_MIN = 4 * 1024
_APART_MAX = 512
"""A message may have twice as many frames."""
_STREAM_MIN, _NEAR_STREAM_MIN = 8, 24
"""Results that leave together for another node, and for this one, from which on they are a stream.
Who keeps fewer tasks under way waits for each of them. Who has submitted as many at a time does
not, however few of them end together."""


class Outbound:
    """Unsent results of one worker."""

    def __init__(self, runtime: Runtime) -> None:
        self.runtime = runtime
        self.unsent: list[_Reply | _Results | _Started] = []
        """In order. Any thread adds to it, in one step."""
        self.since = 0.0
        """When the first of them came."""
        self.linger_s = _LINGER_S
        """How long the next ones wait for company. Each message wakes the caller and the node, or
        six threads on the way to another node: a stream of quick results gathers for longer the
        longer it lasts. They leave at once when nothing is left to do."""
        self._node = runtime.connection.node
        self.answers = Answers(self._node)
        self._far = self.answers.running
        self._first = (*runtime.sender.unsent, runtime.rpc.queue.prefetches)
        """What has to leave ahead of a reply."""
        self._credit: dict[tuple[bytes, int], int] = {}
        """Items consumed, by generator; -1: its consumer has gone."""
        self._limits: dict[tuple[bytes, int], int] = {}
        """By generator that has had to wait: the credit that it last had to exceed."""
        self._movers: dict[tuple[bytes, int], Callable[[], None]] = {}

    def results(
        self,
        work: TaskRange,
        low: int,
        count: int,
        outcomes: list[bytes],
        special: bool,
        busy_us: int,
    ) -> None:
        """Outcomes of items [low, low + count) of a range."""
        self._add((work, low, count, outcomes, special, busy_us))

    def map_results(
        self, work: TaskRange, low: int, count: int, values: bytes, busy_us: int
    ) -> None:
        """Values of items [low, low + count) of a map, pickled as one list."""
        self._add((work, low, count, values, False, busy_us))

    def ended_unheard(self, work: TaskRange, item: int, busy_us: int) -> None:
        """An item is over and has no outcome for its caller: only the node is told."""
        self._add((work, item, 1, b"", False, busy_us))

    def reply(self, client: bytes, number: int, outcome: bytes, special: bool) -> None:
        """Outcome of one actor call (or one of its returns)."""
        unsent = self.unsent  # _add() spelled out: this is in the way of each call.
        if not unsent:
            self.since = time.monotonic()
        unsent.append((client, number, outcome, special))

    def started(self) -> None:
        """An ACTOR_STARTED lies in the outbox: it leaves like a result."""
        self._add(())

    def _add(self, row: _Results | _Started) -> None:
        if not self.unsent:
            self.since = time.monotonic()
        self.unsent.append(row)

    def flush(self) -> None:
        """Send what is unsent: mostly one reply, and nothing that has to leave ahead of it."""
        runtime, unsent = self.runtime, self.unsent
        lock = runtime.connection.send_lock
        if any(self._first) or lock._is_owned() or not lock.acquire(False):
            runtime.sender.flush()
            return
        try:
            if len(unsent) == 1 and len(unsent[0]) == 4:
                client, number, found, special = unsent[0]
                payloads: tuple[bytes, ...] = ()
                if len(found) < _APART_BYTES_MIN:
                    fields = ([number], [found], special)
                    header = packb((PROTOCOL_VERSION, messages.REPLIES, 0, *fields))
                else:
                    row = _replies(client, [number], [found], special, node=self._node)
                    _client, header, payloads = row
                if client in self._far:
                    self.answers.left(client, (number,), (found,))
                runtime.connection.transport.send(client, header, payloads, unsent.pop)
                if runtime.sender.forwarded:
                    runtime.sender.send_forwarded()
                timers = runtime.timers
                timers.flush_began = timers.flush_ended = time.monotonic()
                return
        finally:
            lock.release()
        runtime.sender.flush()

    def gather(self) -> None:
        """Turn what is unsent into messages of the outbox. The caller holds the session's lock.

        It moves in one step: an exception from outside loses none of it, and sends none twice.
        """
        unsent, outbox = self.unsent, self.runtime.session.outbox
        if not unsent:
            return
        if len(unsent) == 1 and len(unsent[0]) == 4:
            client, number, found, special = unsent[0]
            self.linger_s = _LINGER_S
            if self._far:
                self.answers.left(client, (number,), (found,))
            row = _replies(client, [number], [found], special, node=self._node)
            run_all(map(called, (outbox.messages.append, unsent.__delitem__), (row, 0)))
            return
        gathered = unsent[:]
        rows = list(self._messages(gathered))
        forget = partial(unsent.__delitem__, slice(0, len(gathered)))
        at_once(partial(outbox.messages.extend, rows), forget)

    def _messages(self, gathered: list[_Reply | _Results | _Started]) -> Iterator[MailboxMessage]:
        """Yield one for each range and each caller, and one that tells the node."""
        replies: dict[bytes, tuple[Any, Any]] = {}
        special_clients: set[bytes] = set()
        reports: list[list[Any]] = []
        node, near, far = self._node, 0, 0
        if _are_replies_to_one(gathered):
            (client, *_), numbers, outcomes, specials = zip(*gathered, strict=True)
            replies[client], gathered = (numbers, outcomes), []
            if any(specials):
                special_clients.add(client)
        for row in _joined(gathered):
            if len(row) == 4:
                client, number, found, special = row
                numbers, outcomes = replies.setdefault(client, ([], []))
                numbers.append(number)
                outcomes.append(found)
                if special:
                    special_clients.add(client)
            elif len(row) == 6:
                work, low, count, values, special, busy_us = row
                fields = (work.first, low, count)
                if node_of(work.client) == node:
                    near += count if work.direct or work.count < _NEAR_STREAM_MIN else work.count
                else:
                    far += count
                if work.again:
                    again = (work.client, *fields, values)
                    yield packed(self._node, messages.MADE_AGAIN, *again)
                elif isinstance(values, bytes):
                    if values:
                        yield packed(work.client, messages.MAP_RESULTS, *fields, payloads=(values,))
                else:
                    is_apart = len(values) > 1 and _are_apart(values, work.client, node)
                    payloads = tuple(values) if is_apart else (pack_bytes(values),)
                    said = (*fields, special, busy_us)
                    yield packed(work.client, messages.RESULTS, *said, payloads=payloads)
                if not work.direct:
                    report: list[Any] = [work.client, work.first, low, low + count, busy_us]
                    if special or work.used is not None:
                        report.append(failed_items(values, low, count) if special else [])
                    if work.used is not None:
                        report.append(work.used)
                        work.used = None
                    reports.append(report)
        for client, (numbers, outcomes) in replies.items():
            is_special = client in special_clients
            if self._far:
                self.answers.left(client, numbers, outcomes)
            if client in self._far:
                far += len(numbers)
            else:
                near += len(numbers)
            for at in range(0, len(numbers), CALLS_MAX):
                part = slice(at, at + CALLS_MAX)
                yield _replies(client, numbers[part], outcomes[part], is_special, node=node)
        if reports:
            yield packed(self._node, messages.FINISHED, reports)
        is_stream = far >= _STREAM_MIN or near >= _NEAR_STREAM_MIN
        self.linger_s = min(2 * self.linger_s, _LINGER_MAX_S) if is_stream else _LINGER_S

    def cancelled(self, work: TaskRange, item: int, outcome: bytes) -> None:
        """The outcome of an item that has not begun, ahead of its turn (the node is not told)."""
        found = [outcome] * max(1, work.task_class.returns)
        with self.runtime.lock:
            self.runtime.session.outbox.message(
                work.client,
                messages.RESULTS,
                work.first,
                item,
                1,
                True,
                0,
                payloads=(packb(found),),
            )
        self.runtime.sender.flush()

    # -- generators ------------------------------------------------------------------------------

    def begin_stream(self, client: bytes, number: int) -> None:
        """A generator begins (again, where it is retried)."""
        self._credit[(client, number)] = 0

    def send_item(self, client: bytes, number: int, index: int, outcome: bytes) -> None:
        """Send one item at once: its consumer may be waiting for it."""
        with self.runtime.lock:
            self.runtime.session.outbox.message(client, messages.YIELDED, number, index, outcome)
        self.runtime.sender.flush()

    def yield_item(
        self, client: bytes, number: int, index: int, outcome: bytes, backlog: int
    ) -> bool:
        """Send one item; waits while the consumer is ``backlog`` behind. False: it has gone."""
        self.send_item(client, number, index, outcome)
        if not self.has_room(client, number, index + 1, backlog):
            self.runtime.receiver.wait_until(
                lambda: self.has_room(client, number, index + 1, backlog)
            )
        return not self.is_abandoned(client, number)

    def has_room(self, client: bytes, number: int, sent: int, backlog: int) -> bool:
        """Whether a generator that has sent so many items may run on (or must end)."""
        credit = self._credit.get((client, number), -1)
        if credit < 0 or sent - credit < backlog:
            return True
        self._limits[(client, number)] = sent - backlog
        return False

    def stalled(self) -> list[bytes]:
        """Return the ids of the generators that wait for their consumers (any thread)."""
        limits = list(self._limits.items())
        return [object_id(*key) for key, limit in limits if 0 <= self._credit.get(key, -1) <= limit]

    def is_abandoned(self, client: bytes, number: int) -> bool:
        """Whether the consumer has gone."""
        return self._credit.get((client, number), -1) < 0

    def on_consumed(self, client: bytes, number: int, callback: Callable[[], None]) -> None:
        """Call back (any thread) whenever the consumer moves."""
        self._movers[(client, number)] = callback

    def consumed(self, client: bytes, number: int, index: int) -> None:
        """CONSUMED: the consumer has come this far, or (-1) has gone."""
        key = (client, number)
        if key in self._credit:
            self._credit[key] = -1 if index < 0 else max(self._credit[key], index)
            mover = self._movers.get(key)
            if mover is not None:
                mover()

    def end_stream(self, client: bytes, number: int) -> None:
        """A generator has ended."""
        self._credit.pop((client, number), None)
        self._limits.pop((client, number), None)
        self._movers.pop((client, number), None)


def _are_replies_to_one(gathered: list[Any]) -> bool:
    """Whether they are, as those of a stream of calls: C code can sort them then."""
    return set(map(len, gathered)) == {4} and len(set(map(_first_of, gathered))) == 1


def _joined(
    gathered: list[_Reply | _Results | _Started],
) -> Iterator[_Reply | _Results | _Started]:
    """Yield the rows, those that go on where the one before them ends as one.

    A range is claimed in steps that begin with a single item: each would be a message of its own.
    """
    last: _Results | None = None
    for row in gathered:
        if len(row) == 6:
            next_work, next_low, more, more_values, more_special, more_us = row
            if not isinstance(more_values, bytes):
                if last is not None:
                    work, low, count, values, special, busy_us = last
                    if next_work is work and next_low == low + count:
                        values, special = [*values, *more_values], special or more_special
                        last = (work, low, count + more, values, special, busy_us + more_us)
                        continue
                    yield last
                last = row
                continue
        if last is not None:
            yield last
            last = None
        yield row
    if last is not None:
        yield last


def _are_apart(outcomes: list[bytes], client: bytes, node: bytes) -> bool:
    """Whether outcomes travel as payloads of their own: long ones do, to processes of this node.

    In a list each is copied once or twice more on either side.
    """
    is_long = len(outcomes[0]) >= _APART_BYTES_MIN and len(outcomes) <= _APART_MAX
    return is_long and node_of(client) == node


def _replies(
    client: bytes, numbers: list[int], outcomes: list[bytes], special: bool, *, node: bytes
) -> MailboxMessage:
    """Return the message with the outcomes of single calls."""
    if _are_apart(outcomes, client, node):
        payloads = tuple(outcomes)
        return packed(client, messages.REPLIES, numbers, [], special, payloads=payloads)
    return packed(client, messages.REPLIES, numbers, outcomes, special)


def failed_items(outcomes: list[bytes] | bytes, low: int, count: int) -> list[int]:
    """Return the items of [low, low + count) of which an outcome is an error."""
    returns = max(1, len(outcomes) // count)
    failed = {
        low + position // returns
        for position, found in enumerate(outcomes)
        if isinstance(found, bytes) and found[0] == outcome.ERROR
    }
    return sorted(failed)
