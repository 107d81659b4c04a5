"""Code that travels: functions and classes, named by the hash of their bytes.

What    export() pickles a function or class by value and names it; load() makes it anew.
Never   runs what it loads, or remembers it: who calls keeps one copy per id.
"""

from __future__ import annotations

import hashlib
import os
import pickle
import sys
import warnings
from functools import partial
from typing import Any

from zray.errors import NotInitializedError, SerializationError, ZrayError
from zray.interrupts.atomic import succeeds
from zray.protocol.limits import FUNCTION_BYTES_MAX, FUNCTION_BYTES_WARN

from . import contained_refs, reducers, sys_path

FUNCTION_ID_BYTES = 16
_ZRAY = os.path.dirname(os.path.dirname(os.path.abspath(__file__))) + os.sep


def export(code: Any, pickler: Any = None) -> tuple[bytes, bytes, list[Any]]:
    """Pickle a function or class, with what it captures.

    What is importable by name everywhere goes by name; the rest (__main__, lambdas, closures) by
    value, and global variables it uses with it, as they are now.
    `pickler` replaces the default pickler.

    Returns:
        Its 16-byte id (blake2b of the bytes), the bytes, and the ObjectRefs it captures: the
        caller keeps them alive for as long as the code can be run.

    Raises:
        SerializationError: it captures something that cannot be pickled, or is over 100 MiB.
    """
    pickler = pickler or reducers.by_value_pickler(persistent=True)
    collected = contained_refs.start()
    try:
        data = reducers.dump_by_value(sys_path.with_new(code), None, pickler)
    except NotInitializedError:
        raise  # It captures a reference of a session that has ended.
    except Exception as error:
        if succeeds(partial(reducers.dump_by_value, code)):
            raise  # It came from outside: a time limit of the program, say.
        raise _refusal(code, error) from error
    finally:
        refs = contained_refs.stop(collected)
    _check_size(code, len(data))
    return hashlib.blake2b(data, digest_size=FUNCTION_ID_BYTES).digest(), data, refs


def load(data: bytes) -> Any:
    """Make the function or class that export() pickled.

    Raises:
        SerializationError: it needs something that this process lacks, such as a module.
    """
    try:
        return pickle.loads(data)
    except ZrayError:
        raise
    except Exception as error:
        if succeeds(partial(pickle.loads, data)):
            raise
        raise SerializationError(
            f"a function or class could not be loaded in this process: {type(error).__name__}: "
            f"{error}. What it imports by name must be installed on every node"
        ) from error


def _name(code: Any) -> str:
    return getattr(code, "__qualname__", None) or repr(code)


def _refusal(code: Any, error: Exception) -> SerializationError:
    from .inspect import culprits

    paths = ", ".join(culprits(code, _name(code)))
    return SerializationError(
        f"{_name(code)} cannot be sent to workers ({type(error).__name__}: {error}); at fault: "
        f"{paths or _name(code)}. Create it inside the function or in a module that it imports, or"
        " pass it as an argument"
    )


def _check_size(code: Any, nbytes: int) -> None:
    """Refuse what is over FUNCTION_BYTES_MAX, warn of what is over FUNCTION_BYTES_WARN."""
    if nbytes <= FUNCTION_BYTES_WARN:
        return
    text = f"{_name(code)} is {nbytes / 2**20:.0f} MiB when pickled, because it captures large data"
    advice = "store the data with zray.put and pass the reference as an argument"
    if nbytes > FUNCTION_BYTES_MAX:
        raise SerializationError(f"{text}; the limit is {FUNCTION_BYTES_MAX >> 20} MiB: {advice}")
    warnings.warn(f"{text}: {advice}", stacklevel=_levels_up_to_the_user())


def _levels_up_to_the_user() -> int:
    """Return the stacklevel at which a warning of our caller names the line that has called us."""
    level, frame = 1, sys._getframe(1)
    while frame.f_back is not None and frame.f_code.co_filename.startswith(_ZRAY):
        level, frame = level + 1, frame.f_back
    return level
