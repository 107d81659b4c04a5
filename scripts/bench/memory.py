"""memory: tasks that together need more than there is, without a word about it in the program.

What    The same 40 tasks of 0.1 to 3 GiB on four workers, in a control group of 6 GiB: in a pool of
        the standard library, as plain tasks, and with amounts that are learnt.
Never   takes more of the machine than that group has. Without the right to make one it says so.
"""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from itertools import repeat
from pathlib import Path

import numpy as np

import zray
from scripts.bench import measuring
from scripts.bench.bench_node import Bench
from scripts.bench.curve import Curve
from zray.store.available_memory import cgroup_folders

TITLE = "More memory than there is"
ABOUT = """The program says nothing of memory: its node stops a task before the kernel kills one,
and runs it again alone. Learnt, with memory="auto" and num_cpus="auto", tasks are placed by what
those before them have used. `runs` counts the stopped ones too."""
TIME_LIMIT_S = 900.0

WORKERS, TASKS = 4, 40
LIMIT_MB = 6 << 10
SMALLEST_MB, LARGEST_MB = 100, 3000
QUICK_SHARE = 10
"""So much smaller all is in a quick run."""
LEARNT = "zray, learnt"
WHO = ("ProcessPoolExecutor", "zray", LEARNT)


def work(runs: str, megabytes: int) -> int:
    """Fill so much memory, and return how much it was."""
    with Path(runs).open("ab") as file:
        file.write(b"1")
    return len(np.ones(megabytes << 17)) >> 17


def _by_zray(runs: str, sizes: list[int], *, learns: bool) -> list[int]:
    with zray.init(num_cpus=WORKERS):
        function = zray.remote(work)
        if learns:
            function = function.options(memory="auto", num_cpus="auto")
        return zray.get([function.remote(runs, size) for size in sizes])


def _in_group(group: str, who: str, runs: str, largest_mb: int) -> None:
    """Be the program: join the group, run the tasks, print what came of them."""
    Path(group, "cgroup.procs").write_text(str(os.getpid()))
    draw = random.Random(1)
    smallest_mb = largest_mb * SMALLEST_MB // LARGEST_MB
    sizes = [draw.randint(smallest_mb, largest_mb) for _ in range(TASKS)]
    started, ended = time.perf_counter(), "wrong"
    try:
        if who == WHO[0]:
            with ProcessPoolExecutor(WORKERS) as pool:
                found = list(pool.map(work, repeat(runs), sizes))
        else:
            found = _by_zray(runs, sizes, learns=who == LEARNT)
        ended = "right" if found == sizes else ended
    except Exception as error:
        ended = type(error).__name__
    print(json.dumps({"ended": ended, "s": time.perf_counter() - started}))


def made_group(limit_mb: int) -> Path | None:
    """Make a control group below ours, of whichever version limits memory; None: we may not."""
    for folder in cgroup_folders(Path("/"), "memory"):
        for name in ("memory.limit_in_bytes", "memory.max"):
            made = folder / f"zray-{os.getpid()}"
            try:
                made.mkdir()
            except OSError:
                continue
            try:
                (made / name).write_text(str(limit_mb << 20))
            except OSError:
                made.rmdir()
                continue
            return made
    return None


def measure(bench: Bench) -> list[Curve]:
    """Answer the question."""
    share = QUICK_SHARE if bench.quick else 1
    limit_mb, largest_mb = LIMIT_MB // share, LARGEST_MB // share
    curve = Curve("memory", f"{TASKS} tasks of up to {largest_mb} MiB in {limit_mb} MiB")
    group = made_group(limit_mb)
    if group is None:
        curve.note = "Only root can make a control group with a limit, and not everywhere."
        return [curve]
    try:
        for who in WHO:
            runs = bench.folder / f"runs{len(curve.rows)}"
            given = [str(group), who, str(runs), str(largest_mb)]
            command = [sys.executable, "-m", "scripts.bench.memory", *given]
            told = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True)
            found = json.loads(told.stdout.splitlines()[-1])
            curve.add({"who": who, **found, "runs": runs.stat().st_size})
    finally:
        measuring.wait_until(lambda: not (group / "cgroup.procs").read_text(), "its last process")
        group.rmdir()
    return [curve]


def missed(curves: list[Curve]) -> str:
    """Return who has not ended as it should."""
    return "\n".join(
        f"{row['who']}: its tasks ended with {row['ended']}"
        for row in curves[0].rows
        if row["who"] != WHO[0] and row["ended"] != "right"
    )


if __name__ == "__main__":
    _in_group(sys.argv[1], sys.argv[2], sys.argv[3], int(sys.argv[4]))
