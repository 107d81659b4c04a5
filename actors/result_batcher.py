"""Coalesces a worker's output: results for callers, progress for the node, generator items.

Results are batched into one message for each range or caller, but never while the worker is idle.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from operator import itemgetter
from typing import Any

from zray.client.core_worker import CoreWorker
from zray.interrupts.atomic import atomically, called, run_all
from zray.protocol import knobs, messages, outcome
from zray.protocol.codec import encode_unbounded, kind_of
from zray.protocol.ids import node_of, object_id
from zray.protocol.limits import (
    CALLS_MAX,
    ENVELOPE_BYTES_MAX,
    GENERATOR_BACKLOG_MAX,
    INLINE_BYTES_MAX,
    RESULT_DELAY_MAX_US,
    RESULT_DELAY_US,
    SLACK_SHARE,
)
from zray.protocol.packing import pack_bytes, packb
from zray.protocol.rows import Report
from zray.session.outbox import RPC_STREAM, QueuedMessage

from .actor_call import ReadReply
from .kept_calls import ANSWERED, KeptCallers
from .provisional_reports import ProvisionalReports
from .reply_cache import ReplyCache
from .unread_items import UnreadItems
from .work_queue import TaskRange

_Reply = tuple[bytes, int, bytes, bool]
"""The caller, the number, the outcome, and whether that is more than a plain value."""
_Results = tuple[TaskRange, int, int, list[bytes] | bytes, bool, int]
"""The range, first item, count, outcomes (or a map's values), `special` and microseconds."""
_Started = tuple[()]
"""A marker for an ACTOR_STARTED that is in the outbox."""
_DELAY_S = RESULT_DELAY_US / 1e6
_DELAY_MAX_S = knobs.tunes(RESULT_DELAY_MAX_US / 1e6)
"""The longest time for which a result waits for others."""
_PROBE_S_MIN = 0.05
_PROBE_S_RUNNING = 0.25
_PROBE_S_MAX = knobs.tunes(1.0)
"""The backoff with which generators probe their consumers: the first delay of one that waits, that
of one that runs, and the longest."""
_DIED = -2
"""The credit of a generator whose consumer has died. It is -1 if that has closed the stream."""
_STREAMS_BYTES_MAX = knobs.waits(8 << 20, tiny=256)
"""While a consumer has this much to read, each of its generators waits after every item. Many
streams of one stopped process would otherwise stop the worker for all callers."""
_REPLIES = kind_of(messages.Replies)
_first_of = itemgetter(0)
_FRAMING_BYTES = 64
"""An upper bound on the bytes that a reply needs in a message, besides its outcome."""
_SEPARATE_BYTES_MIN = 4 * 1024
_SEPARATE_MAX = knobs.tunes(512, tiny=1)
"""The most outcomes that get separate frames. A message may have twice as many frames."""
_REMOTE_STREAM_MIN, _LOCAL_STREAM_MIN = 8, 24
"""The results in one flush, for remote and for local callers, that count as a stream.

A caller with fewer tasks in flight waits for each of them. One that has submitted this many at a
time does not, however few of them finish together.
"""


class ResultBatcher:
    """The unsent results of one worker, and the flow control of its generators."""

    def __init__(self, runtime: CoreWorker) -> None:
        self.runtime = runtime
        self.unsent: list[_Reply | _Results | _Started] = []
        """The results in order. Any thread may append."""
        self.since = 0.0
        """The time at which the first of them was added."""
        self.delay_s = self._delay_min_s = _DELAY_S
        """The time for which results wait to be batched. Each message wakes the caller and the
        node, or six threads if the caller is remote, so the delay grows while a stream of quick
        results lasts. An idle worker flushes at once."""
        self.slack_us = 0
        """The time for which the node may hold the next results back."""
        self._node = runtime.connection.node
        self.reply_cache = ReplyCache(self._node)
        self._remote_calls = self.reply_cache.running
        self.kept_callers = KeptCallers(runtime)
        self._keepers = self.kept_callers.keepers
        self.provisional_reports = ProvisionalReports(runtime)
        self._send_first = (
            *runtime.sender.unsent,
            runtime.rpc.queue.prefetches,
            self._keepers,
            self.provisional_reports.held,
        )
        """If any of these is not empty, a reply is not the only thing to send."""
        self._credit: dict[tuple[bytes, int], int] = {}
        """The number of consumed items of each generator, or -1 if its consumer has gone."""
        self._limits: dict[tuple[bytes, int], int] = {}
        """For each generator that has had to wait: the credit that it last needed to exceed."""
        self._credit_callbacks: dict[tuple[bytes, int], Callable[[], None]] = {}
        self._unread: dict[tuple[bytes, int], UnreadItems] = {}
        """For each generator that has stored items and may pause for them."""
        self._probe_s = _PROBE_S_MIN

    def results(
        self,
        work: TaskRange,
        low: int,
        count: int,
        outcomes: list[bytes],
        special: bool,
        busy_us: int,
    ) -> None:
        """Queue the outcomes of the items [low, low + count) of a range."""
        self.add((work, low, count, outcomes, special, busy_us))

    def map_results(
        self, work: TaskRange, low: int, count: int, values: bytes, busy_us: int
    ) -> None:
        """Queue the values of the items [low, low + count) of a map, pickled as one list."""
        self.add((work, low, count, values, False, busy_us))

    def superseded(self, work: TaskRange, item: int, busy_us: int) -> None:
        """Report a superseded item to the node as finished, without an outcome for its caller."""
        self.add((work, item, 1, b"", False, busy_us))

    def reply(self, client: bytes, number: int, outcome: bytes, special: bool) -> None:
        """Queue the outcome of an actor call, or of one of its returns."""
        self.add((client, number, outcome, special))

    def add_replies(self, replies: Sequence[_Reply]) -> None:
        """Do as reply() does for each of them."""
        if not self.unsent:
            self.since = time.monotonic()
        self.unsent.extend(replies)

    def batch_for_syncs(self) -> None:
        """Always use the longest delay, because each flush now costs a sync of a journal."""
        self.delay_s = self._delay_min_s = _DELAY_MAX_S

    def actor_started(self) -> None:
        """Have the ACTOR_STARTED in the outbox flushed like a result."""
        self.add(())

    def make_due(self, backlog_s: float) -> None:
        """End the wait of the unsent results. The tasks after them will take about `backlog_s`."""
        self.since, self.slack_us = 0.0, int(backlog_s * SLACK_SHARE * 1e6)

    def add(self, row: _Reply | _Results | _Started) -> None:
        if not self.unsent:
            self.since = time.monotonic()
        self.unsent.append(row)

    def flush(self) -> None:
        """Send the unsent results, with a fast path for a single reply."""
        runtime, unsent = self.runtime, self.unsent
        lock = runtime.connection.send_lock
        if any(self._send_first) or lock._is_owned() or not lock.acquire(False):
            runtime.sender.flush()
            return
        try:
            if len(unsent) == 1 and len(unsent[0]) == 4:
                client, number, result, special = unsent[0]
                payloads: tuple[bytes, ...] = ()
                reads = (number,) if type(unsent[0]) is ReadReply else ()
                if len(result) < _SEPARATE_BYTES_MIN:
                    header = _replies_header([number], [result], special, reads)
                else:
                    row = _replies_message(
                        client, [number], [result], special, reads, node=self._node
                    )
                    _client, header, payloads = row
                if client in self._remote_calls:
                    self.reply_cache.record_sent(client, (number,), (result,))
                if runtime.hooks.before_send is not None:
                    runtime.hooks.before_send()
                runtime.connection.transport.send(client, header, payloads, unsent.pop)
                if runtime.sender.forwarded:
                    runtime.sender.send_forwarded()
                timers = runtime.timers
                timers.flush_began = timers.flush_ended = time.monotonic()
                return
        finally:
            lock.release()
        runtime.sender.flush()

    def move_to_outbox(self) -> None:
        """Move the unsent results into the outbox. The caller holds the session's lock.

        The move is atomic, so an asynchronous exception neither loses nor repeats a result.
        """
        self._move_results()
        # The check comes last, so it covers every moved result. RPCs still leave before messages.
        if self.provisional_reports.held:
            self.provisional_reports.retract_invalid()

    def _move_results(self) -> None:
        unsent, outbox = self.unsent, self.runtime.session.outbox
        if not unsent:
            return
        if len(unsent) == 1 and len(unsent[0]) == 4 and not self._keepers:
            client, number, result, special = unsent[0]
            self.delay_s = self._delay_min_s
            if self._remote_calls:
                self.reply_cache.record_sent(client, (number,), (result,))
            reads = (number,) if type(unsent[0]) is ReadReply else ()
            row = _replies_message(client, [number], [result], special, reads, node=self._node)
            run_all(map(called, (outbox.messages.append, unsent.__delitem__), (row, 0)))
            return
        results = unsent[:]
        rows = list(self._kept_messages(results) if self._keepers else self._messages(results))
        dequeue = partial(unsent.__delitem__, slice(0, len(results)))
        atomically(partial(outbox.messages.extend, rows), dequeue)

    def _kept_messages(self, gathered: list[Any]) -> Iterator[QueuedMessage]:
        """Do as _messages() does, and report the answers to exited callers to their keepers."""
        replies = [row for row in gathered if len(row) == 4 and row[0] in self._keepers]
        yield from self._messages([row for row in gathered if len(row) != 4 or row[2] != ANSWERED])
        yield from self.kept_callers.reports([row[:3] for row in replies])

    def _messages(self, gathered: list[_Reply | _Results | _Started]) -> Iterator[QueuedMessage]:
        """Yield one message for each range and each caller, and a progress report for the node."""
        replies: dict[bytes, tuple[Any, Any]] = {}
        special_clients: set[bytes] = set()
        reports: list[Report] = []
        node, local, remote = self._node, 0, 0
        reads = _reads_by_client(gathered)
        if _are_replies_to_one(gathered):
            (client, *_), numbers, outcomes, specials = zip(*gathered, strict=True)
            replies[client], gathered = (numbers, outcomes), []
            if any(specials):
                special_clients.add(client)
        for row in _merge_consecutive(gathered):
            if len(row) == 4:
                client, number, result, special = row
                numbers, outcomes = replies.setdefault(client, ([], []))
                numbers.append(number)
                outcomes.append(result)
                if special:
                    special_clients.add(client)
            elif len(row) == 6:
                work, low, count, values, special, busy_us = row
                if node_of(work.client) == node:
                    local += count if work.direct or work.count < _LOCAL_STREAM_MIN else work.count
                else:
                    remote += count
                if values != b"":
                    yield _results_message(row, node)
                if not work.direct:
                    failed = failed_items(values, low, count) if special else ()
                    reports.append(
                        Report(
                            work.client, work.first, low, low + count, busy_us, failed, work.used
                        )
                    )
                    work.used = None
        for client, (numbers, outcomes) in replies.items():
            is_special = client in special_clients
            if self._remote_calls:
                self.reply_cache.record_sent(client, numbers, outcomes)
            if client in self._remote_calls:
                remote += len(numbers)
            else:
                local += len(numbers)
            if len(numbers) > CALLS_MAX:
                knobs.reached("CALLS_MAX")
            for part in _split(outcomes, is_remote=client in self._remote_calls):
                yield _replies_message(
                    client,
                    numbers[part],
                    outcomes[part],
                    is_special,
                    _among(reads.get(client, ()), numbers[part]),
                    node=node,
                )
        if reports:
            yield self._finished(reports)
        is_stream = remote >= _REMOTE_STREAM_MIN or local >= _LOCAL_STREAM_MIN
        self.delay_s = min(2 * self.delay_s, _DELAY_MAX_S) if is_stream else self._delay_min_s

    def _finished(self, reports: list[Report]) -> QueuedMessage:
        """Return FINISHED. If it overtook the results, their submitter might retry the tasks."""
        finished = messages.Finished(reports, self.runtime.session.resolver.clock(), self.slack_us)
        self.slack_us = 0
        return RPC_STREAM, encode_unbounded(finished), ()

    def cancelled(self, work: TaskRange, item: int, outcome: bytes) -> None:
        """Send the outcome of a cancelled item ahead of its turn, without notifying the node."""
        result = [outcome] * max(1, work.task_class.returns)
        with self.runtime.lock:
            self.runtime.session.outbox.message(
                work.client,
                messages.Results(work.first, item, 1, True, 0),
                payloads=(packb(result),),
            )
        self.runtime.sender.flush()

    # -- generators ------------------------------------------------------------------------------

    def begin_stream(self, client: bytes, number: int) -> None:
        """Start the flow control of a generator, or reset it for a retry."""
        self._credit[(client, number)] = min(0, self._credit.get((client, number), 0))
        if self._probe_consumers not in self.runtime.timers.alarms:
            self._probe_in(_PROBE_S_RUNNING)

    def abandon_stream(self, client: bytes, number: int) -> None:
        """Record that the consumer of a generator has died, even before that begins."""
        self._credit[(client, number)] = _DIED

    def send_item(
        self,
        client: bytes,
        number: int,
        index: int,
        outcome: bytes,
        before: int = 0,
        after: int = 0,
    ) -> None:
        """Send one item at once, because its consumer may be waiting for it."""
        payloads = (outcome,) if len(outcome) >= _SEPARATE_BYTES_MIN else ()
        item = messages.Yielded(number, index, b"" if payloads else outcome, before, after)
        with self.runtime.lock:
            self.runtime.session.outbox.message(client, item, payloads=payloads)
        self.runtime.sender.flush()

    def end_items(self, client: bytes, number: int, count: int, checksum: int) -> None:
        """Queue the end of a task's items, ahead of its outcome. A retry may have had fewer."""
        end = messages.Yielded(number, count, b"", checksum, checksum)
        with self.runtime.lock:
            self.runtime.session.outbox.message(client, end)

    def has_credit(self, client: bytes, number: int, sent: int, backlog: int) -> bool:
        """Return whether a generator that has sent `sent` items may continue, or must stop."""
        credit = self._credit.get((client, number), -1)
        transport = self.runtime.connection.transport
        if transport.unsent_bytes and transport.backlog_bytes_for(client) > _STREAMS_BYTES_MAX:
            knobs.reached("_STREAMS_BYTES_MAX")
            backlog = 1
        if credit < 0 or sent - credit < backlog:
            return True
        if backlog == GENERATOR_BACKLOG_MAX:
            knobs.reached("GENERATOR_BACKLOG_MAX")
        is_first = (client, number) not in self._limits
        self._limits[(client, number)] = sent - backlog
        if is_first:
            self._probe_in(_PROBE_S_MIN)
        return False

    def item_stored(self, client: bytes, number: int, index: int, nbytes: int) -> None:
        """Count an item towards its generator's share of the store, before it is sent."""
        if (unread := self._unread.get((client, number))) is None:
            unread = self._unread[client, number] = UnreadItems(self.runtime.objects.capacity_bytes)
        unread.stored(index, nbytes, time.monotonic())

    def fills_store(self, client: bytes, number: int) -> bool:
        """Return whether a generator should pause for its stored items. Time alone can end that."""
        unread = self._unread.get((client, number))
        if unread is None or self.is_abandoned(client, number):
            return False
        return unread.must_pause(time.monotonic())

    def _probe_in(self, delay_s: float) -> None:
        self._probe_s = delay_s
        with self.runtime.lock:
            self.runtime.timers.set_alarm(self._probe_consumers, time.monotonic() + delay_s)

    def _probe_consumers(self) -> None:
        """Ask the node about the consumers of all generators: a dead one sends no CONSUMED."""
        with self.runtime.lock:
            for (client, number), credit in self._credit.copy().items():
                if credit >= 0:
                    self.runtime.session.outbox.call(messages.ProbeConsumer(client, number))
            if self._credit:
                self._probe_in(min(2 * self._probe_s, _PROBE_S_MAX))
        self.runtime.sender.flush()
        for stream in self._unread.copy():  # The share of a paused generator may have grown.
            if (callback := self._credit_callbacks.get(stream)) is not None:
                callback()

    def stalled(self) -> list[bytes]:
        """Return the ids of the generators that wait for their consumers (any thread)."""
        limits = list(self._limits.items())
        return [
            object_id(*stream)
            for stream, limit in limits
            if 0 <= self._credit.get(stream, -1) <= limit
        ]

    def is_abandoned(self, client: bytes, number: int) -> bool:
        return self._credit.get((client, number), -1) < 0

    def has_consumer_died(self, client: bytes, number: int) -> bool:
        return self._credit.get((client, number)) == _DIED

    def on_consumed(self, client: bytes, number: int, callback: Callable[[], None]) -> None:
        """Register a callback for the consumer's progress. It may run in any thread."""
        self._credit_callbacks[(client, number)] = callback

    def consumed(
        self,
        client: bytes,
        number: int,
        index: int,
        *,
        has_died: bool = False,
        awaits_end: bool = False,
    ) -> None:
        """Handle CONSUMED: the consumer has reached `index`, or has gone if that is -1."""
        stream = (client, number)
        if self._credit.get(stream, -1) >= 0:  # A dead consumer's last message may arrive late.
            gone = _DIED if has_died else -1
            self._credit[stream] = gone if index < 0 else max(self._credit[stream], index)
            if (unread := self._unread.get(stream)) is not None:
                unread.consumed(index, time.monotonic(), awaits_end=awaits_end)
            callback = self._credit_callbacks.get(stream)
            if callback is not None:
                callback()

    def end_stream(self, client: bytes, number: int) -> None:
        self._credit.pop((client, number), None)
        self._limits.pop((client, number), None)
        self._unread.pop((client, number), None)
        self._credit_callbacks.pop((client, number), None)


def _reads_by_client(gathered: list[Any]) -> dict[bytes, tuple[int, ...]]:
    if ReadReply not in map(type, gathered):
        return {}
    reads: dict[bytes, list[int]] = {}
    for row in gathered:
        if type(row) is ReadReply:
            reads.setdefault(row.client, []).append(row.number)
    return {client: (*numbers,) for client, numbers in reads.items()}


def _among(reads: tuple[int, ...], numbers: Sequence[int]) -> tuple[int, ...]:
    return reads and (*filter({*numbers}.__contains__, reads),)


def _split(outcomes: Sequence[bytes], *, is_remote: bool) -> Iterator[slice]:
    """Divide one caller's replies into messages. Those for another node avoid fragmentation.

    The notice of this worker's death can overtake its relayed replies. The caller keeps only a few
    incomplete messages of dead workers, and a journal may no longer have the replies in them.
    """
    for start in range(0, len(outcomes), CALLS_MAX):
        part, first = outcomes[start : start + CALLS_MAX], start
        if is_remote and sum(map(len, part)) + _FRAMING_BYTES * len(part) > ENVELOPE_BYTES_MAX:
            nbytes = 0
            for at, each in enumerate(part, start):
                size = len(each) + _FRAMING_BYTES
                if nbytes and nbytes + size > ENVELOPE_BYTES_MAX:
                    yield slice(first, at)
                    first, nbytes = at, 0
                nbytes += size
        yield slice(first, start + CALLS_MAX)


def _are_replies_to_one(gathered: list[Any]) -> bool:
    """Return whether all rows are replies to one caller, so that zip() can split them in C."""
    return set(map(len, gathered)) == {4} and len(set(map(_first_of, gathered))) == 1


def _merge_consecutive(
    gathered: list[_Reply | _Results | _Started],
) -> Iterator[_Reply | _Results | _Started]:
    """Yield the rows, merging results of consecutive items.

    A range is claimed in steps that start with a single item, and each would otherwise be a
    message.
    """
    last: tuple[TaskRange, int, int, list[bytes], bool, int] | None = None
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
                last = (next_work, next_low, more, more_values, more_special, more_us)
                continue
        if last is not None:
            yield last
            last = None
        yield row
    if last is not None:
        yield last


def _use_separate_frames(outcomes: list[bytes], client: bytes, node: bytes) -> bool:
    """Return whether outcomes are sent as separate frames, as long ones are.

    Packing them in a list would copy each once or twice more on either side.
    """
    return len(outcomes) <= _SEPARATE_MAX and (
        len(outcomes[0]) >= _SEPARATE_BYTES_MIN
        or (node_of(client) != node and max(map(len, outcomes)) > INLINE_BYTES_MAX)
    )


def _results_message(row: _Results, node: bytes) -> QueuedMessage:
    work, low, count, values, special, busy_us = row
    fields = (work.first, low, count)
    if isinstance(values, bytes):
        assert not work.reconstruct
        return work.client, encode_unbounded(messages.MapResults(*fields)), (values,)
    if work.reconstruct:
        rerun = messages.Reconstructed(work.client, *fields, values)
        return RPC_STREAM, encode_unbounded(rerun), ()
    # The tag of a single frame tells the caller that it is not a packed list.
    may_separate = len(values) > 1 or values[0][0] == outcome.BLOB
    is_separate = may_separate and _use_separate_frames(values, work.client, node)
    payloads = tuple(values) if is_separate else (pack_bytes(values),)
    return work.client, encode_unbounded(messages.Results(*fields, special, busy_us)), payloads


def _replies_header(
    numbers: list[int], outcomes: list[bytes], special: bool, reads: tuple[int, ...]
) -> bytes:
    if reads:
        return encode_unbounded(messages.Replies(numbers, outcomes, special, reads))
    fields: Any = _REPLIES, numbers, outcomes, special  # msgspec would send the default too.
    return encode_unbounded(fields)


def _replies_message(
    client: bytes,
    numbers: list[int],
    outcomes: list[bytes],
    special: bool,
    reads: tuple[int, ...],
    *,
    node: bytes,
) -> QueuedMessage:
    if _use_separate_frames(outcomes, client, node):
        payloads = tuple(outcomes)
        return client, _replies_header(numbers, [], special, reads), payloads
    return client, _replies_header(numbers, outcomes, special, reads), ()


def failed_items(outcomes: list[bytes] | bytes, low: int, count: int) -> list[int]:
    """Return the items of [low, low + count) that have an error among their outcomes."""
    returns = max(1, len(outcomes) // count)
    failed = {
        low + position // returns
        for position, result in enumerate(outcomes)
        if isinstance(result, bytes) and result[0] == outcome.ERROR
    }
    return sorted(failed)
