"""Fixtures for tests with several real nodes on this machine."""

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

import zray
from tests.cluster.nodes import Place
from tests.leaks import Snapshot
from tests.shared_nodes import SharedNodes
from zray.testing import Cluster

HERE = Path(__file__).parent


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Give every test in this directory the marker "cluster"."""
    for item in items:
        if HERE in item.path.parents:
            item.add_marker(pytest.mark.cluster)


@pytest.fixture
def cluster(own_nodes: None, no_leaks: Snapshot, lease_s: int) -> Iterator[Cluster]:
    """Return an empty zray.testing.Cluster, and check for leaks after the test."""
    with Cluster(lease_s=lease_s) as made:
        yield made


@pytest.fixture(scope="module")
def two_nodes(request: pytest.FixtureRequest, shared_nodes: SharedNodes) -> Iterator[Cluster]:
    """Connect a module to the first of two shared nodes, or new ones with node(private=True)."""
    if request.node.get_closest_marker("node"):
        shared_nodes.stop_idle()
    far = {"num_cpus": 2, "resources": {"far": 2}, "labels": {"zone": "b"}}
    with shared_nodes.cluster({"num_cpus": 1}, far) as cluster, zray.init(cluster.address):
        yield cluster


@pytest.fixture
def place(run_folder: Path, own_nodes: None, no_leaks: Snapshot, lease_s: int) -> Iterator[Place]:
    """Return a Place for zray-node with its own HOME, and kill its processes after the test."""
    made = Place(Path(tempfile.mkdtemp(prefix="p", dir=run_folder)), lease_s)
    made.env["HOME"] = str(made.folder)
    yield made
    made.close()
    shutil.rmtree(made.folder)
