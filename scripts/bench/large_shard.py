"""A large shard: the time of its start, of a backup and of a failover."""

import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import zray
from scripts.bench.bench_node import COMMAND, Bench
from scripts.bench.curve import Curve, Row
from zray.testing import Cluster

TITLE = "A large shard"
ABOUT = """One shard with `survives="node"` runs on three nodes, which share one machine and its
disk. Its keys have StoredLists of random 1 kB items. A start verifies the whole file, a backup
copies it, and after a failover the replies wait until a new replica has it. So all three grow with
the file, and more shards make them shorter."""
TIME_LIMIT_S = 3600.0
_ITEM_BYTES, _ITEMS_PER_CALL, _KEYS = 1000, 5000, 100
_LEASE_S = 12.0
"""Three busy nodes share this machine, and could miss the short lease of a test cluster."""
_WAIT_S = 900.0


class History:
    def __init__(self, _key: int) -> None:
        self.items = zray.StoredList[bytes]()

    def append(self, count: int) -> int:
        self.items += (os.urandom(_ITEM_BYTES) for _ in range(count))
        return len(self.items)

    def node(self) -> str:
        return zray.get_runtime_context().get_node_id()


def measure(bench: Bench) -> list[Curve]:
    curve = Curve(
        "size",
        "The time until the next write is answered, s",
        note="The file is in the page cache as far as it fits. The failover follows a kill of the"
        ' node. A silent node would add its lease. "Backup" is the whole command, and "pause" the'
        " longest write meanwhile.",
    )
    for megabytes in bench.sizes(50, 500, 5000, quick=50):
        with Cluster(lease_s=_LEASE_S) as cluster:
            cluster.add_node(num_cpus=0)
            for _ in range(2):
                cluster.add_node(num_cpus=1, resources={"shard": 1})
            with zray.init(cluster.address, log_to_driver=False):
                curve.add(_measure_size(bench, cluster, megabytes))
    return [curve]


def _measure_size(bench: Bench, cluster: Cluster, megabytes: int) -> Row:
    options: dict[str, Any] = {"durable": True, "survives": "node", "resources": {"shard": 1}}
    histories = zray.KeyedActors(History, name="histories", shards=1, **options)

    def write_s(key: int = 0, count: int = 1) -> float:
        started_at = time.perf_counter()
        zray.get(histories[key].append.remote(count), timeout=_WAIT_S)
        return time.perf_counter() - started_at

    def longest_write_s(command: list[str]) -> float:
        with ThreadPoolExecutor(1) as beside:
            done = beside.submit(subprocess.run, command, check=True, stdout=subprocess.DEVNULL)
            longest_s = write_s()
            while not done.done():
                time.sleep(0.01)
                longest_s = max(longest_s, write_s())
            done.result()
        return longest_s

    home = zray.get(histories[0].node.remote())
    (node,) = (each for each in cluster.nodes if each.node_id == home)
    file_bytes, calls = 0, 0
    while file_bytes < megabytes * 1e6:
        write_s((calls := calls + 1) % _KEYS, _ITEMS_PER_CALL)
        (database,) = Path(node.directory).rglob("*.keys")
        file_bytes = database.stat().st_size
    os.sync()
    row: Row = {"file MB": file_bytes / 1e6, "items": calls * _ITEMS_PER_CALL}
    started_at = time.perf_counter()
    zray.kill(histories, no_restart=False)
    write_s()
    row["start"] = time.perf_counter() - started_at
    backup, started_at = bench.folder / "shard.backup", time.perf_counter()
    pause_s = longest_write_s(
        [COMMAND, "gcs", "backup", str(backup), "--dir", cluster.nodes[0].directory]
    )
    row["backup"], row["pause"] = time.perf_counter() - started_at, pause_s
    backup.unlink()
    started_at = time.perf_counter()
    cluster.kill_node(node)
    write_s()
    row["failover"] = time.perf_counter() - started_at
    lengths = zray.get([histories[each].append.remote(0) for each in range(1, _KEYS)])
    assert sum(lengths) == (calls - calls // _KEYS) * _ITEMS_PER_CALL
    return row
