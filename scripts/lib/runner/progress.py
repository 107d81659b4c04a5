"""Stores the results of `--all` and `--long`, so that the same command continues after a stop.

Failures are stored too, or an interruption would be a retry.
"""

import json
from collections.abc import Iterable, Mapping
from pathlib import Path

from scripts.lib.runner.plan import Case, Part
from scripts.lib.runner.process import RunnerError
from scripts.lib.runner.schedule import Result

PATHS = {tier: Path(f"build/test-progress-{tier}.json") for tier in ("all", "long")}
"""Each tier has its own file, so that no other run discards these results."""


class Progress:
    """The stored results of the tree that has this checksum."""

    def __init__(self, path: Path, checksum: str) -> None:
        self._path = path
        self._checksum = checksum
        self._saved_count = 0

    def load(self, parts: Iterable[Part]) -> dict[Case, Result]:
        """Return the results of an interrupted run, and say whether this run continues it."""
        try:
            stored = json.loads(self._path.read_text())
        except FileNotFoundError:
            return {}
        except ValueError as error:
            message = f"{self._path} is damaged ({error}): delete it to start again"
            raise RunnerError(message) from None
        if stored["checksum"] != self._checksum:
            print("The files have changed since the interrupted run, so this run starts again.")
            return {}
        known = stored["results"]
        print(f"This run continues after {len(known)} tests. Delete {self._path} to start again.")
        cases = (case for part in parts for case in part.cases)
        return {case: Result(**known[str(case)]) for case in cases if str(case) in known}

    def save(self, *results: Mapping[Case, Result]) -> None:
        """Replace the file, unless no result is new."""
        if (count := sum(map(len, results))) == self._saved_count:
            return
        self._saved_count = count
        rows = {str(case): result._asdict() for each in results for case, result in each.items()}
        self._path.parent.mkdir(exist_ok=True)
        written = self._path.with_suffix(".new")
        written.write_text(json.dumps({"checksum": self._checksum, "results": rows}))
        written.replace(self._path)

    def remove(self) -> None:
        self._path.unlink(missing_ok=True)
