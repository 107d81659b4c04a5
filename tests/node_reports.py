"""What the nodes of a test run report: their starts, and the invariants that they break.

brokers/node_process.py appends to a file that an environment variable names.
"""

import json
from pathlib import Path

VARIABLE = "_ZRAY_TEST_NODES"
_STARTED = "started"


class BrokenInvariantError(AssertionError):
    """A node's state was wrong. No race of the test explains that, so CI does not retry it."""


def is_broken_invariant(error: BaseException) -> bool:
    """Return whether the error is one, or contains one, as when several fixtures fail."""
    return BaseExceptionGroup("", [error]).subgroup(BrokenInvariantError) is not None


class NodeReports:
    """Reads that file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset = 0
        self._starts = self._starts_taken = 0
        self._violations: list[str] = []
        path.touch()

    def _read(self) -> None:
        with open(self._path, "rb") as file:
            file.seek(self._offset)
            lines = [line for line in file if line.endswith(b"\n")]
        self._offset += sum(map(len, lines))
        texts = [json.loads(line) for line in lines]
        self._starts += texts.count(_STARTED)
        self._violations += [text for text in texts if text != _STARTED]

    def starts(self) -> int:
        """Return the number of nodes that have started so far."""
        self._read()
        return self._starts

    def take_new_starts(self) -> int:
        """Return the number of nodes that have started since the last call."""
        before, self._starts_taken = self._starts_taken, self.starts()
        return self._starts_taken - before

    def check(self) -> None:
        """Fail if a node has reported a broken invariant since the last call."""
        self._read()
        found, self._violations = self._violations, []
        if found:
            raise BrokenInvariantError("a node has broken an invariant:\n" + "\n".join(found))
