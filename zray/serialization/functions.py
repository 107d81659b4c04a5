"""Exports functions and classes, each identified by the hash of its pickle.

Nothing is cached here. The caller keeps one loaded copy for each id.
"""

import os
import pickle
import sys
import warnings
from functools import partial
from typing import Any

from zray.errors import NotInitializedError, SerializationError, ZrayError
from zray.interrupts.atomic import succeeds_on_retry
from zray.protocol import knobs
from zray.protocol.code_ids import code_hash
from zray.protocol.limits import FUNCTION_BYTES_MAX, FUNCTION_BYTES_WARN

from . import contained_refs, older_pickles, reducers, sys_path

_ZRAY = os.path.dirname(os.path.dirname(os.path.abspath(__file__))) + os.sep


def export(code: Any, pickler: Any = None) -> tuple[bytes, bytes, list[Any]]:
    """Pickle a function or class, with everything that it captures.

    Importable code is pickled by name. Other code (__main__, lambdas, closures) is pickled by
    value, with the current values of the globals that it uses. `pickler` replaces the default
    pickler.

    Returns:
        The 16-byte id (blake2b of the pickle), the pickle, and the captured ObjectRefs, which the
        caller must keep alive for as long as the code can run.

    Raises:
        SerializationError: it captures something that cannot be pickled, or exceeds 100 MiB.
    """
    pickler = pickler or reducers.by_value_pickler(persistent=True)
    collected = contained_refs.start()
    try:
        data = reducers.dump_by_value(sys_path.with_new_entries(code), None, pickler)
    except NotInitializedError:
        raise  # It captures a reference of a session that has ended.
    except Exception as error:
        if succeeds_on_retry(partial(reducers.dump_by_value, code)):
            raise  # An asynchronous exception, such as the program's own timeout.
        raise _pickling_error(_unwrapped(code), error) from error
    finally:
        refs = contained_refs.stop(collected)
    _check_size(_unwrapped(code), len(data))
    return code_hash(data), data, refs


def is_exporting() -> bool:
    """Return False only if this thread is pickling a value, which can have references."""
    return contained_refs.innermost() in (export.__code__, None)


def load(data: bytes) -> Any:
    """Load a function or class that export() has pickled.

    Raises:
        SerializationError: it needs something that this process lacks, such as a module.
    """
    try:
        return older_pickles.loads(data)
    except ZrayError:
        raise
    except Exception as error:
        if succeeds_on_retry(partial(pickle.loads, data)):
            raise
        raise SerializationError(
            "a function or class could not be loaded in this process:"
            f" {type(error).__name__}: {error}. The modules that it imports must be"
            " installed on every node"
        ) from error


def _unwrapped(code: Any) -> Any:
    """Return the class inside a result of script_catalog.attach()."""
    return code if hasattr(code, "__qualname__") else getattr(code, "__wrapped__", code)


def _name(code: Any) -> str:
    return getattr(code, "__qualname__", None) or repr(code)


def _pickling_error(code: Any, error: Exception) -> SerializationError:
    from .inspect import culprits

    paths = ", ".join(culprits(code, _name(code)))
    return SerializationError(
        f"{_name(code)} cannot be sent to workers ({type(error).__name__}: {error}); at fault: "
        f"{paths or _name(code)}. Create it inside the function or in a module that it imports, or"
        " pass it as an argument"
    )


def _check_size(code: Any, nbytes: int) -> None:
    """Raise if the size exceeds FUNCTION_BYTES_MAX, and warn above FUNCTION_BYTES_WARN."""
    if nbytes <= FUNCTION_BYTES_WARN:
        return
    text = f"{_name(code)} is {nbytes / 2**20:.0f} MiB when pickled, because it captures large data"
    advice = "store the data with zray.put and pass the reference as an argument"
    if nbytes > FUNCTION_BYTES_MAX:
        knobs.reached("FUNCTION_BYTES_MAX")
        raise SerializationError(f"{text}; the limit is {FUNCTION_BYTES_MAX >> 20} MiB: {advice}")
    warnings.warn(f"{text}: {advice}", stacklevel=_user_stacklevel())


def _user_stacklevel() -> int:
    """Return the stacklevel of the first frame outside zray, for the caller's warning."""
    level, frame = 1, sys._getframe(1)
    while frame.f_back is not None and frame.f_code.co_filename.startswith(_ZRAY):
        level, frame = level + 1, frame.f_back
    return level
