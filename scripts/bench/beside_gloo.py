"""Beside gloo: allreduce() and broadcast() across nodes, and the same calls of torch's gloo."""

import json
import subprocess
import sys
from importlib import util

from scripts.bench.bench_node import Bench
from scripts.bench.curve import Curve
from scripts.bench.ray_isolation import isolated_command

TITLE = "Collectives across nodes"
ABOUT = """Each rank is an actor on a node of its own, and all nodes share one machine. The actors
call zray and gloo in turn, with tensors of float32. A time lasts until all ranks have the result.
gloo does not encrypt, and "plain" stands for `encrypt_objects=false`. The benchmark needs torch."""
TIME_LIMIT_S = 900.0
MIB = 1 << 20


def measure(bench: Bench) -> list[Curve]:
    curve = Curve("gloo", "Time for one operation", note="Ratio: plain over gloo.")
    if util.find_spec("torch") is None:
        curve.note = "Nothing was measured, because torch is not installed."
        return [curve]
    command = isolated_command(sys.executable, "gloo_workloads.py", bench.folder)
    sizes = [str(each) for each in bench.sizes(MIB, 16 * MIB, 128 * MIB, quick=MIB)]
    for node_count in bench.sizes(2, 4, quick=2):
        outputs = (
            subprocess.check_output([*command, json.dumps(options), str(node_count), *sizes])
            for options in ({}, {"encrypt_objects": False})
        )
        encrypted, plain = (json.loads(each.splitlines()[-1]) for each in outputs)
        for (operation, nbytes, first), (_, _, second) in zip(encrypted, plain, strict=True):
            curve.add(
                {"operation": operation, "nodes": node_count, "MiB": nbytes // MIB},
                {"zray ms": first["zray"] * 1e3, "zray, plain ms": second["zray"] * 1e3},
                {"gloo ms": second["gloo"] * 1e3, "ratio": second["zray"] / second["gloo"]},
            )
    return [curve]
