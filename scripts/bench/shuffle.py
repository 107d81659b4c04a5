"""Shuffle: a group-by and a sort, compared with two bare processes that exchange files.

The sort is that of docs/guides/large-arrays.md with more rows.
"""

import multiprocessing
import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

import zray
from scripts.bench import measuring
from scripts.bench.bench_node import NUM_CPUS, Bench, started_node
from scripts.bench.curve import Curve

TITLE = "Shuffle"
ABOUT = """Some tasks split the data and others merge the pieces, on two CPUs. The sorted data is
four times the size of the object store, so most pieces are spilled. The baseline is the same code
in two bare processes that exchange files. "disk s" is the time that a plain file needs to write,
sync and read the spilled bytes."""

KEYS, PARTS, TURNS = 1000, 16, 3
MIB = 1 << 20
STORE_BYTES = 64 * MIB

Array = np.ndarray[Any, Any]


def sums(rows: int, part: int) -> list[Array]:
    """Return the sums by key of some rows, split into one piece per partition."""
    random = np.random.default_rng(part)
    keys, values = random.integers(KEYS, size=rows), random.random(rows)
    return np.array_split(np.bincount(keys, values, minlength=KEYS), PARTS)


def split(rows: int, part: int) -> list[Array]:
    """Return some sorted rows, split into one piece per range."""
    sorted_rows = np.sort(np.random.default_rng(part).random(rows))
    return np.split(sorted_rows, np.searchsorted(sorted_rows, np.arange(1, PARTS) / PARTS))


def add(*pieces: Array) -> Array:
    total: Array = np.sum(pieces, axis=0)
    return total


def merge(*pieces: Array) -> Array:
    return np.sort(np.concatenate(pieces))


Stages = tuple[Callable[[int, int], list[Array]], Callable[..., Array]]


def with_zray(stages: Stages, rows: int) -> float:
    """Return the seconds until all partitions of the result exist."""
    first, second = stages
    begin, end = zray.remote(num_returns=PARTS)(first), zray.remote(second)
    started = time.perf_counter()
    pieces = [begin.remote(rows, part) for part in range(PARTS)]
    parts = [end.remote(*column) for column in zip(*pieces, strict=True)]
    del pieces
    zray.wait(parts, num_returns=PARTS, timeout=measuring.WAIT_S, fetch_local=False)
    elapsed_s = time.perf_counter() - started
    while parts:  # Check one at a time, because the store cannot hold them all.
        error = parts.pop().exception()
        if error is not None:
            raise error
    return elapsed_s


def _written(folder: Path, first: Callable[[int, int], list[Array]], rows: int, part: int) -> None:
    for place, piece in enumerate(first(rows, part)):
        piece.tofile(folder / f"{part}-{place}")


def _merged(folder: Path, second: Callable[..., Array], place: int) -> None:
    paths = [folder / f"{part}-{place}" for part in range(PARTS)]
    result = second(*[np.fromfile(path) for path in paths])
    for path in paths:
        path.unlink()
    result.tofile(folder / f"result-{place}")


def bare(pool: Any, folder: Path, stages: Stages, rows: int) -> float:
    """Return the seconds that the bare processes take."""
    first, second = stages
    started = time.perf_counter()
    pool.map(partial(_written, folder, first, rows), range(PARTS), 1)
    pool.map(partial(_merged, folder, second), range(PARTS), 1)
    return time.perf_counter() - started


def disk_s(folder: Path, nbytes: int) -> float:
    """Return the seconds that a plain file needs for the data that does not fit into the store.

    ``nbytes`` is the size of all pieces, which is also the size of all results.
    """
    over, step = nbytes - STORE_BYTES, bytearray(os.urandom(MIB) * 8)
    path = folder / "disk"
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    started = time.perf_counter()
    try:
        for _pieces_then_results in range(2):
            for offset in range(0, over, len(step)):
                os.pwrite(descriptor, step, offset)
            os.fsync(descriptor)
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        for offset in range(0, over, len(step)):
            os.preadv(descriptor, [step], offset)
        return time.perf_counter() - started
    finally:
        os.close(descriptor)
        path.unlink()


def measure(bench: Bench) -> list[Curve]:
    curve = Curve(
        "shuffle",
        f"{PARTS} tasks that split, {PARTS} that merge",
        note=(
            f"Medians of {TURNS} alternating runs. The object store has {STORE_BYTES // MIB} MiB."
        ),
    )
    scale = 10 if bench.quick else 1
    workloads = {
        "sum by key": ((sums, add), 20_000_000 // PARTS // scale),
        "sort": ((split, merge), 4 * STORE_BYTES // 8 // PARTS // scale),
    }
    # Fork before the node's threads exist.
    forked = multiprocessing.get_context("fork")
    with forked.Pool(NUM_CPUS) as pool, started_node(bench, store_bytes=STORE_BYTES):
        for name, (stages, rows) in workloads.items():
            ours, raw, disk = [], [], []
            nbytes = rows * PARTS * 8 if name == "sort" else 0
            for _ in range(TURNS):
                if nbytes > STORE_BYTES:
                    disk.append(disk_s(bench.folder, nbytes))
                raw.append(bare(pool, bench.folder, stages, rows))
                ours.append(with_zray(stages, rows))
            ours_s, raw_s = measuring.median(ours), measuring.median(raw)
            curve.add(
                {"what": name, "million rows": rows * PARTS / 1e6},
                {"s": ours_s, "raw s": raw_s, "ratio": ours_s / raw_s},
                {
                    "disk s": measuring.median(disk) if disk else None,
                    "share of the disk": measuring.median(disk) / ours_s if disk else None,
                },
            )
    return [curve]
