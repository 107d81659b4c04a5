"""The commit protocol of a journaled actor or a shard: no reply leaves before its commit.

Each call of a single actor, and each change of a shard's rows, has a sequence number, which
continues across incarnations. It commits in one of two ways:

- By its record. If a replay can repeat the call, the journal's DONE cell advances, and its replies
  leave at once.
- By a checkpoint. Otherwise the actor is *dirty*. Its replies, and those of all later calls, are
  withheld until a checkpoint has the state. A shard's turns always commit so, and their outgoing
  calls wait in the *outbox* for the same checkpoint (a transactional outbox). Only
  take_calls_ahead() makes an exception.

One checkpoint commits all calls since the last one (group commit), and may_wait_for() decides
whether it waits for one more. If that call blocks, commit_watchdog.py commits without it.

If each of its calls has left the state of the last one (last_checkpoint.py), they are *reads*.
Their replies leave without it, behind those of the earlier calls. A crash makes a read run again
only if its caller lacks the reply, and if no checkpoint has followed it.

A reply stays *unconfirmed* until it has left the process. Each checkpoint has those replies, also
those of reads, so that a caller which asks again after a crash gets the same ones.

This state machine has no clock and no file. The journal's cells (zray/journal/cells.py) are shared
memory that outlives the worker, and no other code of a worker writes them. JournaledExecutor and
TurnRunner report the calls, and checkpointer.py is the I/O layer.
"""

from array import array
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import contextmanager
from math import inf
from typing import TYPE_CHECKING, NamedTuple, Protocol

from zray.journal.cells import (
    BLOCKED,
    CREATED,
    DIGESTS,
    DIGESTS_MAX,
    DONE,
    FATAL,
    FATAL_COUNT,
    MARK_MASK,
    NUMBER_MASK,
    REPLAYING,
    RUNNING,
    SENT,
)
from zray.protocol import knobs

from ..actor_call import ReadReply

if TYPE_CHECKING:
    from zray.journal.checkpoints import Reply
    from zray.protocol.method_names import MethodField
    from zray.session.routes import HeldCall

BATCH_MAX = knobs.tunes(DIGESTS_MAX, tiny=2)
"""The most calls of a single actor that share a record or a checkpoint. Each needs a cell in the
ring of checksums."""
_QUICK_S = 0.0002
"""A commit may wait for a method if one of its last two runs has been this quick. One slow run
says little, because the kernel may have preempted it."""
_DELAY_S = 0.01
"""The time for which such methods may delay a commit."""
_WITHHELD_BYTES_MAX = knobs.tunes(4 << 20, tiny=1)
"""A shard's group grows beyond BATCH_MAX turns only while its replies and calls are smaller. A
large group makes a slow commit, which would let the next group be larger still. Rows do not count:
a key's turns share one write of its row, so smaller groups would write hot keys more often."""
_METHODS_MAX = knobs.rebuilds(256, tiny=1)
"""The number of methods whose durations are remembered. A forgotten one is measured again."""


class Progress(Protocol):
    """A journal, which replaces its cells when it moves to a new file."""

    @property
    def cells(self) -> memoryview: ...


class Crash(NamedTuple):
    """The progress of the previous incarnation at its death, as the journal's cells record it."""

    number: int
    """The sequence number of its last call."""
    is_in_call: bool
    """Whether that call had not committed."""
    is_in_replay: bool
    is_excused: bool
    """The call is not to blame: it was blocked, or its crash has been counted."""
    call_id: int
    """The id of the call, if no record of the journal has it."""


class Position(NamedTuple):
    """The end of a finished call among the calls and the replies of one incarnation."""

    completed: int
    withheld: int
    """The number of withheld replies."""
    unconfirmed: int
    """The number of unconfirmed replies."""


class Commits:
    """The calls of one incarnation, from their start until their outputs may leave.

    Args:
        interval: the number of calls after which a checkpoint is required, or 0.
        send: queues the replies of committed calls in the worker's ResultBatcher. If the actor has
            a replica, OutputCommit puts itself in between.
    """

    def __init__(
        self, journal: Progress, interval: int, send: Callable[[Sequence[Reply]], None]
    ) -> None:
        self._journal = journal
        self._interval = interval or NUMBER_MASK
        self.send = send
        self.running = self.completed = self.checkpointed = 0
        """The last call that has started, that has finished, and that a checkpoint has."""
        self.is_dirty = False
        self._has_effects = False
        """Whether the dirty calls need a checkpoint even if the state is the same."""
        self.is_replayable = False
        """While the actor is dirty: whether only the interval requires the checkpoint."""
        self.withheld: list[Reply] = []
        self.unconfirmed: list[Reply] = []
        self._outbox: list[HeldCall] = []
        self.awaited: set[int] = set()
        """The numbers of the calls in the outbox that unfinished turns wait for."""
        self._digests = array("I")
        """The checksums of the results that no record has yet."""
        self.commit_s = -inf
        """The duration of the last commit with its sync, from the I/O layer. The first one waits
        for no call, because it ends the recovery, which only the actor's own thread may do."""
        self._delayed_s = 0.0
        self._withheld_bytes = 0
        self._runs_s: dict[MethodField, tuple[float, float]] = {}
        """The durations of each method's last two runs."""
        running = journal.cells[RUNNING]
        self.crash = Crash(
            running & NUMBER_MASK,
            is_in_call=running & NUMBER_MASK > self.committed and not running & REPLAYING,
            is_in_replay=bool(running & REPLAYING),
            is_excused=bool(running & BLOCKED),
            call_id=journal.cells[FATAL],
        )

    @property
    def committed(self) -> int:
        """The last call that a crash cannot undo."""
        return self._journal.cells[DONE]

    @property
    def is_in_call(self) -> bool:
        return self.running > self.completed

    # -- The calls of a single actor, one at a time ------------------------------------------------

    def begin(self, call_id: int = 0) -> None:
        """Start the next call. `call_id` identifies one that no record has, in case of a crash."""
        cells = self._journal.cells
        if call_id:
            cells[FATAL] = call_id
        cells[RUNNING] = self.running = self.completed + 1

    def finish(self, replies: Sequence[Reply], digest: int, is_replayable: bool) -> None:
        """Commit the running call by its record if that is enough, or else become dirty."""
        self.completed = number = self.running
        self.unconfirmed += replies
        self._digests.append(digest)
        self.is_replayable = is_replayable and not self.is_dirty
        if self.is_replayable:
            cells = self._journal.cells
            cells[DIGESTS + number % DIGESTS_MAX] = digest
            if number - self.checkpointed < self._interval:
                cells[DONE] = number
                self.send(replies)
                return
        self._withhold(replies)

    def _withhold(self, replies: Sequence[Reply]) -> None:
        self.is_dirty = True
        self.withheld += replies
        if len(replies) > 1:  # Several results, or those of a batch, must all come from one run.
            self._has_effects = True

    def skip(self, replies: Sequence[Reply] = (), *, is_logged: bool) -> None:
        """Finish the next call without running it, because it is cancelled or a duplicate."""
        self.completed += 1
        self.unconfirmed += replies
        if is_logged:
            self._digests.append(0)
        if not self.is_dirty:
            self._journal.cells[DONE] = self.completed
        self.answer(replies)

    def answer(self, replies: Sequence[Reply]) -> None:
        """Send replies that change nothing, but must not overtake those of earlier calls."""
        if self.is_dirty:
            self.withheld += replies
        elif replies:
            self.send(replies)

    def take_digests(self) -> bytes:
        """Return the checksums for the next record of calls."""
        digests = self._digests.tobytes()
        del self._digests[:]
        return digests

    # -- The turns of a shard, which interleave ----------------------------------------------------

    def add(self, replies: Sequence[Reply] = (), calls: Iterable[HeldCall] = ()) -> None:
        """Count a change of the shard's rows, and withhold what depends on it."""
        self.add_turn(replies)
        self._has_effects = True
        for each in calls:
            self._outbox.append(each)
            self._withheld_bytes += len(each.call.arguments or b"")

    def add_turn(self, replies: Sequence[Reply]) -> None:
        """Do as add() does for a turn that has sent nothing, and so may be a read."""
        self.running = self.completed = self.completed + 1
        for _client, _number, outcome, _is_special in replies:
            self._withheld_bytes += len(outcome)
        self.unconfirmed += replies
        self._withhold(replies)

    def add_awaited(self, calls: Sequence[HeldCall]) -> None:
        """Do as add() does for the calls that an unfinished turn waits for."""
        self.add((), calls)
        self.awaited.update(each.call.number for each in calls)

    def blame(self, call_id: int | None) -> None:
        """Name the turn whose attempts count a crash from now on, or None."""
        cells = self._journal.cells
        if call_id is not None:
            cells[FATAL] = call_id
        cells[RUNNING] = 0 if call_id is None else self.completed + 1

    # -- Group commit ------------------------------------------------------------------------------

    def record_run(self, method: MethodField, took_s: float) -> None:
        self._delayed_s += took_s
        runs_s = self._runs_s.get(method)
        if runs_s is None and len(self._runs_s) > _METHODS_MAX:  # Each call may have its own name.
            knobs.reached("_METHODS_MAX")
            self._runs_s.clear()
        self._runs_s[method] = took_s, runs_s[0] if runs_s else inf

    def was_quick(self, method: MethodField) -> bool:
        return self._runs_s[method][0] < _QUICK_S

    def record_delay(self, took_s: float) -> None:
        self._delayed_s += took_s

    def may_wait_for(self, method: MethodField) -> bool:
        """Return whether a run of this method may share the checkpoint of the dirty calls."""
        is_large = self._withheld_bytes >= _WITHHELD_BYTES_MAX
        if is_large and self.completed - self.checkpointed >= BATCH_MAX:
            return False
        is_quick = min(self._runs_s.get(method, (inf,))) < _QUICK_S + self.commit_s
        return is_quick and self._delayed_s < _DELAY_S + 2 * self.commit_s

    # -- Checkpoints -------------------------------------------------------------------------------

    def take_calls_ahead(self) -> list[HeldCall]:
        """Return the calls to actors without a journal, which leave just before the checkpoint.

        Their receivers would not recognize a repeat, so no restart may send them again. If a crash
        undoes their turns, those run again and repeat them: they are delivered at least once.
        """
        ahead = [each for each in self._outbox if not each.route.is_journaled]
        if ahead:
            self._outbox = [each for each in self._outbox if each.route.is_journaled]
        return ahead

    def require_checkpoint(self) -> None:
        """Write the dirty calls even if their changes add up to none. A crash could part them."""
        self._has_effects = True

    @property
    def may_be_reads(self) -> bool:
        """Whether any of the dirty calls could run again, if the state is the same."""
        return self.is_dirty and not self._has_effects and self._interval == 1

    def on_reads(self) -> None:
        """Release the dirty calls, because the last checkpoint has the state that they leave."""
        self.checkpointed = self.completed
        del self._digests[:]
        self.withheld = [*map(ReadReply._make, self.withheld)]
        self._journal.cells[RUNNING] = 0
        self._release()

    def on_checkpoint(self) -> None:
        """Commit all finished calls, because the journal has a checkpoint with them."""
        self.checkpointed = self.completed
        del self._digests[:]
        self.release_replies()

    @property
    def position(self) -> Position:
        return Position(self.completed, len(self.withheld), len(self.unconfirmed))

    def rewind(self, position: Position) -> None:
        """Drop the dirty calls after a position, with their replies. The incarnation must end."""
        self.completed = position.completed
        del self.withheld[position.withheld :]
        del self.unconfirmed[position.unconfirmed :]

    def on_snapshot_written(self) -> None:
        """Commit all finished calls, and leave the cells of the running one alone (any thread)."""
        self._journal.cells[DONE] = self.completed
        self.send(self.withheld)
        self.withheld, self.is_dirty = [], False

    def release_replies(self) -> None:
        """Commit all finished calls, and send their withheld replies."""
        cells = self._journal.cells
        cells[DONE] = self.completed
        cells[RUNNING] = self.running
        self._release()

    def fail_replies(self, error: bytes) -> None:
        """Send an error in place of each withheld reply. The calls keep their effects."""
        self.withheld = [(client, number, error, True) for client, number, *_ in self.withheld]
        self.release_replies()

    def _release(self) -> None:
        self.is_dirty = self._has_effects = False
        self._delayed_s, self._withheld_bytes = 0.0, 0
        withheld, self.withheld = self.withheld, []
        self.answer(withheld)

    def take_outbox(self) -> list[HeldCall]:
        """Return the calls that a checkpoint has committed."""
        assert not self.is_dirty
        calls, self._outbox = self._outbox, []
        self.awaited.clear()
        return calls

    def confirm(self, retained: int, kept: Sequence[Reply] = ()) -> None:
        """Forget the replies that have left: all but the last `retained`, and those in `kept`."""
        self.unconfirmed[: max(0, len(self.unconfirmed) - retained)] = kept

    def on_sent(self, number: int) -> None:
        """Record that no replay needs to reproduce the replies up to this call."""
        self._journal.cells[SENT] = number

    def set_mark(self, mark: int) -> None:
        """Give a replica something to acknowledge that follows all records so far."""
        cells = self._journal.cells
        cells[RUNNING] = cells[RUNNING] & ~MARK_MASK | mark

    # -- Crashes -----------------------------------------------------------------------------------

    def excuse(self, *, is_excused: bool = True) -> None:
        """Keep a crash from counting against the journal's running call, or count it again."""
        cells = self._journal.cells
        cells[RUNNING] = cells[RUNNING] | BLOCKED if is_excused else cells[RUNNING] & ~BLOCKED

    def abort(self) -> None:
        """Forget the running call, which never commits and which no restart reruns."""
        self._journal.cells[RUNNING] = 0

    def count_replay_crash(self, *, is_first: bool) -> int:
        """Return how many replays in a row have died in the same call as the last one."""
        cells, number = self._journal.cells, self.crash.number
        is_same = not is_first and cells[FATAL] == number
        cells[FATAL] = number
        cells[FATAL_COUNT] = cells[FATAL_COUNT] + 1 if is_same else 1
        return cells[FATAL_COUNT]

    # -- The start of an incarnation ---------------------------------------------------------------

    @property
    def is_created(self) -> bool:
        """Whether __init__ has returned in some incarnation."""
        return bool(self._journal.cells[CREATED])

    def set_created(self, *, is_created: bool) -> None:
        self._journal.cells[CREATED] = is_created

    def restore(self, checkpointed: int) -> None:
        self.completed = self.checkpointed = checkpointed

    def begin_replay(self, digest: int | None) -> int:
        """Start the replay of the next call, and return its checksum: `digest`, or the ring's."""
        cells, number = self._journal.cells, self.completed + 1
        cells[RUNNING] = number | REPLAYING
        if digest is None:  # The next record of calls will have it.
            self._digests.append(digest := cells[DIGESTS + number % DIGESTS_MAX])
        return digest

    @property
    def may_be_unsent(self) -> bool:
        """Whether the replies of the call that is being replayed may never have left."""
        return self.completed >= self._journal.cells[SENT]

    def finish_replay(self) -> None:
        self.completed += 1

    def on_replayed(self, unconfirmed: Sequence[Reply]) -> None:
        """End the replay, and take over the replies that callers may not have received."""
        cells = self._journal.cells
        cells[RUNNING] = cells[FATAL_COUNT] = 0
        self.unconfirmed += unconfirmed

    def keep_skipped(self) -> None:
        """Count the unlogged calls that did not run, because a watermark may include them."""
        self.completed = max(self.completed, self.committed)

    def on_started(self) -> None:
        """Give up any calls of earlier incarnations that this one has not recovered."""
        self._journal.cells[DONE] = self.completed

    @contextmanager
    def muted(self) -> Generator[None]:
        """Drop the replies of calls whose callers knew the actor under an earlier id."""
        send, self.send = self.send, lambda _replies: None
        try:
            yield
        finally:
            self.send = send
            self.unconfirmed.clear()
            self.withheld.clear()
