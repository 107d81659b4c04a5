"""Runs a test suite in three concurrent pytest processes, for scripts/test.

The suite is divided into parts, each a few files of one directory. Two processes run parts that
start nodes and mostly wait. The third runs CPU-bound parts at a low priority.
The output is the progress, the failures and one total. build/test-times.txt gets the time of each
test, and failures are recorded for ``scripts/test --last-failed``. Ctrl-C and SIGTERM are
forwarded, and this program waits for all processes to clean up.
"""

from __future__ import annotations

import json
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

from tests.slow import is_slow

ROOT = Path(__file__).parents[2]
COMPUTING = ("actors", "brokers", "property", "sim", "typing")
"""The directories of CPU-bound tests."""
_WAITING_AT_ONCE = 2
_AT_ONCE = 3
LONG = ("netns", "faults", "differential", "multinode", "whitebox", "cluster")
"""The directories of long tests. Their parts are small and run last, in this order, so that all
processes finish together."""
_FILES, _FILES_OF_LONG = 40, 6
"""The most files in a part. Each part costs a second to start."""
_LIMIT_S = 600
"""The timeout of a CPU-bound test, which the other processes may starve for a while."""
_POLL_S = 0.1
_PROGRESS_S = 30
_FAILED = "v/cache/lastfailed"
_SLOW_TEST = re.compile(r"mark\.slow|\.TestCase\b")
"""Finds the files with some slow tests; tests/conftest.py marks Hypothesis's state machines."""
_INTERRUPTED, _BROKEN, _NO_TESTS = 2, 3, 5
"""Exit statuses of pytest."""


@dataclass(frozen=True)
class Part:
    """The test files that one pytest process runs.

    Args:
        files: paths relative to the project's root.
        computes: whether the tests are CPU-bound, and therefore run at a low priority.
        slow: selects the slow or the fast tests of these files; None selects all.
    """

    files: tuple[str, ...]
    computes: bool
    slow: bool | None

    def __str__(self) -> str:
        more = f" … {Path(self.files[-1]).name}" if len(self.files) > 1 else ""
        return self.files[0] + more


def _is_in_suite(root: Path, path: Path, *, slow: bool | None) -> bool:
    if slow is None:
        return True
    if is_slow(str(path.relative_to("tests"))):
        return slow
    return not slow or _SLOW_TEST.search((root / path).read_text(encoding="utf-8")) is not None


def parts_of(root: Path, computing: Collection[str], *, slow: bool | None) -> list[Part]:
    """Divide the files of the fast or the slow suite into parts."""
    paths = (path.relative_to(root) for path in (root / "tests").rglob("test_*.py"))
    files = sorted(path for path in paths if "node_modules" not in path.parts)
    files = [path for path in files if _is_in_suite(root, path, slow=slow)]
    parts: list[Part] = []
    for folder, group in groupby(files, lambda path: path.parts[1]):
        names = [str(path) for path in group]
        size = _FILES_OF_LONG if folder in LONG else _FILES
        for at in range(0, len(names), size):
            parts.append(Part(tuple(names[at : at + size]), folder in computing, slow))
    rank = {folder: at for at, folder in enumerate(LONG)}
    return sorted(parts, key=lambda part: rank.get(part.files[0].split("/")[1], -1))


class Case(NamedTuple):
    """The result of one test."""

    name: str
    outcome: str
    seconds: float


class Run:
    """One pytest process, with its own log and cache."""

    def __init__(self, root: Path, part: Part, kept: Path) -> None:
        self.part, self._kept = part, kept
        kept.mkdir()
        python = ["nice", "-n", "10" if part.computes else "0", sys.executable, "-m"]
        command = ["pytest", "-qq", "--tb=short", "-rfE", f"--junit-xml={kept / 'cases.xml'}"]
        command += ["-o", f"cache_dir={kept}"]
        if part.slow is not None:
            command += ["-m", "slow" if part.slow else "not slow"]
        if part.computes:
            command.append(f"--timeout={_LIMIT_S}")
        command += part.files
        with open(kept / "log", "wb") as log:
            # A separate process group receives Ctrl-C only once, from Runs.stop().
            self.process = subprocess.Popen(
                [*python, *command],
                cwd=root,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                process_group=0,
            )

    def failed(self) -> set[str]:
        """Return the tests that failed."""
        path = self._kept / _FAILED
        return set(json.loads(path.read_text())) if path.exists() else set()

    def status(self) -> int:
        """Return the exit status. Status 1 without any failed test means that pytest crashed."""
        code = self.process.returncode
        if code == _NO_TESTS:
            return 0  # All of its tests are in the other suite.
        return _BROKEN if code == 1 and not self.failed() else code

    def cases(self) -> list[Case]:
        """Return the results, or none if pytest has crashed."""
        path, cases = self._kept / "cases.xml", list[Case]()
        for case in ElementTree.parse(path).iter("testcase") if path.exists() else ():
            tags = {child.tag for child in case}
            outcome = "skipped" if "skipped" in tags else "passed"
            if "name" in case.attrib:  # An interrupted test has none.
                name, seconds = f"{case.get('classname')} {case.get('name')}", case.attrib["time"]
                outcome = "failed" if tags & {"failure", "error"} else outcome
                cases.append(Case(name, outcome, float(seconds)))
        return cases

    def tell(self) -> None:
        """Print the process's output."""
        print(f"\n── {self.part}: status {self.status()}", flush=True)
        sys.stdout.buffer.write((self._kept / "log").read_bytes())
        sys.stdout.flush()


class Runs:
    """Schedules the pytest processes."""

    def __init__(self, root: Path, parts: Iterable[Part], kept: Path) -> None:
        self._root, self._kept = root, kept
        self.left = list(parts)
        self._running: list[Run] = []
        self._is_over = False
        self.ended: list[Run] = []
        self.cases: list[Case] = []
        self._count = len(self.left)
        self._began = self._told_at = time.monotonic()

    def total(self) -> str:
        counts = Counter(case.outcome for case in self.cases)
        minutes, seconds = divmod(round(time.monotonic() - self._began), 60)
        outcomes = ", ".join(f"{counts[each]} {each}" for each in ("passed", "failed", "skipped"))
        return f"{outcomes} in {minutes}:{seconds:02}"

    def stop(self, *_signal: object) -> None:
        """Interrupt the running processes, and start no more."""
        self._is_over = True
        for run in self._running:
            if run.process.poll() is None:
                run.process.send_signal(signal.SIGINT)

    def finish(self) -> None:
        """Run all parts, and print the progress and the output of those that fail."""
        while True:
            while not self._is_over and (part := self._next()) is not None:
                self.left.remove(part)
                run = Run(self._root, part, self._kept / str(len(self.left)))
                self._running.append(run)
                if self._is_over:
                    run.process.send_signal(signal.SIGINT)
            if not self._running:
                return
            time.sleep(_POLL_S)
            for run in [run for run in self._running if run.process.poll() is not None]:
                self._on_ended(run)

    def _on_ended(self, run: Run) -> None:
        self._running.remove(run)
        self.ended.append(run)
        self.cases += run.cases()
        if run.failed() or (run.status() and not self._is_over):
            run.tell()
        if time.monotonic() - self._told_at > _PROGRESS_S and len(self.ended) < self._count:
            self._told_at = time.monotonic()
            print(f"{len(self.ended) / self._count:4.0%}  {self.total()}", flush=True)

    def _next(self) -> Part | None:
        """Return the part that may start now. CPU-bound parts fill the slots that no other part
        needs.
        """
        if len(self._running) == _AT_ONCE:
            return None
        waiting, computing = (
            [part for part in self.left if part.computes == computes] for computes in (False, True)
        )
        if computing and not (waiting and any(run.part.computes for run in self._running)):
            return computing[0]
        count = sum(not run.part.computes for run in self._running)
        return waiting[0] if waiting and count < _WAITING_AT_ONCE else None


def verdict(codes: Sequence[int]) -> int:
    """Combine exit statuses. The result is 1 only if tests failed and nothing worse happened."""
    worse = [code for code in codes if code not in (0, 1)]
    return worse[0] if worse else max(codes)


def note_failed(cache: Path, ended: Iterable[Run]) -> list[str]:
    """Record the failed tests in the cache that --last-failed reads, and return them.

    Earlier entries are kept for files that did not run to completion.
    """
    path = cache / _FAILED
    known = json.loads(path.read_text()) if path.exists() else {}
    ran = {file for run in ended if run.status() in (0, 1) for file in run.part.files}
    new_failures = sorted(test for run in ended for test in run.failed())
    failed = [test for test in known if test.partition("::")[0] not in ran] + new_failures
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(dict.fromkeys(failed, True), indent=2))
    return new_failures


def run_all(root: Path, computing: Collection[str], *, slow: bool | None = False) -> int:
    """Run the suite below root/tests. ``computing`` names the directories of CPU-bound tests."""
    with tempfile.TemporaryDirectory() as kept:
        runs = Runs(root, parts_of(root, computing, slow=slow), Path(kept))
        for signum in (signal.SIGINT, signal.SIGTERM):
            signal.signal(signum, runs.stop)
        runs.finish()
        failed = note_failed(root / ".pytest_cache", runs.ended)
        codes = [run.status() for run in runs.ended]
    code = verdict([*codes, _INTERRUPTED] if runs.left else codes)
    (root / "build").mkdir(exist_ok=True)
    slowest = sorted(runs.cases, key=lambda case: -case.seconds)
    times = "".join(f"{case.seconds:7.2f} {case.name}\n" for case in slowest)
    (root / "build/test-times.txt").write_text(times, encoding="utf-8")
    remark = "" if code in (0, 1) else ", but the run was interrupted or pytest has crashed"
    print(*(f"FAILED {test}" for test in failed), runs.total() + remark, sep="\n", flush=True)
    return code


if __name__ == "__main__":
    suites = {"": False, "--slow": True, "--all": None}
    sys.exit(run_all(ROOT, COMPUTING, slow=suites["".join(sys.argv[1:])]))
