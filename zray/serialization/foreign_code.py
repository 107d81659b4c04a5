"""The placeholders for code of another Python that can't be compiled here, and their error.

A pickle often has code that its reader does not need: a class or a function that is bound by its
name (bindings.py), a comprehension whose function is compiled as a whole, or a generated method
(generated_methods.py). The load therefore goes on with a placeholder, and checked() refuses a value
that still has one. A placeholder raises the same error if it is called, and pickles as the code
that it stands for, so nothing is lost.
"""

import contextlib
import weakref
from collections.abc import Generator
from functools import partial
from types import CodeType, FunctionType
from typing import TYPE_CHECKING, Any, NamedTuple

from zray.errors import SerializationError
from zray.protocol.version import PYTHON

from . import bindings

if TYPE_CHECKING:
    from .recompile import StoredCode

_PLACEHOLDER = """
def outer({variables}):
    def placeholder(*args, **kwargs):
        __import__({module!r}, fromlist="*").__dict__["on_call"]({message!r})
        return [{variables}]
"""
"""It uses only special names, which recompile.py ignores in the code around it."""


class ForeignCodeError(SerializationError):
    """A stored value has code of another Python, which can't be compiled from its source."""


class Placeholder(NamedTuple):
    """The record of one code object that stands for code of another Python."""

    code: weakref.ref[CodeType]
    stored: StoredCode
    message: str
    arguments: tuple[Any, ...]
    """The arguments of code_objects.rebuild()."""


placeholders: dict[int, Placeholder] = {}
"""The placeholders that exist, by id(code)."""
_calls: list[str] = []
"""The message of the last placeholder that was called."""


def family_of(stored: StoredCode) -> list[StoredCode]:
    """Return stored code, and then the nested code for which it has placeholders."""
    nested = (placeholders.get(id(constant)) for constant in stored.co_consts)
    return [stored, *(code for each in nested if each for code in family_of(each.stored))]


def cause_of(stored: StoredCode, text_id: bytes, text: bytes, *, is_valid: bool) -> str:
    """Return why code can't be compiled, and the remedy if a file would help."""
    if not text_id:
        return "it has no source file"
    if not text:
        return (
            f"{stored.co_filename} has changed since, or is gone. Put that version of the file back,"
            " or into a directory of PYTHONPATH"
        )
    if not is_valid:
        return f"its source is not valid in Python {PYTHON}"
    return "it was stored again after an edit of the file, which no longer has it"


def remedy_for(python: str) -> str:
    """Return the advice for code of another Python that can't run here."""
    return (
        f"Nothing is lost. The release of zray that has stored it, and 0.6.0 for all earlier ones,"
        f" still opens it on Python {python or '3.13 or older'}: run the program there once, replace"
        " each stored lambda, closure and local class with a top-level one, and stop it cleanly"
    )


def placeholder_for(
    stored: StoredCode, python: str, cause: str, arguments: tuple[Any, ...]
) -> CodeType:
    """Return a code object with the names of the stored one, which raises when it is called."""
    message = (
        f"{stored.co_qualname} ({stored.co_filename}, line {stored.co_firstlineno}) is stored as"
        f" code of Python {python or '3.13 or older'}, and Python {PYTHON} can't compile it, because"
        f" {cause}. {remedy_for(python)}"
    )
    variables = ", ".join(f"_{index}" for index in range(len(stored.co_freevars)))
    text = _PLACEHOLDER.format(variables=variables, module=__name__, message=message)
    code = compile(text, stored.co_filename, "exec")
    for _level in range(2):
        (code,) = (constant for constant in code.co_consts if type(constant) is CodeType)
    code = code.replace(
        co_name=stored.co_name,
        co_qualname=stored.co_qualname,
        co_firstlineno=stored.co_firstlineno,
        co_freevars=stored.co_freevars,
    )
    reference = weakref.ref(code, partial(placeholders.pop, id(code)))
    placeholders[id(code)] = Placeholder(reference, stored, message, arguments)
    return code


def on_call(message: str) -> None:
    """Raise the error of a placeholder that has been called."""
    _calls[:] = [message]
    raise ForeignCodeError(message)


def placeholder_of(function: Any) -> Placeholder | None:
    return placeholders.get(id(function.__code__)) if type(function) is FunctionType else None


def checked[T](value: T) -> T:
    """Return a loaded value, or raise ForeignCodeError if it has a placeholder."""
    for definition in bindings.reachable_from(value) if placeholders else ():
        if (placeholder := placeholder_of(definition)) is not None:
            raise ForeignCodeError(placeholder.message)
    return value


def check_replay(instance: Any) -> None:
    """Raise ForeignCodeError if a replay has called a placeholder, or has put one into the state."""
    if _calls:
        raise ForeignCodeError(_calls.pop())
    checked(instance)


@contextlib.contextmanager
def refusing_calls() -> Generator[None]:
    """Raise ForeignCodeError if a placeholder is called here, even if its caller catches that."""
    _calls.clear()
    try:
        yield
    finally:
        if _calls:
            raise ForeignCodeError(_calls.pop())
