"""Loads the arguments of a worker's calls and encodes their results.

An argument in the object store needs a reference at the node, which costs a round trip. The worker
therefore asks for all objects of a call at once, and for those of the next calls along with them.
It pins an object that a second call takes, such as a policy's weights, until it is idle. Each call
still gets a private copy-on-write view, so no call sees the writes of an earlier one.
"""

import contextlib
import itertools
import os
import pickle
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from threading import get_ident
from typing import Any

from zray import errors
from zray.client.core_worker import CoreWorker
from zray.compat import legacy_arguments
from zray.protocol import knobs, messages, outcome
from zray.protocol.arguments import ArgumentRecord, StoredValues, stored_inputs, unpack_record
from zray.protocol.attempts import attempt_id
from zray.protocol.ids import node_of, object_id, task_number_of
from zray.protocol.limits import EAGER_BYTES_MAX, INLINE_BYTES_MAX
from zray.protocol.method_names import MethodField, client_of, name_of
from zray.protocol.packing import packb, unpackb
from zray.protocol.purposes import Purpose
from zray.refs import ObjectRef
from zray.serialization import arrays, blob
from zray.serialization.blob import PLAIN
from zray.serialization.exceptions import encode_exception
from zray.serialization.plain_values import encode_for_gateway
from zray.session.reference_counter import RefKey

from . import load_failures
from .fingerprints import Fingerprints
from .work_queue import TaskRange

_loads = pickle.loads
_dumps = pickle.dumps
_PICKLE, _STORED = outcome.PICKLE, outcome.STORED
_IN_MEMORY = (outcome.STORED, outcome.REMOTE)
_MISSING = (ModuleNotFoundError, FileNotFoundError)
_AHEAD_BYTES_MAX = knobs.waits(4 << 20, tiny=256)
"""The size of the later calls' arguments that are requested together. The calls request the
rest."""
_SEEN_MAX = knobs.rebuilds(4096, tiny=1)
"""The number of arguments that are remembered, to pin those that repeat. A forgotten one is pinned
one call later."""
_CREDITS_MAX = knobs.rebuilds(4096, tiny=1)
"""The number of credits for eager results. Results without credit are stored as objects."""
_PINNED_REFS_MAX = knobs.tunes(16, tiny=1)
"""The most nested refs that are pinned. A call with more is an aggregation, and won't repeat."""
_READ_ONLY_HINT = (
    "Arguments may be written to, except arrays that were read-only when they were sent"
    " (array.flags.writeable is False): copy the array here, or give the task or actor"
    " writable=True."
)


def _unpickling_error(data: bytes, error: Exception) -> errors.ZrayError:
    from zray.serialization.unreadable import unpickling_error

    return unpickling_error(data, error, "args")


def _args_and_kwargs(call: list[Any], writable: bool) -> tuple[tuple[Any, ...], dict[str, Any]]:
    if len(call) > 2:
        call = legacy_arguments.with_arrays(call, arrays.array, writable=writable)
    args, kwargs = call
    return tuple(args), kwargs


def is_for_gateway(method: MethodField) -> bool:
    return type(method) is bytes and client_of(method) is not None


def encode_result(value: Any, method: MethodField) -> blob.Encoded:
    """Serialize the result of the call with this method field, in a form that its caller reads."""
    return encode_for_gateway(value) if is_for_gateway(method) else blob.encode(value)


class ValueIO:
    """The argument loader and result encoder of one worker."""

    def __init__(self, runtime: CoreWorker) -> None:
        self.runtime = runtime
        self.on_error: Callable[[BaseException, str], None] = lambda _error, _where: None
        """Called with each exception from user code and the name of its function."""
        self.on_deadline: Callable[[Sequence[Any]], None] = lambda _deadline: None
        """Called with the deadline of a task whose arguments have been loaded. It may raise."""
        self.before_fetch: Callable[[], None] = lambda: None
        """Called before the worker waits for arguments from another node."""
        self.next_calls: Callable[[], Iterable[bytes]] = tuple
        """Returns the arguments of the queued calls that will run next."""
        self.ahead: dict[bytes, RefKey] = {}
        """References that were taken ahead of time for those calls."""
        self.work: TaskRange | None = None
        """The running range, in a worker that runs tasks."""
        self.waited_s = 0.0
        """The time spent waiting for remote arguments since the executor last reset it."""
        self.is_fetching = False
        """Whether the running task waits for such an argument."""
        self.pin_thread = 0
        """The thread that calls evict_pins() regularly. Other threads pin nothing by default."""
        self.wake_pin_thread: Callable[[], None] | None = None
        """Wakes that thread. If it is set, other threads may pin objects too."""
        self._seen: dict[bytes, None] = {}
        """Recent arguments. One that appears again is pinned."""
        self.pinned: dict[bytes, bool] = {}
        """The pinned objects, each with whether it was used since the last evict_pins()."""
        self.has_new_pins = False
        """An object was pinned since then. It may replace another, as new weights do."""
        self._credit: dict[tuple[bytes, int | str], int] = {}
        """The bytes that each caller accepts eagerly from each function (eager_results.py)."""
        self.stored_bytes: dict[tuple[bytes, int], int] = {}
        """The size in the store of each result for which a caller has put an entry here."""
        self.fingerprints = Fingerprints(runtime, self._kind_of_task)
        self._serials = itertools.count()

    def _kind_of_task(self) -> int | None:
        return None if self.work is None else self.work.task_class.comparison

    def load_arguments(
        self, data: bytes, writable: bool = False
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return (args, kwargs), or raise the error of an argument that is unavailable."""
        if data[0] == _PICKLE and not writable:
            try:
                call = _loads(data)
            except Exception as error:
                raise _unpickling_error(data, error) from error
            return (call, {}) if type(call) is tuple else _args_and_kwargs(call, writable)
        record = unpack_record(data)
        call = self._load_values(record, writable)
        args, kwargs = (call, {}) if type(call) is tuple else _args_and_kwargs(call, writable)
        if record.entries:
            args = self._load_entries(record, args, kwargs, writable)
        if record.deadline is not None:
            self.on_deadline(record.deadline)
        return args, kwargs

    def _load_entries(
        self, record: ArgumentRecord, args: tuple[Any, ...], kwargs: dict[str, Any], writable: bool
    ) -> tuple[Any, ...]:
        """Return `args` with the record's entries, and add the named ones to `kwargs`."""
        entries, positional = record.entries, list(args)
        acquired = self._acquire_missing(record) if len(entries) > 1 else None
        try:
            for position, (stored_id, result) in entries.items():
                target: Any = kwargs if type(position) is str else positional
                if not isinstance(result, bytes):
                    target[position] = self._load_stored(StoredValues(*result), writable)
                elif stored_id is None or result[0] in outcome.VALUES:
                    target[position] = blob.decode(result, writable=writable)
                else:
                    target[position] = self.fetch(stored_id, result, writable)
        finally:
            if acquired:
                self.runtime.garbage.extend(acquired)
        return tuple(positional)

    def load_items(self, data: bytes) -> tuple[Any, ...]:
        """Return the immutable items of a map batch."""
        record = unpack_record(data)
        items = self._load_values(record, False)
        return self._load_entries(record, items, {}, False) if record.entries else tuple(items)

    def _load_values(self, record: ArgumentRecord, writable: bool) -> Any:
        values = record.values
        if not isinstance(values, bytes):
            call = self._load_stored(values, writable)
        elif values[0] == _PICKLE and not writable:
            try:
                call = _loads(values)
            except Exception as error:
                raise _unpickling_error(values, error) from error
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
        may_pin = len(nested) <= _PINNED_REFS_MAX and get_ident() == self.pin_thread
        with runtime.lock:
            for stored_id, result in nested.items():
                ref_key = references.ref_key_of(stored_id)
                if not references.is_shared(ref_key):
                    continue
                if result is not None:
                    references.accept_piggybacked(ref_key, result)
                if may_pin and (stored_id in self.pinned or self._was_seen(stored_id)):
                    if stored_id not in self.pinned:
                        references.add(ref_key)
                        self.has_new_pins = True
                    self.pinned[stored_id] = True

    def _acquire_missing(self, record: ArgumentRecord) -> list[RefKey]:
        stored, pinned = record.stored(), self.pinned if get_ident() == self.pin_thread else {}
        return [] if stored.keys() <= pinned.keys() else list(self.acquire(stored).values())

    def fetch(
        self,
        stored_id: bytes,
        result: bytes,
        writable: bool = False,
        part: StoredValues | None = None,
    ) -> Any:
        """Return the value of an object, or of a part of it if it is a slab."""
        runtime = self.runtime
        if result[0] not in _IN_MEMORY:
            return runtime.objects.value(stored_id, result, writable=writable)
        references = runtime.session.references
        ref_key = references.ref_key_of(stored_id)
        known = runtime.results.get(ref_key)
        if (
            stored_id in self.pinned
            and get_ident() == self.pin_thread
            and known
            and known[0] == _STORED
        ):
            # Only this thread unpins, so it needs neither a reference nor a lock.
            self.pinned[stored_id] = True
            if part is None:
                return runtime.objects.value_cached(ref_key, known, writable)
            return self._read(ref_key, known, writable, part)
        with runtime.lock:
            known = runtime.results.get(ref_key) if references.is_shared(ref_key) else None
            if known is not None:
                references.add(ref_key)
            if stored_id in self.pinned:
                self.pinned[stored_id] = True
        if self.ahead and (ahead := self.ahead.pop(stored_id, None)) is not None:
            runtime.garbage.append(ahead)
        if known is None:
            known = self._add_ref(ref_key, stored_id)
        try:
            if known[0] == outcome.REMOTE:
                started = time.monotonic()
                runtime.waiter.locate([ref_key], Purpose.ARGUMENT)
                self.before_fetch()
                try:
                    self.is_fetching = True
                    runtime.waiter.await_keys([ref_key], None, Purpose.ARGUMENT)
                finally:
                    self.is_fetching = False
                known = runtime.results[ref_key]
                self.waited_s += time.monotonic() - started
            if part is None and known[0] == _STORED and stored_id in self.pinned:
                return self._read_pinned(stored_id, ref_key, known, writable)
            return self._read(ref_key, known, writable, part)
        finally:
            may_pin = get_ident() == self.pin_thread or self.wake_pin_thread is not None
            if not (may_pin and self._pin(stored_id)):
                runtime.garbage.append(ref_key)

    def _read_pinned(self, stored_id: bytes, ref_key: RefKey, known: bytes, writable: bool) -> Any:
        """Read through the shared cached view, in a thread that has its own reference."""
        objects = self.runtime.objects
        try:
            return objects.value_cached(ref_key, known, writable)
        finally:
            if stored_id not in self.pinned:  # Unpinned meanwhile, so the view would leak.
                objects.cached_views.pop(ref_key, None)

    def _read(
        self, ref_key: RefKey, known: bytes, writable: bool, part: StoredValues | None
    ) -> Any:
        objects = self.runtime.objects
        if part is not None:
            return objects.read_part(ref_key, known, part.start, part.nbytes, writable=writable)
        return objects.value(ref_key, known, writable=writable)

    def _pin(self, stored_id: bytes) -> bool:
        """Pin an object if it has been seen before; return whether the pin took the reference."""
        if not self._was_seen(stored_id):
            return False
        with self.runtime.lock:
            if stored_id in self.pinned:
                return False  # It is already pinned.
            self.pinned[stored_id] = self.has_new_pins = True
        if self.wake_pin_thread is not None and get_ident() != self.pin_thread:
            self.wake_pin_thread()
        return True

    def _was_seen(self, stored_id: bytes) -> bool:
        if stored_id in self._seen:
            return True
        if len(self._seen) >= _SEEN_MAX:
            knobs.reached("_SEEN_MAX")
            self._seen.clear()
        self._seen[stored_id] = None
        return False

    def evict_pins(self, *, idle: bool = False) -> None:
        """Unpin the objects that no call has used since the last eviction, or all if `idle`."""
        self._seen.clear()
        self.has_new_pins = False
        runtime = self.runtime
        with runtime.lock:
            for stored_id, was_used in list(self.pinned.items()):
                if was_used and not idle:
                    self.pinned[stored_id] = False
                else:
                    ref_key = runtime.session.references.ref_key_of(stored_id)
                    del self.pinned[stored_id]
                    runtime.objects.cached_views.pop(ref_key, None)
                    runtime.garbage.append(ref_key)

    def _add_ref(self, ref_key: Any, stored_id: bytes) -> bytes:
        """Take a reference to another process's object and return its outcome, possibly REMOTE."""
        runtime = self.runtime
        references = runtime.session.references
        for_task = self.work is not None
        if not for_task:
            self.release_ahead()  # Left by cancelled calls. An actor may never be idle.
        replies = runtime.rpc.request(
            messages.AddRef([stored_id, *self._upcoming_objects(stored_id)], True, for_task)
        )
        ((_stored_id, location), *others) = replies
        if others:
            with runtime.lock:
                for other, other_location in others:
                    if other_location is not None:
                        references.ref_granted(
                            references.ref_key_of(other), other_location, for_task=for_task
                        )
                        self.ahead[other] = references.ref_key_of(other)
            if self.work is None:  # Tasks may still move to other nodes; see tasks/prefetch.py.
                runtime.waiter.locate(list(self.ahead.values()), Purpose.PREFETCH)
        if location is None:
            raise errors.ObjectLostError(
                f"object {stored_id.hex()} is gone: its owner ended while the call was under way"
            )
        with runtime.lock:
            return references.ref_granted(ref_key, location, for_task=for_task)

    def _upcoming_objects(self, stored_id: bytes) -> list[bytes]:
        """Return the small objects that the next calls take, to request them in the same RPC."""
        references = self.runtime.session.references
        object_ids: dict[bytes, None] = {}
        nbytes = 0
        for data in self.next_calls():
            for other, location in stored_inputs(data).items():
                if location[0] != outcome.STORED or other == stored_id or other in object_ids:
                    continue
                _offset, size = outcome.stored_location(location)
                nbytes += size
                if nbytes > _AHEAD_BYTES_MAX:  # A referenced object cannot be spilled.
                    knobs.reached("_AHEAD_BYTES_MAX")
                    return list(object_ids)
                if not references.is_shared(references.ref_key_of(other)):
                    object_ids[other] = None
        return list(object_ids)

    def accept_transfer(self, transferred: list[list[bytes]]) -> None:
        """Keep in `ahead` the references to arguments that a caller has taken for this worker."""
        runtime = self.runtime
        with runtime.lock:
            ref_keys = runtime.session.references.accept_transfer(transferred)
            for ref_key, (stored_id, _result) in zip(ref_keys, transferred, strict=True):
                if stored_id in self.ahead:
                    runtime.garbage.append(ref_key)
                else:
                    self.ahead[stored_id] = ref_key

    def release_ahead(self) -> None:
        """Release the references taken for upcoming calls, which have run or were stolen."""
        for stored_id in list(self.ahead):
            ref_key = self.ahead.pop(stored_id, None)  # Another thread may have taken it.
            if ref_key is not None:
                self.runtime.garbage.append(ref_key)

    def acquire(self, object_ids: Iterable[bytes]) -> dict[bytes, RefKey]:
        """Take references to all these objects in one RPC, and start fetching the remote ones.

        Returns a key for each object that exists, which is a local reference that the caller must
        drop.
        """
        runtime = self.runtime
        references = runtime.session.references
        ref_keys: dict[bytes, RefKey] = {}
        unknown: list[bytes] = []
        with runtime.lock:
            for stored_id in object_ids:
                ref_key = references.ref_key_of(stored_id)
                if references.is_shared(ref_key) and ref_key in runtime.results:
                    references.add(ref_key)
                    ref_keys[stored_id] = ref_key
                else:
                    unknown.append(stored_id)
        if unknown:
            for_task = self.work is not None
            replies = runtime.rpc.request(messages.AddRef(unknown, True, for_task))
            with runtime.lock:
                for stored_id, location in replies:
                    if location is not None:
                        ref_key = references.ref_key_of(stored_id)
                        references.ref_granted(ref_key, location, for_task=for_task)
                        ref_keys[stored_id] = ref_key
        runtime.waiter.locate(list(ref_keys.values()), Purpose.ARGUMENT)
        return ref_keys

    def find_lost(
        self, object_ids: Collection[bytes], timeout_s: float | None
    ) -> tuple[dict[bytes, BaseException], list[ObjectRef[Any]]]:
        """Fetch objects. Return the errors of the lost or late ones, and refs to the others."""
        runtime = self.runtime
        refs: dict[bytes, ObjectRef[Any]] = {
            each: ObjectRef(runtime, ref_key) for each, ref_key in self.acquire(object_ids).items()
        }
        with contextlib.suppress(errors.GetTimeoutError):
            runtime.waiter.await_keys(
                [ref.key for ref in refs.values()], timeout_s, Purpose.ARGUMENT
            )
        lost: dict[bytes, BaseException] = {}
        for each in object_ids:
            ref = refs.get(each)
            if ref is None or not runtime.waiter.is_ready(ref.key):
                lost[each] = errors.ObjectLostError("an argument is gone: its owner has ended")
            elif runtime.waiter.has_error(ref.key):
                error = runtime.objects.error(ref.key, runtime.results[ref.key])
                if isinstance(error, errors.ObjectLostError):
                    lost[each] = error
        return lost, [ref for each, ref in refs.items() if each not in lost]

    # -- results ---------------------------------------------------------------------------------

    def make_outcome(
        self,
        value: Any,
        client: bytes,
        number: int,
        method: MethodField = "",
        *,
        is_recorded: bool = False,
    ) -> bytes:
        """Encode a result for `client` as its object `number`.

        Args:
            method: the method field of an actor call whose result may be sent eagerly.
            is_recorded: a checkpoint may include the outcome, so a medium value must be an object.
        """
        if type(value) in PLAIN:
            data = _dumps(value, 5)
            if len(data) <= INLINE_BYTES_MAX:
                return data
        encoded = encode_result(value, method)
        return self._outcome_of(value, encoded, client, number, method, is_recorded=is_recorded)

    def make_item(self, value: Any, client: bytes, number: int) -> tuple[bytes, int]:
        """Encode an item of a task's generator, and return its checksum too."""
        encoded = blob.encode(value)
        checksum = self.fingerprints.of_result(value, encoded)
        return self._outcome_of(value, encoded, client, number, checksum=checksum), checksum

    def _outcome_of(
        self,
        value: Any,
        encoded: blob.Encoded,
        client: bytes,
        number: int,
        method: MethodField = "",
        *,
        is_recorded: bool = False,
        checksum: int = 0,
    ) -> bytes:
        nested_ids: list[bytes] = []
        runtime = self.runtime
        if encoded.refs:
            with runtime.lock:
                for ref in encoded.refs:
                    runtime.session.references.share(ref.key)
                    nested_ids.append(ref.id)
        result_id, work = object_id(client, number), self.work
        # The submitter of a reconstructed task would never release the new result.
        holder = node_of(client) if work is not None and work.reconstruct else client
        if encoded.nbytes > INLINE_BYTES_MAX:
            is_wanted = self._take_credit(holder, method, encoded.nbytes, may_read=not is_recorded)
            if is_wanted and not (nested_ids or is_recorded):
                return blob.to_bytes_with_header(encoded)
            process, in_cluster = (
                runtime.connection.process,
                runtime.connection.welcome["in_cluster"],
            )
            if in_cluster and not checksum and work is not None and work.task_class.is_compared:
                checksum = self.fingerprints.of_result(value, encoded)
            attempt = attempt_id(process, next(self._serials), checksum)
            result = runtime.objects.write_result(
                encoded, result_id, holder, nested_ids, attempt, push=is_wanted
            )
            if (client, number) in self.stored_bytes:
                self.stored_bytes[client, number] = encoded.nbytes
            if work is not None and work.direct and in_cluster:
                # The lineage record holds only this call, not its whole batch.
                call = unpackb(work.payload)[task_number_of(number) - work.first]
                with runtime.lock:
                    submitted = (work.task_class.number, packb([call]))
                    runtime.session.outbox.call(messages.LeasedTask(result_id, *submitted))
            return result
        data = blob.to_bytes(encoded)
        if nested_ids:
            with runtime.lock:
                runtime.session.outbox.call(messages.AddNestedRefs(result_id, nested_ids, holder))
            return outcome.with_refs(nested_ids, data)
        return data

    def set_credit(self, client: bytes, message: messages.ResultCredit) -> None:
        """Handle RESULT_CREDIT."""
        with self.runtime.lock:
            if len(self._credit) >= _CREDITS_MAX and (client, message.function) not in self._credit:
                knobs.reached("_CREDITS_MAX")
                self._credit.clear()  # The callers that are still alive renew their credit.
            self._credit[client, message.function] = message.nbytes

    def _take_credit(
        self, holder: bytes, method: MethodField, nbytes: int, *, may_read: bool
    ) -> bool:
        """Spend credit for a result of a method or the running task; False if there is none."""
        runtime, work = self.runtime, self.work
        if nbytes > EAGER_BYTES_MAX or node_of(holder) == runtime.connection.node:
            return False
        function = name_of(method) if work is None else work.task_class.number
        flow = holder, function
        if may_read and function != "" and self._credit.get(flow, 0) < nbytes:
            runtime.receiver.read_in_background()  # A busy worker has not read the latest grant.
        with runtime.lock:
            if self._credit.get(flow, 0) < nbytes:
                return False
            self._credit[flow] -= nbytes
            return True

    def make_error(self, error: BaseException, where: str) -> bytes:
        """Encode an exception from user code as an outcome."""
        self.on_error(error, where)
        if isinstance(error, ValueError) and "read-only" in str(error):
            error.add_note(_READ_ONLY_HINT)
        elif type(error) in _MISSING and self.runtime.connection.welcome["in_cluster"]:
            load_failures.add_note(error, self.runtime.connection.node)
        return outcome.error(
            encode_exception(
                error, where=where, pid=os.getpid(), node_id=self.runtime.connection.node.hex()
            )
        )
