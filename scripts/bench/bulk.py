"""Large arrays: their speed between nodes, and the ceiling of the busiest thread, beside Ray."""

import json
import os
import statistics
import subprocess
import sys
from typing import Any, NamedTuple

from scripts.bench.bench_node import Bench
from scripts.bench.curve import Curve
from scripts.bench.ray_isolation import RAY_VARIABLE, isolated_command

TITLE = "Large arrays between nodes"
ABOUT = f"""`scripts/bench/bulk_workloads.py` runs on four nodes of one machine, in a network
namespace, on each runtime in turn. Each figure is the mean of two runs. zray's nodes have keys, and
"plain" stands for `encrypt_objects=false`. Ray encrypts only with TLS, and runs with the Python
that `{RAY_VARIABLE}` names. That Python needs numpy, psutil and cryptography."""
TIME_LIMIT_S = 1800.0
ENCRYPTED, PLAIN = "zray", "zray, plain"

_CURVES = (
    ("speed", "GB/s", "Bytes delivered, in GB/s", "Both ends of a transfer share the same cores."),
    (
        "ceiling",
        "ceiling",
        "The ceiling, in GB/s",
        "The rate at which the busiest thread would saturate. It is extrapolated from that thread's"
        " CPU time, and was not reached: that takes more cores and a fast network. The Python"
        " threads of a node share the GIL, which this figure ignores.",
    ),
    ("cpu", "CPU s/GB", "CPU seconds of all processes for one GB", ""),
)


class Setup(NamedTuple):
    """One column of the tables."""

    runtime: str
    python: str
    options: dict[str, Any]
    variables: dict[str, str]


def _setups(bench: Bench) -> dict[str, Setup]:
    plain, wide = {"encrypt_objects": False}, {"transfer_lanes": 8}
    options = {
        ENCRYPTED: {},
        "zray, 8 lanes": wide,
        PLAIN: plain,
        "zray, plain, 8 lanes": plain | wide,
    }
    setups = {name: Setup("zray", sys.executable, each, {}) for name, each in options.items()}
    if python := os.environ.get(RAY_VARIABLE):
        setups["Ray"] = Setup("ray", python, {}, {})
        setups["Ray, TLS"] = Setup("ray", python, {}, _tls_variables(bench))
    return setups


def _tls_variables(bench: Bench) -> dict[str, str]:
    """Create a self-signed certificate, and return the variables that make Ray use it."""
    key, certificate = str(bench.folder / "tls.key"), str(bench.folder / "tls.crt")
    subprocess.run(
        [
            *("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "1"),
            *("-keyout", key, "-out", certificate, "-subj", "/CN=localhost"),
            *("-addext", "subjectAltName=DNS:localhost,IP:127.0.0.1"),
        ],
        check=True,
        capture_output=True,
    )
    return {
        "RAY_USE_TLS": "1",
        "RAY_TLS_SERVER_KEY": key,
        "RAY_TLS_SERVER_CERT": certificate,
        "RAY_TLS_CA_CERT": certificate,
    }


def _run(bench: Bench, setup: Setup) -> dict[str, dict[str, float]]:
    command = isolated_command(setup.python, "bulk_workloads.py", bench.folder)
    command += [setup.runtime, "0.05" if bench.quick else "1", json.dumps(setup.options)]
    output = subprocess.check_output(command, env=os.environ | setup.variables)
    figures: dict[str, dict[str, float]] = json.loads(output.splitlines()[-1])
    return figures


def measure(bench: Bench) -> list[Curve]:
    setups = _setups(bench)
    runs = [
        {name: _run(bench, setup) for name, setup in setups.items()}
        for _ in range(1 if bench.quick else 2)
    ]
    curves = []
    for name, figure, title, note in _CURVES:
        curves.append(curve := Curve(name, title, note=note))
        for workload in runs[0][ENCRYPTED]:
            curve.add(
                {"workload": workload},
                {
                    each: statistics.mean(run[each][workload][figure] for run in runs)
                    for each in setups
                },
            )
    return curves
