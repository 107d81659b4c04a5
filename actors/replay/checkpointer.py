"""Decides when a journaled actor takes a checkpoint, and writes and loads checkpoints."""

from __future__ import annotations

import sys
import time

from zray import errors
from zray.client.core_worker import CoreWorker
from zray.protocol.method_names import name_of
from zray.protocol.packing import packb
from zray.serialization import blob
from zray.serialization.inspect import culprits
from zray.store import journal_reader
from zray.store.journal import DONE

from ..methods.instance import Instance
from ..work_queue import ActorCall
from . import checkpoint
from .call_log import BATCH_MAX, CallLog
from .deduplication import Deduplicator, Reply
from .interactions import InteractionTracker
from .reference_pins import ReferencePins
from .reply_log import ReplyLog

REPLAY_S_MAX, LOG_BYTES_MAX = 0.2, 64 << 20
"""A checkpoint is due when the logged calls exceed this run time or size."""
_OVERHEAD_RATIO = 50
"""Such checkpoints take at most 1/50 of the actor's time."""
_SMALL_STATE_BYTES = 1 << 20
_QUICK_CALL_S = 0.0002
_PEAK_DECAY = 0.9
"""Without decay, one slow run of a method would disable group commit for it permanently."""
_now = time.monotonic


class CheckpointPolicy:
    """The checkpoint interval, the overhead budget and the rule for group commit."""

    def __init__(self, instance: Instance, log: CallLog) -> None:
        self._instance, self._log = instance, log
        self.interval: int = instance.details.get("checkpoint_every") or int(not log.is_replayed)
        """The number of calls between checkpoints, or 0 for no fixed interval."""
        self.last_call = 0
        """The sequence number of the last call in the latest checkpoint."""
        self._last_time, self._last_duration_s = _now(), 0.0
        self._peak_s: dict[str, float] = {}

    def is_within_budget(self) -> bool:
        """Return whether enough time has passed to amortize the latest checkpoint."""
        return _now() - self._last_time > self._last_duration_s * _OVERHEAD_RATIO

    def may_defer(self, withheld: int) -> bool:
        """Time the finished call, and return whether it may share the next call's checkpoint."""
        now, log, method = _now(), self._log, self._instance.running.name
        took_s, log.started_at = now - log.started_at, now
        self._peak_s[method] = max(took_s, self._peak_s.get(method, 0.0) * _PEAK_DECAY)
        if not log.queue or type(following := log.queue[0]) is not ActorCall:
            return False
        label = f"{self._instance.class_name}.{name_of(following.method)}"
        return self._peak_s.get(label, 1.0) < _QUICK_CALL_S and withheld < BATCH_MAX

    def record_checkpoint(self, started_at: float) -> None:
        """Account for a checkpoint that has just been written."""
        self.last_call, self._last_time = self._log.completed, _now()
        self._last_duration_s = self._last_time - started_at


class Checkpointer:
    """Saves and loads the state, the RNG state and the unconfirmed replies of one actor."""

    def __init__(
        self,
        runtime: CoreWorker,
        instance: Instance,
        log: CallLog,
        replies: ReplyLog,
        pins: ReferencePins,
        interactions: InteractionTracker,
        deduplicator: Deduplicator,
    ) -> None:
        self._runtime, self._instance = runtime, instance
        self._log, self._replies, self._pins = log, replies, pins
        self._interactions, self._deduplicator = interactions, deduplicator
        self.policy = CheckpointPolicy(instance, log)
        self.failure = ""
        """The reason why the state could not be pickled, if that has happened."""

    def load(self, cls: type, contents: journal_reader.JournalContents) -> list[Reply]:
        """Restore the actor from its latest checkpoint, and return the replies stored there."""
        assert contents.checkpoint is not None
        self._log.completed, last, replies, rng_state, state, _is_final = contents.checkpoint
        resubmitted = self._pins.pending.resubmit(contents.pending_tasks)
        self._instance.value = checkpoint.restore_instance(cls, state)
        resubmitted.clear()  # The state holds its own references now.
        if rng_state:
            checkpoint.load_rng_state(rng_state)
        self._instance.last_numbers.update(last)
        return list(map(tuple, replies))

    def is_state_small(self) -> bool:
        """Return whether the state can be pickled and is cheap to write."""
        encoded = self._encode()
        return encoded is not None and encoded.nbytes <= _SMALL_STATE_BYTES

    def write(self) -> None:
        """Write a checkpoint, truncate the log and release the withheld replies."""
        started_at, log, replies = _now(), self._log, self._replies
        encoded = self._encode()
        if encoded is None:
            # A later incarnation cannot recover the call that has just finished.
            log.journal.append(journal_reader.UNRECOVERABLE, packb(self.failure))
        else:
            self._append(encoded)
            self._pins.commit_checkpoint(encoded.refs)
            log.truncate()
            self.policy.record_checkpoint(started_at)
        self._interactions.reset()
        log.journal.cells[DONE] = log.completed
        withheld, replies.withheld = replies.withheld, []
        replies.release(withheld, log.completed)

    def _append(self, encoded: blob.Encoded) -> None:
        log, journal = self._log, self._log.journal
        table, is_large = self._deduplicator.table, encoded.nbytes > _SMALL_STATE_BYTES
        if is_large and journal.needs_compaction and journal.begin_new_file(encoded.nbytes):
            table.write_snapshot()
        else:
            table.write_update()
        start = self._pins.prepare_checkpoint(encoded.refs, self._deduplicator.refs())
        if self._runtime.session.outbox.calls:
            # The node must know every object that the checkpoint names.
            self._runtime.sender.flush()
        rng_state = checkpoint.dump_rng_state() if log.is_replayed else b""
        fields = (log.completed, self._instance.last_numbers, self._replies.unconfirmed, rng_state)
        is_final = self._interactions.has_interacted()
        if is_large:
            parts = journal_reader.large_checkpoint(fields, encoded.to_parts(), is_final=is_final)
            offset = journal.append_parts(journal_reader.CHECKPOINT, parts)
        else:
            data = packb((*fields, blob.to_bytes(encoded), is_final))
            offset = journal.append(journal_reader.CHECKPOINT, data)
        journal.start_at(table.start_offset(min(start, offset), journal.start))

    def _encode(self) -> blob.Encoded | None:
        try:
            return checkpoint.encode_state(self._instance.value)
        except errors.SerializationError as error:
            if not self.failure:
                paths = ", ".join(culprits(self._instance.value, "self")) or "self"
                self.failure = f"its state can't be pickled: {error.__cause__}; at fault: {paths}"
                if self._log.is_replayed:
                    subject = f"{self._instance.description} keeps its whole journal, and"
                    text = (
                        f"{subject} can't be recovered after a call has interacted with other tasks"
                        " or actors"
                    )
                    print(f"{text}: {self.failure}", file=sys.stderr)
            return None
