"""Writes the calls of an actor to its journal before they run (pessimistic message logging)."""

import time
from collections import deque
from sys import modules
from typing import Any, NamedTuple

from zray.journal import journal_reader
from zray.journal.journal import Journal
from zray.protocol import outcome
from zray.protocol.arguments import stored_inputs
from zray.protocol.packing import packb, packer

from ..actor_call import ActorCall
from .commits import BATCH_MAX, Commits
from .interactions import InteractionTracker
from .object_archive import ObjectArchive
from .reference_pins import ReferencePins
from .reply_log import ReplyLog
from .rng_state import NUMPY_RNG_MODULE, TORCH_RNG_MODULE

_now = time.monotonic
_pack = packer()
"""Only the thread that runs calls may use this packer."""


class InterruptedCall(NamedTuple):
    """A call that an earlier incarnation had started and not committed."""

    call: ActorCall
    attempt: journal_reader.JournaledCall
    handles: object = None
    """Keeps the actors in its arguments alive, because its caller may have given up."""


class CallLog:
    """The calls since the last checkpoint."""

    def __init__(
        self,
        journal: Journal,
        commits: Commits,
        replies: ReplyLog,
        queue: deque[ActorCall],
        pins: ReferencePins,
        interactions: InteractionTracker,
        archive: ObjectArchive,
        *,
        is_replayed: bool,
        is_shared: bool = False,
    ) -> None:
        self._is_shared = is_shared
        self.journal = journal
        self.commits = commits
        self._replies = replies
        self.queue = queue
        self.pins = pins
        self.interactions = interactions
        self.archive = archive
        self.is_replayed = is_replayed
        """False with recovery="state", which counts calls but does not log them."""
        self.pending: deque[ActorCall] = deque()
        """Logged calls that have not started."""
        self.unlogged: list[ActorCall] = []
        """With recovery="state", the calls since the checkpoint."""
        self.interrupted: deque[InterruptedCall] = deque()
        """The calls that run before all others. No checkpoint may drop their records until then."""
        self.running_arguments = b""
        self.is_rerun = False
        """Whether the running call is one of those."""
        self.started_at = _now()
        self.busy_s, self.nbytes = 0.0, 0
        """The run time and size of the logged calls, which estimate the cost of a replay."""

    def append(self, call: ActorCall) -> None:
        """Log a call and the calls queued after it in one record."""
        if len(self.commits.unconfirmed) > self._replies.trim_at and not self.commits.is_dirty:
            self._replies.trim()
        self.started_at = _now()
        if self.is_replayed:
            rows = [call.row()]
            stored = stored_inputs(call.arguments) if call.arguments[0] == outcome.RECORD else {}
            if self.queue:
                self._add_queued(rows, stored)
            if stored:
                self.pins.pin(stored)  # The objects share one wait for their replicas.
            data = _pack((self.commits.completed + 1, rows, self.commits.take_digests()))
            self.nbytes += len(data)
            self.journal.append(journal_reader.CALLS, data)
            if self._is_shared:
                mark = self.commits.completed + 1, journal_reader.JournaledCall.KEEPS_GAUSSIAN, None
                self.journal.append(journal_reader.INTERACTION, _pack(mark))
        else:
            self.unlogged.append(call)
        tracker = self.interactions  # Inlines tracker.reset().
        count = tracker.tasks.next_number + tracker.references.restored + tracker.waits.reads
        count += (NUMPY_RNG_MODULE in modules) + (TORCH_RNG_MODULE in modules)
        tracker.baseline = count + tracker.unreplayable

    def _add_queued(self, rows: list[tuple[Any, ...]], stored: dict[bytes, bytes]) -> None:
        pending, queue = self.pending, self.queue
        for position in range(min(BATCH_MAX - 1, len(queue))):
            each = queue[position]  # Other threads only append to the queue.
            pending.append(each)
            rows.append(each.row())
            if each.arguments[0] == outcome.RECORD:
                stored.update(stored_inputs(each.arguments))

    def mark_sending(self) -> None:
        """Record that the running call must finish after a crash, even if its caller has died."""
        if self.journal.before_append is not None:
            self.journal.before_append()  # It may commit the earlier calls.
        for call in self.unlogged:
            self.pins.pin_arguments(call.arguments)
        self.pins.pin_nested(self.running_arguments)
        self.pins.retain_created()
        self.archive.write_code()
        rows = [call.row() for call in self.unlogged]
        self.journal.append(journal_reader.SENDING, packb((self.commits.running, rows)))

    def skip(self) -> None:
        """Record that the next logged call does not run."""
        if self.is_replayed:
            self.journal.append(journal_reader.CANCELLED, packb(self.commits.completed + 1))
        else:
            self.unlogged.pop()

    def truncate(self) -> None:
        """Forget the calls before a new checkpoint. Pending calls must be logged again."""
        self.pending.clear()
        self.unlogged.clear()
        self.busy_s, self.nbytes = 0.0, 0
