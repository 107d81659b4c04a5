"""Kills journaled actors and their callers at random, and checks that each call runs once.

The driver, retried tasks and a restarting actor append numbered rows to a log, and each reply is
the row's position. At the end, each caller's rows must appear once and in order, and each reply
must match. For a long run, use ``python -m tests.chaos.callers --seeds 0-20 --seconds 10``.
"""

import argparse
import contextlib
import os
import random
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import zray

PAUSE_S = 0.25
GET_S = 60.0
LARGE_BYTES = 100_000
Row = tuple[str, int]


class Log:
    """An append-only log whose calls return the position of their row."""

    def __init__(self) -> None:
        self.rows: list[Row] = []

    def add(self, who: str, number: int) -> int:
        self.rows.append((who, number))
        return len(self.rows) - 1

    def add_large(self, who: str, number: int) -> tuple[int, bytes]:
        """Like add(), but with a result that goes to shared memory."""
        return self.add(who, number), bytes(LARGE_BYTES)

    def add_and_refer(self, who: str, number: int) -> list[Any]:
        """Like add(), but with a result that contains a reference."""
        return [zray.put(self.add(who, number))]

    def all(self) -> list[Row]:
        return self.rows

    def pid(self) -> int:
        return os.getpid()


def call(log: Any, who: str, numbers: range) -> list[int]:
    """Append rows, mostly with pipelined calls, and return their positions."""
    refs = []
    for number in numbers:
        if number % 10 == 3:
            position, _large = zray.get(log.add_large.remote(who, number))
            refs.append(position)
        elif number % 10 == 7:
            refs.append(zray.get(zray.get(log.add_and_refer.remote(who, number))[0]))
        else:
            refs.append(log.add.remote(who, number))
    return [each if isinstance(each, int) else zray.get(each) for each in refs]


@zray.remote(max_retries=-1, num_cpus=0)
def task(log: Any, who: str, count: int, folder: str) -> list[int]:
    """Append rows from a task, which first records its pid."""
    Path(folder, who).write_text(str(os.getpid()))
    return call(log, who, range(count))


class Relay:
    """A journaled actor that appends rows and remembers the replies."""

    def __init__(self, log: Any) -> None:
        self.log = log
        self.positions: list[int] = []

    def forward(self, who: str, count: int) -> int:
        begin = len(self.positions)
        self.positions += call(self.log, who, range(begin, begin + count))
        return len(self.positions)

    def all(self) -> list[int]:
        return self.positions

    def pid(self) -> int:
        return os.getpid()


class Round:
    """One log and its callers.

    Args:
        seed: seeds the workload and the kills.
        seconds: the duration of the round.
        recovery: the actors' recovery option.
        isolation: the actors' isolation option.
    """

    def __init__(
        self, seed: int, *, seconds: float, recovery: str, isolation: str = "process"
    ) -> None:
        self._random = random.Random(seed)
        self._seconds = seconds
        made = zray.remote(recovery=recovery, num_cpus=0, isolation=isolation)
        self.log = made(Log).remote()
        self.relay = made(Relay).remote(self.log)
        self.kills = {"log": 0, "relay": 0, "task": 0}
        self.replies: dict[str, list[int]] = {"driver": [], "relay": []}

    def run(self) -> None:
        """Run the callers, and kill processes at random."""
        end = time.monotonic() + self._seconds
        tasks = 0
        with tempfile.TemporaryDirectory(prefix="zrt") as folder:
            while time.monotonic() < end:
                names = [f"task{tasks + each}" for each in range(2)]
                tasks += len(names)
                count = self._random.randrange(1, 120)
                refs = [task.remote(self.log, name, count, folder) for name in names]
                forwarded = [self.relay.forward.remote("relay", 5) for _ in range(20)]
                own = self.replies["driver"]
                own += call(self.log, "driver", range(len(own), len(own) + count))
                for _ in range(self._random.randrange(3)):
                    time.sleep(self._random.random() * PAUSE_S)  # Randomizes the time of the kill.
                    self._kill(names, folder)
                self.replies.update(zip(names, zray.get(refs, timeout=GET_S), strict=True))
                zray.get(forwarded, timeout=GET_S)
        self.replies["relay"] = zray.get(self.relay.all.remote(), timeout=GET_S)

    def _kill(self, names: list[str], folder: str) -> None:
        victim = self._random.choice(("log", "relay", "task", "task"))
        if victim == "task":
            where = Path(folder, self._random.choice(names))
            pid = int(where.read_text() or 0) if where.exists() else 0
        else:
            pid = zray.get(getattr(self, victim).pid.remote(), timeout=GET_S)
        if pid:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
                self.kills[victim] += 1

    def faults(self) -> Iterator[str]:
        """Yield a description of each violation."""
        rows = zray.get(self.log.all.remote(), timeout=GET_S)
        for who, positions in self.replies.items():
            numbers = [number for caller, number in rows if caller == who]
            if numbers != list(range(len(positions))):
                yield f"{who} has added {len(positions)} rows, and the log has {numbers}"
            for number, position in enumerate(positions):
                if position >= len(rows) or rows[position] != (who, number):
                    yield f"row {number} of {who} does not lie at {position}"
                    break


def main() -> int:
    """Run rounds until one fails."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", default="0-4", help="first-last")
    parser.add_argument("--seconds", type=float, default=10.0)
    parser.add_argument("--shared", action="store_true", help="run the actors in a shared worker")
    given = parser.parse_args()
    first, _to, last = given.seeds.partition("-")
    isolation = "shared" if given.shared else "process"
    # With one CPU, shared actors use one worker.
    with zray.init(num_cpus=1 if given.shared else 3):
        for seed in range(int(first), int(last or first) + 1):
            recovery = ("replay", "state")[seed % 2]
            made = Round(seed, seconds=given.seconds, recovery=recovery, isolation=isolation)
            made.run()
            faults = list(made.faults())
            rows = sum(map(len, made.replies.values()))
            print(f"seed {seed}, {recovery}: {rows} rows, kills {made.kills}", *faults, sep="\n  ")
            if faults:
                return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
