"""Journals a call's put(), get(), wait() and actor calls, so that no checkpoint has to follow it.

A replay does not repeat them. It returns what they returned before:

    put     the id of the object, which is alive if the actor still refers to it
    get     the outcome of each object, or a mark if it is in the store and pinned there
    wait    the positions of the ready references
    observe the members that a group or topic has chosen for a call
    call    the id of the result, and a mark of the actor and the position of the call. An
            unanswered call to a journaled actor is sent again, with its old idempotency key
            (sent_calls.py).
    timer   its id and its due time (timer_table.py)

Results are looked up by a label and not by their order, because code that runs once per process,
such as the filling of a cache, may interact in a replay and not in the original run. An
interaction without a record is executed. One that raises is not journaled, and forces a
checkpoint.

An interrupted call that has already called a journaled actor runs again with the values that it got
the first time, so that it repeats the same calls with the same arguments.
"""

import contextlib
import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Generator, Sequence
from functools import partial
from threading import get_ident
from typing import Any
from zlib import crc32

from zray.client.arguments import Arguments
from zray.errors import SerializationError
from zray.journal import journal_reader
from zray.journal.journal_reader import JournaledCall
from zray.protocol import outcome
from zray.protocol.ids import OBJECT_ID_BYTES, ObjectId
from zray.protocol.method_names import MethodField, name_of
from zray.protocol.packing import packb
from zray.refs import ObjectRef, restore
from zray.serialization import blob
from zray.serialization.content_hash import ContentHasher
from zray.session.reference_counter import RefKey
from zray.session.routes import ActorRoute

from ... import current_task
from ...execution_context import ExecutionContext
from ..attempt_log import AttemptLog
from ..call_log import CallLog
from ..object_archive import Ref
from ..outgoing_calls import OutgoingCalls
from ..steps import Steps, refuse_thread
from ..timer_table import TIMER_LABEL, TimerTable
from .determinants import DeterminantLog

_GET, _WAIT = "get", "wait"
_IN_STORE = outcome.REMOTE_OUTCOME


class InteractionLog:
    """The Recorder (zray/client/hooks.py) of one actor.

    Args:
        is_actor_thread: returns whether the caller is the thread that runs the actor's calls.
        after_wait: RngState.on_call_or_wait() of a shared actor.
    """

    def __init__(
        self,
        context: ExecutionContext,
        log: CallLog,
        determinants: DeterminantLog,
        outgoing: OutgoingCalls,
        timers: TimerTable,
        *,
        is_actor_thread: Callable[[], bool],
        new_steps: Callable[[], Steps],
        after_wait: Callable[[], None],
    ) -> None:
        self._runtime, self._values = context.runtime, context.values
        self._log, self._pins, self._tracker = log, log.pins, log.interactions
        self._determinants, self._outgoing, self._archive = determinants, outgoing, log.archive
        self._is_actor_thread, self._after_wait = is_actor_thread, after_wait
        self._timers, self._new_steps = timers, new_steps
        self.is_paused = False
        """Nothing is journaled, for example while an interaction is in progress."""
        self.answered: set[ObjectId] = set()
        """During a replay: the outgoing calls that must not be sent again."""
        self._earlier: defaultdict[str, deque[Any]] = defaultdict(deque)
        self._outcomes: dict[ObjectId, bytes] = {}
        """The results of the running call's interactions in an earlier incarnation."""
        self._earlier_ids: dict[RefKey, ObjectId] = {}
        """The ids that its outgoing calls had then."""

    def load(self, call: JournaledCall | None) -> None:
        """Serve the next call from an earlier attempt of it."""
        is_recorded = self._log.is_replayed and not self._pins.is_replaying
        self._determinants.load(call.values if call else (), record=is_recorded)
        self._earlier.clear()
        self._outcomes = {}
        if not self._pins.is_replaying:
            self._earlier_ids = {}
        for label, result in call.interactions if call else ():
            if label == _GET:
                self._outcomes.update(result)
            else:
                self._earlier[label].append(result)

    def forget_earlier(self) -> None:
        """Serve no more calls from an earlier attempt, because their arguments may differ now."""
        self._earlier.clear()

    def pin_earlier(self, call: JournaledCall) -> None:
        """Pin the objects that an earlier attempt has read."""
        self._pins.pin_arguments(call.arguments)
        self._pins.pin_nested(call.arguments)
        for label, result in call.interactions:
            if label == _GET:
                self._pins.pin(each for each, stored in result.items() if stored == _IN_STORE)

    # -- The Recorder protocol -------------------------------------------------------------------

    def is_recording(self) -> bool:
        return self._log.is_replayed and self.is_in_call() and current_task.step() is None

    def is_in_call(self) -> bool:
        is_running = self._pins.is_replaying or self._log.commits.is_in_call
        return is_running and not self.is_paused and self._is_actor_thread()

    def attempt(self) -> AttemptLog | None:
        is_in_call = self._log.commits.is_in_call and not current_task.is_background()
        return self._outgoing.attempts if is_in_call else None

    def before_output(self) -> None:
        if self._log.commits.is_in_call and self._is_actor_thread():
            self._outgoing.attempts.before_output()

    def before_task(self) -> None:
        if self._log.commits.is_in_call and self._is_actor_thread():
            attempts = self._outgoing.attempts
            attempts.before_output()
            if attempts.add_task():
                attempts.write_unlogged()  # A warning is not worth a wait for the replica.

    def step_runner(self) -> Callable[[Callable[[], Any]], Any] | None:
        if current_task.is_background() or not self._outgoing.is_journaled:
            return None
        if not self._is_actor_thread():
            refuse_thread()
        attempts = self._outgoing.attempts
        is_in_init = self.is_in_actor() and not attempts.call.number
        if not (self.is_in_call() or is_in_init):
            return None
        attempts.run_step = attempts.run_step or self._new_steps().run
        return attempts.run_step

    def hold_call(self, _route: ActorRoute, /) -> None:
        self.before_output()
        if (step := current_task.step()) is not None:
            step.calls.append(self._runtime.session.tasks.next_number)

    def track(self, ref: Ref) -> None:
        if (nested := self._archive.nested.get(get_ident())) is not None:
            nested.append(ref)
        elif self._is_actor_thread() and (self._pins.is_replaying or self._log.commits.is_in_call):
            self._pins.created.append(weakref.ref(ref))
            self._tracker.baseline += self._log.is_replayed

    def put(self, site: str, store: Callable[[], Ref], value: Any) -> Ref:
        label = f"put in {site}"
        if self._pins.is_replaying and self._earlier[label]:
            self._run_reducers(value)
            return restore(self._earlier[label].popleft())
        ref: Ref = self._inside(store, is_pickling=True)
        self._pins.created.append(weakref.ref(ref))
        self._record(label, ref.id)
        return ref

    def get(self, refs: Sequence[Ref], read: Callable[[], list[Any]], *, writable: bool) -> Any:
        return self._inside(lambda: self._get(refs, read, writable=writable))

    def _get(self, refs: Sequence[Ref], read: Callable[[], list[Any]], *, writable: bool) -> Any:
        earlier = [*map(self._earlier_outcome, refs)] if self._outcomes else [None]
        outcomes: dict[ObjectId, bytes] = {}
        if None in earlier:
            values, results = read(), self._runtime.results
            stored = [ref for ref in refs if results[ref.key][0] not in outcome.VALUES]
            self._pins.share(stored)
            outcomes = {ref.id: results[ref.key] for ref in refs}
            outcomes.update((ref.id, _IN_STORE) for ref in stored)
            self._pins.pin(ref.id for ref in stored)
        else:
            values = []
            for ref, (object_id, result) in zip(refs, filter(None, earlier), strict=True):
                values.append(self._values.fetch(object_id, result, writable))
                if result == _IN_STORE and object_id != ref.id and not self._pins.is_replaying:
                    self._tracker.mark_unreplayable()  # The reference names another object now.
                outcomes[ref.id] = result
        self._record(_GET, outcomes)
        self._after_wait()
        return values

    def _earlier_outcome(self, ref: Ref) -> tuple[ObjectId, bytes] | None:
        for object_id in (ref.id, self._earlier_ids.get(ref.key, b"")):
            if object_id in self._outcomes:
                return object_id, self._outcomes[object_id]
        return None

    def wait(self, refs: list[Ref], split: Callable[[], tuple[list[Ref], list[Ref]]]) -> Any:
        if self._earlier[_WAIT]:
            positions = self._earlier[_WAIT].popleft()
        else:
            ready = set(map(id, self._inside(split)[0]))
            positions = [position for position, ref in enumerate(refs) if id(ref) in ready]
        self._record(_WAIT, positions)
        self._after_wait()
        chosen = set(positions)
        others = [ref for position, ref in enumerate(refs) if position not in chosen]
        return [refs[position] for position in positions], others

    def observe(self, label: str, read: Callable[[], Any]) -> Any:
        attempts = self._outgoing.attempts
        if (step := current_task.step()) is not None:
            return attempts.read(f"{label} in step {step.position}", read)
        if not self._log.is_replayed:
            return attempts.read(label, read)
        if self._earlier[label]:
            result = self._earlier[label].popleft()
            attempts.read(label, lambda: result)
        else:
            result = attempts.read(label, lambda: self._inside(read))
        self._record(label, result)
        self._after_wait()
        return result

    def call(
        self,
        route: ActorRoute,
        method: MethodField,
        submit: Callable[[], int],
        values: tuple[tuple[Any, ...], dict[str, Any]],
        *,
        is_message: bool = False,
    ) -> Ref:
        if self._outgoing.call_form is not None:
            method, _leading = self._outgoing.call_form(method)
        label = f"call of {name_of(method)}"
        earlier, earlier_id = self._earlier[label], None
        if self._pins.is_replaying and earlier:
            earlier_id = earlier.popleft()[:OBJECT_ID_BYTES]
            if is_message and route.is_journaled:  # Other messages get no fingerprint.
                self._repeat_fingerprint(*values)
        if earlier_id is None:
            number = self._inside(submit, is_pickling=True)
        elif route.is_journaled and earlier_id not in self.answered:
            number = self._inside(partial(self._outgoing.resubmit, earlier_id, submit))
        else:
            if route.is_journaled:
                self._outgoing.skip(submit)
            if not is_message:  # A topic pickles its message itself, and so does a group.
                if _encoded_in(*values) is None:
                    self._run_reducers(values)
                self._repeat_fingerprint(*values)
            return restore(earlier_id)
        ref: Ref = ObjectRef(self._runtime, number)
        position = self._outgoing.last_position if route.is_journaled else 0
        mark = crc32(position.to_bytes(8), crc32(route.identity)).to_bytes(4)
        if earlier and not self._pins.is_replaying:
            earlier_id = _take_marked(earlier, mark)
        if earlier_id is not None:
            self._earlier_ids[number] = earlier_id
        self._pins.created.append(weakref.ref(ref))
        self._record(label, ref.id + mark)
        return ref

    def is_in_actor(self) -> bool:
        return self._timers.is_in_actor()

    def set_timer(self, payload: Any, delay_s: float, period_s: float | None) -> Ref:
        if not self.is_recording():
            ref, _result = self._timers.add(payload, delay_s, period_s)
            return ref
        is_repeated = self._pins.is_replaying and self._earlier[TIMER_LABEL]
        earlier = self._earlier[TIMER_LABEL].popleft() if is_repeated else None
        added: tuple[Ref, Any] = self._inside(
            lambda: self._timers.add(payload, delay_s, period_s, earlier)
        )
        ref, result = added
        self._pins.created.append(weakref.ref(ref))
        self._record(TIMER_LABEL, result)
        return ref

    # -- Helpers ---------------------------------------------------------------------------------

    @contextlib.contextmanager
    def paused(self) -> Generator[None]:
        self.is_paused = self._determinants.is_paused = True
        try:
            yield
        finally:
            self.is_paused = self._determinants.is_paused = False

    def _inside(self, interact: Callable[[], Any], *, is_pickling: bool = False) -> Any:
        self._determinants.is_pickling = is_pickling
        self.is_paused = self._determinants.is_paused = True  # Inlines paused().
        self._tracker.suspend()
        try:
            return interact()
        except BaseException:
            self._tracker.mark_unreplayable()
            raise
        finally:
            self._tracker.resume()
            self.is_paused = self._determinants.is_paused = self._determinants.is_pickling = False

    def _run_reducers(self, value: Any) -> None:
        """Pickle a value that a replay does not send, because a reducer may change the state."""
        # The first run has sent the value, so it need not be picklable any more.
        with contextlib.suppress(SerializationError):
            self._inside(partial(blob.encode, value))

    def _repeat_fingerprint(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Hash the arguments of a call as its first run has done, which runs reducers too."""
        encoded, hasher = _encoded_in(args, kwargs), ContentHasher(lambda _handle: None)
        self._inside(partial(hasher.hash, (args, kwargs) if encoded is None else encoded.plain))

    def _record(self, label: str, result: Any) -> None:
        if not self._pins.is_replaying:
            log = self._log
            data = packb((log.commits.running, label, result))
            log.nbytes += len(data)
            log.journal.append(journal_reader.INTERACTION, data)


def _encoded_in(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Arguments | None:
    first = next(iter(args or kwargs.values()), None)
    return first if isinstance(first, Arguments) else None


def _take_marked(records: deque[bytes], mark: bytes) -> ObjectId | None:
    """Remove the first record of a call with this mark, and return the id of its result."""
    for record in records:
        if record[OBJECT_ID_BYTES:] in (mark, b""):  # Checkpoint format 2 has no marks.
            records.remove(record)
            return record[:OBJECT_ID_BYTES]
    return None
