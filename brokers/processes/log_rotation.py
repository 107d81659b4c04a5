"""What a node that stays writes to disk of its own and its workers' output, bounded.

What    OutputLog appends workers' lines to ``workers.log``; bound_log() does the same for a file
        that somebody else holds open for appending, such as this process's stderr.
Never   keeps more than two files of LOG_BYTES_MAX each.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import time

from zray.host.log_stream import TIME_FORMAT
from zray.protocol.limits import LOG_BYTES_MAX

_KEPT_BYTES = 64 * 1024


class OutputLog:
    """The file ``workers.log`` of a node's directory.

    Args:
        directory: the node's directory.
        max_bytes: size at which the file is moved to ``workers.log.1``.
    """

    def __init__(self, directory: str, max_bytes: int = LOG_BYTES_MAX) -> None:
        self._path = os.path.join(directory, "workers.log")
        self._max_bytes = max_bytes
        # Without a buffer: what a full disk did not take would fail again when the file is closed.
        self._file = open(self._path, "ab", buffering=0)  # noqa: SIM115

    def write(self, lines: list[tuple[str, bool, str]]) -> None:
        """Append lines as (label, is_stderr, text), with the time and the label in front.

        A disk that is full costs the lines, not the node.
        """
        stamp = time.strftime(TIME_FORMAT)
        text = "".join(f"{stamp} ({label}) {line}\n" for label, _is_stderr, line in lines)
        try:
            self._file.write(text.encode(errors="replace"))
            if self._file.tell() > self._max_bytes:
                self._rotate()
        except OSError as error:
            print(f"workers.log: {len(lines)} lines lost: {error}", flush=True)

    def _rotate(self) -> None:
        with contextlib.suppress(FileNotFoundError):  # It was moved, and no new one could be made.
            os.replace(self._path, self._path + ".1")
        fresh = open(self._path, "ab", buffering=0)  # noqa: SIM115
        self._file.close()
        self._file = fresh

    def close(self) -> None:
        """Close the file."""
        self._file.close()


def bound_log(path: str, max_bytes: int = LOG_BYTES_MAX) -> None:
    """Move what a log holds to ``path.1`` once it is larger than ``max_bytes``.

    Whoever holds it open for appending goes on at its new beginning. Where the disk has no room for
    a copy, the log keeps its last lines only: it would else take what room there is left.
    """
    try:
        size = os.stat(path).st_size
        if size <= max_bytes:
            return
        last = b""
        try:
            shutil.copyfile(path, path + ".1")
        except OSError as error:
            with open(path, "rb") as log:
                log.seek(max(0, size - _KEPT_BYTES))
                last = log.read(_KEPT_BYTES)
            with contextlib.suppress(FileNotFoundError):
                os.unlink(path + ".1")
            last += f"\n{path}: lines before these are lost: {error}\n".encode()
        os.truncate(path, 0)
        with open(path, "ab") as log:
            log.write(last)
    except OSError as error:
        print(f"{path} could not be bounded: {error}", flush=True)
