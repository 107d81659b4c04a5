"""Reads the source text of by-value code, and lets workers show it.

code_objects.py stores the text of a code object's file in the GCS, under its hash. install()
fetches the text once and gives it to linecache, which tracebacks, inspect, warnings and debuggers
all use. They then show the driver's source, even for a notebook cell or a script that exists on no
other node. If the text is unavailable, the code still runs.
"""

import contextlib
import io
import linecache
import os
import sys
import time
from collections.abc import Callable, Generator
from types import CodeType
from typing import Any, NamedTuple

from zray.errors import ZrayError
from zray.host import source_finder
from zray.protocol import knobs
from zray.protocol.code_ids import code_hash
from zray.protocol.limits import FUNCTION_BYTES_WARN

from .source_records import as_read

_RECHECK_S = 1.0
"""A file may be edited and run again within a session, so it is checked again after this time."""
_FILES_MAX = knobs.rebuilds(256, tiny=2)
"""The files of other processes whose text a process keeps. It fetches a dropped one again when it
next loads code of that file."""
_SHARED_NAMES = frozenset(("<string>", "<stdin>"))
"""File names that many pieces of code share, of which linecache could show only one."""


class _Text(NamedTuple):
    source_id: bytes
    data: bytes
    lines: list[str]
    checked_at_s: float


_texts: dict[str, _Text] = {}
"""The text that was last read or installed, by file name."""
_requested: dict[str, bytes] = {}
"""The source id that was last requested for each file name, whether or not it arrived."""
_current: Callable[[], Any] | None = None
_fetch: Callable[[bytes], bytes] | None = None


_session_caches: list[dict[Any, Any]] = []


def clear_on_new_session(cache: dict[Any, Any]) -> None:
    """Have a cache of sent code cleared for each new session, which needs the source again."""
    _session_caches.append(cache)


def set_current(current: Callable[[], Any]) -> None:
    """Set the function that returns this process's CoreWorker (zray/client/global_state.py)."""
    global _current
    _current = current
    for cache in _session_caches:
        cache.clear()


def current_runtime() -> Any:
    """Return this process's CoreWorker, which stores and fetches code, or None."""
    return _current() if _current is not None else None


def set_fetch(fetch: Callable[[bytes], bytes]) -> None:
    """Set the function that fetches a text by its id. Without one, local files are shown."""
    global _fetch
    _fetch = fetch


def read(code: CodeType) -> tuple[bytes, bytes]:
    """Return the id and the text of the source of a code object that this process has compiled.

    Both are b"" if there is no source. The file may have been edited since the import.
    """
    filename = code.co_filename
    current = _texts.get(filename)
    if current is None or time.monotonic() - current.checked_at_s > _RECHECK_S:
        current = _texts[filename] = _read(code, current)
    imported = source_finder.texts.get(filename) or source_finder.earlier_texts.get(filename)
    text = as_read(imported) if imported and imported != current.data else current.data
    if text != current.data and _has_code(text, code) and not _has_code(current.data, code):
        return code_hash(text), text
    return current.source_id, current.data


def _has_code(text: bytes, code: CodeType) -> bool:
    from .recompile import compiled  # Only an edit needs the compiler.

    found = compiled(text, code.co_filename, code.co_flags)
    return found is not None and code in found.codes


@contextlib.contextmanager
def without_fetch() -> Generator[None]:
    """Show local files for the code loaded here, whose text an earlier cluster may have had."""
    global _fetch
    fetch, _fetch = _fetch, None
    try:
        yield
    finally:
        _fetch = fetch


def install(filename: str, source_id: bytes, is_main: bool) -> None:
    """Make linecache show the text with this id for `filename`."""
    if not source_id or _fetch is None or _requested.get(filename) == source_id:
        return
    if filename not in _requested and len(_requested) >= _FILES_MAX:
        knobs.reached("_FILES_MAX")
        dropped = [*_requested][_FILES_MAX // 2]  # The first files are this process's own program.
        for cache in (_requested, _texts, linecache.cache):
            cache.pop(dropped, None)
    _requested[filename] = source_id
    known = _texts.get(filename)
    if known is not None and known.source_id == source_id:
        return
    try:
        data = _fetch(source_id)
    except ZrayError:
        return  # Its job may have ended. Tracebacks still have file names and line numbers.
    lines = io.StringIO(data.decode("utf-8", "surrogatepass")).readlines()
    # linecache keeps an entry without an mtime, even if a local file has the same name.
    linecache.cache[filename] = (len(data), None, lines, filename)
    _texts[filename] = _Text(source_id, data, lines, time.monotonic())
    if is_main:
        sys.modules["__main__"].__file__ = filename


def known_text(source_id: bytes) -> bytes:
    """Return the text with this id if it was the last one read or installed for a file, or b""."""
    return next((text.data for text in [*_texts.values()] if text.source_id == source_id), b"")


def text_of(filename: str) -> bytes:
    """Return the text that was last read or installed for a file, or b""."""
    return _texts[filename].data if filename in _texts else b""


def _read(code: CodeType, known: _Text | None) -> _Text:
    """Read the current text of a code object's file."""
    name, now = code.co_filename, time.monotonic()
    if name in _SHARED_NAMES:
        return _Text(b"", b"", [], now)
    linecache.checkcache(name)
    # The program may have come through a pipe, and reading that again would block forever.
    is_file = os.path.isfile(name) or not os.path.exists(name)
    lines = linecache.getlines(name) if is_file else []
    if not lines and name.startswith("<"):
        # From Python 3.13 on, interactive input is cached by code object and not by name.
        lines = getattr(linecache, "_getlines_from_code", lambda _code: [])(code)
    if known is not None and known.lines is lines:
        return known._replace(checked_at_s=now)
    data = "".join(lines).encode("utf-8", "surrogatepass")
    if not data or len(data) > FUNCTION_BYTES_WARN:
        return _Text(b"", b"", lines, now)
    return _Text(code_hash(data), data, lines, now)
