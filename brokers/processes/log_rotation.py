"""Log rotation for a long-running node: each log keeps at most two files of LOG_BYTES_MAX."""

import contextlib
import logging
import os
import shutil
import time

from zray.host.log_stream import TIME_FORMAT
from zray.protocol import knobs
from zray.protocol.limits import LOG_BYTES_MAX

_log = logging.getLogger(__name__)

_TAIL_BYTES = knobs.counts(64 * 1024)
"""If a log cannot be copied, this much of its end stays, and a line says that the rest is lost."""


class OutputLog:
    """The file ``workers.log`` in a node's directory.

    Args:
        max_bytes: the size at which the file is moved to ``workers.log.1``.
    """

    def __init__(self, directory: str, max_bytes: int = LOG_BYTES_MAX) -> None:
        self._path = os.path.join(directory, "workers.log")
        self._max_bytes = max_bytes
        # Unbuffered, because data that a full disk rejected would fail again in close().
        self._file = open(self._path, "ab", buffering=0)  # noqa: SIM115

    def write(self, lines: list[tuple[str, bool, str]]) -> None:
        """Append (label, is_stderr, text) lines, each prefixed with the time and its label.

        If the disk is full, the lines are lost and the node continues.
        """
        stamp = time.strftime(TIME_FORMAT)
        text = "".join(f"{stamp} ({label}) {line}\n" for label, _is_stderr, line in lines)
        try:
            self._file.write(text.encode(errors="replace"))
            if self._file.tell() > self._max_bytes:
                knobs.reached("LOG_BYTES_MAX")
                self._rotate()
        except OSError as error:
            _log.warning(f"workers.log: {len(lines)} lines lost: {error}")

    def _rotate(self) -> None:
        # An earlier rotation moved it and failed to create a new one.
        with contextlib.suppress(FileNotFoundError):
            os.replace(self._path, self._path + ".1")
        fresh = open(self._path, "ab", buffering=0)  # noqa: SIM115
        self._file.close()
        self._file = fresh

    def close(self) -> None:
        self._file.close()


def rotate_log(path: str, max_bytes: int = LOG_BYTES_MAX) -> None:
    """Rotate a log that is open for appending, by copying it to ``path.1`` and truncating it.

    If the disk has no space for the copy, the log keeps only its last lines, so that it does not
    use up the remaining space.
    """
    try:
        size = os.stat(path).st_size
        if size <= max_bytes:
            return
        knobs.reached("LOG_BYTES_MAX")
        last = b""
        try:
            shutil.copyfile(path, path + ".1")
        except OSError as error:
            with open(path, "rb") as log:
                log.seek(max(0, size - _TAIL_BYTES))
                last = log.read(_TAIL_BYTES)
            knobs.reached("_TAIL_BYTES")
            with contextlib.suppress(FileNotFoundError):
                os.unlink(path + ".1")
            last += f"\n{path}: lines before these are lost: {error}\n".encode()
        os.truncate(path, 0)
        with open(path, "ab") as log:
            log.write(last)
    except OSError as error:
        _log.warning(f"{path} could not be bounded: {error}")
