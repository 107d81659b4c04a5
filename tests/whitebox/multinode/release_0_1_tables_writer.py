"""Writes release_0_1_tables.tar.xz. Only zray 0.1 (commit af0900f7) can run it.

Run it in an empty directory as ``python - < release_0_1_tables_writer.py``, so that the pickled
code names no file. The archive has a GCS backup and the lineage log of one job.
"""

import dataclasses
import io
import subprocess
import sys
import tarfile
import threading
from pathlib import Path

import numpy as np

import zray
from zray.serialization import functions
from zray.util import kv
from zray.util.placement_group import placement_group
from zray.util.scheduling_strategies import NodeAffinitySchedulingStrategy


def command(*arguments):
    subprocess.run([sys.executable, "-m", "zray.cli", *arguments, "--dir", "node"], check=True)


@dataclasses.dataclass(repr=False)  # The generated __repr__ names the file of dataclasses.
class Point:
    x: int


@zray.remote(num_cpus=0)
class Counter:
    def add(self, amount):
        return amount


@zray.remote(max_retries=7)
def square(number):
    return number * number


@zray.remote(num_returns="dynamic")
def count_to(end):
    yield from range(end)


@zray.remote
def fail():
    raise KeyError("missing")


def add_file(archive, name, data):
    entry = tarfile.TarInfo(name)
    entry.size = len(data)
    archive.addfile(entry, io.BytesIO(data))


command("start", "--head", "--keys", "none", "--num-cpus", "2")
context = zray.init(address="node", namespace="stored")
counter = Counter.options(name="counter", lifetime="detached").remote()
group = placement_group([{"CPU": 1}], name="group", lifetime="detached")
assert group.wait(30)
squares = [square.remote(number) for number in range(5)]
zray.get(squares)

# The pickle of each value names modules and functions of zray.
VALUES = {
    "actor class": Counter,
    "actor id": counter._ray_actor_id,
    "array": np.arange(6).reshape(2, 3).T,
    "dynamic returns": zray.get(count_to.remote(2)),
    "function": square,
    "handle": counter,
    "instance": Point(3),
    "method": counter.add,
    "placement group": group,
    "ref": squares[2],
    "strategy": NodeAffinitySchedulingStrategy(context.node_id, soft=True),
    "task error": fail.remote().exception(),
}
for name, value in VALUES.items():
    kv.put(name, functions.export(value)[1], namespace="pickles")
kv.put("key", b"value")

threading.Event().wait(2)  # The node flushes its lineage in the background.
logs = list(Path("node/gcs/ledger").glob("*/*/data.mdb"))
with tarfile.open("release_0_1_tables.tar.xz", "w:xz") as archive:
    for path in logs:
        add_file(archive, f"lineage/{path.parent.name}/{path.name}", path.read_bytes())
    zray.shutdown()
    command("gcs", "backup", "tables.backup")
    add_file(archive, "tables.backup", Path("tables.backup").read_bytes())
command("stop")
