"""Fingerprints, which show whether another attempt has produced the same value.

A fingerprint is a content hash in which a reference stands for its origin (origins.py). Results,
items, and the arguments of calls and steps all use it. All attempts of a task or a call use the
same kind of fingerprint, even if the cluster version rises between them.
"""

from collections.abc import Callable, Collection, Iterable
from functools import partial
from threading import get_ident
from types import FunctionType
from typing import Any, Protocol, cast

from xxhash import xxh3_64, xxh3_64_intdigest

from zray.actor.handle import ActorMethod
from zray.client.arguments import Arguments
from zray.client.core_worker import CoreWorker
from zray.errors import ZrayError
from zray.protocol import outcome
from zray.protocol.fields import COUNT_BOUND
from zray.protocol.ids import is_external_process, owner_of, task_number_of
from zray.protocol.specs import FINGERPRINTS
from zray.refs import ObjectRef
from zray.serialization import blob
from zray.serialization.content_hash import ContentHasher, Hole, hash_of_atoms
from zray.serialization.contents import Coverage, form_of
from zray.serialization.fingerprint_kinds import COMPLETE_FINGERPRINTS, kind_in_use
from zray.session.reference_counter import RefKey

from . import current_task
from .origins import Origin, Origins, running_origins

Mark = int | bytes | None
"""A reference's identity in a journal: the checksum of its origin, or else its id if that has
a fixed position in the value."""
_UNREADABLE = 1


class _JournaledAttempt(Protocol):
    def recorded_kind(self) -> int | None: ...


class Fingerprints:
    """Computes the fingerprints of one worker. None of them is zero.

    Args:
        kind_of_task: returns the TaskSpec.comparison of the running task, or None outside a task.
    """

    def __init__(
        self, runtime: CoreWorker, kind_of_task: Callable[[], int | None] = lambda: None
    ) -> None:
        self.runtime, self._kind_of_task = runtime, kind_of_task

    @property
    def kind(self) -> int:
        """The kind of fingerprint of the running task or call, which its first attempt has set."""
        origins = running_origins()
        if origins.kind is None:
            recorder = self.runtime.hooks.recorder
            attempt = cast("_JournaledAttempt | None", recorder and recorder.attempt())
            first = self._kind_of_task() if attempt is None else attempt.recorded_kind()
            origins.kind = kind_in_use() if first is None or first < FINGERPRINTS else first
        return origins.kind

    def of(self, value: Any, kind: int | None = None, *, opaque: Collection[int] = ()) -> int:
        """Return the fingerprint of a value.

        Args:
            kind: the kind of the fingerprint. The default is the newest that the cluster allows.
            opaque: the id() of each object that counts only by its class, as a lock does. With
                any, so do the clients of libraries.
        """
        if (checksum := hash_of_atoms(value)) is None:
            inputs: list[RefKey] = []
            of_handle = partial(self._of_handle, inputs)
            coverage = coverage_of(kind or kind_in_use())
            # Only a step has opaque objects, and nothing has pickled its inputs.
            restores = bool(opaque) and coverage is not Coverage.LEGACY
            hasher = ContentHasher(of_handle, opaque, coverage=coverage, restores=restores)
            checksum = hasher.hash(value)
            if inputs:
                self.runtime.hooks.on_unreplayable()  # The references of a replay have no origins.
        return checksum % COUNT_BOUND or 1

    def split(self, value: Any) -> tuple[int, list[Mark], list[ObjectRef[Any]]]:
        """Return the fingerprint of a value without its references, their marks, and those."""
        if (checksum := hash_of_atoms(value)) is not None:
            return checksum, [], []
        hasher = ContentHasher(self._hole_of, coverage=coverage_of(self.kind))
        checksum, holes = hasher.hash(value), hasher.holes
        marks = [each.rank or (None if each.is_in_set else each.value.id) for each in holes]
        return checksum, marks, [each.value for each in holes]

    def of_result(self, value: Any, encoded: blob.Encoded) -> int:
        """Return the fingerprint of a task's result, given its encoding too."""
        if type(value) not in blob.PLAIN:
            hasher = ContentHasher(partial(self._of_handle, []), is_strict=True)
            return hasher.hash(value) % COUNT_BOUND or 1
        hashed = xxh3_64(encoded.inband)
        for buffer in encoded.buffers:
            assert isinstance(buffer, memoryview)
            hashed.update(buffer)
        return hashed.intdigest() % COUNT_BOUND or 1

    def of_value(self, key: RefKey, inputs: list[RefKey] | None = None) -> int | None:
        """Return the fingerprint of a reference's value, or None if it is pending or dropped."""
        runtime, references = self.runtime, self.runtime.session.references
        with runtime.lock:
            if (result := runtime.results.get(key)) is None:
                return None
            if result[0] == outcome.ERROR:
                return _UNREADABLE
            if result[0] not in outcome.VALUES:
                references.restore(key)
                _keepalive: ObjectRef[Any] = ObjectRef(runtime, key)
        try:
            value = runtime.objects.value(key, result)
        except ZrayError:  # Only its receiver may have what it needs.
            return _UNREADABLE
        return self._hash(value, [] if inputs is None else inputs)

    def of_computed(self, key: RefKey) -> int | None:
        """Do as of_value() does, but fetch no large result whose task has sent its fingerprint."""
        return self.runtime.session.references.checksums.get(key) or self.of_value(key)

    # -- Origins ---------------------------------------------------------------------------------

    def begin(self) -> None:
        """Record the origins of the running stream, or of the running task's several results.

        A task with one result does without that cost, because its result is replaced anyway.
        """
        running_origins().is_compared = True
        self.runtime.hooks.on_work = self.on_work

    def follow_task(self) -> None:
        """Record the origins of the running task, whose calls a journaled actor may compare."""
        running_origins().is_followed = True
        self.runtime.hooks.on_work = self.on_work

    def end(self) -> None:
        """Stop recording, after a task."""
        self.runtime.hooks.on_work = None
        if (execution := current_task.current()) is not None:
            execution.origins = None

    def follow_journaled_calls(self) -> None:
        """Record the origins and the reads of all calls, in a worker of journaled actors."""
        self.runtime.hooks.on_work, self.runtime.hooks.on_read = self.on_work, self.on_read

    def on_put(self, number: int) -> None:
        running_origins().add(number, Origin(None, is_put=True))

    def on_work(self, number: int, callee: Any, args: Any, kwargs: Any) -> None:
        """Record the origin of a task or an actor call, before its arguments can change."""
        origins = running_origins()
        checksum = origins.journaled_calls.pop(get_ident(), 0)
        if checksum and type(callee) is ActorMethod and callee._route.is_journaled:
            origins.add(number, Origin(checksum))
        elif origins.is_compared or origins.is_followed or self.runtime.hooks.recorder is not None:
            inputs: list[RefKey] = []
            is_encoded = args and isinstance(args[0], Arguments)
            values = args[0].plain if is_encoded else (args, kwargs) if kwargs else args
            if type(callee) is FunctionType:  # It usually reduces to its name.
                callee = form_of(FunctionType, coverage_of(self.kind))(callee)
            checksum = extended(self._hash(callee, inputs), self._hash(values, inputs))
            origins.add(number, Origin(checksum, inputs, may_differ=True))
            for key in inputs:
                origins.inputs.setdefault(key)
            self._keep_read_inputs(origins, inputs)

    def on_read(self, refs: Iterable[Any]) -> None:
        """Record that a journaled call has waited, and has got the values of these references."""
        origins, results = running_origins(), self.runtime.results
        keys = [ref.key for ref in refs if ref.key in results]
        observed = origins.ancestors(keys, skipped=origins.observed, last=origins.passed)
        origins.observed |= dict.fromkeys(observed, False) | dict.fromkeys(keys, True)
        if origins.inputs:
            self._keep_read_inputs(origins, keys)
        if origins.after_read is not None:
            origins.after_read(observed)

    def _keep_read_inputs(self, origins: Origins, keys: list[RefKey]) -> None:
        """The call may drop such an input before it passes on what was computed from it."""
        for key in keys:
            if origins.observed.get(key) and origins.inputs.get(key, 0) is None:
                origins.inputs[key] = self.of_computed(key)

    def of_origin(self, origins: Origins, key: RefKey) -> int | None:
        if type(key) is not int or (origin := origins.of(key)) is None:
            return None
        if origin.checksum is None:
            origin.inputs = inputs = list[RefKey]()
            origin.checksum = self.of_value(key, inputs) or _UNREADABLE
        return extended(origin.checksum, key - task_number_of(key))

    # -- References and handles ------------------------------------------------------------------

    def _hash(self, value: Any, inputs: list[RefKey]) -> int:
        if checksum := hash_of_atoms(value):
            return checksum
        of_handle = partial(self._of_handle, inputs)
        return ContentHasher(of_handle, coverage=coverage_of(self.kind)).hash(value)

    def _hole_of(self, handle: Any) -> Any:
        if type(handle) is not ObjectRef:
            return self._of_actor(handle)
        return Hole(handle, self.of_origin(running_origins(), handle.key) or 0)

    def _of_handle(self, inputs: list[RefKey], handle: Any) -> Any:
        if type(handle) is not ObjectRef:
            return self._of_actor(handle)
        key, origins = handle.key, running_origins()
        if (checksum := self.of_origin(origins, key)) is not None:
            inputs.append(key)
            return checksum
        if self.runtime.hooks.recorder is not None:
            return None  # A resume gives the references in the state new ids.
        if type(key) is not int:
            return handle.id
        # Nothing shows that another attempt will get the same value for a pending reference.
        return (self.of_value(key) or handle.id) if origins.is_compared else None

    def _of_actor(self, handle: Any) -> Any:
        """Return the identity of an actor if each attempt has the same one, and the key."""
        route, execution = handle._route, current_task.current()
        owner = owner_of(route.actor)
        if execution is None or not execution.info.actor_id:
            is_stable = owner != self.runtime.session.process
        else:  # An earlier incarnation may have created it, or an earlier run of the program.
            spec = execution.info.spec
            is_stable = is_external_process(owner) and not (spec.durable or spec.detached)
        if is_stable or route.durable:
            return _identity_of(handle)
        name = handle._name if type(handle) is ActorMethod else handle._class_name
        return None, handle._key, name


def coverage_of(kind: int) -> Coverage:
    return Coverage.COMPLETE if kind >= COMPLETE_FINGERPRINTS else Coverage.LEGACY


def of_request(arguments: Any, kind: int) -> int:
    """Return the fingerprint of a request's arguments, in which a reference counts by its id.

    The caller that repeats a request may be any process, so no origin stands for a reference.
    """
    if (checksum := hash_of_atoms(arguments)) is None:
        checksum = ContentHasher(_identity_of, coverage=coverage_of(kind)).hash(arguments)
    return checksum % COUNT_BOUND or 1


def _identity_of(handle: Any) -> Any:
    if type(handle) is ObjectRef:
        return handle.id
    return handle._route.identity, handle._key, type(handle) is ActorMethod and handle._name


def is_inherited(mark: Mark) -> bool:
    """Return whether a mark is the id of an object that the running task's attempts all get."""
    execution = current_task.current()
    if type(mark) is not bytes or execution is None:
        return False
    return is_external_process(owner_of(mark)) or owner_of(mark) == execution.submitter


def extended(prefix: int, item: int) -> int:
    """Return the checksum of a stream's items, given that of the earlier ones and of the last."""
    return xxh3_64_intdigest(item.to_bytes(8), prefix) % COUNT_BOUND or 1
