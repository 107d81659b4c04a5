"""The standard output and error of a node's processes, as timestamped lines in node.log.

The node, its GCS and its zygote append to one file. Each writes whole lines, so that their output
does not interleave. If the disk is full, the stream drops lines instead of raising, and reports
their number when it can write again.
"""

import io
import os
import sys
import threading
import time

TIME_FORMAT = "%Y-%m-%dT%H:%M:%S"


class _Unfinished(threading.local):
    """The start of the line that a thread is writing."""

    text = ""


class LogStream(io.TextIOBase):
    """A line-buffered text stream that never raises, and never closes its descriptor."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._unfinished = _Unfinished()
        self.lost = 0
        """The number of lines dropped since the last successful write."""

    def write(self, text: str) -> int:
        """Write the complete lines of `text`, and keep the rest."""
        *lines, self._unfinished.text = (self._unfinished.text + text).split("\n")
        if lines:
            self._write_lines(lines)
        return len(text)

    def flush(self) -> None:
        """Write an unfinished line as a whole one."""
        if self._unfinished.text:
            self.write("\n")

    def _write_lines(self, lines: list[str]) -> None:
        stamp = time.strftime(TIME_FORMAT)
        notice = [f"({self.lost} lines of this log are lost: it could not be written)"]
        text = "".join(f"{stamp} {line}\n" for line in (notice + lines if self.lost else lines))
        data = memoryview(text.encode(errors="backslashreplace"))
        try:
            while data:
                data = data[os.write(self._descriptor, data) :]
            self.lost = 0
        except OSError:
            self.lost += len(lines)

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._descriptor


def install() -> None:
    """Replace sys.stdout and sys.stderr with log streams."""
    sys.stdout, sys.stderr = LogStream(1), LogStream(2)


def log_to_stdout() -> None:
    """Print the log records of zray.brokers as bare lines, to which a LogStream adds the time."""
    import logging  # The zygote has no use for this module, and a node first starts its zygote.

    logger = logging.getLogger("zray.brokers")
    logger.addHandler(logging.StreamHandler(sys.stdout))
    logger.setLevel(logging.INFO)
