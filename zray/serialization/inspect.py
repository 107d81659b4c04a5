"""Finds the members of a value that cannot be pickled, like Ray's inspect_serializability().

The search pickles every member again, so zray runs it only after a failure.
"""

import inspect
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import islice
from types import CodeType
from typing import Any, TextIO

from zray.errors import OutOfMemoryError, SerializationError, ZrayError
from zray.protocol import knobs

from . import contained_refs
from .containers import CONTAINERS, MAPPINGS
from .reducers import dump_by_value

_MEMBERS_MAX = knobs.counts(1_000_000)
"""The number of a container's members that are searched. An ellipsis shows that there are more."""
_BATCH_SIZE = knobs.tunes(256, tiny=2)
"""The number of a container's members that are tested in one pickle, to speed up long lists."""
_CULPRITS_MAX = knobs.counts(3)
"""The search stops after it has found more members than this, and an ellipsis follows them."""
_OPAQUE = ("zray.refs", "zray.client.", "zray.session.", "zray.embedding.")
"""Modules whose objects are reported as a whole, because their internals would not help a user."""


@dataclass(frozen=True, eq=False, slots=True)
class Failure:
    """An object that cannot be pickled.

    Attributes:
        obj: the object.
        name: its path from the inspected object, such as "config.lock".
        parent: the object that holds it, or the inspected object itself for a top-level failure.
    """

    obj: Any
    name: str
    parent: Any


class _Search:
    """The state of one search for failures."""

    def __init__(self, root: Any) -> None:
        self.seen = {id(root)}
        self.is_cut = False


def inspect_serializability(
    obj: Any, name: str | None = None, depth: int = 3, print_file: TextIO | None = None
) -> tuple[bool, set[Failure]]:
    """Check whether `obj` can be pickled, and report the members that cannot.

    Args:
        obj: a value, function or class.
        name: the name to use in the report; by default the object's own.
        depth: the number of levels of members to search.
        print_file: the file for the report; by default standard output.

    Returns:
        Whether the object can be pickled, and the innermost members that cannot.
    """
    label = name or getattr(obj, "__qualname__", None) or type(obj).__qualname__
    failures, is_cut = _failures(obj, label, depth)
    file = print_file or sys.stdout
    if not failures:
        print(f"{label} can be pickled.", file=file)
        return True, set()
    print(f"{label} cannot be pickled. At fault:", file=file)
    for failure in failures:
        reason = _failure_reason(failure.obj)
        print(f"  {failure.name}: {type(failure.obj).__qualname__} ({reason})", file=file)
    if is_cut:
        print("  … and maybe more", file=file)
    print("Leave it out, create it inside the task, or zray.util.register_serializer.", file=file)
    return False, set(failures)


def culprits(obj: Any, name: str, depth: int = 20) -> list[str]:
    """Return the paths of the first few members of `obj` that cannot be pickled."""
    failures, is_cut = _failures(obj, name, depth)
    names = [failure.name for failure in failures[:_CULPRITS_MAX]]
    return [*names, "…"] if is_cut else names


def _failures(obj: Any, name: str, depth: int) -> tuple[list[Failure], bool]:
    """Return the failures, and whether a limit has ended the search."""
    if _failure_reason(obj) is None:
        return [], False
    search = _Search(obj)
    failures = _descend(obj, name, depth, search)
    return failures or [Failure(obj, name, obj)], search.is_cut


def _descend(obj: Any, name: str, depth: int, search: _Search) -> list[Failure]:
    """Return the innermost failures among the members of `obj`, which is known to fail."""
    if depth <= 0 or type(obj).__module__.startswith(_OPAQUE):
        return []
    failures: list[Failure] = []
    for suffix, member in _suspects(obj, search):
        if id(member) in search.seen or _failure_reason(member) is None:
            continue
        search.seen.add(id(member))
        path = name + suffix
        failures += _descend(member, path, depth - 1, search) or [Failure(member, path, obj)]
        if len(failures) > _CULPRITS_MAX:
            knobs.reached("_CULPRITS_MAX")
            search.is_cut = True
            break
    return failures


def _suspects(obj: Any, search: _Search) -> Iterator[tuple[str, Any]]:
    """Yield the members of `obj`, but skip each full batch that pickles without an error."""
    all_members = iter(members(obj))
    searched = islice(all_members, _MEMBERS_MAX)
    while batch := list(islice(searched, _BATCH_SIZE)):
        if (
            len(batch) < _BATCH_SIZE
            or _failure_reason([member for _suffix, member in batch]) is not None
        ):
            yield from batch
    if next(all_members, None) is not None:
        knobs.reached("_MEMBERS_MAX")
        search.is_cut = True


def _failure_reason(obj: Any) -> str | None:
    """Return the reason why `obj` cannot be pickled, or None if it can."""
    refs = contained_refs.start()
    try:
        dump_by_value(obj, lambda _buffer: False)
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    finally:
        contained_refs.stop(refs)
    return None


def members(obj: Any) -> Iterator[tuple[str, Any]]:
    """Yield (path suffix, member) for each member that pickling `obj` would visit."""
    if isinstance(obj, MAPPINGS):
        for key, value in obj.items():
            yield f"[{key!r}]", value
            yield f" key {key!r}", key
    elif isinstance(obj, CONTAINERS):
        for index, value in enumerate(obj):
            yield f"[{index}]", value
    elif isinstance(obj, partial):
        yield from ((".func", obj.func), (".args", obj.args), (".keywords", obj.keywords))
    elif hasattr(type(obj), "flat") and getattr(getattr(obj, "dtype", None), "hasobject", False):
        for index, value in enumerate(obj.flat):
            yield f".flat[{index}]", value
    elif inspect.isfunction(obj):
        yield from _captured(obj)
    elif inspect.ismethod(obj):
        yield ".__self__", obj.__self__
    elif isinstance(obj, type):
        for key, value in vars(obj).items():
            if not key.startswith("__"):
                yield f".{key}", value
    else:
        yield from _attributes(obj)


def _captured(function: Any) -> Iterator[tuple[str, Any]]:
    """Yield the variables and defaults that a function captures."""
    code = function.__code__
    for variable, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        if cell != type(cell)():  # The cell of an unassigned variable is empty.
            yield f" (captured variable {variable})", cell.cell_contents
    for variable in _names(code):
        if variable in function.__globals__:
            yield f" (global variable {variable})", function.__globals__[variable]
    for index, value in enumerate(function.__defaults__ or ()):
        yield f" (default argument {index})", value
    for parameter, value in (function.__kwdefaults__ or {}).items():
        yield f" (default argument {parameter})", value


def _names(code: CodeType) -> Iterator[str]:
    """Yield the names that a code object and its nested functions use."""
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names(constant)


def _attributes(obj: Any) -> Iterator[tuple[str, Any]]:
    """Yield an instance's attributes from __dict__ and __slots__, and an exception's args."""
    if isinstance(obj, BaseException):
        yield ".args", obj.args
    for key, value in list(getattr(obj, "__dict__", {}).items()):
        yield f".{key}", value
    for cls in type(obj).__mro__:
        slots = cls.__dict__.get("__slots__", ())
        for key in (slots,) if isinstance(slots, str) else slots:
            if key not in ("__dict__", "__weakref__") and hasattr(obj, key):
                yield f".{key}", getattr(obj, key)


def pickling_error(parts: Mapping[str, Any], subject: str, error: BaseException) -> ZrayError:
    """Return an error that names the member that cannot be pickled, and suggests a fix.

    Args:
        parts: the values that were pickled, by the names to show to the user.
        subject: a description of all of them together.
        error: the exception that pickling raised.
    """
    if isinstance(error, MemoryError):
        return OutOfMemoryError(
            f"there is no memory to pickle {subject}: make it smaller, or use arrays, which are not"
            " copied for it"
        )
    if isinstance(error, RecursionError) or isinstance(error.__cause__, RecursionError):
        return SerializationError(
            f"{subject} is nested more deeply than pickle can follow: make it flatter, or raise"
            " sys.setrecursionlimit on both sides"
        )
    reason = f"{type(error).__name__}: {error}"
    paths = [path for name, part in parts.items() for path in culprits(part, name)]
    return SerializationError(
        f"{subject} cannot be pickled ({reason}); at fault: {', '.join(paths or parts)}. Leave it"
        " out, create it where it is used, or give its class a __reduce__ or"
        " zray.util.register_serializer"
    )
