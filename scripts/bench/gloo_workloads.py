"""Times collectives of zray and of torch's gloo in the same actors. See beside_gloo.py.

The arguments are the nodes' options as JSON, the number of nodes, and the sizes in bytes.
"""

import json
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from typing import Any

import zray
import zray.util.collective as col
from zray.testing import Cluster


@zray.remote(num_cpus=0)
class Rank:
    """One member of both groups."""

    def __init__(self, rank: int, size: int, store: str) -> None:
        import torch
        import torch.distributed as gloo

        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        gloo.init_process_group("gloo", f"file://{store}", rank=rank, world_size=size)
        col.init_collective_group(size, rank)
        self._torch, self._size = torch, size
        self._operations: dict[str, dict[str, Callable[[Any], object]]] = {
            "allreduce": {"zray": col.allreduce, "gloo": gloo.all_reduce},
            "broadcast": {"zray": col.broadcast, "gloo": lambda each: gloo.broadcast(each, 0)},
        }
        self._barrier = gloo.barrier

    def seconds(self, operation: str, nbytes: int) -> dict[str, float]:
        """Return each library's median time until all ranks have the result. They take turns."""
        tensor = self._torch.empty(nbytes // 4)
        samples: dict[str, list[float]] = {"zray": [], "gloo": []}
        for _ in range(max(7, min(40, (256 << 20) // nbytes))):
            for library, times in samples.items():
                tensor.fill_(1)
                self._barrier()
                started = time.perf_counter()
                self._operations[operation][library](tensor)
                self._barrier()
                times.append(time.perf_counter() - started)
                if tensor[-1] != (self._size if operation == "allreduce" else 1):
                    raise RuntimeError(f"{library} has computed {tensor[-1]}")
        return {library: statistics.median(times[2:]) for library, times in samples.items()}


def main(options: dict[str, Any], size: int, sizes: list[int]) -> None:
    rows = []
    with Cluster() as cluster, tempfile.TemporaryDirectory() as folder:
        for rank in range(size):
            cluster.add_node(resources={f"n{rank}": 1}, object_store_memory=1 << 30, **options)
        zray.init(address=cluster.address, log_to_driver=False)
        ranks: list[Any] = [
            Rank.options(resources={f"n{rank}": 1}).remote(rank, size, f"{folder}/store")
            for rank in range(size)
        ]
        for operation in ("allreduce", "broadcast"):
            for nbytes in sizes:
                times = zray.get([each.seconds.remote(operation, nbytes) for each in ranks])
                rows.append([operation, nbytes, times[0]])
    print(json.dumps(rows))


if __name__ == "__main__":
    main(json.loads(sys.argv[1]), int(sys.argv[2]), [*map(int, sys.argv[3:])])
