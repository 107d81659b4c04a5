"""What the nodes of a test run report: their starts, and the invariants that fail at their exit.

brokers/node_process.py appends to a file that an environment variable names.
"""

from __future__ import annotations

import json
from pathlib import Path

VARIABLE = "_ZRAY_TEST_NODES"
_STARTED = "started"


class NodeReports:
    """Reads that file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset = 0
        self._starts = 0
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

    def check(self) -> None:
        """Fail if a node has reported a broken invariant since the last call."""
        self._read()
        found, self._violations = self._violations, []
        assert not found, "a node has ended with a broken invariant:\n" + "\n".join(found)
