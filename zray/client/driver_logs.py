"""Prints the output of workers in the driver.

Lines arrive on the control channel and go to stdout or stderr with the prefix ``(name pid)``.
"""

import sys
from collections.abc import Callable
from typing import Any, TextIO

from zray.client.progress import bars
from zray.protocol import messages
from zray.protocol.log_lines import PROGRESS_PREFIX


def control_handlers() -> dict[int, Callable[..., None]]:
    """Return a driver's handlers for the control channel."""
    return {messages.LOG: _print_lines}


def _print_lines(printed: list[list[Any]]) -> None:
    rows = []
    for label, is_err, text in printed:
        if text.startswith(PROGRESS_PREFIX):
            bars.on_line(text)
        else:
            rows.append((label, is_err, text))
    for is_stderr in (False, True):
        lines = [f"({label}) {text}" for label, is_err, text in rows if is_err == is_stderr]
        write_lines(sys.stderr if is_stderr else sys.stdout, lines)


def write_lines(stream: TextIO | None, lines: list[str]) -> None:
    """Write lines to a stream, ignoring a stream that is missing, closed or broken."""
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
        return  # The pipe is broken, or the stream has just been closed.
