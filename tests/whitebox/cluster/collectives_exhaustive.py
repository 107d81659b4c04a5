"""All of the collective operations against numpy, and ranks that die at each step of each.

What    A program, too long for a test:
        `python -m tests.whitebox.cluster.collectives_exhaustive`. Types,
        sizes from nothing to 256 MB, one to eight ranks, on one node and on three; tensors where
        torch is installed. Then a rank kills itself at a step of an operation: the others have to
        say who it was, to let go of the group's memory, and to work when the group is made again.
        Options run a part of it.
Never   measures.
"""

from __future__ import annotations

import argparse
import importlib.util
import itertools
import os
import signal
import time
from pathlib import Path
from typing import Any

import numpy as np

import zray
import zray.util.collective as col
from tests.cluster.ranks import Rank, on_all, ones
from zray.errors import CollectiveError
from zray.testing import Cluster
from zray.util.collective.inter_node import Bridge
from zray.util.collective.intra_node import LocalGroup

NODES = 3
TYPES = ("?", "i1", "u1", "i2", "i4", "i8", "u8", "f2", "f4", "f8", "g", "c8", "c16")
COUNTS = (0, 1, 7, 4099, 70_001)
"""Below and above what goes in a message, and what a rank writes at a time."""
TENSORS = {"tensor": ("i4", "f8"), "strided tensor": ("f4", "c8"), "bfloat16": ("f4",)}
"""Forms in which ranks pass their arrays, and the types to try."""
REDUCING = {
    col.ReduceOp.SUM: np.add,
    col.ReduceOp.PRODUCT: np.multiply,
    col.ReduceOp.MIN: np.minimum,
    col.ReduceOp.MAX: np.maximum,
}
STEPS = (0, 1, 2, 3, 5, 8)
OPERATIONS = ("allreduce", "reduce", "broadcast", "allgather", "reducescatter", "barrier")
LIMIT_S = 20.0

Array = np.ndarray[Any, Any]


def of(rank: int, dtype: str, count: int) -> Array:
    """Return what a rank brings: small numbers, of which every order has the same sum."""
    return np.resize(np.random.default_rng(rank).integers(0, 3, 997).astype(dtype), count)


def in_form(form: str, array: Array) -> Any:
    """Return a copy of an array as users may have it."""
    if form == "array":
        return array.copy()
    import torch

    if form == "tensor":
        return torch.from_numpy(array.copy())
    strided = torch.from_numpy(np.repeat(array, 2))
    return (strided.bfloat16() if form == "bfloat16" else strided)[::2]


def compared(dtype: str, count: int, form: str) -> list[str]:
    """Call every operation; returns the names of those that gave something else than numpy."""
    rank, size = col.get_rank(), col.get_collective_group_size()
    brought = [of(each, dtype, count) for each in range(size)]
    wrong = []

    def given(array: Array) -> Any:
        return in_form(form, array)

    def check(name: str, found: Any, expected: Array) -> None:
        if not np.array_equal(found.float() if form == "bfloat16" else found, expected):
            wrong.append(f"{name} of {count} {dtype} as {form} in rank {rank} of {size}")

    for op, ufunc in REDUCING.items():
        total = brought[0].copy()
        for each in brought[1:]:
            ufunc(total, each, out=total)
        own = given(brought[rank])
        col.allreduce(own, op=op)
        check(f"allreduce {op.name}", own, total)
        own = given(brought[rank])
        col.reduce(own, size - 1, op=op)
        check(f"reduce {op.name}", own, total if rank == size - 1 else brought[rank])
        own = given(brought[rank])
        col.reducescatter(own, [given(brought[rank]) for _ in range(size)], op=op)
        check(f"reducescatter {op.name}", own, total)
    own = given(brought[rank])
    col.broadcast(own, size // 2)
    check("broadcast", own, brought[size // 2])
    gathered = [given(np.empty(count, dtype)) for _ in range(size)]
    col.allgather(gathered, given(brought[rank]))
    for each, expected in zip(gathered, brought, strict=True):
        check("allgather", each, expected)
    own = given(brought[rank])
    if size > 1 and rank == 0:
        col.send(own, size - 1)
    elif size > 1 and rank == size - 1:
        col.recv(own, 0)
        check("recv", own, brought[0])
    return wrong


def called(name: str, victim: int, step: int, between_nodes: bool) -> None:
    """Call an operation until a rank is gone; the victim kills itself at a step of it."""
    rank, size = col.get_rank(), col.get_collective_group_size()
    array = np.ones(600_000)  # Several pieces.
    if rank == victim:
        owner: Any = Bridge if between_nodes else LocalGroup
        method = "exchange" if between_nodes else "_barrier"
        plain, left = getattr(owner, method), itertools.count(step, -1)

        def dies(*arguments: Any, **named: Any) -> Any:
            if next(left) <= 0:
                os.kill(os.getpid(), signal.SIGKILL)
            return plain(*arguments, **named)

        setattr(owner, method, dies)
    others = [np.ones_like(array) for _ in range(size)]
    arguments = {"barrier": (), "allgather": (others, array), "reducescatter": (array, others)}
    while True:
        getattr(col, name)(*arguments.get(name, (array,)))


def files_in_memory() -> int:
    """Return how many of zray's files in memory this process has open or mapped."""
    maps = Path("/proc/self/maps").read_text(encoding="utf-8").splitlines()
    found = {int(line.split()[4]) for line in maps if "memfd:zray-store" in line}
    for fd in Path("/proc/self/fd").iterdir():
        try:
            if "memfd:zray-store" in os.readlink(fd):
                found.add(fd.stat().st_ino)
        except FileNotFoundError:
            pass  # That which listed them.
    return len(found)


def ranks_of(size: int, nodes: int) -> list[Any]:
    """Start as many actors, in turn on each node, and make a group of them."""
    ranks = [new_rank(rank, nodes) for rank in range(size)]
    zray.get([actor.init.remote(rank, size) for rank, actor in enumerate(ranks)])
    return ranks


def new_rank(rank: int, nodes: int) -> Any:
    """Start one actor."""
    return Rank.options(resources={f"node{rank % nodes}": 1}).remote()


def compare(size: int, nodes: int, largest_bytes: int) -> list[str]:
    """Return what was wrong in groups of this size."""
    ranks = ranks_of(size, nodes)
    cases = [(dtype, count, "array") for dtype in TYPES for count in COUNTS]
    if importlib.util.find_spec("torch") is not None:
        cases += [(dtype, n, form) for form in TENSORS for dtype in TENSORS[form] for n in COUNTS]
    if size in (2, 4):
        cases += [("f4", 250_000, "array"), ("f8", largest_bytes // 8, "array")]
    wrong = [
        str(each) if isinstance(each, BaseException) else ", ".join(each)
        for case in cases
        for each in on_all(ranks, compared, *case)
        if each
    ]
    for actor in ranks:
        zray.kill(actor)
    return wrong


def die(name: str, nodes: int) -> list[str]:
    """Return what was wrong when a rank had died in an operation."""
    size, wrong = 4, []
    ranks = ranks_of(size, nodes)
    ways = (False, True) if nodes > 1 else (False,)
    on_all(ranks, ones, 600_000)
    files = on_all(ranks, files_in_memory)
    for step, between_nodes in itertools.product(STEPS, ways):
        victim = step % (nodes if between_nodes else size)  # The first of a node speaks for it.
        what = f"rank {victim} dies at step {step} of {name}{' between nodes' * between_nodes}"
        began = time.monotonic()
        found = on_all(ranks, called, name, victim, step, between_nodes)
        late_s = time.monotonic() - began
        for rank, error in enumerate(found):
            blames = isinstance(error, CollectiveError) and error.rank == victim
            if rank != victim and not blames:
                wrong.append(f"{what}: rank {rank} has {error!r}")
        if late_s > LIMIT_S:
            wrong.append(f"{what}: the others heard after {late_s:.0f} s")
        ranks[victim] = new_rank(victim, nodes)
        zray.get([actor.init.remote(rank, size) for rank, actor in enumerate(ranks)])
        if on_all(ranks, ones, 5) != [(size, size)] * size:
            wrong.append(f"{what}: the next group does not work")
        kept = on_all(ranks, files_in_memory)
        files[victim] = kept[victim]  # Another process.
        if any(now > before for now, before in zip(kept, files, strict=True)):
            wrong.append(f"{what}: ranks had {files} files in memory, and now {kept}")
    for actor in ranks:
        zray.kill(actor)
    return wrong


def main() -> int:
    """Return the exit code: 1 where anything was wrong."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--largest-mb", type=int, default=256)
    parser.add_argument("--nodes", type=int, nargs="*", default=[1, NODES], choices=(1, NODES))
    parser.add_argument("--ranks", type=int, nargs="*", default=list(range(1, 9)))
    parser.add_argument("--deaths-in", nargs="*", default=OPERATIONS, choices=OPERATIONS)
    given = parser.parse_args()
    wrong = []
    with Cluster() as cluster:
        for node in range(NODES):
            cluster.add_node(num_cpus=2, resources={f"node{node}": 100})
        with zray.init(cluster.address, log_to_driver=False):
            for nodes in given.nodes:
                for size in given.ranks:
                    found = compare(size, nodes, given.largest_mb * 1_000_000)
                    print(f"{size} ranks on {nodes} nodes: {len(found)} wrong", flush=True)
                    wrong += found
                for name in given.deaths_in:
                    found = die(name, nodes)
                    print(f"deaths in {name} on {nodes} nodes: {len(found)} wrong", flush=True)
                    wrong += found
    print("\n".join(wrong[:50]))
    return bool(wrong)


if __name__ == "__main__":
    raise SystemExit(main())
