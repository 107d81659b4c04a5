"""The lines of worker output, and the prefixes that attribute one to a task or an actor class.

The prefix is optional, because C code prints without one.
"""

_NAME_START, _NAME_END = "\x1e", "\x1f"

CONTROL_PREFIX = "\x1ezray-"
"""The prefix of a line that carries data for the driver instead of text."""
PROGRESS_PREFIX = f"{CONTROL_PREFIX}progress "
"""The data is the state of a progress bar."""
SLOW_IMPORT_PREFIX = f"{CONTROL_PREFIX}slow-import "
"""The data is the name of a module whose import has taken more than a second."""
EDITED_IMPORT_PREFIX = f"{CONTROL_PREFIX}edited-import "
"""The data is the worker's revision, and the checksum and the name of an imported module whose
file is newer than the job."""
MODULE_WARNING_PREFIX = "zray: the module "
"""The start of a warning that many workers may print. The driver shows it once."""


def name_prefix(name: str) -> str:
    """Return the prefix for lines that this task or actor class prints."""
    return f"{_NAME_START}{' '.join(name.split())}{_NAME_END}"  # split() removes both delimiters.


def split(line: str) -> tuple[str, str]:
    """Return the name in a line's prefix ("" if there is none) and the text of the line."""
    if line.startswith(_NAME_START):
        name, delimiter, text = line[1:].partition(_NAME_END)
        if delimiter:
            return name, text
    return "", line


class LineBuffer:
    """Splits the bytes of one pipe into lines, and holds at most `bytes_max` of a partial one."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._partial = b""
        self._was_flushed = False

    @property
    def has_partial_line(self) -> bool:
        return bool(self._partial)

    def feed(self, data: bytes) -> list[str]:
        """Return the lines that the data completes."""
        if self._was_flushed:  # The newline of a flushed line is not another, empty line.
            data, self._was_flushed = data.removeprefix(b"\n"), False
        *complete, self._partial = (self._partial + data).split(b"\n")
        lines = [line.decode(errors="replace") for line in complete]
        return lines + self.flush() if len(self._partial) > self._bytes_max else lines

    def flush(self) -> list[str]:
        """Return the partial line, if there is one."""
        if not self._partial:
            return []
        line, self._partial, self._was_flushed = self._partial, b"", True
        return [line.decode(errors="replace")]
