"""Shows the progress bars of all processes in the driver.

A worker prints the state of a bar as a line that starts with PROGRESS_PREFIX, and limits the rate
of those lines itself. On a terminal, all running bars share one line. Otherwise a bar is printed
only when it closes.
"""

import json
import sys
import threading
from typing import Any, TextIO

from zray.client import console
from zray.protocol.log_lines import PROGRESS_PREFIX

_CLEAR = "\r\x1b[K"


def encode_state(state: dict[str, Any]) -> str:
    """Encode a bar's state as the line that a worker prints."""
    return PROGRESS_PREFIX + json.dumps(state)


class Bars:
    """The running progress bars of one job."""

    def __init__(self) -> None:
        self._running: dict[str, dict[str, Any]] = {}
        self._lock = threading.Lock()

    def on_line(self, line: str) -> None:
        """Handle a line from encode_state(). An invalid line is ordinary output, and is printed."""
        try:
            state = json.loads(line.removeprefix(PROGRESS_PREFIX))
            self.update(state)
        except ValueError, KeyError, TypeError:
            console.write_lines(sys.stderr, [line])

    def update(self, state: dict[str, Any]) -> None:
        """Redraw after a bar has advanced or closed."""
        text = _format(state)
        with self._lock:
            if state["closed"]:
                self._running.pop(state["id"], None)
            else:
                self._running[state["id"]] = state
            shown = "  ".join(map(_format, self._running.values()))
        stream = sys.stderr
        is_terminal = _is_terminal(stream)
        if state["closed"]:
            console.write(stream, f"{_CLEAR if is_terminal else ''}{text}\n")
        if is_terminal and shown:
            console.write(stream, _CLEAR + shown)


def _format(state: dict[str, Any]) -> str:
    total, count = state["total"], state["count"]
    progress = f"/{total} {100 * count // total} %" if total else ""
    name = f"{state['name']}: " if state["name"] else ""
    return f"{name}{count}{progress} {state['unit']}"


def _is_terminal(stream: TextIO | None) -> bool:
    try:
        return stream is not None and stream.isatty()
    except ValueError:
        return False  # The stream is closed.


bars = Bars()
