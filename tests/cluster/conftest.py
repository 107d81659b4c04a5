"""Fixtures for tests with real processes.

``node`` connects a module, as one job, to the node with two CPUs that all modules share.
``pytest.mark.node(num_cpus=4)`` on the module (or, for own_node, on a test) sets the options of
init(). A module that needs other resources gets an embedded node, and so does one that passes
``private=True`` because it counts or changes what a node has.

``own_node`` belongs to one test, which may kill it. ``place`` is a directory for one test's
persistent nodes and driver programs.

A test marked ``any_driver`` runs twice, the second time from a remote (zray://) driver. With
--elsewhere every module runs only from a remote driver. The marker ``on_the_node`` skips a test for
remote drivers.
"""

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
from tests.shared_nodes import NUM_CPUS, SharedNodes

HERE = Path(__file__).parent
LOCAL, ELSEWHERE = "local", "elsewhere"
_OF_THE_NODE = ("num_cpus", "num_gpus", "memory", "resources", "labels", "object_store_memory")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Add the ``cluster`` marker to every test below this directory."""
    for item in items:
        if HERE in item.path.parents:
            item.add_marker(pytest.mark.cluster)


@pytest.hookimpl(tryfirst=True)  # Otherwise a test's id depends on when pytest loads this file.
def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Parametrize the tests that use `node` by the kind of driver."""
    if "node" not in metafunc.fixturenames:
        return
    if metafunc.config.getoption("--elsewhere"):
        roles = [ELSEWHERE]
    elif metafunc.definition.get_closest_marker("any_driver"):
        roles = [LOCAL, pytest.param(ELSEWHERE, marks=pytest.mark.slow)]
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
    return {"num_cpus": NUM_CPUS} | (marker.kwargs if marker is not None else {})


@pytest.fixture(scope="module")
def node(request: pytest.FixtureRequest, shared_nodes: SharedNodes) -> Iterator[Any]:
    """Connect the tests of a module to a node, and yield the result of init()."""
    options = _options(request)
    is_private = options.pop("private", False)
    of_the_node = {name: options.pop(name) for name in _OF_THE_NODE if name in options}
    if getattr(request, "param", LOCAL) == ELSEWHERE:
        with shared_nodes.cluster(of_the_node) as cluster:
            address = f"zray://{cluster.nodes[0].address}"
            with zray.init(address, keys=cluster.keys, **options) as context:
                yield context
    elif is_private or of_the_node != {"num_cpus": NUM_CPUS}:
        with zray.init(**of_the_node, **options) as context:
            yield context
    else:
        with shared_nodes.standalone() as directory, zray.init(directory, **options) as context:
            yield context


@pytest.fixture
def memory_comes_back(node: Any) -> Iterator[None]:
    """Check after the test that the store is empty."""
    yield
    wait_for_empty_store()


@pytest.fixture
def own_node(request: pytest.FixtureRequest, own_nodes: None, no_leaks: Snapshot) -> Iterator[Any]:
    """Start an embedded node for one test, and check for leaks afterwards."""
    options = _options(request)
    options.pop("private", None)
    with zray.init(**options) as context:
        yield context


@pytest.fixture
def place(run_folder: Path, own_nodes: None, no_leaks: Snapshot, lease_s: int) -> Iterator[Place]:
    """Yield a new Place, and kill the processes that the test leaves in it."""
    made = Place(Path(tempfile.mkdtemp(prefix="p", dir=run_folder)), lease_s)
    yield made
    made.close()
    shutil.rmtree(made.folder)
