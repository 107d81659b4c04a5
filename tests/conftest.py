"""Fixtures and limits for all tests: the watchdog, the leak check and a temporary directory.

This module must not import zray, so that tests/house can run when the package fails to import.
"""

import gc
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Generator, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, TextIO

import pytest

from tests import link_modes
from tests.knobs import Marks, marks_file, shrunk, tiny_choice
from tests.leaks import Snapshot
from tests.leases import DEFAULT_LEASE_S, SHORT_LEASE_S
from tests.node_reports import VARIABLE, NodeReports, is_broken_invariant
from tests.tiers import implied_markers, is_slow, is_state_machine
from tests.watchdog import set_hard_limit, time_limit

if TYPE_CHECKING:
    from tests.shared_nodes import SharedNodes

STDERR = pytest.StashKey[TextIO]()
SHARED = pytest.StashKey["SharedNodes"]()
MARKS = pytest.StashKey[Marks]()
LINKS = pytest.StashKey[link_modes.Run]()
# Unix socket paths are limited to 107 bytes, and TMPDIR on macOS already takes 50.
SHORT_TMP = Path("/tmp") if Path("/tmp").is_dir() else Path(tempfile.gettempdir())


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--seed", type=int, default=None, help="replay one seed of tests/sim")
    parser.addoption("--long", action="store_true", help="whole sweeps, and the tests marked long")
    parser.addoption(
        "--every-fault", action="store_true", help="tests/faults: each call in turn, no sample"
    )
    parser.addoption(
        "--every-combination", action="store_true", help="tests/behaviour, and the corpus"
    )
    parser.addoption("--limits", metavar="SEED", help="a seeded choice of tiny limits, or `all`")
    parser.addoption(
        "--direct-links", choices=link_modes.MODES, help="for all clusters: tests/link_modes.py"
    )
    parser.addoption("--marks", action="store_true", help="print the limits that tests reach")
    parser.addoption(
        "--elsewhere", action="store_true", help="the fixture `node` connects by zray://, always"
    )


def pytest_configure(config: pytest.Config) -> None:
    """Save the terminal's stderr before pytest captures it, and register the markers."""
    config.stash[STDERR] = os.fdopen(os.dup(2), "w")
    sys.path.insert(0, str(Path(__file__).parent / "for_workers"))
    # A background job of a shell script ignores SIGINT, and its children would inherit that.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    # pytest reads the conftest of tests/cluster too late to register markers there.
    config.addinivalue_line("markers", "node(private, **options): of init(), for node and own_node")
    config.addinivalue_line("markers", "any_driver: `node` is local, then reached by zray://")
    config.addinivalue_line("markers", "on_the_node(reason): left out for a zray:// driver")


def pytest_report_header(config: pytest.Config) -> list[str]:
    seed = config.getoption("--limits")
    return [] if seed is None else [f"tiny limits: {tiny_choice(seed)}"]


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if LINKS in terminalreporter.config.stash:
        terminalreporter.write_line(str(terminalreporter.config.stash[LINKS]))


def pytest_itemcollected(item: pytest.Item) -> None:
    """Add the markers of the tiers, and give a state machine fewer examples without --long."""
    for name in implied_markers(item):
        item.add_marker(name)
    if is_state_machine(item) and not item.config.getoption("--long"):
        whole = item.cls.settings
        fewer = max(20, whole.max_examples // 5)
        item.cls.settings = type(whole)(whole, max_examples=fewer, derandomize=True, database=None)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not config.getoption("--long"):
        config.hook.pytest_deselected(items=[i for i in items if i.get_closest_marker("long")])
        items[:] = [item for item in items if not item.get_closest_marker("long")]


def pytest_unconfigure(config: pytest.Config) -> None:
    if STDERR in config.stash:
        config.stash[STDERR].close()
        del config.stash[STDERR]


@pytest.fixture(scope="session")
def seed(request: pytest.FixtureRequest) -> int | None:
    """Return the value of --seed, or None if the tests should choose their own seeds."""
    value: int | None = request.config.getoption("--seed")
    return value


@pytest.fixture(scope="session", autouse=True)
def run_folder() -> Iterator[Path]:
    """Give this run its own directory for nodes and their registry, apart from concurrent runs."""
    folder = Path(tempfile.mkdtemp(prefix="zt", dir=SHORT_TMP))
    # pytest keeps tmp_path directories for debugging, so they must outlive this directory.
    os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", tempfile.gettempdir())
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tempfile, "tempdir", str(folder))
        patch.setenv("TMPDIR", str(folder))
        patch.setenv("XDG_RUNTIME_DIR", str(folder))
        patch.setenv("XDG_STATE_HOME", str(folder / "state"))
        for name in ("ZRAY_TMPDIR", "RAY_TMPDIR"):  # They would override TMPDIR.
            patch.delenv(name, raising=False)
        yield folder
    shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture(scope="session", autouse=True)
def node_reports(run_folder: Path) -> Iterator[NodeReports]:
    """Count the nodes that start, and make each check its invariants when it exits."""
    reports = NodeReports(run_folder / "nodes")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(VARIABLE, str(run_folder / "nodes"))
        yield reports
    reports.check()


@pytest.fixture(scope="session")
def own_nodes() -> None:
    """Every fixture that lets a test start nodes depends on this one, which makes the test slow."""


@pytest.fixture
def lease_s(request: pytest.FixtureRequest) -> int:
    """Return the node lease of the test's own cluster. A parameter of this name overrides it."""
    return SHORT_LEASE_S if request.node.get_closest_marker("short_lease") else DEFAULT_LEASE_S


@pytest.fixture(scope="session")
def shared_nodes(request: pytest.FixtureRequest) -> Iterator[SharedNodes]:
    """Yield the nodes that the files of this process share."""
    from tests.shared_nodes import SharedNodes

    shared = request.config.stash[SHARED] = SharedNodes()
    yield shared
    shared.stop_idle()


def _may_start_nodes(item: pytest.Item) -> bool:
    return is_slow(item) or item.get_closest_marker("quick") is not None


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Stop idle shared nodes before a test that may look for its own among all processes."""
    is_alone = "shared_nodes" not in item.fixturenames and _may_start_nodes(item)
    if is_alone and SHARED in item.config.stash:
        item.config.stash[SHARED].stop_idle()


@pytest.fixture(autouse=True)
def _nodes_of_the_test(request: pytest.FixtureRequest, node_reports: NodeReports) -> Iterator[None]:
    """Fail a fast test that starts a node, and any test whose node breaks an invariant."""
    before = node_reports.starts()
    yield
    request.node.user_properties.append(("node_starts", node_reports.take_new_starts()))
    node_reports.check()
    assert node_reports.starts() == before or _may_start_nodes(request.node), (
        "this test starts a node: use a shared one, or a fixture such as own_node or own_nodes"
    )


@pytest.fixture(scope="session", autouse=True)
def _limits_of_the_run(request: pytest.FixtureRequest, run_folder: Path) -> Iterator[None]:
    """Apply --limits, --direct-links and --marks before any node starts."""
    seed = request.config.getoption("--limits")
    with ExitStack() as stack:
        if seed is not None:
            stack.enter_context(shrunk(tiny_choice(seed)))
        if mode := request.config.getoption("--direct-links"):
            request.config.stash[LINKS] = stack.enter_context(link_modes.applied(mode, run_folder))
        if request.config.getoption("--marks"):
            stack.enter_context(marks_file())
        yield


@pytest.fixture(autouse=True)
def _limits_of_the_test(request: pytest.FixtureRequest) -> Iterator[None]:
    """Apply the test's `reaches` markers before its own nodes start."""
    wanted = [marker.args for marker in request.node.iter_markers("reaches")]
    if not wanted and not request.config.getoption("--marks"):
        yield
        return
    with shrunk(dict(args for args in wanted if len(args) == 2)), marks_file() as path:
        request.node.stash[MARKS] = Marks(path)
        yield


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, object]:
    """Fail a test that has not reached the limits that it names."""
    result = yield
    if MARKS in item.stash:
        reached = item.stash[MARKS].reached()
        if reached and item.config.getoption("--marks"):
            print(f"\n{item.nodeid} reaches", *sorted(reached), file=item.config.stash[STDERR])
        missed = {marker.args[0] for marker in item.iter_markers("reaches")} - reached
        assert not missed, f"the test has not reached {sorted(missed)}"
    return result


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Let neither a retry nor `xfail` excuse a broken invariant."""
    report = yield
    if call.excinfo is not None and is_broken_invariant(call.excinfo.value):
        item.add_marker("no_retry")
        report.outcome = "failed"
        vars(report).pop("wasxfail", None)
    return report


@pytest.fixture
def no_leaks(request: pytest.FixtureRequest, run_folder: Path) -> Iterator[Snapshot]:
    """Fail the test if it leaks a descriptor, thread, process, segment or session directory."""
    shared = request.config.stash.get(SHARED, None)
    before = Snapshot.take(run_folder, shared=() if shared is None else shared.pids)
    yield before
    before.assert_returned()


def _limit_s(item: pytest.Item) -> float:
    """Return the test's time limit. A debugger or --timeout=0 makes it 0, which means none."""
    if sys.gettrace() is not None:
        return 0
    marker = item.get_closest_marker("timeout")
    if marker is not None:
        return float(marker.args[0] if marker.args else marker.kwargs.get("timeout", 0))
    given = item.config.getoption("--timeout", None)
    return float(given if given is not None else item.config.getini("timeout") or 0)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Run each test's setup, call and teardown under the watchdog."""
    if (limit_s := _limit_s(item)) <= 0:
        return (yield)
    with time_limit(item.nodeid, limit_s, item.config.stash[STDERR]):
        return (yield)


@pytest.hookimpl(trylast=True)
def pytest_exception_interact(node: pytest.Item | pytest.Collector) -> None:
    """Limit the teardown of a failed test. pytest cancels all timers when a test fails."""
    if isinstance(node, pytest.Item) and (limit_s := _limit_s(node)) > 0:
        set_hard_limit(limit_s, node.config.stash[STDERR])


@pytest.fixture
def no_collector() -> Iterator[None]:
    """Disable the garbage collector, so that a trace hook does not interrupt its callbacks."""
    gc.disable()
    yield
    gc.enable()
