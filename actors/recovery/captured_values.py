"""A checksum of the global variables that the pickle of a script's class has captured.

They may differ between two runs of the same source: a setting may come from an argument, a file or
a module that the worker never imports.
"""

import contextlib
from collections.abc import Iterator
from types import CodeType, FunctionType
from typing import Any

from zray.compat.legacy_outputs import checksum_of_output
from zray.serialization.lazy_imports import resolve_imports

_WRAPPED = ("__wrapped__", "__func__", "fget")


def checksum_of_captured(cls: type) -> int:
    """Return the checksum for a class, and for the script's functions and classes that it uses."""
    pending, seen, values = [*_members_of(cls)], dict[int, Any](), list[Any]()
    while pending:
        value = pending.pop()
        if id(value) in seen:
            continue
        if not (callable(value) or isinstance(value, classmethod | property)):
            values.append(value)
            continue
        seen[id(value)] = value
        if isinstance(value, type):
            pending += _members_of(value) if value.__module__ == "__main__" else ()
        elif isinstance(value, FunctionType):
            pending += _variables_of(value)
        else:
            pending += [getattr(value, name) for name in _WRAPPED if hasattr(value, name)][:1]
    return checksum_of_output(values) or 1


def _members_of(cls: type) -> Iterator[Any]:
    yield from cls.__bases__
    yield from (
        member for name, member in sorted(vars(cls).items()) if not _is_special(name, member)
    )


def _is_special(name: str, member: object) -> bool:
    return name.startswith("__") and not callable(member)


def _variables_of(function: FunctionType) -> Iterator[Any]:
    namespace = function.__globals__
    is_of_script = namespace.get("__name__") == "__main__"
    for cell in function.__closure__ or ():  # A library's decorator may wrap a script's function.
        with contextlib.suppress(ValueError):  # The cell is empty.
            if is_of_script or callable(cell.cell_contents):
                yield cell.cell_contents
    if is_of_script:
        yield function.__defaults__, function.__kwdefaults__
        resolve_imports(function)
        names = _names_in(function.__code__)
        yield from (namespace[each] for each in names if each in namespace and each[:2] != "__")


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for each in code.co_consts:
        yield from _names_in(each) if isinstance(each, CodeType) else ()
