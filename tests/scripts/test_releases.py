"""Tests which dependency versions scripts/lib/environment.sh installs.

A fake interpreter records the pip commands. The files that name versions must also agree.
"""

from __future__ import annotations

import subprocess
import tomllib
from pathlib import Path

import pytest

from scripts.lib.lower_bounds import lower_bounds
from tests.house.sources import ROOT
from zray.cli import doctor

LIBRARY = "scripts/lib"
# Acts both as the base interpreter and as the one inside each environment.
INTERPRETER = """#!/bin/bash
case "$*" in
  "-m venv "*) mkdir -p "$3/bin"; cp "$0" "$3/bin/python" ;;
  "-m pip install "*) echo "${*:4}" >>"$NOTES" ;;
esac
"""


def _numbers(release: str) -> tuple[int, ...]:
    return tuple(int(part) for part in release.split("."))


def _project() -> dict[str, dict[str, list[str]]]:
    return tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))


class Tree:
    """A minimal project with only the files that environment.sh needs."""

    def __init__(self, folder: Path) -> None:
        self.root = folder / "project"
        self.notes = folder / "notes"
        self.versions = self.root / LIBRARY / "versions.txt"
        self.versions.parent.mkdir(parents=True)
        (self.root / "pyproject.toml").write_text("[project]\n")
        self.versions.write_text("numpy==2.4\n")
        environment = (ROOT / LIBRARY / "environment.sh").read_text(encoding="utf-8")
        (self.versions.parent / "environment.sh").write_text(environment)
        # A uv that always fails makes the script fall back to pip.
        for name, text in (("python3", INTERPRETER), ("uv", "#!/bin/sh\nexit 1\n")):
            (folder / name).write_text(text)
            (folder / name).chmod(0o755)
        self.path = f"{folder}:/usr/bin:/bin"

    def installs(self, commands: str, **variables: str) -> list[str]:
        """Run shell commands, and return the arguments of each `pip install`."""
        self.notes.write_text("")
        subprocess.run(
            ["bash", "-c", f"source {LIBRARY}/environment.sh; {commands}"],
            cwd=self.root,
            env={"PATH": self.path, "NOTES": str(self.notes)} | variables,
            check=True,
            capture_output=True,
        )
        return self.notes.read_text().splitlines()


@pytest.fixture
def tree(tmp_path: Path) -> Tree:
    return Tree(tmp_path)


def test_an_environment_installs_the_pinned_versions_once_and_again_when_they_change(tree: Tree):
    build, extras = tree.installs("ensure_environment test")
    assert f"--constraint {LIBRARY}/versions.txt" in build
    assert build.endswith(" setuptools"), "the build would otherwise fetch the newest version"
    assert f"--constraint {LIBRARY}/versions.txt --no-build-isolation" in extras
    assert extras.endswith(" .[test]")
    assert tree.installs("ensure_environment test") == []
    assert len(tree.installs("ensure_environment test demo")) == 2
    tree.versions.write_text("numpy==2.5\n")
    assert len(tree.installs("ensure_environment test")) == 2


def test_the_newest_versions_are_upgraded_on_every_run_in_a_separate_environment(tree: Tree):
    tree.installs("ensure_environment test")
    for _ in range(2):
        _, extras = tree.installs("use_releases newest; ensure_environment test")
        assert "--upgrade-strategy eager --upgrade" in extras
        assert "--constraint" not in extras
    assert (tree.root / ".venv-newest").is_dir()
    assert tree.installs("ensure_environment test") == []


def test_an_environment_is_recreated_when_another_python_is_requested(tree: Tree):
    tree.installs("ensure_environment test")
    named = tree.root.parent / "python3"
    assert tree.installs("ensure_environment test", ZRAY_PYTHON=str(named))
    assert tree.installs("ensure_environment test", ZRAY_PYTHON=str(named)) == []
    assert tree.installs("ensure_environment test") == []


def test_an_unusable_requested_python_is_an_error_without_fallback(tree: Tree):
    with pytest.raises(subprocess.CalledProcessError) as refused:
        tree.installs("ensure_environment test", ZRAY_PYTHON="/no/such/python")
    assert b"ZRAY_PYTHON=/no/such/python" in refused.value.stderr


def test_the_pinned_versions_cover_and_satisfy_all_lower_bounds():
    text = (ROOT / LIBRARY / "versions.txt").read_text(encoding="utf-8")
    lines = [line.partition(";")[0].strip() for line in text.splitlines() if line[0] != "#"]
    written = dict(line.split("==") for line in lines)
    for bound in lower_bounds(_project()):
        name, release = bound.split("==")
        assert _numbers(written[name.lower()]) >= _numbers(release), name


def test_a_requirement_without_a_lower_bound_is_refused():
    project = _project()
    project["project"]["dependencies"].append("attrs<30")
    with pytest.raises(ValueError, match="attrs<30"):
        lower_bounds(project)


def test_the_doctors_minimum_versions_match_pyproject():
    wanted = dict(each.split(">=") for each in _project()["project"]["dependencies"])
    asked = {name: ".".join(map(str, least)) for name, least in doctor._PACKAGES.items()}
    assert asked == wanted
