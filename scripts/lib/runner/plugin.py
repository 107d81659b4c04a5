"""The runner's pytest plugin. It lists the tests, or runs those of a part and reports on each.

The runner and the plugin exchange JSON files in the directory that --runner-dir names.
"""

from __future__ import annotations

import json
import resource
import time
from collections.abc import Generator
from pathlib import Path

import psutil
import pytest

from scripts.lib.runner.process import COLLECTED, RESULTS, SELECTION
from scripts.lib.runner.schedule import Result


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--runner-dir", type=Path, help="the directory of the runner's files")


def pytest_configure(config: pytest.Config) -> None:
    kind = Lister if config.getoption("--collect-only") else Reporter
    config.pluginmanager.register(kind(config.getoption("--runner-dir")))


class Lister:
    """Writes the name and the markers of each test."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        tests = {item.nodeid: [mark.name for mark in item.iter_markers()] for item in session.items}
        (self._folder / COLLECTED).write_text(json.dumps(tests))


class Reporter:
    """Runs the selected tests until the deadline, and appends a line for each to a file."""

    def __init__(self, folder: Path) -> None:
        selection = json.loads((folder / SELECTION).read_text())
        self._names: set[str] = set(selection["names"])
        self._deadline: float = selection["deadline"]
        self._path = folder / RESULTS
        self._reports: list[pytest.TestReport] = []
        self._is_left_out = self._had_children = False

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
        self._reports, self._had_children = [], False
        self._is_left_out = time.monotonic() >= self._deadline
        if self._is_left_out:
            # Unlike the end of the session, a skip lets pytest report errors of shared fixtures.
            item.add_marker(pytest.mark.skip("the deadline has passed"))
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        returned = yield
        # The usage changes whenever this process reaps a child.
        self._had_children |= resource.getrusage(resource.RUSAGE_CHILDREN) != usage
        with open(self._path, "a") as file:
            file.write(json.dumps([item.nodeid, self._result(item)._asdict()]) + "\n")
        return returned

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._reports.append(report)
        if report.failed and psutil.Process().children():
            self._had_children = True

    def _result(self, item: pytest.Item) -> Result:
        seconds = sum(report.duration for report in self._reports)
        starts = dict(item.user_properties).get("node_starts", 0)
        result = Result("passed", seconds, node_starts=starts)
        if tracebacks := [report.longreprtext for report in self._reports if report.failed]:
            output = [f"-- {title}\n{text}" for title, text in self._reports[-1].sections]
            markers = {mark.name for mark in item.iter_markers()}
            had_processes = self._had_children or "cluster" in markers
            return result._replace(
                outcome="failed",
                failure="\n".join(tracebacks + output),
                may_retry=had_processes and "no_retry" not in markers and not self._is_left_out,
            )
        if any(report.skipped for report in self._reports):
            return result._replace(outcome="left out" if self._is_left_out else "skipped")
        return result
