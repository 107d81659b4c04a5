"""Writes to the program's stdout and stderr from zray's own threads.

A fork must not happen during such a write. The child would inherit the stream's lock without the
thread that holds it, and hang when it prints or exits. It could also inherit unflushed text, and
print that a second time.
"""

import os
import threading
from typing import TextIO

_writing = threading.RLock()
os.register_at_fork(
    before=_writing.acquire, after_in_parent=_writing.release, after_in_child=_writing.release
)


def write(stream: TextIO | None, text: str) -> None:
    """Write and flush a text, ignoring a stream that is missing, closed or broken."""
    if stream is None or getattr(stream, "closed", False):
        return
    with _writing:
        try:
            try:
                stream.write(text)
            except UnicodeEncodeError as error:
                stream.write(text.encode(error.encoding, "backslashreplace").decode(error.encoding))
            stream.flush()
        except OSError, ValueError:
            return  # The pipe is broken, or the stream has just been closed.


def write_lines(stream: TextIO | None, lines: list[str]) -> None:
    """Write lines as one text."""
    if lines:
        write(stream, "\n".join(lines) + "\n")
