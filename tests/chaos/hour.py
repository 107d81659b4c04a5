"""Runs a program under faults for an hour, and compares its output with a fault-free run.

The program of laps.py runs during the fault rounds of voters.py. It then runs the same number of
laps on three fresh nodes without faults, and every line must match. The figures in the docs come
from ``python -m tests.chaos.hour --seconds 3600``.
"""

import argparse
import json
import subprocess
import sys
import time
from contextlib import nullcontext
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from tests.chaos.machines import Machines
from tests.chaos.voters import Voters

LAP_S = 180.0
"""The time limit of one lap, even during faults."""


class Laps:
    """The program of laps.py, running in a subprocess.

    Args:
        machines: the cluster to run on.
        path: the file for its output.
        options: its command-line options.
    """

    def __init__(self, machines: Machines, path: Path, *options: str) -> None:
        self._path = path
        places = ",".join(one.address.removeprefix("tcp://") for one in machines.all)
        where = (f"zray://{places}", "--keys", machines.keys)
        with path.open("w", encoding="utf-8") as file:
            self._program = machines.run("tests.chaos.laps", *where, *options, out=file)
        self._length, self._at = 0, time.monotonic()

    def lines(self) -> list[dict[str, Any]]:
        """Return the result of each finished lap."""
        return [json.loads(line) for line in self._path.read_text().splitlines()]

    def check(self) -> None:
        """Raise AssertionError if the program has failed or stalled."""
        assert not self._program.poll(), "the program has failed"
        now, length = time.monotonic(), len(self.lines())
        if length > self._length:
            self._length, self._at = length, now
        assert now - self._at < LAP_S, f"lap {length} does not finish"

    def finish(self) -> list[dict[str, Any]]:
        """Wait for the program to exit, and return its results."""
        while self._program.poll() is None:
            self.check()
            try:
                self._program.wait(1.0)
            except subprocess.TimeoutExpired:
                continue
        self.check()
        return self.lines()

    def kill(self) -> None:
        self._program.kill()
        self._program.wait()


def faulty(given: argparse.Namespace, path: Path, folder: Path) -> list[dict[str, Any]]:
    """Run the program during faults, and return its results."""
    voters = Voters(given.seed, folder, pause_s=given.pause)
    laps = Laps(
        voters.machines, path, "--seconds", str(given.seconds), "--pause", str(given.lap_pause)
    )
    end = time.monotonic() + given.seconds
    try:
        while time.monotonic() < end:
            output = voters.round()
            laps.check()
            print(time.strftime("%X"), f"{len(laps.lines())} laps;", output, flush=True)
            time.sleep(given.calm)
        lines = laps.finish()
    finally:
        laps.kill()
        voters.close()
    voters.histories.check(stopped=True)
    print(voters.summary(), flush=True)
    return lines


def fault_free(length: int, path: Path, folder: Path) -> list[dict[str, Any]]:
    """Run `length` laps without faults, and return the results."""
    machines = Machines(folder)
    laps = Laps(machines, path, "--laps", str(length))
    try:
        return laps.finish()
    finally:
        laps.kill()
        machines.close()


def main() -> int:
    """Run with and without faults, and compare the results."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=3600.0)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--pause", type=float, default=0.3, help="seconds between a client's calls")
    parser.add_argument("--calm", type=float, default=5.0, help="seconds between rounds")
    parser.add_argument("--lap-pause", type=float, default=1.0, help="seconds between laps")
    parser.add_argument(
        "--folder", help="the directory in which to keep all files (default: a temporary one)"
    )
    given = parser.parse_args()
    with nullcontext(given.folder) if given.folder else TemporaryDirectory(prefix="zrh") as name:
        folder = Path(name)
        for each in ("a", "b"):
            (folder / each).mkdir()
        lines = faulty(given, folder / "faulty.txt", folder / "a")
        right = fault_free(len(lines), folder / "calm.txt", folder / "b")
    took = [line.pop("took_s") for line in lines], [line.pop("took_s") for line in right]
    print(f"{len(lines)} laps; the longest took {max(took[0])} s, without faults {max(took[1])} s")
    for ours, expected in zip(lines, right, strict=True):
        assert ours == expected, f"got {ours}, but {expected} without faults"
    print(f"the result is that of a run without faults: {lines[-1]}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
