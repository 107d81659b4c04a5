"""Fixtures for tests with real processes.

``node`` is shared by all tests of a module. ``own_node`` belongs to one test, which may kill it.
``pytest.mark.node(num_cpus=4)`` on the module (or, for own_node, on a test) sets the options of
init(); the default is two CPUs. ``place`` is a directory for one test's persistent nodes and driver
programs.

A test marked ``any_driver`` runs twice, the second time from a remote (zray://) driver. With
--elsewhere every module runs only from a remote driver. The marker ``on_the_node`` skips a test for
remote drivers.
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
    """Add the ``cluster`` marker to every test below this directory."""
    for item in items:
        if HERE in item.path.parents:
            item.add_marker(pytest.mark.cluster)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Parametrize the tests that use `node` by the kind of driver."""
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
    """Skip ``on_the_node`` tests when the driver is remote."""
    marker = item.get_closest_marker("on_the_node")
    callspec = getattr(item, "callspec", None)
    if marker and callspec and callspec.params.get("node") == ELSEWHERE:
        pytest.skip(marker.args[0])


def _options(request: pytest.FixtureRequest) -> dict[str, Any]:
    """Return the init() options of the requesting module or test."""
    marker = request.node.get_closest_marker("node")
    return {"num_cpus": 2} | (marker.kwargs if marker is not None else {})


@pytest.fixture(scope="module")
def node(request: pytest.FixtureRequest) -> Iterator[Any]:
    """Start a node that the tests of a module share, and yield the result of init()."""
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
    """Check after the test that the store is empty."""
    yield
    wait_for_empty_store()


@pytest.fixture
def own_node(request: pytest.FixtureRequest, no_leaks: Snapshot) -> Iterator[Any]:
    """Start an embedded node for one test, and check for leaks afterwards."""
    with zray.init(**_options(request)) as context:
        yield context


@pytest.fixture
def place(run_folder: Path, no_leaks: Snapshot) -> Iterator[Place]:
    """Yield a new Place, and kill the processes that the test leaves in it."""
    made = Place(Path(tempfile.mkdtemp(prefix="p", dir=run_folder)))
    yield made
    made.close()
    shutil.rmtree(made.folder)
