"""Tests scripts/lib/all_tests.py, the parallel test runner, on a small generated suite."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.waiting import wait_until

ROOT = Path(__file__).parents[2]
END_S = 120
"""Long enough for low-priority processes on a busy machine."""

pytestmark = pytest.mark.timeout(2 * END_S)

RUN = (
    f"import sys; sys.path.insert(0, {str(ROOT)!r})\n"
    "from pathlib import Path\n"
    "from scripts.lib.all_tests import parts_of, run_all\n"
    "sys.exit(run_all(Path(), parts_of(Path(), ['quiet'], slow=False)))\n"
)
WAITS = """
import pathlib, time
def test_it():
    try:
        pathlib.Path({name!r}).touch()
        time.sleep(500)
    finally:
        pathlib.Path({name!r}).unlink()
"""


def started(folder: Path, quiet: str, other: str) -> subprocess.Popen[str]:
    """Start a run of two test files, each in its own process."""
    for name, text in (("quiet", quiet), ("other", other)):
        path = folder / "tests" / name / f"test_{name}.py"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    (folder / "pytest.ini").write_text("[pytest]\naddopts = -p pytest_timeout\n")
    command = [sys.executable, "-c", RUN]
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    # Loading plugins takes longer than these tests.
    environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    return subprocess.Popen(
        command, cwd=folder, env=environment, text=True, stdout=subprocess.PIPE, stderr=-2
    )


@pytest.mark.parametrize(
    ("quiet", "status", "failed"),
    [
        ("pass", 0, ["gone before"]),
        ("assert 0", 1, ["tests/quiet/test_quiet.py::test_it", "gone before"]),
        ("__import__('os')._exit(1)", 3, ["gone before"]),
    ],
)
def test_a_failure_in_one_process_fails_the_run_and_is_recorded_for_a_rerun(
    tmp_path: Path, quiet: str, status: int, failed: list[str]
) -> None:
    cache = tmp_path / ".pytest_cache/v/cache/lastfailed"
    cache.parent.mkdir(parents=True)
    cache.write_text('{"tests/other/test_other.py::test_gone": true, "gone before": true}')
    run = started(tmp_path, f"def test_it(): {quiet}", "def test_it(): pass")
    said, _none = run.communicate(timeout=END_S)
    assert run.returncode == status, said
    *before, total = said.splitlines()
    assert total.startswith(f"{1 if status else 2} passed, {int(status == 1)} failed, 0 skipped in")
    assert ("crashed" in total) == (status == 3)
    assert any("test_quiet" in line for line in before) == bool(status)
    assert "test_other" not in said
    assert sorted(json.loads(cache.read_text())) == sorted(failed)


def test_all_processes_clean_up_on_sigint(tmp_path: Path) -> None:
    run = started(tmp_path, *(WAITS.format(name=name) for name in ("one", "two")))
    marks = [tmp_path / "one", tmp_path / "two"]
    wait_until(lambda: all(mark.exists() for mark in marks), timeout_s=END_S)
    run.send_signal(signal.SIGINT)
    said, _none = run.communicate(timeout=END_S)
    assert run.returncode == 2, said
    assert not any(mark.exists() for mark in marks)
