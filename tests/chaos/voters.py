"""Injects faults into three GCS voters, and checks the clients' history for linearizability.

In each round one machine loses power, is paused for longer than a lease, or loses its GCS process.
The leader is the preferred victim, and the cluster recovers fully between rounds, so a quorum
always exists. Clients on all three machines use the same keys, and tests/history.py checks their
history. For a long run, use ``python -m tests.chaos.voters --seconds 600 --seed 1``.
"""

import argparse
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from math import inf
from pathlib import Path

from tests.chaos.clients import WINDOW_S, read, window_of
from tests.chaos.machines import Machine, Machines
from tests.history import Operation, find_violation

PAUSE_S = (2.5, 6.0)
"""Longer than a lease."""
OFF_S = (0.0, 4.0)
KINDS = ("off", "off", "still", "gcs")


class Histories:
    """The histories of all clients, checked one time window at a time."""

    def __init__(self) -> None:
        self._files: dict[Path, int] = {}
        self._windows: dict[int, list[Operation]] = defaultdict(list)
        self._reached: dict[str, float] = {}
        self.counts: Counter[str] = Counter()
        self.recent: list[Operation] = []
        """The operations since the last latency report."""

    def add(self, path: Path) -> None:
        """Follow another history file."""
        self._files[path] = 0

    def check(self, *, stopped: bool = False) -> None:
        """Check each window that all clients have finished. Raises AssertionError on a violation.

        Args:
            stopped: whether the clients have stopped, so that all windows are complete.
        """
        for path, at in self._files.items():
            lines = _lines_since(path, at)
            self._files[path] = at + sum(map(len, lines))
            for one in read(lines):
                self._windows[window_of(one)].append(one)
                self._reached[one.client] = one.begin
                self.counts["unanswered" if one.end == inf else one.name] += 1
                self.recent.append(one)
        reached = int(min(self._reached.values(), default=0.0) / WINDOW_S)
        for window in sorted(self._windows):
            if stopped or window < reached:
                fault = find_violation(self._windows.pop(window))
                assert not fault, fault


def _lines_since(path: Path, at: int) -> list[bytes]:
    """Return the complete lines of a growing file after an offset."""
    if not path.exists():
        return []
    with path.open("rb") as file:
        file.seek(at)
        return [line for line in file if line.endswith(b"\n")]


class Voters:
    """Three machines, their clients, and the fault injector."""

    def __init__(self, seed: int, folder: Path, *, pause_s: float, threads: int = 2) -> None:
        self.rng = random.Random(seed)
        self.machines = Machines(folder)
        self.histories = Histories()
        self.faults: Counter[str] = Counter()
        self.waits_s: list[float] = []
        """The longest client latency of each round."""
        self._clients: list[subprocess.Popen[bytes]] = []
        for one in self.machines.all:
            path = folder / f"{one.name}.history"
            self.histories.add(path)
            what = (one.directory, str(path), one.name)
            pace = ("--threads", str(threads), "--pause", str(pause_s))
            self._clients.append(self.machines.run("tests.chaos.clients", *what, *pace))

    def round(self) -> str:
        """Inject one fault, wait for recovery, and return a summary line."""
        victim = self.rng.choice(self.machines.all)
        leader = self.machines.leader()
        if leader is not None and self.rng.random() < 0.5:
            victim = leader
        kind = self.rng.choice(KINDS)
        self.faults[kind] += 1
        began = time.monotonic()
        self._inject(victim, kind)
        self.machines.await_whole()
        recovery_s = time.monotonic() - began
        self.histories.check()
        longest_s = self._longest(victim, began)
        self.waits_s.append(longest_s)
        role = "leader" if victim is leader else "follower"
        output = f"{kind} {victim.name} ({role}): recovered after {recovery_s:.1f} s"
        return f"{output}, others waited {longest_s:.2f} s"

    def _inject(self, victim: Machine, kind: str) -> None:
        if kind == "gcs":
            victim.kill_gcs()
        elif kind == "still":
            victim.stand_still()
            time.sleep(self.rng.uniform(*PAUSE_S))
            victim.go_on()
        else:
            victim.power_off()
            time.sleep(self.rng.uniform(*OFF_S))
            victim.start()

    def _longest(self, victim: Machine, began: float) -> float:
        """Return the longest latency since `began` among the clients on the other machines."""
        recent, self.histories.recent = self.histories.recent, []
        others = [
            one.end - one.begin
            for one in recent
            if one.end > began and one.end != inf and not one.client.startswith(victim.name)
        ]
        return max(others, default=0.0)

    def summary(self) -> str:
        """Return the statistics of the run."""
        counts = self.histories.counts
        answered = sum(counts.values()) - counts["unanswered"]
        middle = statistics.median(self.waits_s or [0.0])
        return (
            f"{sum(self.faults.values())} faults {dict(self.faults)}, {answered} calls answered,"
            f" {counts['unanswered']} not; the longest wait of a round was {middle:.2f} s in the"
            f" middle and {max(self.waits_s, default=0.0):.2f} s at the most"
        )

    def close(self) -> None:
        """Stop the clients and the machines."""
        for one in self._clients:
            assert one.stdin is not None
            one.stdin.close()
        for one in self._clients:
            one.wait(60)
        self.machines.close()


def main() -> int:
    """Run rounds until the time is up."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=60.0)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument(
        "--pause", type=float, default=0.05, help="seconds between a client's calls"
    )
    parser.add_argument("--calm", type=float, default=1.0, help="seconds between rounds")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="zrv") as folder:
        voters = Voters(given.seed, Path(folder), pause_s=given.pause)
        end = time.monotonic() + given.seconds
        try:
            while time.monotonic() < end:
                print(time.strftime("%X"), voters.round(), flush=True)
                time.sleep(given.calm)
        finally:
            voters.close()
        voters.histories.check(stopped=True)
        print(voters.summary())
    return 0


if __name__ == "__main__":
    sys.exit(main())
