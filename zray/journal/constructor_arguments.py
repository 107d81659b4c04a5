"""Summarizes the arguments of a durable actor's __init__, which a resume ignores.

The creator makes the summary, because a resuming worker would have to unpickle the arguments for
it. The journal keeps that of the creation. Only numbers appear in it as they are, because a text
may be a secret.
"""

from collections.abc import Mapping, Sequence
from inspect import Signature
from numbers import Real
from typing import Any, NamedTuple, cast

from zray.protocol import knobs
from zray.protocol.packing import packb, unpackb
from zray.serialization.containers import CONTAINERS, MAPPINGS, members_in
from zray.serialization.content_hash import ContentHasher

_MEMBERS_MAX = knobs.tunes(10_000)
"""An argument with more members is not compared, and neither is one that contains itself."""
_ENTRIES_MAX = knobs.tunes(100)
"""A larger dict is compared as a whole."""
_ATOMS = frozenset((type(None), bool, int, float, complex, str, bytes))


class _Argument(NamedTuple):
    value: str | int | None
    """The repr of a number, the hash of another plain value, or None if it is not plain."""
    is_default: bool


def summarize(signature: Signature, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
    """Return a packed map from each parameter, or entry of one, to its _Argument."""
    bound = signature.bind(*args, **kwargs)
    passed = {*bound.arguments}
    bound.apply_defaults()
    return packb(
        {
            label: _Argument(_summary_of(part), name not in passed)
            for name, value in bound.arguments.items()
            for label, part in _parts_of(name, value).items()
        }
    )


def _parts_of(name: str, value: Any) -> dict[str, Any]:
    """Split a dict of settings, so that one entry that is not plain hides no other."""
    if type(value) not in MAPPINGS or len(value) > _ENTRIES_MAX:
        return {name: value}
    if not all(type(key) is str and key.isidentifier() for key in value):
        return {name: value}
    return {name: {*value}} | {f"{name}[{key!r}]": each for key, each in value.items()}


def _summary_of(value: Any) -> str | int | None:
    if type(value).__module__ == "numpy" and isinstance(value, Real):
        value = cast("Any", value).item()
    kind = type(value)
    if value is None or kind in (bool, float) or (kind is int and value.bit_length() <= 64):
        return repr(value)
    return ContentHasher(id).hash(value) if _is_plain(value) else None


def _is_plain(value: Any) -> bool:
    members = [value]
    for each in members:
        kind = type(each)
        if kind in CONTAINERS and len(members) + len(each) <= _MEMBERS_MAX:
            members += members_in(each)
        elif kind not in _ATOMS:
            return False
    return True


def differences(stored: bytes, given: bytes) -> list[str]:
    """Describe the given arguments that are known to differ from the stored ones."""
    old, new = (
        {name: _Argument(*row) for name, row in unpackb(each).items()} for each in (stored, given)
    )
    renamed = {old[name].value for name in old.keys() - new.keys()}
    found = []
    for name, (value, is_default) in new.items():
        text = f"{name}={value}" if isinstance(value, str) else name
        if value is None:
            continue
        if name not in old:
            # Release 0.6 has neither split nor compared a frozendict.
            whole = old.get(name.partition("[")[0])
            if not (is_default or value in renamed or (whole and whole.value is None)):
                found.append(text)
        elif (before := old[name].value) not in (None, value):
            found.append(f"{text} (it was {before})" if isinstance(before, str) else text)
    return found
