"""Equal lines that follow each other: one line, and how many there were.

What    RepeatedLines shows the first of them at once and counts the others, whichever worker prints
        them, until another line comes or somebody wants to know.
Never   loses a line: what is not shown is in the count.
"""

from __future__ import annotations

from zray.protocol.log_lines import MARK

Line = tuple[str, bool, str]
"""Who has printed it, whether to stderr, and the text."""


class RepeatedLines:
    """What the workers of one program have printed last."""

    def __init__(self) -> None:
        self._last: Line | None = None
        self._more = 0
        """Equal lines since the last one was shown."""

    def fold(self, lines: list[Line]) -> list[Line]:
        """Return what there is to show of new lines."""
        shown: list[Line] = []
        for line in lines:
            is_text = line[2].strip() and not line[2].startswith(MARK)
            if self._last is not None and _said(line) == _said(self._last) and is_text:
                self._last = line
                self._more += 1
                continue
            shown += (*self.counted(), line)
            self._last = line
        return shown

    def counted(self) -> list[Line]:
        """Return the line that stands for those that were not shown, if there are any."""
        more, self._more = self._more, 0
        if not more or self._last is None:
            return []
        who, is_stderr, text = self._last
        return [(who, is_stderr, text if more == 1 else f"{text} [{more} times more]")]


def _said(line: Line) -> tuple[str, bool, str]:
    """Return what equal lines have in common: a worker's pid stands behind the last blank."""
    who, is_stderr, text = line
    return who.rpartition(" ")[0], is_stderr, text
