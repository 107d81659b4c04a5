"""Compares every collective operation with numpy, and kills a rank at each step of each.

This takes too long for a test. Run `python -m tests.whitebox.cluster.collectives_exhaustive`. It
covers many dtypes, sizes up to 256 MB, one to eight ranks, one and three nodes, and tensors if
torch is installed. After a rank dies, the others must name it, release the group's memory, and work
in a recreated group.
"""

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
from tests.leases import DEFAULT_LEASE_S
from zray.errors import CollectiveError
from zray.testing import Cluster
from zray.util.collective.intra_node import LocalGroup
from zray.util.collective.link_mesh import Mesh

NODES = 3
TYPES = ("?", "i1", "u1", "i2", "i4", "i8", "u8", "f2", "f4", "f8", "g", "c8", "c16")
COUNTS = (0, 1, 7, 4099, 70_001)
"""Element counts on both sides of the inline limit and of the chunk size."""
TENSORS = {"tensor": ("i4", "f8"), "strided tensor": ("f4", "c8"), "bfloat16": ("f4",)}
"""The tensor layouts to test, each with its dtypes."""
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
    """Return a rank's input: small integers, so that the order of summation does not matter."""
    return np.resize(np.random.default_rng(rank).integers(0, 3, 997).astype(dtype), count)


def in_form(form: str, array: Array) -> Any:
    """Return a copy of an array in the given layout."""
    if form == "array":
        return array.copy()
    import torch

    if form == "tensor":
        return torch.from_numpy(array.copy())
    strided = torch.from_numpy(np.repeat(array, 2))
    return (strided.bfloat16() if form == "bfloat16" else strided)[::2]


def compared(dtype: str, count: int, form: str) -> list[str]:
    """Call every operation, and describe those whose result differs from numpy's."""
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
    """Repeat an operation until a rank dies. The victim kills itself at the given step."""
    rank, size = col.get_rank(), col.get_collective_group_size()
    array = np.ones(600_000)  # Spans several chunks.
    if rank == victim:
        owner: Any = Mesh if between_nodes else LocalGroup
        method = "vote" if between_nodes else "_barrier"  # A vote precedes each round.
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
    """Return the number of zray memfds that this process has open or mapped."""
    zray.get(zray.put(np.ones(1_000_000)))  # A process creates a file for its first stored array.
    maps = Path("/proc/self/maps").read_text(encoding="utf-8").splitlines()
    found = {int(line.split()[4]) for line in maps if "memfd:zray-store" in line}
    for fd in Path("/proc/self/fd").iterdir():
        try:
            if "memfd:zray-store" in os.readlink(fd):
                found.add(fd.stat().st_ino)
        except FileNotFoundError:
            pass  # This was the descriptor of the directory listing.
    return len(found)


def ranks_of(size: int, nodes: int) -> list[Any]:
    """Start `size` actors round-robin across the nodes, and form a group."""
    ranks = [new_rank(rank, nodes) for rank in range(size)]
    zray.get([actor.init.remote(rank, size) for rank, actor in enumerate(ranks)])
    return ranks


def new_rank(rank: int, nodes: int) -> Any:
    return Rank.options(resources={f"node{rank % nodes}": 1}).remote()


def compare(size: int, nodes: int, largest_bytes: int) -> list[str]:
    """Return the mismatches in a group of this size."""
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
    """Kill a rank at each step of an operation, and return the problems found."""
    size, wrong = 4, []
    ranks = ranks_of(size, nodes)
    ways = (False, True) if nodes > 1 else (False,)
    on_all(ranks, ones, 600_000)
    files = on_all(ranks, files_in_memory)
    for step, between_nodes in itertools.product(STEPS, ways):
        victim = step % (nodes if between_nodes else size)  # A node's first rank is its leader.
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
        files[victim] = kept[victim]  # The victim is a new process.
        if any(now > before for now, before in zip(kept, files, strict=True)):
            wrong.append(f"{what}: ranks had {files} files in memory, and now {kept}")
    for actor in ranks:
        zray.kill(actor)
    return wrong


def main() -> int:
    """Return the exit code, which is 1 if any check failed."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--largest-mb", type=int, default=256)
    parser.add_argument("--nodes", type=int, nargs="*", default=[1, NODES], choices=(1, NODES))
    parser.add_argument("--ranks", type=int, nargs="*", default=list(range(1, 9)))
    parser.add_argument("--deaths-in", nargs="*", default=OPERATIONS, choices=OPERATIONS)
    given = parser.parse_args()
    wrong = []
    with Cluster(lease_s=DEFAULT_LEASE_S) as cluster:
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
