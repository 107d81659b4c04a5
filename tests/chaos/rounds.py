"""Kills workers and drivers of a persistent node at random, and checks for leaks.

Each round runs the driver of load.py and kills workers. Every third round also kills the driver.
Afterwards no process, descriptor, file, object, shared memory or queued task may remain, and a
driver that was not killed must have succeeded.
"""

import argparse
import contextlib
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import psutil

from tests.cluster.nodes import Place
from tests.leaks import open_descriptors
from tests.waiting import wait_until
from zray.state import ask

ROOT = Path(__file__).parents[2]
NUM_CPUS = 2
FILES_PER_WORKER = 2
DESCRIPTORS_PER_WORKER = 8
LOAD_S = 0.8
DRIVER_TIMEOUT_S = 60.0
SETTLE_TIMEOUT_S = 10.0


class Chaos:
    """One node and the rounds run against it."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.folder = tempfile.TemporaryDirectory(prefix="zrc")
        self.place = Place(Path(self.folder.name))
        self.directory = str(self.place.node)
        report = self.place.start("--num-cpus", str(NUM_CPUS), "--object-store-memory", "128MiB")
        self.process = psutil.Process(report["pid"])
        self.kills = 0
        # The first driver warms the node up, so that any later growth is a leak.
        self._drive(0, kill=0, kill_driver=False)
        try:
            wait_until(self._settled, SETTLE_TIMEOUT_S)
        except AssertionError:
            raise AssertionError(f"the first driver leaked {self._resource_counts()}") from None
        self.baseline = self._resource_counts()
        self.descriptors = open_descriptors(self.process.pid)

    def close(self) -> None:
        """Stop the node, and remove its directory."""
        self.process.terminate()
        self.place.await_no_process()
        self.folder.cleanup()

    # -- one round -------------------------------------------------------------------------------

    def round(self, number: int) -> str:
        """Run one round, and return a summary line. Raises AssertionError on failure."""
        kill_driver = number % 3 == 2
        report = self._drive(
            self.random.randrange(1 << 30),
            kill=self.random.randrange(1, 4),
            kill_driver=kill_driver,
        )
        assert self.process in self.place.processes(), f"the node exited: {self._log()}"
        try:
            wait_until(self._returned, SETTLE_TIMEOUT_S)
        except AssertionError:
            raise AssertionError(
                f"round {number} ({report}) leaked {self._difference()} of "
                f"{self._resource_counts()}; "
                f"{self._rows()}; {self._log()}"
            ) from None
        return f"round {number}: {report}"

    def _drive(self, seed: int, *, kill: int, kill_driver: bool) -> str:
        environment = {**os.environ, "ZRAY_ADDRESS": self.directory, "PYTHONPATH": str(ROOT)}
        driver = subprocess.Popen(
            [sys.executable, "-m", "tests.chaos.load", str(seed), str(LOAD_S)],
            cwd=ROOT,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        assert driver.stdout is not None
        with driver:
            if driver.stdout.readline() != "ready\n":
                raise AssertionError(f"the driver did not start: {driver.communicate()[1]}")
            began = time.monotonic()
            moments = sorted(self.random.uniform(0.0, LOAD_S) for _ in range(kill))
            for moment in moments:
                self._pause(began + moment)
                self._kill_worker()
            if kill_driver:
                self._pause(began + self.random.uniform(0.0, LOAD_S))
                driver.kill()
            try:
                out, err = driver.communicate(timeout=DRIVER_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                with contextlib.suppress(ProcessLookupError):
                    driver.send_signal(signal.SIGUSR1)
                driver.kill()
                raise AssertionError(
                    f"the driver of seed {seed} hangs: {driver.communicate()}; {self._log()}"
                ) from None
        if not kill_driver:
            assert driver.returncode == 0, f"seed {seed}: {out}{err[-3000:]}; {self._log()}"
        return f"seed {seed}, driver {driver.returncode}, {out.strip()}"

    def _pause(self, until: float) -> None:
        time.sleep(max(0.0, until - time.monotonic()))

    def _kill_worker(self) -> None:
        workers = self._workers()
        if workers:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.random.choice(workers), signal.SIGKILL)
                self.kills += 1

    def _workers(self) -> list[int]:
        with contextlib.suppress(psutil.NoSuchProcess):
            for zygote in self.process.children():
                return [child.pid for child in zygote.children()]
        return []

    # -- leak checks -----------------------------------------------------------------------------

    def _status(self) -> dict[str, Any]:
        status: dict[str, Any] = ask("status", address=self.directory)
        return status

    def _rows(self) -> list[Any]:
        return [
            *ask("workers", address=self.directory),
            *ask("objects", address=self.directory)[:10],
        ]

    def _resource_counts(self) -> dict[str, Any]:
        status = self._status()
        scheduler = status["scheduler"]
        return {
            "workers": scheduler["workers"],
            "queued": scheduler["queued_tasks"],
            "running": scheduler["running_tasks"],
            "pending_actors": scheduler["pending_actors"],
            "actors": status["actor_counts"],
            "objects": status["object_counts"]["objects"],
            "used_bytes": status["store"]["used_bytes"],
            "drivers": status["drivers"],
            "ledgers": status["gcs"]["ledgers"],
            "spill_bytes": status["store"]["spill_bytes"],
            "waiting": status["store"]["waiting_allocations"],
            "available": status["resources"]["available"],
            "files": len(os.listdir(self.directory)),
            "malformed": status["malformed_messages"],
            "descriptors": self.process.num_fds(),
            "processes": len(self._workers()),
        }

    def _settled(self) -> bool:
        counts = self._resource_counts()
        workers = counts["workers"]
        return bool(
            workers.keys() <= {"idle"}
            and workers.get("idle", 0) == counts["processes"]
            and counts["processes"] <= NUM_CPUS
            and counts["drivers"] == 0
        )

    def _difference(self) -> dict[str, Any]:
        """Return the differences from the baseline, with an allowance for each extra worker."""
        before, now = self.baseline, self._resource_counts()
        more = now["processes"] - before["processes"]
        allowed = {"files": FILES_PER_WORKER, "descriptors": DESCRIPTORS_PER_WORKER}
        result: dict[str, Any] = {
            name: (before[name], value)
            for name, value in now.items()
            if name not in ("workers", "processes", *allowed) and value != before[name]
        }
        for name, share in allowed.items():
            if now[name] > before[name] + share * max(0, more):
                result[name] = (before[name], now[name])
        if "descriptors" in result:
            result["more descriptors"] = dict(open_descriptors(self.process.pid) - self.descriptors)
        return result

    def _returned(self) -> bool:
        return self._settled() and not self._difference()

    def _log(self) -> str:
        with open(os.path.join(self.directory, "node.log"), errors="replace") as log:
            return "node.log: " + log.read()[-3000:]


def main() -> int:
    """Run rounds and print a line for each."""
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.rounds")
    parser.add_argument("--rounds", type=int, default=200)
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    chaos = Chaos(arguments.seed)
    began = time.monotonic()
    try:
        for number in range(arguments.rounds):
            print(chaos.round(number), flush=True)
    finally:
        chaos.close()
    print(
        f"{arguments.rounds} rounds, {chaos.kills} workers killed, {time.monotonic() - began:.0f} s"
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
