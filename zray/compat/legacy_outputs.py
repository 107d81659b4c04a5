"""The checksums of calls and items in the journals of releases 0.3 and 0.4."""

from collections.abc import Callable, Iterable
from functools import partial
from io import BytesIO, StringIO
from types import CellType, FunctionType
from typing import Any

from zray.actor.handle import ActorHandle, ActorMethod
from zray.errors import SerializationError
from zray.protocol.method_names import key_of
from zray.refs import ObjectRef
from zray.serialization import blob
from zray.serialization.lenient_checksum import DEPTH_MAX, PLAIN, LenientChecksum

_SORTABLE = ({str}, {int})
_RefChecksum = Callable[[ObjectRef[Any]], int | None]


def checksum_of_output(value: Any) -> int:
    """Return the checksum of a generator's item, or of a call's arguments in release 0.3."""
    if type(value) is blob.EncodedSnapshot:
        value = value.value
    checksum = _OutputChecksum(1, has_objects=True)
    checksum.add(value, 0, has_data=True)
    return checksum.value


def checksum_of_call(arguments: Any, of_ref: _RefChecksum) -> tuple[int, list[int | None]]:
    """Return the checksum of a call's arguments, and that of each reference in them."""
    checksum = _CallChecksum(of_ref)
    checksum.add(arguments, 0, has_data=True)
    return checksum.value, checksum.refs


def checksum_of_put(ref: ObjectRef[Any]) -> int:
    """Return the checksum of a value that this process has stored."""
    try:
        value = ref.client.objects.value(ref.key, ref.client.results[ref.key])
    except SerializationError as error:
        value = type(error)  # The receiver may have what this process lacks to unpickle it.
    return checksum_of_call(value, lambda _ref: None)[0]


class _OutputChecksum(LenientChecksum):
    """Compares dicts and sets as == does, because a restored set iterates in another order."""

    def _add_container(self, value: Any, depth: int, *, has_data: bool) -> None:
        if isinstance(value, dict) and {*map(type, value)} in _SORTABLE:
            keys = sorted(value)
            value = [*keys, *map(value.__getitem__, keys)]
        elif isinstance(value, dict | set | frozenset):
            members = value.items() if isinstance(value, dict) else value
            value = self._checksums_of(members, depth, has_data=has_data)
        super()._add_container(value, depth, has_data=has_data)

    def _checksums_of(self, members: Iterable[Any], depth: int, *, has_data: bool) -> list[int]:
        """Return the sorted checksums of members that have no order."""
        outer, checksums = self.value, list[int]()
        for member in members:
            self.value = 1
            self.add(member, depth, has_data=has_data)
            checksums.append(self.value)
        self.value = outer
        return sorted(checksums)


class _CallChecksum(_OutputChecksum):
    """Covers more than that of a result, because it selects the reply that a repeated call gets."""

    _hidden_prefixes = ("__",)

    def __init__(self, of_ref: _RefChecksum) -> None:
        super().__init__(1, has_objects=True)
        self._of_ref = of_ref
        self.refs: list[int | None] = []

    def _checksums_of(self, members: Iterable[Any], depth: int, *, has_data: bool) -> list[int]:
        count = len(self.refs)
        checksums = super()._checksums_of(members, depth, has_data=has_data)
        # An unknown value would shift the others, so that no position could be compared.
        found = self.refs[count:]
        self.refs[count:] = [None] * len(found) if None in found else sorted(found, key=str)
        return checksums

    def add(self, value: Any, depth: int, *, has_data: bool) -> None:
        if type(value) is ObjectRef:
            self.refs.append(self._of_ref(value))
        if type(value) in PLAIN or depth >= DEPTH_MAX or (parts := _parts_of(value)) is None:
            super().add(value, depth, has_data=has_data)
        elif id(value) not in self._entered:
            self._entered.add(id(value))
            self._add_container(parts, depth + 1, has_data=True)
            self._entered.discard(id(value))


def _parts_of(value: Any) -> list[Any] | None:
    """Return the content of a common object that is neither a container nor a record."""
    if type(value) in (tuple, list, dict):
        return None
    if type(value) is blob.EncodedSnapshot:
        return [value.value]
    if isinstance(value, ActorHandle):  # Only a durable actor has the same id in a later run.
        return [value._class_name, value._key, value._route.durable and value._route.identity]
    if isinstance(value, ActorMethod):
        return [value._name, key_of(value._call_name)]
    if isinstance(value, range | slice):
        return [value.start, value.stop, value.step]
    if isinstance(value, BaseException):
        return [type(value).__name__, *value.args]
    if isinstance(value, partial):
        return [value.func, value.args, value.keywords]
    if isinstance(value, BytesIO | StringIO):
        return [None if value.closed else value.getvalue()]
    if isinstance(value, FunctionType):
        cells = filter(lambda each: each != CellType(), value.__closure__ or ())
        captured = [*(each.cell_contents for each in cells), *(value.__defaults__ or ())]
        return [value.__qualname__, *(each for each in captured if type(each) in PLAIN)]
    return [value.__qualname__] if isinstance(value, type) else None
