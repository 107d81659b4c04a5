"""Pickles a code object with the hash of its source text, from which another Python compiles it.

The text is stored once: in the GCS, and in each journal that needs it (stored_code.py). A code
object keeps its text for life. A stored lambda therefore still names the file as it was when the
lambda was compiled, even if its actor has since resumed with an edited script. Code of another
Python also keeps its bytecode, so its hash stays the same, and that Python can still load it.
"""

import contextlib
import os
import pickle
import sys
import weakref
from collections.abc import Callable, Iterator
from functools import lru_cache, partial
from pathlib import PurePath
from types import CodeType
from typing import Any, NamedTuple

from zray.errors import ZrayError
from zray.protocol import knobs
from zray.protocol.version import PYTHON

from . import foreign_code, sources, stored_code
from .generated_methods import GENERATORS
from .set_literals import with_stable_sets
from .source_records import texts_of
from .stored_operands import StoredCode


class _Origin(NamedTuple):
    """The source of one code object."""

    code: weakref.ref[CodeType]
    text_id: bytes
    text: bytes
    """b"" if this process lacks the text."""
    arguments: tuple[Any, ...] = ()
    """The arguments of rebuild(), if another Python has compiled the code first."""


_origins: dict[int, _Origin] = {}
"""By id(code), because code objects from different texts may be equal."""


def _remember(code: CodeType, text_id: bytes, text: bytes, *arguments: Any) -> _Origin:
    # The callback is no Python function, because one could swallow a Ctrl-C.
    reference = weakref.ref(code, partial(_origins.pop, id(code)))
    origin = _origins[id(code)] = _Origin(reference, text_id, text, arguments)
    return origin


def content_of(code: CodeType) -> tuple[Any, ...]:
    """Return the bytecode, the names and the constants with which a code object was first hashed.

    Journals have such hashes of the arguments of unfinished calls.
    """
    if (origin := _origins.get(id(code))) is None or not origin.arguments:
        return code.co_code, code.co_names, code.co_consts
    stored = StoredCode(*origin.arguments[1])
    return stored.co_code, stored.co_names, stored.co_consts


def has_foreign_code(pickled: bytes) -> bool:
    """Return whether a pickle has code objects, and all are of other versions of Python."""
    version = pickle.SHORT_BINUNICODE + bytes([len(PYTHON)]) + PYTHON.encode()
    return stored_code.CODE_LOADER in pickled and version not in pickled


def reduce(code: CodeType, reduce_code: Callable[[CodeType], Any]) -> tuple[Any, ...]:
    """Store the text of a code object, and return the arguments of rebuild()."""
    filename = code.co_filename
    origin = _origins.get(id(code)) or _remember(code, *sources.read(code))
    text_id = origin.text_id
    if text_id and (text := origin.text or _known_text(text_id) or _file_once(text_id, filename)):
        _keep(code, text_id, text)
        if (runtime := sources.current_runtime()) is not None:
            runtime.functions.put(text_id, text)
    if origin.arguments:
        return origin.arguments
    make, parts = reduce_code(code)
    if frozenset in map(type, code.co_consts):
        parts = with_stable_sets(parts)
    # inspect finds a class of the script only through the file of __main__.
    is_main = filename == getattr(sys.modules.get("__main__"), "__file__", None)
    return make, parts, filename, text_id, is_main, PYTHON


def rebuild(
    make: Callable[..., CodeType],
    parts: tuple[Any, ...],
    filename: str,
    text_id: bytes,
    is_main: bool,
    python: str,
) -> CodeType:
    """Return a code object, or a placeholder (foreign_code.py) if it can't be compiled here.

    Args:
        python: the version that has compiled it. It is "" for release 0.1, which does not run on
            Python 3.14 or later.
    """
    sources.install(filename, text_id, is_main)
    text = text_id and _known_text(text_id)
    if python == PYTHON:
        # Some versions of cloudpickle replace the file name.
        _remember(code := make(*parts).replace(co_filename=filename), text_id, text)
    else:  # Bytecode of another version can crash the interpreter.
        text = text or (text_id and (_file(text_id, filename) or _fetched(text_id)))
        code = _recompiled(StoredCode(*parts)._replace(co_filename=filename), python, text_id, text)
        _remember(code, text_id, text, make, parts, filename, text_id, is_main, python)
    if text:
        _keep(code, text_id, text)
    return code


def _recompiled(stored: StoredCode, python: str, text_id: bytes, text: bytes) -> CodeType:
    """Return a new code object for code of another Python, or a placeholder."""
    from .recompile import compiled, nested_in

    family = [stored, *_unmatched_in(stored)]
    module = compiled(text, stored.co_filename, stored.co_flags) if text else None
    if module is None or (found := module.find(family, python)) is None:
        return foreign_code.placeholder_for(stored, python, text_id, text)
    loaded = {nested: nested for code in family for nested in nested_in(code)}
    return _copy_with(loaded, found, text_id, text)


def _copy_with(loaded: dict[CodeType, CodeType], code: CodeType, *source: bytes) -> CodeType:
    """Copy compiled code. Equal nested code that is already loaded keeps its own stored form."""
    constants = [
        (loaded.get(each) or _copy_with(loaded, each, *source)) if type(each) is CodeType else each
        for each in code.co_consts
    ]
    _remember(copy := code.replace(co_consts=tuple(constants)), *source)
    return copy


def _unmatched_in(stored: StoredCode) -> Iterator[StoredCode]:
    """Yield the nested code for which some stored code has placeholders."""
    for constant in stored.co_consts:
        if type(constant) is CodeType and foreign_code.is_placeholder(constant):
            yield (nested := StoredCode(*_origins[id(constant)].arguments[1]))
            yield from _unmatched_in(nested)


def _keep(code: CodeType, text_id: bytes, text: bytes) -> None:
    """Have this process's journals copy a text, unless another Python can do without it."""
    if not code.co_qualname.startswith(GENERATORS):
        stored_code.add(text_id, text)


def _known_text(text_id: bytes) -> bytes:
    return stored_code.text(text_id) or sources.known_text(text_id)


def _fetched(text_id: bytes) -> bytes:
    if (runtime := sources.current_runtime()) is not None:
        with contextlib.suppress(ZrayError):  # The refusal says that the text is missing.
            return bytes(runtime.functions.fetch(text_id, is_optional=True))
    return b""


def _file(text_id: bytes, filename: str) -> bytes:
    """Return the text with this hash from a local file, or b""."""
    for path in filter(os.path.isfile, _places_of(filename)):
        with contextlib.suppress(OSError, KeyError), open(path, "rb") as file:
            return stored_code.found_texts.setdefault(text_id, texts_of(file.read())[text_id])
    return b""


_file_once = lru_cache(maxsize=knobs.memoized(64))(_file)
"""Each commit of a state asks again for a text that an earlier release has not stored."""


def _places_of(filename: str) -> Iterator[str]:
    """Yield the paths that a file may have after its project or its library has moved."""
    yield filename
    names = PurePath(filename).parts
    for directory in sys.path:
        yield from (os.path.join(directory, *names[start:]) for start in range(len(names)))
