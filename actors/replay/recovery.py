"""What lets an actor come back as it was: its journal, as its worker writes it.

What    Before a call runs it is in the journal; what it asks of clocks is written behind it. The
        next life takes the last checkpoint and runs the calls behind that once more (replayer.py).
        A call that has dealt with others (submitted tasks, called actors, waited) never runs again:
        a checkpoint is written before its reply leaves. With recovery="state" that is so for all.
Never   lets a reply go that the journal does not know of.
Spec    docs/explanation/recovery.md.

Most of what is here is in the way of each call: it costs a tenth of one.
"""

from __future__ import annotations

import contextlib
import errno
import os
import pickle
import sys
import time
from array import array
from collections import deque
from collections.abc import Callable
from sys import modules
from typing import TYPE_CHECKING, Any
from zlib import crc32

from zray import errors
from zray.client.core_worker import Runtime
from zray.protocol import outcome
from zray.protocol.arguments import stored_inputs
from zray.protocol.ids import JOB_VARIABLE, OWNER_VARIABLE, ObjectId, node_of, return_number
from zray.protocol.method_names import name_of
from zray.protocol.packing import packb, packer
from zray.refs import ObjectRef
from zray.serialization import blob
from zray.serialization.inspect import culprits
from zray.session.reference_counter import Key
from zray.store import journal_reader
from zray.store.journal import (
    DIGESTS,
    DIGESTS_MAX,
    DONE,
    RUNNING,
    SENT,
    DamagedJournalError,
    Journal,
    has_begun,
    is_partial,
    journal_path,
)
from zray.store.journal_reader import Past

from .. import current_task
from ..execution_context import Workplace
from ..methods.call_executor import CallRunner
from ..methods.instance import Instance
from ..telemetry.events import Stretch
from ..work_queue import ActorCall, ActorStart
from . import checkpoint, recorded_clocks
from .checkpoint import NUMPY_STREAMS
from .context_switch import Floor
from .deduplication import PLAIN, Repeats, Reply
from .idempotency_keys import Maker, Marks
from .output_commit import KeptElsewhere
from .pending_refs import Unfinished
from .replayer import ATOMS, WAITS, Replay, digest_of, made_now

if TYPE_CHECKING:
    from .rng_state import Chance

_AHEAD_MAX = DIGESTS_MAX
_LOOK_BEHIND = 64
"""Replies after which it is looked whether all have left: else a replay keeps them for callers. So
many are kept for callers on other nodes all the same: their way there may be lost with them."""
_REPLAY_S = 0.2
"""A replay is to take no longer: then it is time for a checkpoint."""
_SHARE = 50
"""Checkpoints take one part of so many of the actor's time, at most."""
_CALLS_BYTES_MAX = 64 << 20
_SMALL_BYTES = 1 << 20
"""A state of this size is written at birth: __init__ need not run again."""
_TOLD_MAX = 100_000
"""Answers of the system that are recorded of one call."""
_END = 1 << 62
"""Of no journal: nothing lies there."""
_QUICK_S = 0.0002
"""Replies wait for the state that is written behind the next call, if that takes no longer."""
_FADES = 0.9
"""The longest run of a method counts for so much less with each one that follows: else one run that
the system has held up would have every call after it write a state of its own."""
_NO_ROOM = "nothing: its disk has no room for its journal"
_LOOK_S = 0.5
_now = time.monotonic
_dumps = pickle.dumps
_pack = packer()
"""Of the main thread."""


def _answer(ask: Callable[[], Any]) -> Any:
    return ask()


class Recovery:
    """The journal of one actor, in the life that runs here.

    Args:
        workplace: of the worker.
        instance: the actor.
        exits: told where a method ends its actor.
        floor: what the journaled actors of this worker take turns on; None: this is the only one.
    """

    chance: Chance | None = None
    """Its random numbers, where other actors have journals here as well."""
    marks: Marks
    """Of its calls to others, likewise."""
    _reader: Runtime | Floor
    """Counts waits."""
    _items: deque[Any]
    """What runs next, as far as it is known."""

    def __init__(
        self,
        workplace: Workplace,
        instance: Instance,
        exits: Callable[..., None],
        *,
        floor: Floor | None = None,
    ) -> None:
        self._workplace = workplace
        self._instance = instance
        self._runtime = runtime = workplace.runtime
        self._tasks, self._references = runtime.session.tasks, runtime.session.references
        self._outbound, self._send = workplace.outbound, workplace.outbound.reply
        self._make_outcome = workplace.values.make_outcome
        self._execute = CallRunner(workplace, exits, values=self, reply=self._replied).execute
        self._together: list[Reply] = []
        """What a call has come to whose outcomes count together."""
        self._calls_together = CallRunner(workplace, exits, values=self, reply=self._gather)
        self.load_arguments = workplace.values.load_arguments
        self.make_error = workplace.values.make_error
        self._is_state = instance.details["recovery"] == "state"
        self._every: int = instance.details.get("checkpoint_every") or int(self._is_state)
        self._elsewhere: KeptElsewhere | None = None
        """What replies wait for; None: nothing."""
        if instance.details.get("survives") == "node" and not self._ends_with_its_node():
            self._elsewhere = KeptElsewhere(runtime, instance, self._send)
        self._reader, self._items = runtime, workplace.queue.items
        self.written: deque[ActorCall] = deque()
        """Calls that are in the journal and have not begun."""
        self._looks_at = _LOOK_BEHIND
        self._unsent: list[Reply] = []
        """Of calls that have ended: a death might take them along."""
        self._withheld: list[Reply] = []
        """They wait for the next checkpoint."""
        self._answers: dict[bytes, dict[int, Reply]] = {}
        """Replies of former lives, by caller, until that calls again."""
        self._digests = array("I")
        self._is_full = False
        """Somebody has been told of it."""
        self._finals = 0
        """How often a call has asked what the next life must not hear again."""
        self._known = 0
        """What _dealings() has said last."""
        self._digest = self._running = 0
        self._is_marked = False
        """Whether the call that runs may come again."""
        self._told_call = self._told = 0
        """The last call that has asked the system, and how often."""
        self._recorded: Callable[[Callable[[], Any]], Any] = _answer
        """Says what clocks say: the modules of the class ask for themselves, in each life anew."""
        self._held: list[Any] = []
        """References that the checkpoint needs."""
        self._inputs: dict[bytes, Key] = {}
        """Arguments in shared memory that the calls behind it need."""
        self._longest: dict[Any, float] = {}
        """How long a method has taken of late, at most."""
        self._began = self._checkpoint_at = _now()
        self._checkpoint_s = self._busy_s = 0.0
        self._nbytes = self._checkpoint_calls = 0
        self.calls = 0
        """That have ended, over all lives."""
        self.refusal = ""
        """Why there can be no checkpoint."""
        self.cut_off: ActorCall | None = None
        """What the last life did not end: it runs first."""
        self._journal = self._open()
        self._cells = self._journal.cells
        self.repeats = Repeats(workplace, self._journal, instance)
        self._settle_in(floor)

    def _settle_in(self, floor: Floor | None) -> None:
        """Have the process answer for this actor, now or when it has the floor."""
        self._unfinished = Unfinished(self._runtime)
        if floor is not None:
            self.chance, self.marks = floor.new_chance(), Marks()
            self._reader, self._items = floor, self._instance.waiting
            return
        self._workplace.journaled = self
        self._runtime.on_life_told = self.is_final
        self._runtime.before_passing = None if self._elsewhere is None else self.before_passing
        if not self._is_state:
            running = self._instance.running
            recorded_clocks.record(
                self.recorded, lambda: current_task.main is running, self.is_final
            )

    def _ends_with_its_node(self) -> bool:
        """Whether the node is that of its driver too: with it the job ends, and this actor."""
        node, details = self._runtime.node, self._instance.details
        driver = bytes.fromhex(details["env"].get(JOB_VARIABLE, ""))
        homes = {node_of(self._instance.actor), node_of(driver)}
        return not details["detached"] and OWNER_VARIABLE not in details["env"] and homes == {node}

    def _read(self) -> Past:
        try:
            return Past(self._journal.records())
        except DamagedJournalError as error:
            raise self.error(f"can't come back as it was: {error}", str(error)) from None

    def _open(self) -> Journal:
        path = journal_path(self._runtime.directory, self._instance.actor)
        while is_partial(path):  # Its node has no room for what the next life needs.
            self._wait_for_room(OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path))
        # Who was to make it may have been killed before. One that is lost begins no life here.
        journal = Journal(path, create=self._instance.incarnation == 0 or not has_begun(path))
        journal.on_full = self._wait_for_room
        return journal

    @property
    def maker(self) -> Maker:
        """What the call that runs is known by where it calls others."""
        return self.repeats.maker

    def recorded(self, ask: Callable[[], Any]) -> Any:
        """Return what the system says to what runs, or has said."""
        return self._recorded(ask)

    # -- among others (context_switch.py)
    # -------------------------------------------------------------------

    def waits(self, *, waits: bool) -> None:
        """The call that runs is about to wait, or goes on: if the worker dies, is it to blame?"""
        cells = self._cells
        if waits:
            cells[RUNNING] |= WAITS
        else:
            cells[RUNNING] &= ~WAITS
            self.is_final()

    def rest_journal(self) -> None:
        """Let go of its descriptors."""
        self._cells = memoryview(b"")
        self._journal.rest()

    def open_journal(self) -> None:
        """Have them again, and forget what others have done meanwhile."""
        self._journal.open_again()
        self._cells = self._journal.cells
        self._known = self._dealings()

    def before_telling(self) -> None:
        """The call that runs is about to call another actor, which can't be taken back."""
        if self._elsewhere is not None:
            self._elsewhere.await_begun(self._running)

    def before_passing(self, kept: list[Any]) -> None:
        """Others are to have references: what they are of is to outlive this node."""
        if self._elsewhere is None:
            return
        references, results = self._references, self._runtime.session.results
        refs = [each for each in kept if isinstance(each, ObjectRef)]
        known = [ref for ref in refs if type(ref.key) is not int or ref.key in results]
        with self._runtime.lock:
            for ref in known:
                references.share(ref.key)
        if known:
            self._elsewhere.await_copies([ref.id for ref in known])

    def error(self, text: str, reason: str) -> errors.ReplayError:
        """Return why the actor does not come back."""
        text = f"{self._instance.described} {text}"
        return errors.ReplayError(text, actor_id=self._instance.actor.hex(), reason=reason)

    def _wait_for_room(self, error: OSError) -> None:
        """The disk is full: begin nothing before it has room, and say so to who asks."""
        if self._workplace.exiting is not None:
            raise error
        running = self._instance.running
        if not self._is_full:
            self._is_full = True
            self._workplace.tell_failure(self._instance.class_name, error)
        name, running.name = running.name, _NO_ROOM
        time.sleep(_LOOK_S)
        running.name = name

    def keep_failed(self) -> None:
        """Keep the journal for people: its actor ends, and its node forgets it."""
        with contextlib.suppress(OSError):
            os.replace(self._journal.path, f"{self._journal.path}.failed")

    # -- birth -------------------------------------------------------------------------------------

    def begin(self, cls: type, make: Callable[[], Any], start: ActorStart) -> None:
        """Give the instance its value: as it was, or in its first life as `make` makes it."""
        journal, instance = self._journal, self._instance
        found = self._read()
        if not found.seed and found.checkpoint is None:
            found.seed = int.from_bytes(os.urandom(8), "big") >> 1 | 1
            journal.append(
                journal_reader.BIRTH, packb((found.seed, start.class_id, start.arguments))
            )
        self._known = self._dealings()
        replay = Replay(self.error, found, journal, values=self._workplace.values)
        replay.chance = self.chance
        if instance.incarnation:
            if found.refusal:
                raise self.error(f"can't come back as it was: {found.refusal}", found.refusal)
            replay.look_for_poison(instance)
        if found.checkpoint is None:
            checkpoint.seed_streams(found.seed)
            said = deque(found.values)  # More follow where the last life has ended in __init__.
            self._recorded = lambda ask: said.popleft() if said else self._record(ask)
            instance.value = make()
        else:
            self.calls, last, replies, streams, state, _is_final = found.checkpoint
            begun = self._unfinished.begin_again(found.unfinished)
            instance.value = checkpoint.instance_of(cls, state)
            begun.clear()
            if streams:
                checkpoint.set_streams(streams)
            instance.last.update(last)
            replay.replies += map(tuple, replies)
        # A state that was not written has taken with it what came of the calls behind the last one.
        ended = self.calls if self._is_state else max(self.calls, self._cells[DONE])
        self.repeats.read(found.known, ended=ended)
        if instance.incarnation:
            self.cut_off = replay.cut_off(instance)
            self._recorded = replay.recorded
            self.calls = replay.run(self._workplace, instance, self.repeats)
            self._digests.extend(replay.digests)
            self._unsent = replay.replies
            for reply in self._unsent:
                self._answers.setdefault(reply[0], {})[reply[1]] = reply
        elif self._dealings() != self._known or self._state_bytes() <= _SMALL_BYTES:
            self._write_checkpoint()
        if self._is_state and self.refusal:
            raise errors.SerializationError(self.refusal)
        self._recorded = _answer if self._is_state else self._record
        self._cells[DONE] = self.calls

    def _state_bytes(self) -> int:
        encoded = self._encode()
        return 1 << 62 if encoded is None else encoded.nbytes

    # -- calls -------------------------------------------------------------------------------------

    def run(self, call: ActorCall, stretch: Stretch | None) -> None:
        """Run a call, in the journal first."""
        written = self.written
        if written and written[0] is call:
            written.popleft()
        else:
            written.clear()
            self._write(call)
        if self._answers and call is not self.cut_off:
            self._answers.pop(call.client, None)  # It has what it had asked for again.
        if type(call.method) is bytes:
            self._is_marked = True
        elif self._is_marked:
            self._is_marked = False
            self.repeats.rests()
        if call.returns != 1 or (self._is_marked and not self.repeats.enter_plainly(call)):
            self._run_together(call, stretch)
        else:
            self._cells[RUNNING] = self._running = self.calls + 1
            self._execute(self._instance, call, self._instance.running, stretch)
        if not written and not self._is_state:
            self._busy_s += _now() - self._began
            if self._busy_s > _REPLAY_S or self._nbytes > _CALLS_BYTES_MAX:
                self._write_checkpoint_if_cheap()

    def _run_together(self, call: ActorCall, stretch: Stretch | None) -> None:
        """Run a call of several returns, or one that may have come before: it is not to run twice.

        All its outcomes are in the journal before the first of them leaves.
        """
        repeats = self.repeats
        known = repeats.enter(call)
        if known is not True:
            replies = repeats.replies(call, known)
            self._unsent += replies
            self._does_not_run()
            self._let_go(replies)
            return
        self._cells[RUNNING] = self._running = self.calls + 1
        if call.returns < 0:
            self._finals += 1  # Its items have left one by one: it never runs again.
        repeats.begins()
        self._calls_together.execute(self._instance, call, self._instance.running, stretch)
        replies, self._together = self._together, []
        self._known += repeats.ran(call, replies, self._running)
        digest, self._digest = self._digest, 0
        if not replies:
            return  # It has ended its actor.
        self._unsent += replies
        self.calls = self._running
        if self._every and self.calls - self._checkpoint_calls >= self._every:
            self._withheld += replies
            if self._dealings() != self._known or not self._may_withhold():
                self._write_checkpoint()
        else:
            if self._dealings() != self._known:
                self._write_checkpoint()
            self._cells[DIGESTS + self.calls % DIGESTS_MAX] = digest
            self._cells[DONE] = self.calls
            self._let_go(replies)
        if self.calls != self._checkpoint_calls:
            self._digests.append(digest)

    def _gather(self, client: bytes, number: int, found: bytes, special: bool) -> None:
        self._together.append((client, number, found, special))
        self.repeats.replied(found)

    def _let_go(self, replies: list[Reply]) -> None:
        """The journal has what these say."""
        for reply in replies:
            if self._elsewhere is None:
                self._send(*reply)
            else:
                self._elsewhere.withhold(self.calls, reply)

    def make_outcome(self, value: Any, client: bytes, number: int) -> bytes:
        """Do as Values does, and note a checksum (of several outcomes, the last one's)."""
        if type(value) in ATOMS:  # As Values does.
            found = _dumps(value, 5)
            self._digest = crc32(found)
        else:
            found = self._make_outcome(value, client, number)
            self._digest = digest_of(value, found)
        return found

    def _replied(self, client: bytes, number: int, found: bytes, special: bool) -> None:
        """A call has ended: its reply leaves when the journal says so."""
        reply = (client, number, found, special)
        self._unsent.append(reply)
        if self._is_marked:
            repeats = self.repeats
            if found[0] in PLAIN and not repeats.early:
                repeats.known.keep_plain(found, self._running)
            else:
                self._known += repeats.ran_after_all(reply, self._running)
        # _dealings() spelled out.
        dealings = self._tasks.next_number + self._references.restored + self._reader.reads
        dealings += self._finals + (NUMPY_STREAMS in modules)
        self.calls = calls = self._running
        digest, self._digest = self._digest, 0
        self._digests.append(digest)
        if self._every and calls - self._checkpoint_calls >= self._every:
            self._withheld.append(reply)
            if dealings != self._known or not self._may_withhold():
                self._write_checkpoint()
            return
        if dealings != self._known:
            self._write_checkpoint()
        cells = self._cells
        cells[DIGESTS + calls % DIGESTS_MAX] = digest
        cells[DONE] = calls
        if self._elsewhere is not None:
            self._elsewhere.withhold(calls, reply)
            return
        outbound = self._outbound  # As its reply() does.
        if not outbound.unsent:
            outbound.since = _now()
        outbound.unsent.append(reply)

    def _may_withhold(self) -> bool:
        """Whether replies may wait for the state that is written behind the next call."""
        now = _now()
        method, items = self._instance.running.name, self._items
        took_s, self._began = now - self._began, now
        self._longest[method] = max(took_s, self._longest.get(method, 0.0) * _FADES)
        if not items or type(following := items[0]) is not ActorCall:
            return False
        label = f"{self._instance.class_name}.{name_of(following.method)}"
        is_quick = self._longest.get(label, 1.0) < _QUICK_S
        return is_quick and len(self._withheld) < _AHEAD_MAX

    def passed_over(self, call: ActorCall, *, cancelled: bool) -> None:
        """A call does not run: it was cancelled, or has come twice."""
        if self.written and self.written[0] is call:
            self.written.popleft()
        elif cancelled:
            self._write(call)
        else:
            if self._withheld:
                self._write_checkpoint()  # They had waited for what comes of this call.
            return
        self._does_not_run()

    def _does_not_run(self) -> None:
        """A call that has its place in the journal has ended without having begun."""
        self.calls += 1
        if not self._is_state:
            self._journal.append(journal_reader.CANCELLED, packb(self.calls))
            self._digests.append(0)
        if self._withheld:
            self._write_checkpoint()  # They had waited for what comes of this call.
        self._cells[DONE] = self.calls

    def _write(self, call: ActorCall) -> None:
        """Write a call, and those that are to follow it, in one record."""
        if len(self._unsent) > self._looks_at and not self._answers and self._has_sent_all():
            kept = _LOOK_BEHIND if self._outbound.answers.running else 0
            del self._unsent[: len(self._unsent) - kept]
            self._cells[SENT] = self.calls - kept
            self._looks_at = _LOOK_BEHIND + kept
        self._began = _now()
        if not self._is_state:
            rows = [(call.client, call.number, call.method, call.returns, call.arguments)]
            if call.arguments[0] == outcome.RECORD:
                self._keep_inputs(call.arguments)
            if self._items:
                self._write_ahead(rows)
            data = _pack((self.calls + 1, rows, self._digests.tobytes()))
            del self._digests[:]
            self._nbytes += len(data)
            self._journal.append(journal_reader.CALLS, data)
        # _dealings() spelled out.
        known = self._tasks.next_number + self._references.restored + self._reader.reads
        self._known = known + self._finals + (NUMPY_STREAMS in modules)

    def _has_sent_all(self) -> bool:
        waits = self._withheld or (self._elsewhere is not None and self._elsewhere.waiting)
        return not waits and self._workplace.has_sent_all

    def _write_ahead(self, rows: list[tuple[Any, ...]]) -> None:
        """Add the calls that wait to those that are to be written."""
        written, items = self.written, self._items
        for position in range(min(_AHEAD_MAX - 1, len(items))):
            each = items[position]  # Others only add to its end.
            if type(each) is not ActorCall:
                break
            written.append(each)
            rows.append((each.client, each.number, each.method, each.returns, each.arguments))
            if each.arguments[0] == outcome.RECORD:
                self._keep_inputs(each.arguments)

    def _keep_inputs(self, arguments: bytes) -> None:
        """Hold what lies in shared memory until the journal does not need it."""
        unknown = [each for each in stored_inputs(arguments) if each not in self._inputs]
        if unknown:
            self._name(unknown)
            self._inputs.update(self._workplace.values.bring(unknown))

    def answer_again(self, call: ActorCall) -> bool:
        """A caller asks for what a former life had told it, or was about to; False: none had."""
        answers = self._answers.get(call.client, {})
        numbers = [return_number(call.number, index) for index in range(max(1, call.returns))]
        replies = [answers[number] for number in numbers if number in answers]
        self._let_go([made_now(reply, self._make_outcome) for reply in replies])
        return bool(replies)

    # -- what happens in a call ----------------------------------------------------------------

    def _record(self, ask: Callable[[], Any]) -> Any:
        """Return what the system says to the call that runs."""
        value, number = ask(), self._cells[RUNNING]
        if number and number <= self.calls:
            return value  # It has ended, and something of zray asks.
        if number != self._told_call:
            self._told_call, self._told = number, 0
        self._told += 1
        if self._told > _TOLD_MAX and not self.refusal:
            self._finals += 1  # A loop that waits for a time, say: cheaper is the state behind it.
        else:
            self._journal.append(journal_reader.VALUE, packb((number, value)))
        return value

    def is_final(self) -> None:
        """The call that runs can't run again to the same end."""
        self._finals += 1

    def _dealings(self) -> int:
        """Return a number that is another one when a call has dealt with others meanwhile."""
        numbers = self._tasks.next_number + self._references.restored
        return numbers + self._reader.reads + self._finals + (NUMPY_STREAMS in modules)

    # -- checkpoints -------------------------------------------------------------------------------

    def _encode(self) -> blob.Encoded | None:
        try:
            return checkpoint.state_of(self._instance.value)
        except errors.SerializationError as error:
            if not self.refusal:
                paths = ", ".join(culprits(self._instance.value, "self")) or "self"
                self.refusal = f"its state can't be pickled: {error.__cause__}; at fault: {paths}"
                if not self._is_state:
                    who = f"{self._instance.described} keeps its whole journal, and"
                    text = f"{who} can't come back once a call has dealt with others"
                    print(f"{text}: {self.refusal}", file=sys.stderr)
            return None

    def _write_checkpoint_if_cheap(self) -> None:
        if not self.refusal and _now() - self._checkpoint_at > self._checkpoint_s * _SHARE:
            self._write_checkpoint()

    def _write_checkpoint(self) -> None:
        """Write the state, and what callers may not have got. Then let go what waited for it."""
        began = _now()
        encoded = self._encode()
        if encoded is None:
            # Without it what has just ended can't be had again.
            self._journal.append(journal_reader.REFUSAL, packb(self.refusal))
        else:
            known, is_large = self.repeats.known, encoded.nbytes > _SMALL_BYTES
            if is_large and self._journal.is_long and self._journal.begin_anew(encoded.nbytes):
                known.say_all()
            else:
                known.say()
            begin = self._write_unfinished(encoded) if encoded.refs else _END
            if self._elsewhere is not None:
                begin = min(begin, self._name([ref.id for ref in self.repeats.held()]))
            if self._runtime.session.outbox.calls:
                self._runtime.flush()  # The node is to know of all that the checkpoint names.
            streams = b"" if self._is_state else checkpoint.streams()
            fields = (self.calls, self._instance.last, self._unsent, streams)
            is_final = self._dealings() != self._known
            if is_large:
                parts = journal_reader.large_checkpoint(
                    fields, encoded.to_parts(), is_final=is_final
                )
                at = self._journal.append_parts(journal_reader.CHECKPOINT, parts)
            else:
                data = packb((*fields, blob.to_bytes(encoded), is_final))
                at = self._journal.append(journal_reader.CHECKPOINT, data)
            begin = min(begin, at)
            self._journal.start_at(known.begin_at(begin, self._journal.start))
            self._cells = self._journal.cells
            self._held = list(encoded.refs)
            self._runtime.garbage.extend(self._inputs.values())
            self._inputs.clear()
            self.written.clear()
            del self._digests[:]
            self._nbytes, self._busy_s = 0, 0.0
            self._checkpoint_calls = self.calls
            self._checkpoint_at = _now()
            self._checkpoint_s = self._checkpoint_at - began
        self._known = self._dealings()
        self._cells[DONE] = self.calls
        withheld, self._withheld = self._withheld, []
        self._let_go(withheld)

    def _write_unfinished(self, encoded: blob.Encoded) -> int:
        """Write how the results are made that the state awaits; returns where."""
        with self._runtime.lock:
            for ref in encoded.refs:
                self._references.share(ref.key)
        self._runtime.flush()  # Tasks that wait for company are batches then.
        rows = self._unfinished.rows(encoded.refs)
        begin = self._journal.append(journal_reader.UNFINISHED, packb(rows)) if rows else _END
        taken = [identity for row in rows for identity in row[-1]]
        return min(begin, self._name([ref.id for ref in encoded.refs] + taken))

    def _name(self, objects: list[ObjectId]) -> int:
        """Write what the next life needs, should this node be lost; returns where."""
        if self._elsewhere is None or not objects:
            return _END
        self._elsewhere.name(objects)
        return self._journal.append(journal_reader.HELD, packb(objects))
