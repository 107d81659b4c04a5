"""Runs the smoke programs with this interpreter; `scripts/test --platforms` does it with others."""

import os
import re
import subprocess
import sys
import tomllib

import pytest

from scripts.lib import platforms
from scripts.lib.platforms import PLATFORMS, PROGRAMS, ROOT, Outcome
from zray.host.interpreter import KNOWN_VERSIONS


@pytest.mark.long  # `scripts/test --all` runs these on each platform.
@pytest.mark.cluster
@pytest.mark.timeout(180)
@pytest.mark.parametrize("name", sorted(path.name for path in PROGRAMS.glob("*.py")))
def test_a_smoke_program_succeeds(name, tmp_path):
    environment = {key: value for key, value in os.environ.items() if not key.startswith("ZRAY_")}
    command = [sys.executable, "-P", PROGRAMS / name]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_the_supported_version_of_python_is_the_one_that_the_scripts_install():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    named = set(re.findall(r"Python :: (3\.\d+)", " ".join(project["classifiers"])))
    assert named == {f"{major}.{minor}" for major, minor in KNOWN_VERSIONS}
    assert named == {(ROOT / ".python-version").read_text(encoding="utf-8").strip()}
    assert project["requires-python"] == f">={min(named)}"


def test_a_missing_micromamba_is_reported_and_fails_in_ci(monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    skipped = platforms.check(PLATFORMS[0], tmp_path)
    assert skipped == ("skipped", "micromamba is not installed")
    outcomes = [Outcome("passed", ""), skipped]
    assert platforms.exit_status(outcomes, is_ci=False) == 0
    assert platforms.exit_status(outcomes, is_ci=True) == 1
    assert platforms.exit_status([Outcome("FAILED", "")], is_ci=False) == 1
