"""The consumer's side of generator tasks, with backpressure.

Item i of generator task n is object (i + 1) << 40 | n. The worker sends each item as it is yielded,
and pauses when its backlog of unconsumed items is full; CONSUMED lets it continue. The task's own
outcome (object n) is the number of items, or an error.

A retry yields the items from the start again. The stream continues only if the running checksum of
those repeated items equals that of the items that have arrived.
"""

from zray.protocol import messages, outcome
from zray.protocol.ids import ProcessId, return_number, task_number_of
from zray.protocol.limits import EAGER_WINDOW_BYTES_MAX
from zray.protocol.purposes import Purpose

from .outbox import Outbox
from .reference_counter import ReferenceCounter


class Stream:
    """The consumer's position in one generator task."""

    __slots__ = (
        "arrived",
        "awaits_end",
        "checksum",
        "consumed",
        "is_broken",
        "number",
        "unacknowledged",
        "worker",
    )

    def __init__(self, number: int) -> None:
        self.number = number
        self.arrived = 0
        self.checksum = 0
        """The checksum of the items that have arrived, or 0 if the task has none."""
        self.is_broken = False
        """A retry has yielded other items, so no further item counts."""
        self.consumed = 0
        self.worker: ProcessId | None = None
        self.unacknowledged = 0
        self.awaits_end = False
        """The program has asked for the completion, and may wait for it at any time."""


class Streams:
    """The generators that this process consumes. Methods need the session's lock."""

    def __init__(self, references: ReferenceCounter, outbox: Outbox) -> None:
        self.references = references
        self.outbox = outbox
        self.open: dict[int, Stream] = {}

    def start(self, number: int) -> Stream:
        stream = self.open[number] = Stream(number)
        return stream

    def has_diverged(self, item: messages.Yielded, *, is_end: bool) -> bool:
        """Return whether an item, or the end, belongs to an attempt with other earlier items."""
        stream = self.open.get(item.number)
        if stream is None or stream.is_broken:
            return False
        # An attempt may have no checksums if the stream has begun under cluster version 5.
        is_next = item.index == stream.arrived and item.after != 0
        return (is_end or is_next) and stream.checksum not in (0, item.before)

    def on_yielded(self, worker: ProcessId, item: messages.Yielded, result: bytes) -> None:
        """Handle YIELDED. Items that a retry repeats are acknowledged and discarded."""
        number, index = item.number, item.index
        stream = self.open.get(number)
        if stream is None or stream.is_broken:
            self.references.duplicate_arrived(return_number(number, index + 1), result)
            self.outbox.message(worker, messages.Consumed(number, -1))
            return
        stream.worker = worker
        if index < stream.arrived:
            self.references.duplicate_arrived(return_number(number, index + 1), result)
            self.outbox.message(worker, messages.Consumed(number, max(stream.consumed, index + 1)))
            return
        self.references.arrived(return_number(number, index + 1), result)
        stream.arrived, stream.checksum = index + 1, item.after  # No signal handler runs between.
        if stream.awaits_end and result[0] in (outcome.STORED, outcome.REMOTE):
            self.acknowledge(stream)

    def consume(self, stream: Stream) -> int:
        """Take the next item and return its object number."""
        stream.consumed += 1
        stream.unacknowledged += 1
        number = return_number(stream.number, stream.consumed)
        # The worker may be waiting for a consumer that has caught up, or for room in the store.
        is_awaited = stream.consumed >= stream.arrived or number in self.references.registered
        if stream.unacknowledged >= 8 or is_awaited:
            self.acknowledge(stream)
        return number

    def read_ahead(self, number: int, nbytes: int) -> None:
        """Prefetch a window of a generator's stored items, after its consumer has read this one."""
        stream = self.open.get(task_number_of(number))
        if stream is not None:
            for index in range(stream.consumed, stream.arrived)[: EAGER_WINDOW_BYTES_MAX // nbytes]:
                self.references.locate(return_number(stream.number, index + 1), Purpose.PREFETCH)

    def acknowledge(self, stream: Stream) -> None:
        """Report the consumer's position to the worker."""
        if stream.worker is not None and (stream.unacknowledged or stream.awaits_end):
            position = messages.Consumed(stream.number, stream.consumed, False, stream.awaits_end)
            self.outbox.message(stream.worker, position)
            stream.unacknowledged = 0

    def close(self, stream: Stream) -> None:
        """Tell the generator to stop, and drop its unconsumed items."""
        if self.open.pop(stream.number, None) is None:
            return
        for index in range(stream.consumed, stream.arrived):
            self.references.garbage.append(return_number(stream.number, index + 1))
        orphaned = self.references.orphaned
        self.references.release_orphans(
            [n for n in orphaned if task_number_of(n) == stream.number != n]
        )
        if stream.worker is not None:
            self.outbox.message(stream.worker, messages.Consumed(stream.number, -1))
