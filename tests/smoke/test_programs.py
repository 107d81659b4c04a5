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


def test_every_supported_python_version_is_tested():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    named = set(re.findall(r"Python :: (3\.\d+)", " ".join(project["classifiers"])))
    # The whole suite runs on 3.11, the Python of Debian 12.
    assert {"3.11"} < named <= {"3.11", *(platform.name for platform in PLATFORMS)}
    assert named == {f"{major}.{minor}" for major, minor in KNOWN_VERSIONS}
    # The newest version runs the introspection tests, as a platform or with the whole suite.
    script = (ROOT / "scripts/lib/full_environment.sh").read_text(encoding="utf-8")
    tested = " ".join(re.findall(r"^\w+_pythons=\((.*)\)$", script, re.MULTILINE)).split()
    assert {min(named), max(named)} <= set(tested) <= named


def test_a_missing_micromamba_is_reported_and_fails_in_ci(monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    skipped = platforms.check(PLATFORMS[0], tmp_path)
    assert skipped == ("skipped", "micromamba is not installed")
    outcomes = [Outcome("passed", ""), skipped]
    assert platforms.exit_status(outcomes, is_ci=False) == 0
    assert platforms.exit_status(outcomes, is_ci=True) == 1
    assert platforms.exit_status([Outcome("FAILED", "")], is_ci=False) == 1
