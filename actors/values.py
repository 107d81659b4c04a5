"""Loads the arguments of a worker's calls and encodes their results.

An argument in the object store needs a reference at the node, which costs a round trip. The worker
therefore asks for all objects of a call at once, and for those of the next calls along with them.
It pins an object that a second call takes, such as a policy's weights, until it is idle. Each call
still gets a private copy-on-write view, so no call sees the writes of an earlier one.
"""

from __future__ import annotations

import os
import pickle
import time
from collections.abc import Callable, Iterable
from threading import get_ident
from typing import Any

from zray import errors
from zray.client.core_worker import Runtime
from zray.protocol import legacy_arguments, messages, outcome
from zray.protocol.arguments import ArgumentRecord, StoredValues, stored_inputs, unpack_record
from zray.protocol.ids import node_of, object_id, task_number_of
from zray.protocol.limits import INLINE_BYTES_MAX
from zray.protocol.packing import packb, unpackb
from zray.protocol.purposes import Purpose
from zray.serialization import arrays, blob
from zray.serialization.blob import PLAIN
from zray.serialization.exceptions import encode_exception
from zray.session.reference_counter import Key

from .work_queue import TaskRange

_loads = pickle.loads
_dumps = pickle.dumps
_PICKLE, _STORED = outcome.PICKLE, outcome.STORED
_IN_MEMORY = (outcome.STORED, outcome.ELSEWHERE)
_AHEAD_BYTES_MAX = 4 << 20
_SEEN_MAX = 4096
_REFS_KEPT_MAX = 16
"""A call with more refs inside of its arguments is one that gathers: the next one has others."""
_LOCKED = (
    "Arguments may be written to, but for arrays that were read-only when they were sent"
    " (array.flags.writeable is False): copy the array here, or give the task or actor"
    " writable=True."
)


def _unreadable(data: bytes, error: Exception) -> errors.ZrayError:
    from zray.serialization.unreadable import unreadable

    return unreadable(data, error, "args")


def _args_and_kwargs(call: list[Any], writable: bool) -> tuple[tuple[Any, ...], dict[str, Any]]:
    if len(call) > 2:
        call = legacy_arguments.with_arrays(call, arrays.array, writable=writable)
    args, kwargs = call
    return tuple(args), kwargs


class Values:
    """The values of one worker."""

    def __init__(self, runtime: Runtime) -> None:
        self.runtime = runtime
        self.raised: Callable[[BaseException, str], None] = lambda _error, _where: None
        """Told of what user code has raised, and where."""
        self.before_fetch: Callable[[], None] = lambda: None
        """Called where arguments are waited for that are on another node."""
        self.next_calls: Callable[[], Iterable[bytes]] = tuple
        """Returns the arguments of the calls that are to run next, as far as they are here."""
        self.ahead: dict[bytes, Key] = {}
        """Objects of those that are held before they run: a reference each."""
        self.work: TaskRange | None = None
        """What runs, in a worker that has tasks."""
        self.waited_s = 0.0
        """For arguments from other nodes, since somebody set it to zero."""
        self.keeper = 0
        """The thread that calls look_through() now and then: what others use is not kept."""
        self.wake_keeper: Callable[[], None] | None = None
        """Unless this has it do so, where it may wait for work."""
        self._seen: dict[bytes, None] = {}
        """Objects that calls have had as arguments of late: which comes again is kept."""
        self.kept: dict[bytes, bool] = {}
        """Objects held from one call to the next; whether one was used since look_through()."""
        self.has_more = False
        """One more is kept since then. It may have taken another's place, as new weights do."""

    def load_arguments(
        self, data: bytes, writable: bool = False
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return (args, kwargs). Raises the error of an argument that could not be had."""
        if data[0] == _PICKLE and not writable:
            try:
                call = _loads(data)
            except Exception as error:
                raise _unreadable(data, error) from error
            return (call, {}) if type(call) is tuple else _args_and_kwargs(call, writable)
        record = unpack_record(data)
        call = self._load_values(record, writable)
        args, kwargs = (call, {}) if type(call) is tuple else _args_and_kwargs(call, writable)
        entries = record.entries
        if not entries:
            return args, kwargs
        positional = list(args)
        brought = self._bring_missing(record) if len(entries) > 1 else None
        try:
            for position, (identity, found) in entries.items():
                target: Any = kwargs if type(position) is str else positional
                if not isinstance(found, bytes):
                    target[position] = self._load_stored(StoredValues(*found), writable)
                elif identity is None or found[0] in outcome.VALUES:
                    target[position] = blob.decode(found, writable=writable)
                else:
                    target[position] = self.fetch(identity, found, writable)
        finally:
            if brought:
                self.runtime.garbage.extend(brought)
        return tuple(positional), kwargs

    def load_items(self, data: bytes) -> tuple[Any, ...]:
        """Return the immutable items of a map batch."""
        record = unpack_record(data)
        items = self._load_values(record, False)
        for position, (identity, found) in record.entries.items():  # Only in release 0.1.
            items[position] = self.fetch(identity or b"", found)
        return tuple(items)

    def _load_values(self, record: ArgumentRecord, writable: bool) -> Any:
        values = record.values
        if not isinstance(values, bytes):
            call = self._load_stored(values, writable)
        elif values[0] == _PICKLE and not writable:
            try:
                call = _loads(values)
            except Exception as error:
                raise _unreadable(values, error) from error
        else:
            call = blob.decode(values, writable=writable)
        if record.nested:
            self._accept_nested(record.nested)
        return call

    def _load_stored(self, stored: StoredValues, writable: bool) -> Any:
        part = stored if stored.nbytes else None
        return self.fetch(stored.object_id, stored.outcome, writable, part)

    def _accept_nested(self, nested: dict[bytes, bytes | None]) -> None:
        """Keep the values that came with nested references, and pin references that repeat."""
        runtime = self.runtime
        references = runtime.session.references
        may_pin = len(nested) <= _REFS_KEPT_MAX and get_ident() == self.keeper
        with runtime.lock:
            for identity, found in nested.items():
                key = references.key_of(identity)
                if not references.is_shared(key):
                    continue
                if found is not None:
                    references.came_along(key, found)
                if may_pin and (identity in self.kept or self._came_before(identity)):
                    if identity not in self.kept:
                        references.add(key)
                        self.has_more = True
                    self.kept[identity] = True

    def _bring_missing(self, record: ArgumentRecord) -> list[Key]:
        stored, pinned = record.stored(), self.kept if get_ident() == self.keeper else {}
        return [] if stored.keys() <= pinned.keys() else list(self.bring(stored).values())

    def fetch(
        self,
        identity: bytes,
        found: bytes,
        writable: bool = False,
        part: StoredValues | None = None,
    ) -> Any:
        """Return the value of an object, or of a part of it if it is a slab."""
        runtime = self.runtime
        if found[0] not in _IN_MEMORY:
            return runtime.objects.value(identity, found, writable=writable)
        references = runtime.session.references
        key = references.key_of(identity)
        known = runtime.results.get(key)
        if identity in self.kept and get_ident() == self.keeper and known and known[0] == _STORED:
            # Nobody else gives up that hold: neither a reference nor a lock is needed.
            self.kept[identity] = True
            if part is None:
                return runtime.objects.value_again(key, known, writable)
            return self._read(key, known, writable, part)
        with runtime.lock:
            known = runtime.results.get(key) if references.is_shared(key) else None
            if known is not None:
                references.add(key)
            if identity in self.kept:
                self.kept[identity] = True
        if self.ahead and (ahead := self.ahead.pop(identity, None)) is not None:
            runtime.garbage.append(ahead)
        if known is None:
            known = self._hold(key, identity)
        try:
            if known[0] == outcome.ELSEWHERE:
                started = time.monotonic()
                runtime.waiter.locate([key], Purpose.ARGUMENT)
                self.before_fetch()
                runtime.waiter.await_keys([key], None, Purpose.ARGUMENT)
                known = runtime.results[key]
                self.waited_s += time.monotonic() - started
            if part is None and known[0] == _STORED and identity in self.kept:
                return self._read_kept(identity, key, known, writable)
            return self._read(key, known, writable, part)
        finally:
            may_keep = get_ident() == self.keeper or self.wake_keeper is not None
            if not (may_keep and self._keep(identity)):
                runtime.garbage.append(key)

    def _read_kept(self, identity: bytes, key: Key, known: bytes, writable: bool) -> Any:
        """Read through the view that calls share, in a thread that has a reference of its own."""
        objects = self.runtime.objects
        try:
            return objects.value_again(key, known, writable)
        finally:
            if identity not in self.kept:  # It was given up meanwhile: nobody would close the view.
                objects.kept_views.pop(key, None)

    def _read(self, key: Key, known: bytes, writable: bool, part: StoredValues | None) -> Any:
        objects = self.runtime.objects
        if part is not None:
            return objects.part(key, known, part.start, part.nbytes, writable=writable)
        return objects.value(key, known, writable=writable)

    def _keep(self, identity: bytes) -> bool:
        """Whether the hold of an object stays for the next call: it has come before."""
        if not self._came_before(identity):
            return False
        with self.runtime.lock:
            if identity in self.kept:
                return False  # It has one already.
            self.kept[identity] = self.has_more = True
        if self.wake_keeper is not None and get_ident() != self.keeper:
            self.wake_keeper()
        return True

    def _came_before(self, identity: bytes) -> bool:
        if identity in self._seen:
            return True
        if len(self._seen) >= _SEEN_MAX:
            self._seen.clear()
        self._seen[identity] = None
        return False

    def look_through(self, *, idle: bool = False) -> None:
        """Give up what calls have not used since the last time; all of it where none follows.

        Without this each call with the weights of a policy would ask the node for them anew.
        """
        self._seen.clear()
        self.has_more = False
        runtime = self.runtime
        with runtime.lock:
            for identity, was_used in list(self.kept.items()):
                if was_used and not idle:
                    self.kept[identity] = False
                else:
                    key = runtime.session.references.key_of(identity)
                    del self.kept[identity]
                    runtime.objects.kept_views.pop(key, None)
                    runtime.garbage.append(key)

    def _hold(self, key: Any, identity: bytes) -> bytes:
        """Take a hold of another process's object; returns its outcome, ELSEWHERE perhaps."""
        runtime = self.runtime
        references = runtime.session.references
        if self.work is None:
            self.let_go_ahead()  # Of calls that were cancelled: an actor may never be idle.
        answers = runtime.rpc.request(
            messages.HOLD, [identity, *self._next_unknown(identity)], True
        )
        ((_identity, place), *others) = answers
        if others:
            with runtime.lock:
                for other, its_place in others:
                    if its_place is not None:
                        references.fetched(references.key_of(other), its_place)
                        self.ahead[other] = references.key_of(other)
            if (
                self.work is None
            ):  # Those of tasks may go to other nodes yet: see actors/tasks/prefetch.py.
                runtime.waiter.locate(list(self.ahead.values()), Purpose.PREFETCH)
        if place is None:
            raise errors.ObjectLostError(
                f"object {identity.hex()} is gone: its owner ended while the call was under way"
            )
        with runtime.lock:
            return references.fetched(key, place)

    def _next_unknown(self, identity: bytes) -> list[bytes]:
        """Return small objects that the next calls take: asking for each costs a round trip."""
        references = self.runtime.session.references
        found: dict[bytes, None] = {}
        nbytes = 0
        for data in self.next_calls():
            for other, place in stored_inputs(data).items():
                if place[0] != outcome.STORED or other == identity or other in found:
                    continue
                _offset, size = outcome.stored_location(place)
                nbytes += size
                if nbytes > _AHEAD_BYTES_MAX:  # What is held can't leave memory.
                    return list(found)
                if not references.is_shared(references.key_of(other)):
                    found[other] = None
        return list(found)

    def accept(self, held: list[list[bytes]]) -> None:
        """Take over the holds that a caller has taken for a call that is about to run."""
        runtime = self.runtime
        with runtime.lock:
            keys = runtime.session.references.accept(held)
            for key, (identity, _found) in zip(keys, held, strict=True):
                if identity in self.ahead:
                    runtime.garbage.append(key)
                else:
                    self.ahead[identity] = key

    def let_go_ahead(self) -> None:
        """The calls that were to run next have run, or were taken back."""
        for identity in list(self.ahead):
            key = self.ahead.pop(identity, None)  # Another thread may have had it.
            if key is not None:
                self.runtime.garbage.append(key)

    def bring(self, identities: Iterable[bytes]) -> dict[bytes, Key]:
        """Take holds of all in one request, and have those that are elsewhere brought at a time.

        Returns a key for each object that exists: a local reference that the caller must drop.
        """
        runtime = self.runtime
        references = runtime.session.references
        keys: dict[bytes, Key] = {}
        unknown: list[bytes] = []
        with runtime.lock:
            for identity in identities:
                key = references.key_of(identity)
                if references.is_shared(key) and key in runtime.results:
                    references.add(key)
                    keys[identity] = key
                else:
                    unknown.append(identity)
        if unknown:
            answers = runtime.rpc.request(messages.HOLD, unknown, True)
            with runtime.lock:
                for identity, place in answers:
                    if place is not None:
                        key = references.key_of(identity)
                        references.fetched(key, place)
                        keys[identity] = key
        runtime.waiter.locate(list(keys.values()), Purpose.ARGUMENT)
        return keys

    # -- results ---------------------------------------------------------------------------------

    def make_outcome(self, value: Any, client: bytes, number: int) -> bytes:
        """Encode a result for ``client`` as its object ``number``."""
        if type(value) in PLAIN:
            data = _dumps(value, 5)
            if len(data) <= INLINE_BYTES_MAX:
                return data
        encoded = blob.encode(value)
        held: list[bytes] = []
        runtime = self.runtime
        if encoded.refs:
            with runtime.lock:
                for ref in encoded.refs:
                    runtime.session.references.share(ref.key)
                    held.append(ref.id)
        identity, work = object_id(client, number), self.work
        # Who had submitted a task that runs once more gives up nothing of what it makes now.
        holder = node_of(client) if work is not None and work.again else client
        if encoded.nbytes > INLINE_BYTES_MAX:
            found = runtime.objects.write_result(encoded, identity, holder, held)
            if work is not None and work.direct and runtime.connection.welcome["in_cluster"]:
                # Tasks of threads come together, and the node is to run this one alone again.
                call = unpackb(work.payload)[task_number_of(number) - work.first]
                with runtime.lock:
                    submitted = (work.task_class.number, packb([call]))
                    runtime.session.outbox.call(messages.LEASED_TASK, identity, *submitted)
            return found
        data = blob.to_bytes(encoded)
        if held:
            with runtime.lock:
                runtime.session.outbox.call(messages.HOLD_FOR, identity, held, holder)
            return outcome.holding(held, data)
        return data

    def make_error(self, error: BaseException, where: str) -> bytes:
        """Encode what user code raised."""
        self.raised(error, where)
        if isinstance(error, ValueError) and "read-only" in str(error):
            error.add_note(_LOCKED)
        return outcome.error(
            encode_exception(
                error, where=where, pid=os.getpid(), node_id=self.runtime.connection.node.hex()
            )
        )
