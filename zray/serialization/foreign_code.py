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
from typing import Any, NamedTuple

from zray.errors import SerializationError
from zray.protocol.version import PYTHON

from . import bindings
from .older_pickles import remedy
from .stored_operands import StoredCode

_CO_OPTIMIZED = 1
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
    """The record of one code object that stands for a function of another Python."""

    code: weakref.ref[CodeType]
    stored: StoredCode
    message: str


placeholders: dict[int, Placeholder] = {}
"""The placeholders that exist and that a function may have as its code, by id(code)."""
_calls: list[str] = []
"""The message of the last placeholder that was called."""


def _refusal_of(stored: StoredCode, python: str, text_id: bytes, text: bytes) -> str:
    """Return why code can't be compiled from a text, or without one, and the remedies."""
    if text:
        cause = "the text that is stored with it has other code, or is not valid in this Python."
    elif not text_id or stored.co_filename.startswith("<"):
        cause = "it has no source file."
    else:
        cause = (
            "the file has changed since, or is gone. Put that version of it back, or into a"
            " directory of PYTHONPATH, until zray has loaded all such code once."
        )
    python = f"Python {python or '3.13 or older'}"
    return (
        f"{stored.co_qualname} ({stored.co_filename}, line {stored.co_firstlineno}) is stored as"
        f" code of {python}, and Python {PYTHON} can't compile it, because {cause} If it is in a"
        " state, a __setstate__ of the actor's class can replace it. "
    ) + remedy(python, "replace each stored lambda, closure and local class with a top-level one")


def placeholder_for(stored: StoredCode, python: str, text_id: bytes, text: bytes) -> CodeType:
    """Return a code object with the names of the stored one, which raises when it is called."""
    message = _refusal_of(stored, python, text_id, text)
    variables = ", ".join(f"_{index}" for index in range(len(stored.co_freevars)))
    source = _PLACEHOLDER.format(variables=variables, module=__name__, message=message)
    code = compile(source, stored.co_filename, "exec")
    for _level in range(2):
        (code,) = (constant for constant in code.co_consts if type(constant) is CodeType)
    code = code.replace(
        co_name=stored.co_name,
        co_qualname=stored.co_qualname,
        co_firstlineno=stored.co_firstlineno,
        co_freevars=stored.co_freevars,
    )
    # The code around a class body or a comprehension keeps its placeholder, which never runs.
    if stored.co_flags & _CO_OPTIMIZED and not stored.co_name.endswith("comp>"):
        reference = weakref.ref(code, partial(placeholders.pop, id(code)))
        placeholders[id(code)] = Placeholder(reference, stored, message)
    return code


def is_placeholder(code: CodeType) -> bool:
    return __name__ in code.co_consts and "on_call" in code.co_consts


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
    """Raise ForeignCodeError if a replay has called a placeholder, or left one in the state."""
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
