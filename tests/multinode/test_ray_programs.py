"""Runs the programs of tests/cluster/test_ray_programs.py on three nodes.

The driver's node has no CPUs, so every call, result and reference crosses a peer link.
"""

from collections.abc import Callable, Iterator
from typing import Any

import pytest

import zray
from tests.cluster import test_ray_programs
from tests.leases import DEFAULT_LEASE_S
from zray.testing import Cluster

PROGRAMS = {
    name.removeprefix("test_"): value
    for name, value in vars(test_ray_programs).items()
    if name.startswith("test_")
}


@pytest.fixture(scope="module")
def three_nodes(own_nodes: None) -> Iterator[Cluster]:
    """Start three shared nodes, and connect to the one without CPUs."""
    with Cluster(lease_s=DEFAULT_LEASE_S) as made:
        made.add_node(num_cpus=0)
        made.add_node(num_cpus=2, resources={"licence": 2})
        made.add_node(num_cpus=2)
        with zray.init(made.address, namespace="programs"):
            yield made


@pytest.mark.usefixtures("three_nodes")
@pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS)
def test_program_runs_on_remote_nodes(program: Callable[..., Any], request: pytest.FixtureRequest):
    wanted = program.__code__.co_varnames[: program.__code__.co_argcount]
    program(**{name: request.getfixturevalue(name) for name in wanted})
