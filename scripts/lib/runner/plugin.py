"""The runner's pytest plugin. It lists the tests, or runs those of a part and reports on each.

The runner and the plugin exchange JSON files in the directory that --runner-dir names.
"""

import faulthandler
import json
import os
import resource
import time
from collections.abc import Generator
from pathlib import Path

import psutil
import pytest

from scripts.lib.runner.process import COLLECTED, RESULTS, SELECTION
from scripts.lib.runner.schedule import Result

_COLLECTION_TIMEOUT_S, _EXIT_TIMEOUT_S = 600, 60
"""These limit the time before and after the tests, which have their own limits."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--runner-dir", type=Path, help="the directory of the runner's files")


def pytest_configure(config: pytest.Config) -> None:
    kind = Lister if config.getoption("--collect-only") else Reporter
    config.pluginmanager.register(kind(config.getoption("--runner-dir")))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    with open(os.dup(2), "w") as uncaptured:
        faulthandler.dump_traceback_later(_COLLECTION_TIMEOUT_S, exit=True, file=uncaptured)
        try:
            return (yield)
        finally:
            faulthandler.cancel_dump_traceback_later()


def pytest_unconfigure() -> None:
    """End the process, with its stacks, if a leaked thread keeps it from exiting."""
    faulthandler.dump_traceback_later(_EXIT_TIMEOUT_S, exit=True, file=2)


class Lister:
    """Writes the name and the markers of each test, and the files that skip themselves."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._skipped: list[str] = []

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.skipped:
            _path, _line, reason = report.longrepr
            self._skipped.append(f"{report.nodeid}: {reason}")

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        tests = {item.nodeid: [mark.name for mark in item.iter_markers()] for item in session.items}
        (self._folder / COLLECTED).write_text(
            json.dumps({"tests": tests, "skipped": self._skipped})
        )


class Reporter:
    """Runs the selected tests until the deadline, and appends a line for each to a file."""

    def __init__(self, folder: Path) -> None:
        selection = json.loads((folder / SELECTION).read_text())
        self._names: set[str] = set(selection["names"])
        self._deadline: float = selection["deadline"]
        self._path = folder / RESULTS
        self._reports: list[pytest.TestReport] = []
        self._is_left_out = self._had_children = self._ends_shared_fixture = False

    @pytest.hookimpl(tryfirst=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        items[:] = [item for item in items if item.nodeid in self._names]
        if missing := self._names - {item.nodeid for item in items}:
            raise pytest.UsageError(
                f"this process has not collected {min(missing)}: a test needs the same id in each"
                " process, and its file must not change during a run"
            )

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        self._reports = []
        self._had_children = self._ends_shared_fixture = False
        self._is_left_out = time.monotonic() >= self._deadline
        if self._is_left_out:
            # Unlike the end of the session, a skip lets pytest report errors of shared fixtures.
            item.add_marker(pytest.mark.skip("the deadline has passed"))
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        returned = yield
        # The usage changes whenever this process reaps a child.
        self._had_children |= resource.getrusage(resource.RUSAGE_CHILDREN) != usage
        self._append(item.nodeid, self._result(item))
        return returned

    def pytest_fixture_post_finalizer(self, fixturedef: pytest.FixtureDef) -> None:
        self._ends_shared_fixture |= fixturedef.scope != "function"

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._reports.append(report)
        if report.failed:
            self._had_children |= bool(psutil.Process().children())
            # The final line replaces this one, unless the teardown is interrupted.
            self._append(report.nodeid, Result("failed", failure=report.longreprtext))

    def _append(self, name: str, result: Result) -> None:
        with open(self._path, "a") as file:
            file.write(json.dumps([name, result._asdict()]) + "\n")

    def _result(self, item: pytest.Item) -> Result:
        seconds = sum(report.duration for report in self._reports)
        starts = dict(item.user_properties).get("node_starts", 0)
        result = Result("passed", seconds, node_starts=starts)
        if tracebacks := [report.longreprtext for report in self._reports if report.failed]:
            output = [f"-- {title}\n{text}" for title, text in self._reports[-1].sections]
            markers = {mark.name for mark in item.iter_markers()}
            had_processes = self._had_children or "cluster" in markers
            # Any earlier test may have caused that error, so a retry of this one proves nothing.
            is_shared_error = self._ends_shared_fixture and self._reports[-1].failed
            return result._replace(
                outcome="failed",
                failure="\n".join(tracebacks + output),
                may_retry=had_processes and "no_retry" not in markers and not is_shared_error,
            )
        if any(report.skipped for report in self._reports):
            return result._replace(outcome="left out" if self._is_left_out else "skipped")
        return result
