"""Arguments in, outcomes out: where a worker's values become bytes and back.

What    load_arguments() decodes what a caller sent, fetching what lies in shared memory, here or
        on another node: all at once, and after it what the next tasks will need;
        make_outcome() encodes what user code returned, with the references inside it held
        for the caller before the result leaves.
Never   runs a task.
"""

from __future__ import annotations

import os
import pickle
import time
from collections.abc import Callable, Iterable
from functools import partial
from threading import get_ident
from typing import Any

from zray import errors
from zray.client.objects import OpenParcel
from zray.client.runtime import Runtime
from zray.protocol import messages, outcome
from zray.protocol.ids import node_of, object_id, task_number_of
from zray.protocol.limits import INLINE_BYTES_MAX
from zray.protocol.packing import packb, unpackb
from zray.protocol.purposes import Purpose
from zray.serialization import blob
from zray.serialization.calls import CallReader, alike_calls, decode_call
from zray.serialization.exceptions import encode_exception
from zray.serialization.list_items import decode_items
from zray.serialization.own_values import PLAIN, pickled_value
from zray.serialization.small_arrays import Alike
from zray.session.references import Key

from .kept_arguments import KeptArguments, kept_arguments
from .map_items import MapItems, share_parts
from .work import TaskRange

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


def remote_ids(filled: dict[Any, Any]) -> list[bytes]:
    """Return the objects among filled-in arguments that lie in a node's memory, each once."""
    there = (each for each, found, *_part in filled.values() if found[0] in _IN_MEMORY)
    return list(dict.fromkeys(there))


def _unreadable(data: bytes, error: Exception) -> errors.ZrayError:
    from zray.serialization.unreadable import unreadable

    return unreadable(data, error, "args")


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
        self._endings = outcome.Endings()
        self._calls = CallReader()
        self._alike = Alike()
        """What calls with a small array have in common with the last one."""
        self._parcel: OpenParcel | None = None
        """One of those that are kept, from which the last calls have had their arguments."""
        self.kept: dict[bytes, bool] = {}
        """Objects held from one call to the next; whether one was used since look_through()."""
        self._taken: KeptArguments | None = None
        """Those of them that calls take one after the other."""
        self._filled: dict[Any, Any] | None = None
        """What the last call took that was read without these."""
        self._in_a_row = 0
        self.has_more = False
        """One more is kept since then. It may have taken another's place, as new weights do."""

    def load_arguments(
        self, data: bytes, writable: bool = False
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return (args, kwargs). Raises the error of an argument that could not be had."""
        if len(data) == self._alike.nbytes and not writable:
            array = self._alike.read(data)
            if array is not None:
                return (array,), {}
        if data[0] == _PICKLE and not writable:
            try:
                value = _loads(data)  # _load() spelled out: this is in the way of each call.
            except Exception as error:
                raise _unreadable(data, error) from error
        elif (
            (taken := self._taken) is not None
            and not writable
            and get_ident() == self.keeper
            and (others := outcome.before_ending(data, taken.ending)) is not None
        ):
            return self._load_with(others, taken)
        else:
            value = self._load(data, writable)
        if type(value) is tuple:
            return value, {}
        if data[0] == _PICKLE and not writable:
            self._alike = alike_calls(data, value) or self._alike
        args, kwargs = decode_call(value, writable=writable)
        return tuple(args), kwargs

    def _load_with(
        self, others: bytes, taken: KeptArguments
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return (args, kwargs) of a call that takes what the one before it took (the keeper)."""
        args, kwargs = decode_call(self._load(others, False), writable=False)
        runtime = self.runtime
        for position, identity, key, known in taken.places:
            if runtime.results.get(key) is known:
                self.kept[identity] = True
                args[position] = runtime.objects.value_again(key, known, False, blob.decode)
            else:  # Memory was short, and it has moved.
                self._taken = self._filled = None
                args[position] = self.fetch(identity, known)
        return tuple(args), kwargs

    def _load(self, data: bytes, writable: bool) -> Any:
        if data[0] == _PICKLE and not writable:
            try:
                return _loads(data)
            except Exception as error:
                raise _unreadable(data, error) from error
        if data[0] == outcome.HOLDING:
            contained, inner = outcome.held(data)
            value = self._load(inner, writable)
            if len(contained) <= _REFS_KEPT_MAX and get_ident() == self.keeper:
                self._keep_refs(contained)
            return value
        if data[0] == outcome.NAMED:
            return self._load(outcome.without_name(data), writable)
        if data[0] != outcome.ARGUMENTS:
            return blob.decode(data, writable=writable)
        parcel = self._parcel
        if parcel is not None and get_ident() == self.keeper:
            place = outcome.part_of(data, parcel.beginning)
            if place is not None:
                self.kept[parcel.identity] = True
                return self._calls.read(parcel.view[place], writable=writable)
        inner, filled = self._endings.parts(data)
        if not inner:
            ((identity, found, *part),) = filled.values()
            if part:
                return self._fetch_part(identity, found, writable, *part)
            return self.fetch(identity, found, writable)
        value = self._load(inner, writable)
        args, kwargs = decode_call(value, writable=writable)
        brought = self.bring(filled) if len(filled) > 1 and self._lacks(filled) else None
        try:
            for position, (identity, found, *part) in filled.items():
                places: Any = args if type(position) is int else kwargs
                if part:
                    places[position] = self._fetch_part(identity, found, writable, *part[:2])
                elif places is kwargs or position >= 0:
                    places[position] = self.fetch(identity, found, writable)
                else:
                    self._came_along(identity, found)
        finally:
            if brought:
                self.runtime.garbage.extend(brought)
        if self.kept and get_ident() == self.keeper:
            self._note_taken(filled)
        return [args, kwargs] if kwargs else tuple(args)

    def _note_taken(self, filled: dict[Any, Any]) -> None:
        """A call has been read. Where it is the second in a row with these, more are to come."""
        if filled is not self._filled:  # Endings has the same dict for all that end alike.
            self._filled, self._in_a_row = filled, 0
        self._in_a_row += 1
        if self._in_a_row > 1 and self._in_a_row.bit_count() == 1:  # Ever less often in vain.
            self._taken = kept_arguments(filled, self.kept, self.runtime.session.references)

    def _came_along(self, identity: bytes, found: bytes) -> None:
        """A ref inside of the arguments has brought its value."""
        references = self.runtime.session.references
        with self.runtime.lock:
            key = references.key_of(identity)
            if references.is_shared(key):
                references.came_along(key, found)

    def _lacks(self, filled: dict[Any, Any]) -> bool:
        """Whether a call takes an object in a node's memory that is not kept for this thread."""
        kept = self.kept if get_ident() == self.keeper else ()
        for identity, found, *_part in filled.values():
            if found[0] in _IN_MEMORY and identity not in kept:
                return True
        return False

    def load_items(self, data: bytes, writable: bool = False) -> list[Any]:
        """Return the items of a map batch."""
        items, failed = self._load_items(data, writable)
        again = partial(self._again, writable) if share_parts(items) else None
        return MapItems(items, failed, again) if failed or again else items

    def _again(self, writable: bool, item: Any) -> Any:
        return blob.made_anew(item, self.runtime.objects.view_again, writable=writable)

    def _load_items(
        self, data: bytes, writable: bool
    ) -> tuple[list[Any], dict[int, BaseException]]:
        if data[0] == outcome.HOLDING:
            return self._load_items(outcome.held(data)[1], writable)
        if data[0] != outcome.ARGUMENTS:
            return decode_items(data, writable=writable)
        inner, filled = outcome.arguments_parts(data)
        if not inner:
            ((identity, found),) = filled.values()
            found_items: tuple[list[Any], dict[int, BaseException]]
            found_items = self.fetch(identity, found, writable, decode_items)
            return found_items
        items, failed = self._load_items(inner, writable)
        brought = self.bring(filled) if len(filled) > 1 else ()
        for position, (identity, found) in filled.items():
            try:
                items[position] = self.fetch(identity, found, writable)
            except Exception as error:  # That of the item's own task: raised at its turn.
                failed[position] = error
        self.runtime.garbage.extend(brought)
        return items, failed

    def fetch(
        self,
        identity: bytes,
        found: bytes,
        writable: bool = False,
        decode: Callable[..., Any] = blob.decode,
        part: tuple[int, int] | None = None,
    ) -> Any:
        """Return the value of an argument that is another object, as `decode` reads it.

        Args:
            part: where in the object it begins, and its bytes; None: all of it.
        """
        runtime = self.runtime
        if found[0] not in _IN_MEMORY:
            return runtime.objects.value(identity, found, writable=writable, decode=decode)
        references = runtime.session.references
        key = references.key_of(identity)
        known = runtime.results.get(key)
        if identity in self.kept and get_ident() == self.keeper and known and known[0] == _STORED:
            # Nobody else gives up that hold: neither a reference nor a lock is needed.
            self.kept[identity] = True
            if part is None:
                return runtime.objects.value_again(key, known, writable, decode)
            return self._read(key, known, writable, decode, part)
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
                runtime.locate([key], Purpose.ARGUMENT)
                self.before_fetch()
                runtime.await_keys([key], None, Purpose.ARGUMENT)
                known = runtime.results[key]
                self.waited_s += time.monotonic() - started
            if part is None and known[0] == _STORED and identity in self.kept:
                return self._read_kept(identity, key, known, writable, decode)
            return self._read(key, known, writable, decode, part)
        finally:
            may_keep = get_ident() == self.keeper or self.wake_keeper is not None
            if not (may_keep and self._keep(identity)):
                runtime.garbage.append(key)

    def _read_kept(
        self, identity: bytes, key: Key, known: bytes, writable: bool, decode: Callable[..., Any]
    ) -> Any:
        """Read through the view that calls share, in a thread that has a reference of its own."""
        objects = self.runtime.objects
        try:
            return objects.value_again(key, known, writable, decode)
        finally:
            if identity not in self.kept:  # It was given up meanwhile: nobody would close the view.
                objects.kept_views.pop(key, None)

    def _read(
        self,
        key: Key,
        known: bytes,
        writable: bool,
        decode: Callable[..., Any],
        part: tuple[int, int] | None,
    ) -> Any:
        objects = self.runtime.objects
        if part is not None:
            return objects.part(key, known, *part, writable=writable)
        return objects.value(key, known, writable=writable, decode=decode)

    def _fetch_part(
        self, identity: bytes, found: bytes, writable: bool, begin: int, nbytes: int
    ) -> Any:
        """Return what lies in a part of an object that calls share (zray/client/parcels.py)."""
        is_keeper, parcel = get_ident() == self.keeper, self._parcel
        if is_keeper and parcel is not None and parcel.identity == identity:
            self.kept[identity] = True
            return blob.decode(parcel.view[begin : begin + nbytes], writable=writable)
        if is_keeper:
            self._seen[identity] = None  # More calls will want it.
        value = self.fetch(identity, found, writable, part=(begin, nbytes))
        if is_keeper and identity in self.kept:
            self._close_parcel()
            key = self.runtime.session.references.key_of(identity)
            self._parcel = self.runtime.objects.open_parcel(key, identity, found)
        return value

    def _close_parcel(self) -> None:
        parcel, self._parcel = self._parcel, None
        if parcel is not None:
            parcel.gone()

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

    def _keep_refs(self, contained: list[bytes]) -> None:
        """Keep what refs inside of arguments are of, where it has come before.

        Each call would take a hold of it at the node, and give it up again.
        """
        runtime = self.runtime
        references = runtime.session.references
        for identity in contained:
            if identity in self.kept:
                self.kept[identity] = True
            elif self._came_before(identity):
                with runtime.lock:
                    key = references.key_of(identity)
                    if references.is_shared(key):
                        references.add(key)
                        self.kept[identity] = self.has_more = True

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
                    if self._parcel is not None and self._parcel.identity == identity:
                        self._close_parcel()
                    key = runtime.session.references.key_of(identity)
                    del self.kept[identity]
                    self._taken = self._filled = None
                    runtime.objects.kept_views.pop(key, None)
                    runtime.garbage.append(key)

    def _hold(self, key: Any, identity: bytes) -> bytes:
        """Take a hold of another process's object; returns its outcome, ELSEWHERE perhaps."""
        runtime = self.runtime
        references = runtime.session.references
        if self.work is None:
            self.let_go_ahead()  # Of calls that were cancelled: an actor may never be idle.
        answers = runtime.request(messages.HOLD, [identity, *self._next_unknown(identity)], True)
        ((_identity, place), *others) = answers
        if others:
            with runtime.lock:
                for other, its_place in others:
                    if its_place is not None:
                        references.fetched(references.key_of(other), its_place)
                        self.ahead[other] = references.key_of(other)
            if self.work is None:  # Those of tasks may go to other nodes yet: see prefetch.py.
                runtime.locate(list(self.ahead.values()), Purpose.PREFETCH)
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
            if data and data[0] == outcome.ARGUMENTS:
                for other, place, *_part in outcome.arguments_parts(data)[1].values():
                    if place[0] != outcome.STORED or other == identity or other in found:
                        continue
                    nbytes += outcome.stored_location(place)[1]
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

    def bring(self, filled: dict[Any, Any]) -> list[Key]:
        """Take holds of all in one request, and have those that are elsewhere brought at a time.

        Returns keys, each one local reference to drop. Of what is gone fetch() will say so.
        """
        runtime = self.runtime
        references = runtime.session.references
        keys: list[Key] = []
        unknown: list[bytes] = []
        with runtime.lock:
            for identity in remote_ids(filled):
                key = references.key_of(identity)
                if references.is_shared(key) and key in runtime.results:
                    references.add(key)
                    keys.append(key)
                else:
                    unknown.append(identity)
        if unknown:
            answers = runtime.request(messages.HOLD, unknown, True)
            with runtime.lock:
                for identity, place in answers:
                    if place is not None:
                        key = references.key_of(identity)
                        references.fetched(key, place)
                        keys.append(key)
        runtime.locate(keys, Purpose.ARGUMENT)
        return keys

    # -- results ---------------------------------------------------------------------------------

    def make_outcome(self, value: Any, client: bytes, number: int) -> bytes:
        """Encode a result for ``client`` as its object ``number``."""
        if type(value) in PLAIN:
            data = _dumps(value, 5)
            if len(data) <= INLINE_BYTES_MAX:
                return data
        elif (made := blob.Encoded.small_array(value) or pickled_value(value)) is not None:
            return made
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
            if work is not None and work.direct and runtime.welcome["in_cluster"]:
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
            encode_exception(error, where=where, pid=os.getpid(), node_id=self.runtime.node.hex())
        )
