"""Loads, saves and evicts the instances of a shard's keys.

An instance is pickled after each of its turns, so evicting an idle one loses nothing. One with
background work first gets a last turn, and stays in memory unless its class has __zray_stop__.

A timer from a start hook is not stored, because each activation sets it again. While such a timer
is pending, a row marks its key, and every new incarnation of the shard activates the marked keys.
"""

import inspect
import sys
import threading
from collections.abc import Callable
from functools import partial
from types import FunctionType
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.interrupts.reentrancy import calls_user_code
from zray.protocol import knobs
from zray.protocol.method_names import STOP_HOOK
from zray.serialization.blob import PLAIN
from zray.serialization.containers import CONTAINERS
from zray.serialization.inspect import culprits
from zray.serialization.instance_state import EncodedState, is_reloaded
from zray.serialization.routing_keys import unpack_key
from zray.serialization.start_hook import (
    START_HOOK,
    Transient,
    attributes_of,
    has_start_hook,
    has_stop_hook,
    run_start_hook,
)
from zray.stored_collections import StoredCollection

from ..method_warnings import warn_once
from ..methods.background_work import Work, describe, is_running, live_work, owned_by, shared_tasks
from ..methods.dispatcher import Dispatcher
from ..methods.stop_hook import ADVICE, Stop, Stopper, some_of
from ..recovery.recorded_clocks import monotonic as _now
from .database import GENERATORS, HOOK_TIMER, state_in, state_row
from .fibers import Fibers
from .items import Items
from .key_random import KeyRandom
from .run_queue import RunQueue
from .shard_store import ShardStore
from .timers import KeyTimer, KeyTimers
from .turn import NOTHING_STORED, REACTIVATE, STOP, Activation, ActiveKey, Turn

if TYPE_CHECKING:
    from .stored_refs import Ref

_ACTIVE_BYTES_MAX = knobs.rebuilds(32 << 20, tiny=6 << 10)
"""The memory for a shard's idle keys, as estimated from their stored states. The least recently
used key leaves, and its next call loads it from its row."""
_KEY_BYTES = 2 << 10
_RESOURCE_BYTES = 14 << 10
"""An object that the state leaves out has no known size, and may hold a descriptor."""
_UNPICKLED_RATIO = 10
"""Small objects take this many times the size of their pickles."""
_NO_TRANSIENTS = Transient()
_EVICTION_STEPS = knobs.tunes(4)
"""The keys that one activation tries to evict."""
_THREAD_POLL_S = knobs.tunes(0.1)
"""The interval at which a shard looks for finished threads, whose changes it then saves."""
_RETRY_S = 30.0
"""The pause after a failed __zray_stop__, and the time until a shard reports keys without one."""


class Activations:
    """The active keys of one incarnation, least recently used first."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        store: ShardStore,
        queue: RunQueue,
        fibers: Fibers,
        timers: KeyTimers,
        random: KeyRandom,
        items: Items,
        new_key: Callable[[bytes], ActiveKey],
        *,
        may_refuse: bool,
    ) -> None:
        self._dispatcher, self._store, self._queue = dispatcher, store, queue
        self._fibers, self._timers, self._random = fibers, timers, random
        self._items, self._new_key = items, new_key
        self._context, self._session = dispatcher.context, dispatcher.context.runtime.session
        self._hub, self.keys = fibers.hub, queue.keys
        self._nbytes = 0
        cls = store.instance_class
        self._has_end_hook = hasattr(cls, "__ray_shutdown__") or hasattr(cls, STOP_HOOK)
        self._has_resources = _has_reducer(cls) or self._has_end_hook
        """Whether any key has had objects that its state leaves out."""
        self._may_refuse = may_refuse
        """False for a class that an earlier release has stored, which no edit can repair."""
        self.newest_thread = threading.enumerate()[-1:]
        self._threads: dict[Work, Activation] = {}
        """The threads of keys, until the shard has seen their ends."""
        self._unsavable: set[tuple[str, type]] = set()
        """The undeclared attributes from __zray_start__ that have passed the check, with types."""

    def find(self, packed: bytes) -> ActiveKey:
        """Return the record of a key. Its instance is loaded only in a turn."""
        key = self.keys.get(packed)
        if key is not None:
            self.keys.move_to_end(packed)
            return key
        self.evict()
        key = self.keys[packed] = self._new_key(packed)
        return key

    def copy_of(self, packed: bytes) -> ActiveKey:
        """Return the record for one read-only call, which has a mailbox of its own."""
        key = self._new_key(packed)
        key.is_copy = True
        return key

    def _is_full(self) -> bool:
        return self._nbytes + _KEY_BYTES * len(self.keys) > _ACTIVE_BYTES_MAX

    def evict(self) -> None:
        for _ in range(min(_EVICTION_STEPS, len(self.keys) - 1)):
            if not self._is_full():
                return
            knobs.reached("_ACTIVE_BYTES_MAX")
            key = next(iter(self.keys.values()))
            if key.is_busy or self._must_stay(key):
                self.keys.move_to_end(key.packed)
            elif self.needs_last_turn(key):
                self._queue.add_own_turn(key, STOP, Stop(may_refuse=True, patience_s=0.0))
            else:
                activation = key.activation
                self.unload(key)
                if activation is not None:  # Its context refers to it, which is a cycle.
                    activation.variables = self._hub.variables
                del self.keys[key.packed]

    def _must_stay(self, key: ActiveKey) -> bool:
        """Return whether an idle key has a timer of its start hook, or work that may not end."""
        if key.hook_timers and any(each in self._session.timers for each in key.hook_timers):
            return True
        activation = key.activation
        if activation is None or not (activation.tasks or activation.threads):
            return False
        if has_stop_hook(key.value):
            return activation.refused_at is not None and _now() < activation.refused_at + _RETRY_S
        if not self.work_of(key):
            return False
        activation.refused_at = activation.refused_at or _now()
        if _now() > activation.refused_at + _RETRY_S:
            warn_once(
                f"the keys of {self._store.instance_class.__name__} stay in memory while they have"
                f" tasks, and their shard is above its limit. {ADVICE}"
            )
        return True

    def work_of(self, key: ActiveKey) -> list[Work]:
        """Return the tasks and threads that end with a key, but not those of its running call."""
        if (activation := key.activation) is None:
            return []
        running = key.turn if key.turn is not None and key.turn.end is None else None
        tasks = [
            task
            for task, each in (activation.tasks or {}).items()
            if not (task.done() or (running and each.call is running))
        ]
        shared = shared_tasks(tasks, self._store.instance_class, key.value)
        threads = filter(is_running, activation.threads)
        return [*(each for each in tasks if each not in shared), *threads]

    def needs_last_turn(self, key: ActiveKey) -> bool:
        """Return whether a key has a hook to run, or has had work whose changes may be unsaved."""
        activation = key.activation
        had_work = activation is not None and (activation.tasks is not None or activation.threads)
        return key.transient is not None and bool(had_work or self._has_end_hook)

    def exists(self, key: ActiveKey) -> bool:
        return key.state is not None or self._store.read(key.slot) is not None

    def reactivate_all(self) -> None:
        for _slot, packed in [*self._store.scan(HOOK_TIMER)]:
            self._timers.request(packed, REACTIVATE, packed)

    # -- In a turn -------------------------------------------------------------------------------

    @calls_user_code
    def activate(self, turn: Turn) -> Any:
        """Return the instance of a turn's key, which is loaded or created if necessary."""
        key, store = turn.key, self._store
        if key.transient is not None:
            return key.value
        if (row := store.read(key.slot)) is None:
            key.value = self._construct(store.instance_class, unpack_key(key.packed))
        else:
            timers, turn.may_park = self._timers, False
            self._set_state(key, state := state_in(key.packed, row))
            first = self._session.tasks.next_number
            with store.refs.loading(key.slot, lambda each: timers.reference(key, each).ref) as refs:
                store.loaded_numbers += min(len(refs), self._session.tasks.next_number - first)
                key.value, key.stored = self._items.decode(key, state), {**refs} or NOTHING_STORED
            turn.may_park = True
        if key.is_copy:  # The start hook would open its connections for each call.
            key.transient = _NO_TRANSIENTS
            self.on_loaded(turn)
            return key.value
        turn.is_journaled, first = False, self._session.tasks.next_number
        try:
            key.transient = self._start(turn)
        finally:
            turn.is_journaled, live = True, self._session.timers
            numbers = range(first, self._session.tasks.next_number)
            if numbers:
                key.hook_timers += tuple(
                    n for n in numbers if (each := live.get(n)) and each.owner is key.info
                )
        if not (key.transient.substitutes or key.transient.replaced):
            key.transient = _NO_TRANSIENTS
        self._has_resources |= _has_transient_objects(key.value, key.transient)
        if row is not None:  # After the hook, whose seed would start the sequence again.
            self._random.load(turn)
        self.on_loaded(turn)
        return key.value

    @calls_user_code
    def _start(self, turn: Turn) -> Transient:
        """Run __zray_start__, and refuse a class whose keys would lose what it has created."""
        key = turn.key
        transient = run_start_hook(key.value, self._fibers.drive)
        if self._may_refuse and has_start_hook(key.value):
            transient.may_refuse = True
            self.note_threads(turn)
            try:
                self._check_started(key, transient)
            except errors.ZrayError:
                key.transient = transient
                self.shut_down(key, self._fibers.drive)  # Each further call starts more work.
                raise
        return transient

    def _check_started(self, key: ActiveKey, transient: Transient) -> None:
        value = key.value
        if not has_stop_hook(value) and (names := some_of(map(describe, self.work_of(key)))):
            raise errors.UserError(
                f"{self._store.label(key.packed)} has started its {names} in {START_HOOK}, so it"
                f" could never leave memory, because its class has no {STOP_HOOK}. {ADVICE}"
            )
        created = {(name, type(getattr(value, name))) for name in transient.undeclared}
        if not created <= self._unsavable:
            self._store.codec.refuse_undeclared(value, transient)
            self._unsavable |= {each for each in created if not issubclass(each[1], CONTAINERS)}

    def note_threads(self, turn: Turn) -> None:
        """Find the threads of a turn's key, if any thread has started since the turn's start."""
        if (newest := threading.enumerate()[-1:]) != turn.newest_thread:
            self.newest_thread = turn.newest_thread = newest
            turn.activation.threads = (*owned_by(turn.key.value, live_work(()), is_shared=False),)
            self._threads |= dict.fromkeys(turn.activation.threads, turn.activation)
            self._hub.at(_now() + _THREAD_POLL_S, self._watch_threads)

    def _watch_threads(self) -> None:
        for thread in [each for each in self._threads if not is_running(each)]:
            self._fibers.scheduler.on_task_done(self._threads.pop(thread))
        if self._threads:
            self._hub.at(_now() + _THREAD_POLL_S, self._watch_threads)

    @calls_user_code
    def stop(self, turn: Turn, stop: Stop) -> bool:
        """Stop the background work of a turn's key. Return False if that work must go on."""
        key, label = turn.key, self._store.label(turn.key.packed)
        if key.transient is None:
            return True
        retry = partial(self._hub.soon, partial(self._restart, key, turn.activation))
        stopper = Stopper(self._context, label, key.value, partial(self.work_of, key), retry)
        turn.is_journaled = False  # No repeat of the turn would make the same calls.
        try:
            is_stopped: bool = self._fibers.drive(stopper.stop(stop))
        finally:
            turn.is_journaled = True
        if not is_stopped and stopper.has_stopped_work:
            turn.activation.refused_at = _now()
            if not stop.patience_s:  # No caller learns why an eviction has failed.
                print(f"zray: {stop.refusal}. The key stays in memory", file=sys.stderr)
        return is_stopped

    def _restart(self, key: ActiveKey, activation: Activation) -> None:
        if key.activation is activation:
            self._queue.add_own_turn(key, STOP, Stop(may_refuse=True, patience_s=0.0))
            if key.hook_timers:
                self._timers.request(key.packed, REACTIVATE, key.packed)

    def reactivate(self, turn: Turn) -> None:
        """Activate a marked key, unless it has ended since the request."""
        if self._store.read(HOOK_TIMER + turn.key.slot) is not None and self.exists(turn.key):
            self.activate(turn)
        self.record_hook_timers(turn)

    def record_hook_timers(self, turn: Turn) -> None:
        """Mark a turn's key if a timer from its start hook is pending, or else unmark it."""
        key, live = turn.key, self._session.timers
        ticks = [each.number for each in turn.members if each.client == self._session.process]
        key.hook_timers = tuple(
            number
            for number in key.hook_timers
            if (timer := live.get(number)) and (timer.period_s or timer.tick not in ticks)
        )
        row, mark = HOOK_TIMER + key.slot, key.packed if key.hook_timers else None
        if self._store.read(row) != mark:
            self._store.put(row, mark)

    def on_loaded(self, turn: Turn) -> None:
        """Prepare a turn whose key is in memory, just before its method runs."""
        if turn.attempts is not None:
            self._random.repeat(turn, is_loaded=True)
        if turn.call.items is not None:
            turn.call.items.note_state(partial(self.encode, turn.key))

    @calls_user_code
    def _construct(self, cls: Any, key: Any) -> Any:
        if self._hub.loop is None or not inspect.iscoroutinefunction(cls.__init__):
            return cls(key)
        value = cls.__new__(cls)
        self._fibers.drive(value.__init__(key))
        return value

    def encode(self, key: ActiveKey) -> EncodedState:
        try:
            return self._items.encode(key)
        except errors.SerializationError as error:
            transient = key.transient.substitutes if key.transient else ()
            paths = [
                path
                for name, each in attributes_of(key.value).items()
                # The search would load all items of a stored collection.
                if name not in transient and not isinstance(each, StoredCollection)
                for path in culprits(each, f"self.{name}")
            ]
            raise errors.SerializationError(
                f"{self._store.label(key.packed)} keeps its earlier state, because the new one"
                f" can't be pickled: {error}; at fault: {', '.join(paths) or 'self'}. Create such"
                " an attribute in __zray_start__, and list it in __zray_transient__"
            ) from error

    def is_midway(self, key: ActiveKey) -> bool:
        """Return whether a key has work that may yet remove an unpicklable value from its state."""
        if not self.work_of(key):
            return False
        try:
            self.encode(key)
        except errors.SerializationError:
            return True
        return False

    def save(self, turn: Turn, encoded: EncodedState, *, has_ended_timer: bool) -> None:
        """Write the rows of a key's state. Its timers have been committed."""
        key, store, state = turn.key, self._store, b"".join(encoded.parts)
        if key.items is not None:
            key.items.save()
        if encoded.kinds and not self._has_resources:
            self._has_resources = any(map(_has_reducer, encoded.kinds))
        if not turn.was_active and key.state and key.state != state and key.items is None:
            key.state = state if is_reloaded(state, key.state) else key.state
        if encoded.refs or key.stored:
            if not has_ended_timer and self._is_unchanged(key, state, encoded):
                return
            self._save_references(key, encoded)
        if state != key.state:
            if key.state is None:
                store.anchor.key_count = (store.anchor.key_count or 0) + 1
            store.put(key.slot, state_row(key.packed, state))
            self._set_state(key, state)
            if self._is_full():
                self.evict()

    def _is_unchanged(self, key: ActiveKey, state: bytes, encoded: EncodedState) -> bool:
        """Compare a state with its row, although its load may have given its objects new ids."""
        if key.state is None or len(state) != len(key.state):
            return False
        names = {
            (each.ref if isinstance(each, KeyTimer) else each).id: name
            for name, each in key.stored.items()
        }
        return self._store.refs.with_stored_ids(state, encoded.refs, names) == key.state

    def _save_references(self, key: ActiveKey, encoded: EncodedState) -> None:
        earlier, stored = key.stored, dict[bytes, "Ref | bytes"]()
        key.stored = held = dict[bytes, "Ref | KeyTimer"]()
        for ref in filter(self._store.refs.needs, encoded.refs):
            timer = self._session.timers.get(ref.key) or earlier.get(ref.id)
            held[ref.id] = stored[ref.id] = ref
            if isinstance(timer, KeyTimer) and timer.key == key.packed:
                held[ref.id] = timer
                if timer.result is not None:
                    stored[ref.id] = timer.result
                elif timer.number in self._session.timers:
                    stored[ref.id] = timer.id
        if stored or earlier:
            self._store.refs.store(key.slot, stored)

    def _set_state(self, key: ActiveKey, state: bytes | None) -> None:
        if 0 < (nbytes := len(state or b"")) < _RESOURCE_BYTES:
            is_small = nbytes * _UNPICKLED_RATIO < _RESOURCE_BYTES and not self._has_resources
            nbytes = nbytes * _UNPICKLED_RATIO if is_small else _RESOURCE_BYTES
        self._nbytes += nbytes - key.nbytes
        key.state, key.nbytes = state, nbytes

    def delete(self, key: ActiveKey) -> None:
        self._store.subscriptions.delete_all(key.packed)
        self._items.delete_all(key)
        if self.exists(key):
            self._store.anchor.key_count = (self._store.anchor.key_count or 0) - 1
            self._store.put(key.slot, None)
            self._store.refs.store(key.slot, {})
            if self._store.read(GENERATORS + key.slot) is not None:
                self._store.put(GENERATORS + key.slot, None)
            self._timers.delete_all(key)

    @calls_user_code
    def shut_down(self, key: ActiveKey, wait: Any) -> None:
        """Call the __ray_shutdown__ of an instance. `wait` runs a coroutine."""
        hook = None if key.transient is None else getattr(key.value, "__ray_shutdown__", None)
        key.transient = None
        try:
            if hook is not None and inspect.isawaitable(result := hook()):
                wait(result)
        except BaseException as error:
            self._context.report_failure(f"{self._store.label(key.packed)}.__ray_shutdown__", error)

    def unload(self, key: ActiveKey) -> None:
        for number in key.hook_timers:
            if (timer := self._session.timers.get(number)) is not None:
                self._context.runtime.call_timers.cancel(timer)
                if timer.tick:  # A tick in the mailbox would activate the key again.
                    self._dispatcher.cancel(self._session.process, timer.tick, False)
        if key.activation is not None:
            key.activation.cancel_tasks(self._store.instance_class, key.value)
            key.activation = None
        self._set_state(key, None)
        key.value, key.transient, key.stored, key.hook_timers = None, None, NOTHING_STORED, ()
        if key.items is not None:
            key.items.close()
            key.items = None
        if key.timers:
            self._timers.unload(key, self.keys.get(key.packed) if key.is_copy else None)


def _has_transient_objects(value: Any, transient: Transient) -> bool:
    for name in (*transient.substitutes, *transient.replaced):
        each = getattr(value, name, None)  # None may become a client later.
        if each is None or type(each) not in PLAIN or sys.getsizeof(each) > _KEY_BYTES:
            return True
    return False


def _has_reducer(cls: type) -> bool:
    """Return whether Python code decides what the pickle of an instance leaves out."""
    if issubclass(cls, StoredCollection):
        return False
    names = ("__getstate__", "__reduce__", "__reduce_ex__")
    return any(type(getattr(cls, name, None)) is FunctionType for name in names)
