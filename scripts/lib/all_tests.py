"""Runs a test suite in three concurrent pytest processes, for scripts/test.

The suite is divided into parts, each a few files of one directory. Most parts start nodes and
mostly wait. One process runs the CPU-bound parts first, at a low priority.
The output is the progress, the failures, the cost of each directory and one total.
build/test-times.txt gets the time of each test, and failures are recorded for
``scripts/test --last-failed``. Ctrl-C and SIGTERM are forwarded, and this program waits for all
processes to clean up.
"""

from __future__ import annotations

import json
import os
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

ROOT = Path(__file__).parents[2]
COMPUTING = ("actors", "brokers", "property", "sim", "typing")
"""The directories of CPU-bound tests."""
_AT_ONCE = 3
LONG = ("netns", "faults", "differential", "multinode", "whitebox", "cluster")
"""The directories of long tests. Their parts are small and run last, in this order, so that all
processes finish together."""
TINY = ("behaviour", "differential", "property", "whitebox/cluster/test_durable_model.py")
"""These tests run a second time in the slow suite, with a seeded choice of tiny limits. The
simulation makes such a choice for each of its own seeds."""
_TINY_SEEDS, _TINY_SEEDS_OF_LONG = ("1",), ("2", "3", "4", "all")
_LONG_OPTIONS = ("--long", "-m", "long or sweep", "--timeout=900")
_FILES, _FILES_OF_LONG = 40, 6
"""The most files in a part. Each part costs a second to start."""
_LIMIT_S = 600
"""The timeout of a CPU-bound test, which the other processes may starve for a while."""
_POLL_S = 0.1
_PROGRESS_S = 30
_FAILED = "v/cache/lastfailed"
_INTERRUPTED, _BROKEN, _NO_TESTS = 2, 3, 5
"""Exit statuses of pytest."""


@dataclass(frozen=True)
class Part:
    """The test files that one pytest process runs.

    Args:
        files: paths relative to the project's root.
        computes: whether the tests are CPU-bound, and therefore run at a low priority.
        slow: selects the slow or the fast tests of these files; None selects all.
        limits: the seed of the tiny limits, or None for the real ones.
        is_long: selects the long tests and the whole sweeps instead.
    """

    files: tuple[str, ...]
    computes: bool
    slow: bool | None
    limits: str | None = None
    is_long: bool = False

    def __str__(self) -> str:
        more = f" … {Path(self.files[-1]).name}" if len(self.files) > 1 else ""
        return self.files[0] + more + (f" --limits {self.limits}" if self.limits else "")


def tiny_parts(computing: Collection[str], seeds: Iterable[str]) -> list[Part]:
    """Return the parts that run with tiny limits."""
    return [
        Part((f"tests/{name}",), name in computing, None, seed) for seed in seeds for name in TINY
    ]


def long_parts(root: Path) -> list[Part]:
    """Return a part for each file that has long tests or sweeps, and those with tiny limits."""
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", *_LONG_OPTIONS]
    lines = subprocess.run(command, cwd=root, capture_output=True, text=True, check=True).stdout
    files = dict.fromkeys(line.partition("::")[0] for line in lines.splitlines() if "::" in line)
    parts = [Part((file,), file.split("/")[1] in COMPUTING, None, is_long=True) for file in files]
    return parts + tiny_parts(COMPUTING, _TINY_SEEDS_OF_LONG)


def parts_of(root: Path, computing: Collection[str], *, slow: bool | None) -> list[Part]:
    """Divide the files of the fast or the slow suite into parts."""
    paths = (path.relative_to(root) for path in (root / "tests").rglob("test_*.py"))
    files = sorted(path for path in paths if "node_modules" not in path.parts)
    parts: list[Part] = []
    for folder, group in groupby(files, lambda path: path.parts[1]):
        names = [str(path) for path in group]
        size = _FILES_OF_LONG if folder in LONG and slow is not False else _FILES
        for at in range(0, len(names), size):
            parts.append(Part(tuple(names[at : at + size]), folder in computing, slow))
    if slow is not False:
        parts += tiny_parts(computing, _TINY_SEEDS)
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
        self._began = time.monotonic()
        self.wall_s = 0.0
        self.cpu_s = 0.0
        """The CPU time of pytest and of the processes that it has waited for."""
        kept.mkdir()
        python = ["nice", "-n", "10" if part.computes else "0", sys.executable, "-m"]
        command = ["pytest", "-qq", "--tb=short", "-rfE", f"--junit-xml={kept / 'cases.xml'}"]
        command += ["-o", f"cache_dir={kept}"]
        if part.slow is not None:
            command += ["-m", "slow and not quick" if part.slow else "quick or not slow"]
        if part.limits is not None:
            command += ["--limits", part.limits]
        if part.computes:
            command.append(f"--timeout={_LIMIT_S}")
        command += (*_LONG_OPTIONS, *part.files) if part.is_long else part.files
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

    def node_starts(self) -> int:
        """Return the number of nodes that the tests have started."""
        path = self._kept / "cases.xml"
        found = ElementTree.parse(path).iter("property") if path.exists() else ()
        return sum(int(each.attrib["value"]) for each in found if each.get("name") == "node_starts")

    def has_ended(self) -> bool:
        """Return whether the process has ended, and if so record its costs."""
        before = os.times()
        if self.process.poll() is None:
            return False
        after = os.times()
        self.cpu_s = (
            after.children_user
            + after.children_system
            - before.children_user
            - before.children_system
        )
        self.wall_s = time.monotonic() - self._began
        return True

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
            for run in [run for run in self._running if run.has_ended()]:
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
        """Return the part that may start now. A CPU-bound part has one slot, and more only if no
        other part needs them.
        """
        if len(self._running) == _AT_ONCE:
            return None
        waiting, computing = (
            [part for part in self.left if part.computes == computes] for computes in (False, True)
        )
        if any(run.part.computes for run in self._running):
            return next(iter(waiting + computing), None)
        return next(iter(computing + waiting), None)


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


def costs(ended: Iterable[Run]) -> str:
    """Return a table of the time and the node starts of each directory."""
    by_folder: dict[str, list[Run]] = {}
    for run in ended:
        by_folder.setdefault(run.part.files[0].split("/")[1], []).append(run)
    lines = [f"{'':14}{'seconds':>8}{'CPU':>6}{'nodes':>7}"]
    for folder, runs in sorted(by_folder.items()):
        wall_s = sum(run.wall_s for run in runs)
        cpu_s = sum(run.cpu_s for run in runs)
        starts = sum(run.node_starts() for run in runs)
        lines.append(f"{folder:14}{wall_s:8.0f}{cpu_s:6.0f}{starts:7}")
    return "\n".join(lines)


def run_all(root: Path, parts: Iterable[Part]) -> int:
    """Run these parts of the tests below root/tests, and return the exit status."""
    with tempfile.TemporaryDirectory() as kept:
        runs = Runs(root, parts, Path(kept))
        for signum in (signal.SIGINT, signal.SIGTERM):
            signal.signal(signum, runs.stop)
        runs.finish()
        failed = note_failed(root / ".pytest_cache", runs.ended)
        print(costs(runs.ended))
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
    suite = "".join(sys.argv[1:])
    if suite == "--long":
        sys.exit(run_all(ROOT, long_parts(ROOT)))
    is_slow = {"": False, "--slow": True, "--all": None}[suite]
    sys.exit(run_all(ROOT, parts_of(ROOT, COMPUTING, slow=is_slow)))
