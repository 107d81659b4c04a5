"""Runs each module of Ray compatibility tests on one node and on three.

With three nodes, the driver's node has no CPUs. With --elsewhere, the driver connects to the three
nodes by zray:// instead.
"""

import os
from collections.abc import Iterator
from typing import Any

import pytest

import zray
from tests.shared_nodes import SharedNodes


@pytest.fixture(
    scope="module",
    params=["one node", pytest.param("three nodes", marks=pytest.mark.slow)],
    autouse=True,
)
def nodes(request: Any, shared_nodes: SharedNodes) -> Iterator[None]:
    """Connect this process to one node, then to three."""
    yield from connected(request, shared_nodes)


def connected(request: Any, shared_nodes: SharedNodes) -> Iterator[None]:
    # Workers that unit tests created in this process may have set this variable.
    os.environ.pop("OMP_NUM_THREADS", None)
    is_elsewhere = request.config.getoption("--elsewhere")
    if request.param == "one node":
        if is_elsewhere:
            pytest.skip("an embedded node accepts no zray:// driver")
        with zray.init(address="local", num_cpus=4, namespace="compat"):
            yield
        return
    with shared_nodes.cluster(*({"num_cpus": cpus} for cpus in (0, 2, 2))) as made:
        where: dict[str, Any] = {"address": made.address}
        if is_elsewhere:
            where = {"address": f"zray://{made.nodes[0].address}", "keys": made.keys}
        with zray.init(**where, namespace="compat"):
            yield
