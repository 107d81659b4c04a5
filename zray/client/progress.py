"""Progress bars of many processes, at the driver.

What    A bar travels as a printed line with MARK before it. Bars keeps the last state of each, and
        shows all that run in one line of a terminal; elsewhere a bar is a line when it has ended.
Never   waits, or reads a clock: who prints a bar says how often.
"""

from __future__ import annotations

import json
import sys
import threading
from typing import Any, TextIO

from zray.protocol.log_lines import MARK

_CLEAR = "\r\x1b[K"


def packed(state: dict[str, Any]) -> str:
    """Return the line that a process prints for a bar."""
    return MARK + json.dumps(state)


class Bars:
    """The bars of one program."""

    def __init__(self) -> None:
        self._running: dict[str, dict[str, Any]] = {}
        self._lock = threading.Lock()

    def received(self, line: str) -> None:
        """Take a line that packed() has made. What can't be read is somebody's own text."""
        try:
            state = json.loads(line.removeprefix(MARK))
            self.changed(state)
        except (ValueError, KeyError, TypeError):
            print(line, file=sys.stderr)

    def changed(self, state: dict[str, Any]) -> None:
        """A bar has moved, or ended (``closed``)."""
        text = _text(state)
        with self._lock:
            if state["closed"]:
                self._running.pop(state["id"], None)
            else:
                self._running[state["id"]] = state
            shown = "  ".join(map(_text, self._running.values()))
        stream = sys.stderr
        is_terminal = _is_terminal(stream)
        if state["closed"]:
            _write(stream, f"{_CLEAR if is_terminal else ''}{text}\n")
        if is_terminal and shown:
            _write(stream, _CLEAR + shown)


def _text(state: dict[str, Any]) -> str:
    total, count = state["total"], state["count"]
    of = f"/{total} {100 * count // total} %" if total else ""
    name = f"{state['name']}: " if state["name"] else ""
    return f"{name}{count}{of} {state['unit']}"


def _is_terminal(stream: TextIO | None) -> bool:
    try:
        return stream is not None and stream.isatty()
    except ValueError:
        return False  # It was closed.


def _write(stream: TextIO | None, text: str) -> None:
    try:
        if stream is not None:
            stream.write(text)
            stream.flush()
    except (OSError, ValueError):
        return  # Its reader has gone: nobody is left to tell.


bars = Bars()
"""Of this process."""
