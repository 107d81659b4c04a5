"""Pickles a code object with the hash of its source text, from which another Python compiles it.

The text is stored once: in the GCS, and in each journal that needs it (stored_code.py). A code
object keeps its text for life. A stored lambda therefore still names the file as it was when the
lambda was compiled, even if its actor has since resumed with an edited script.
"""

import contextlib
import os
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


class _Origin(NamedTuple):
    """The source of one code object."""

    code: weakref.ref[CodeType]
    text_id: bytes
    text: bytes
    """b"" if this process lacks the text."""


_origins: dict[int, _Origin] = {}
"""By id(code), because code objects from different texts may be equal."""


def _remember(code: CodeType, text_id: bytes, text: bytes) -> _Origin:
    # The callback is no Python function, because one could swallow a Ctrl-C.
    origin = _Origin(weakref.ref(code, partial(_origins.pop, id(code))), text_id, text)
    _origins[id(code)] = origin
    return origin


def reduce(code: CodeType, reduce_code: Callable[[CodeType], Any]) -> tuple[Any, ...]:
    """Store the text of a code object, and return the arguments of rebuild()."""
    if (placeholder := foreign_code.placeholders.get(id(code))) is not None:
        return placeholder.arguments
    filename = code.co_filename
    origin = _origins.get(id(code)) or _remember(code, *sources.read(code))
    text_id = origin.text_id
    if text_id and (text := origin.text or _known_text(text_id) or _file_once(text_id, filename)):
        _keep(code, text_id, text)
        if (runtime := sources.current_runtime()) is not None:
            runtime.functions.put(text_id, text)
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
    python: str = "",
) -> CodeType:
    """Return a code object, or a placeholder (foreign_code.py) if it can't be compiled here.

    Args:
        python: the version that has compiled it. Release 0.1 has recorded none, and does not run
            on Python 3.14 or later.
    """
    sources.install(filename, text_id, is_main)
    text = text_id and _known_text(text_id)
    if python == PYTHON:
        # Some versions of cloudpickle replace the file name.
        code = make(*parts).replace(co_filename=filename)
        codes = [code]
    else:  # Bytecode of another version can crash the interpreter.
        from .recompile import StoredCode, compiled, nested_in

        stored = StoredCode(*parts)._replace(co_filename=filename)
        text = text or (text_id and (_file(text_id, filename) or _fetched(text_id)))
        module = compiled(text, filename, stored.co_flags) if text else None
        found = module.find(foreign_code.family_of(stored), python) if module else None
        if found is None:
            arguments = make, parts, filename, text_id, is_main, python
            message = foreign_code.refusal_of(stored, python, text_id, text)
            return foreign_code.placeholder_for(stored, message, arguments)
        code, codes = found, [found, *nested_in(found)]
    for each in codes:
        _remember(each, text_id, text)
    if text:
        _keep(code, text_id, text)
    return code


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
            return texts_of(file.read())[text_id]
    return b""


_file_once = lru_cache(maxsize=knobs.memoized(64))(_file)
"""Each commit of a state asks again for a text that an earlier release has not stored."""


def _places_of(filename: str) -> Iterator[str]:
    """Yield the paths that a file may have after its project or its library has moved."""
    yield filename
    names = PurePath(filename).parts
    for directory in sys.path:
        yield from (os.path.join(directory, *names[start:]) for start in range(len(names)))
