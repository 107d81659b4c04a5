"""Summarizes the arguments of a durable actor's __init__, which a resume must repeat.

The creator makes the summary, because a resuming worker would have to unpickle the arguments for
it. The journal keeps that of the creation. Only numbers appear in it as they are, because a text
may be a secret. An error names the arguments that differ, and shows no value.
"""

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from inspect import Signature
from numbers import Real
from typing import Any, NamedTuple, cast

from zray import errors
from zray.protocol import knobs
from zray.protocol.packing import packb, unpackb
from zray.protocol.specs import is_anonymous
from zray.serialization.containers import MAPPINGS
from zray.serialization.content_hash import ContentHasher

_ENTRIES_MAX = knobs.tunes(100)
"""A larger dict is compared as a whole."""
_MUST_MATCH = ""
"""The label with which a creator demands equal arguments. Release 0.6 skips its value, None."""


class _Argument(NamedTuple):
    value: str | int | None
    """The repr of a number, or the hash of another value. Release 0.6 has None for an object."""
    is_default: bool


class _Hasher(ContentHasher):
    """Hashes an argument without the ids that each run gives to handles, refs and namespaces."""

    def __init__(self) -> None:
        super().__init__(lambda _handle: None)

    def _form_of(self, kind: type) -> Callable[[Any], Any]:
        if kind.__module__.startswith("zray.") and not dataclasses.is_dataclass(kind):
            return _name_of_topic if kind.__name__ == "Topic" else self._of_handle
        return super()._form_of(kind)

    def content(self, value: Any) -> Any:
        attributes = vars(value) if type(value).__dictoffset__ else {}
        before = {**attributes}
        try:
            return super().content(value)
        finally:  # A __getstate__ may delete a lock from its instance, which is pickled next.
            for name in before.keys() - attributes.keys():
                attributes[name] = before[name]


def _name_of_topic(topic: Any) -> tuple[str, str]:
    return topic.name, "" if is_anonymous(topic.namespace) else topic.namespace


def summarize(
    signature: Signature, args: Sequence[Any], kwargs: Mapping[str, Any], *, must_match: bool = True
) -> bytes:
    """Return a packed map from each parameter, or entry of one, to its _Argument.

    Args:
        must_match: whether check() refuses a stored state that has other arguments.
    """
    bound = signature.bind(*args, **kwargs)
    passed = {*bound.arguments}
    bound.apply_defaults()
    summary = {
        label: _Argument(_summary_of(part), name not in passed)
        for name, value in bound.arguments.items()
        for label, part in _parts_of(name, value).items()
    }
    return packb(summary | ({_MUST_MATCH: _Argument(None, True)} if must_match else {}))


def _parts_of(name: str, value: Any) -> dict[str, Any]:
    """Split a dict of settings, so that an error can name the entry that differs."""
    if type(value) not in MAPPINGS or len(value) > _ENTRIES_MAX:
        return {name: value}
    if not all(type(key) is str and key.isidentifier() for key in value):
        return {name: value}
    return {name: {*value}} | {f"{name}[{key!r}]": each for key, each in value.items()}


def _summary_of(value: Any) -> str | int:
    if type(value).__module__ == "numpy" and isinstance(value, Real):
        value = cast("Any", value).item()
    kind = type(value)
    if value is None or kind in (bool, float) or (kind is int and value.bit_length() <= 64):
        return repr(value)
    return _Hasher().hash(value)


def differences(stored: bytes, given: bytes) -> list[str]:
    """Return the labels of the given arguments that are known to differ from the stored ones."""
    old, new = (
        {name: _Argument(*row) for name, row in unpackb(each).items()} for each in (stored, given)
    )
    renamed = {old[name].value for name in old.keys() - new.keys()}
    found = []
    for name, (value, is_default) in new.items():
        if value is None:
            continue
        if name not in old:
            # Release 0.6 has neither split nor compared a frozendict.
            whole = old.get(name.partition("[")[0])
            if not (is_default or value in renamed or (whole and whole.value is None)):
                found.append(name)
        elif old[name].value not in (None, value):
            found.append(name)
    return found


def check(subject: str, stored: bytes, given: bytes) -> None:
    """Raise OptionError if a resume has other arguments than the creation, and must not.

    Args:
        subject: describes the actor or the group.
        stored: the summary of the creation, or b"" if that is unknown.
    """
    if stored and given and _MUST_MATCH in unpackb(given) and (names := differences(stored, given)):
        raise errors.OptionError(
            f"{subject} has a stored state, so __init__ would not run, and these arguments differ"
            f" from those of its creation: {', '.join(names)}. Add get_if_exists=True to the"
            " options to resume with the stored state, or start afresh under another name",
            option="get_if_exists",
        )
