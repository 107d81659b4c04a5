"""What tests with real processes share: nodes in their kinds, and folders for nodes that stay.

What    node: one for all tests of a module. own_node: one for a single test, which may kill it.
        ``pytest.mark.node(num_cpus=4)`` on the module (or, for own_node, on a test) gives the
        options of init(); two CPUs where it says nothing. A test with the mark ``any_driver``
        runs twice, the second time from a zray:// driver; with --elsewhere every module runs in
        that role alone. The mark ``on_the_node`` leaves a test out of it.
        place: a folder for one test's nodes, programs and last started node.
        Every test below this folder has the mark "cluster".
Never   lets a process or a file of a test outlive it.
"""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import zray
from tests.cluster.nodes import Place
from tests.cluster.observing import wait_for_empty_store
from tests.leaks import Snapshot
from zray.testing import Cluster

HERE = Path(__file__).parent
EMBEDDED, ELSEWHERE = "embedded", "elsewhere"
_OF_THE_NODE = ("num_cpus", "num_gpus", "memory", "resources", "labels", "object_store_memory")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark every test of this folder, so that -m knows them all."""
    for item in items:
        if HERE in item.path.parents:
            item.add_marker(pytest.mark.cluster)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Choose the roles of the driver for the tests that use `node`."""
    if "node" not in metafunc.fixturenames:
        return
    if metafunc.config.getoption("--elsewhere"):
        roles = [ELSEWHERE]
    elif metafunc.definition.get_closest_marker("any_driver"):
        roles = [EMBEDDED, ELSEWHERE]
    else:
        return
    metafunc.parametrize("node", roles, indirect=True, scope="module")


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip a test that needs its driver on the node, where the driver is not."""
    marker = item.get_closest_marker("on_the_node")
    callspec = getattr(item, "callspec", None)
    if marker and callspec and callspec.params.get("node") == ELSEWHERE:
        pytest.skip(marker.args[0])


def _options(request: pytest.FixtureRequest) -> dict[str, Any]:
    """Return the options of init() for whom the fixture is made: a module or a test."""
    marker = request.node.get_closest_marker("node")
    return {"num_cpus": 2} | (marker.kwargs if marker is not None else {})


@pytest.fixture(scope="module")
def node(request: pytest.FixtureRequest) -> Iterator[Any]:
    """Start a node that the tests of a module share; yields what init() returned."""
    options = _options(request)
    if getattr(request, "param", EMBEDDED) == EMBEDDED:
        with zray.init(**options) as context:
            yield context
        return
    with Cluster() as cluster:
        head = cluster.add_node(
            **{name: options.pop(name) for name in _OF_THE_NODE if name in options}
        )
        with zray.init(f"zray://{head.address}", keys=cluster.keys, **options) as context:
            yield context


@pytest.fixture
def memory_comes_back(node: Any) -> Iterator[None]:
    """See after a test that nobody uses a byte of the store any more."""
    yield
    wait_for_empty_store()


@pytest.fixture
def own_node(request: pytest.FixtureRequest, no_leaks: Snapshot) -> Iterator[Any]:
    """Start an embedded node for one test; afterwards nothing of it may be left."""
    with zray.init(**_options(request)) as context:
        yield context


@pytest.fixture
def place(run_folder: Path, no_leaks: Snapshot) -> Iterator[Place]:
    """Return a fresh Place; what a test has left running there is killed."""
    made = Place(Path(tempfile.mkdtemp(prefix="p", dir=run_folder)))
    yield made
    made.close()
    shutil.rmtree(made.folder)
