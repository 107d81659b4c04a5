"""The source of code that travels by value: the text of its file, named by its hash.

What    publish() names the text that a code object was made from and has it sent once; bring()
        fetches the text of a name, once, and gives it to linecache, which is where tracebacks,
        inspect, warnings and debuggers look. So they show what the driver has, be it a script that
        is on no other node or a cell of a notebook that is in no file.
Never   opens a socket, or fails a value for a text that can't be had: code runs without it.
"""

from __future__ import annotations

import hashlib
import io
import linecache
import os
import sys
import time
from collections.abc import Callable
from types import CodeType
from typing import Any, NamedTuple

from zray.errors import ZrayError
from zray.protocol.limits import FUNCTION_BYTES_WARN

SOURCE_ID_BYTES = 16
_FRESH_S = 1.0
"""A file may be edited and run again in one session, so it is looked at anew after so long."""
_SHARED_NAMES = frozenset(("<string>", "<stdin>"))
"""What many pieces of code are called, of which linecache could show one."""


class _Text(NamedTuple):
    identity: bytes
    data: bytes
    lines: list[str]
    looked_at_s: float


_texts: dict[str, _Text] = {}
"""By name of the file: what was published last, or brought."""
_asked: dict[str, bytes] = {}
"""By name of the file: the identity that was asked for last, whether it came or not."""
_current: Callable[[], Any] | None = None
_fetch: Callable[[bytes], bytes] | None = None


_of_session: list[dict[Any, Any]] = []


def forget_with_session(known: dict[Any, Any]) -> None:
    """Have code that is known as sent forgotten when a session begins: its text is sent with it."""
    _of_session.append(known)


def set_current(current: Callable[[], Any]) -> None:
    """Tell how to find this process's runtime, whose function table keeps texts
    (zray/_global_state.py does)."""
    global _current
    _current = current
    for known in _of_session:
        known.clear()


def current_runtime() -> Any:
    """Return this process's runtime, which keeps code and fetches it; None: there is none."""
    return _current() if _current is not None else None


def set_fetch(fetch: Callable[[bytes], bytes]) -> None:
    """Tell how a text is had by its identity (workers do; who has no way shows its own files)."""
    global _fetch
    _fetch = fetch


def publish(code: CodeType) -> tuple[bytes, bool]:
    """Return the identity of the text that `code` was made from, b"" where there is none.

    And whether that is the file of __main__, by whose name inspect finds a class.
    """
    text = _texts.get(code.co_filename)
    if text is None or time.monotonic() - text.looked_at_s > _FRESH_S:
        text = _texts[code.co_filename] = _read(code, text)
    if text.identity:
        runtime = current_runtime()
        if runtime is not None:
            runtime.functions.put(text.identity, text.data)
    return text.identity, code.co_filename == getattr(sys.modules.get("__main__"), "__file__", 0)


def bring(filename: str, identity: bytes, is_main: bool) -> None:
    """Have linecache show the text `identity` for `filename`."""
    if not identity or _fetch is None or _asked.get(filename) == identity:
        return
    _asked[filename] = identity
    known = _texts.get(filename)
    if known is not None and known.identity == identity:
        return
    try:
        data = _fetch(identity)
    except ZrayError:
        return  # Its job has ended, say. The traceback then has the names and numbers of lines.
    lines = io.StringIO(data.decode("utf-8", "surrogatepass")).readlines()
    # Without a time of change, linecache keeps an entry whatever lies under that name here.
    linecache.cache[filename] = (len(data), None, lines, filename)
    _texts[filename] = _Text(identity, data, lines, time.monotonic())
    if is_main:
        sys.modules["__main__"].__file__ = filename


def _read(code: CodeType, known: _Text | None) -> _Text:
    """Read the text of a code object's file as it is now."""
    name, now = code.co_filename, time.monotonic()
    if name in _SHARED_NAMES:
        return _Text(b"", b"", [], now)
    linecache.checkcache(name)
    # A program may come through a pipe: to read that again would wait for ever.
    is_file = os.path.isfile(name) or not os.path.exists(name)
    lines = linecache.getlines(name) if is_file else []
    if not lines and name.startswith("<"):
        # From Python 3.13 on, what is typed at the prompt is kept by code and not by name.
        lines = getattr(linecache, "_getlines_from_code", lambda _code: [])(code)
    if known is not None and known.lines is lines:
        return known._replace(looked_at_s=now)
    data = "".join(lines).encode("utf-8", "surrogatepass")
    if not data or len(data) > FUNCTION_BYTES_WARN:
        return _Text(b"", b"", lines, now)
    return _Text(hashlib.blake2b(data, digest_size=SOURCE_ID_BYTES).digest(), data, lines, now)
