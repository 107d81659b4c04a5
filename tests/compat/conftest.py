"""Runs each module of Ray compatibility tests on one node and on three.

With three nodes, the driver's node has no CPUs. With --elsewhere, the driver connects to the three
nodes by zray:// instead.
"""

import os
from collections.abc import Iterator
from typing import Any

import pytest

import zray
from zray.testing import Cluster


@pytest.fixture(scope="module", params=["one node", "three nodes"], autouse=True)
def nodes(request: Any) -> Iterator[None]:
    """Connect this process to one node, then to three."""
    # Workers that unit tests created in this process may have set this variable.
    os.environ.pop("OMP_NUM_THREADS", None)
    is_elsewhere = request.config.getoption("--elsewhere")
    if request.param == "one node":
        if is_elsewhere:
            pytest.skip("an embedded node accepts no zray:// driver")
        with zray.init(address="local", num_cpus=4, namespace="compat"):
            yield
        return
    with Cluster() as made:
        for cpus in (0, 2, 2):
            made.add_node(num_cpus=cpus)
        where: dict[str, Any] = {"address": made.address}
        if is_elsewhere:
            where = {"address": f"zray://{made.nodes[0].address}", "keys": made.keys}
        with zray.init(**where, namespace="compat"):
            yield
