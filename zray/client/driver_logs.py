"""What workers print, at the driver.

What    Lines arrive on the lifeline and are written to this process's stdout or stderr with
        the prefix ``(name pid)``.
Never   waits: a driver whose terminal is stuck drops nothing but its own time.
"""

import sys
from collections.abc import Callable
from typing import Any, TextIO

from zray.client.progress import bars
from zray.protocol import messages
from zray.protocol.log_lines import MARK


def driver_rules() -> dict[int, Callable[..., None]]:
    """Return the lifeline rules of a driver."""
    return {messages.LOG: _print_lines}


def _print_lines(printed: list[list[Any]]) -> None:
    rows = []
    for label, is_err, text in printed:
        if text.startswith(MARK):
            bars.received(text)
        else:
            rows.append((label, is_err, text))
    for is_stderr in (False, True):
        lines = [f"({label}) {text}" for label, is_err, text in rows if is_err == is_stderr]
        write_lines(sys.stderr if is_stderr else sys.stdout, lines)


def write_lines(stream: TextIO | None, lines: list[str]) -> None:
    """Write lines to what this program has for its stdout or stderr now, if it takes them.

    Whoever calls has other things to do than to fail for a reader that has gone.
    """
    if stream is None or not lines or getattr(stream, "closed", False):
        return
    text = "\n".join(lines) + "\n"
    try:
        try:
            stream.write(text)
        except UnicodeEncodeError as error:
            stream.write(text.encode(error.encoding, "backslashreplace").decode(error.encoding))
        stream.flush()
    except (OSError, ValueError):
        return  # Its reader has gone, or it was closed in this moment: nobody is left to tell.
