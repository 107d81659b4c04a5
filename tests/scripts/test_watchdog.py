"""Tests that the watchdog of tests/conftest.py ends a run that hangs."""

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
SUITE = """
import threading
from pathlib import Path
import pytest
from tests import conftest, watchdog

conftest.SHORT_TMP = Path(__file__).parent  # A hard exit leaves the run's directory behind.

@pytest.fixture(scope="module")
def deadlocks():
    yield
    threading.Event().wait()

@pytest.mark.timeout(1000)
def test_it(deadlocks):
    watchdog.AFTER_LIMIT_S = -998  # Only a limit that is set from now on is short.
    assert False
"""


def test_a_teardown_that_hangs_after_a_failure_ends_the_run(tmp_path):
    (tmp_path / "test_hangs.py").write_text(SUITE)
    command = [sys.executable, "-m", "pytest", "-p", "tests.conftest", f"--basetemp={tmp_path}/t"]
    done = subprocess.run(
        [*command, tmp_path / "test_hangs.py"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=100,
    )
    assert done.returncode == 1
    assert "Timeout (0:00:02)!" in done.stderr
