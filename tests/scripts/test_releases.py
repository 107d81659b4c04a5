"""Tests which dependency versions scripts/lib/environment.sh installs.

A fake interpreter records the pip commands. The files that name versions must also agree.
"""

import subprocess
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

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
MICROMAMBA = """#!/bin/bash
echo "micromamba ${@: -1}" >>"$NOTES"
mkdir -p "${@: -2:1}/bin"
cp "$(dirname "$0")/python3" "${@: -2:1}/bin/python"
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
        self.add_program("uv", "#!/bin/sh\nexit 1\n")
        self.add_program("python3", INTERPRETER)
        self.path = f"{folder}:/usr/bin:/bin"

    def add_program(self, name: str, text: str) -> None:
        (path := self.root.parent / name).write_text(text)
        path.chmod(0o755)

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


def test_another_version_is_installed_once_and_leaves_the_default_environment_alone(tree: Tree):
    tree.add_program("micromamba", MICROMAMBA)
    named = {"ZRAY_PYTHON": str(tree.root.parent / "python3")}
    tree.installs("ensure_environment test", **named)
    nested = f"bash -c 'source {LIBRARY}/environment.sh; ensure_environment test'"
    commands = f"use_python 3.99; ensure_environment test; {nested}"
    conda, _build, extras = tree.installs(commands, **named)
    assert (conda, extras.split()[-1]) == ("micromamba python=3.99", ".[test]")
    assert (tree.root / ".venv-3.99/.zray-test").exists()
    assert tree.installs(commands, **named) == []


def test_without_micromamba_another_version_comes_from_the_path(tree: Tree):
    # The system's directories may have micromamba.
    hidden = 'command() { [ "$2" != micromamba ] && builtin command "$@"; }'
    commands = f"{hidden}; use_python 3.99; ensure_environment test"
    with pytest.raises(subprocess.CalledProcessError) as refused:
        tree.installs(commands)
    assert b"needs micromamba or python3.99 on PATH" in refused.value.stderr
    tree.add_program("python3.99", INTERPRETER)
    assert len(tree.installs(commands)) == 2


def full_installation(tree: Tree) -> str:
    """Return the commands that install for 3.98, which .venv has, and for 3.99."""
    script = "full_environment.sh"
    (tree.root / LIBRARY / script).write_text((ROOT / LIBRARY / script).read_text("utf-8"))
    cases = '  "-c "*print*) echo 3.98 ;;\n  *torch==*) echo "$0" >>"$NOTES"; [[ $0 != $FAILS ]] ;;'
    tree.add_program("python3", INTERPRETER.replace(" in\n", f" in\n{cases}\n"))
    tree.add_program("micromamba", MICROMAMBA)
    for name in ("apt-get", "npm"):
        tree.add_program(name, "#!/bin/sh\n")
    return f"source {LIBRARY}/{script}; ensure_full_environments 3.98 3.99; true"


def test_each_version_of_the_suite_gets_pytorch_once(tree: Tree):
    with_torch = [
        line for line in tree.installs(full_installation(tree), FAILS="") if line[0] == "/"
    ]
    assert sorted(Path(line).parts[-3] for line in with_torch) == [".venv", ".venv-3.99"]


@pytest.mark.parametrize("folder", [".venv", ".venv-3.99"])
def test_a_failed_installation_into_either_environment_stops_the_script(tree: Tree, folder: str):
    with pytest.raises(subprocess.CalledProcessError) as failed:
        tree.installs(full_installation(tree), FAILS=f"*/{folder}/bin/python")
    assert f"could not be installed into {folder},".encode() in failed.value.stderr


@pytest.mark.parametrize("version", ["", "3.10", "3", "3.14.1", "--all", "3.14/../.."])
def test_only_a_minor_version_names_an_environment(tree: Tree, version: str):
    with pytest.raises(subprocess.CalledProcessError) as refused:
        tree.installs(f"use_python '{version}'")
    assert b"needs a version from 3.11 on" in refused.value.stderr


@pytest.mark.parametrize("minor", range(11, 16))
def test_the_pinned_versions_cover_and_satisfy_all_lower_bounds(minor: int):
    text = (ROOT / LIBRARY / "versions.txt").read_text(encoding="utf-8")
    python = {"python_full_version": f"3.{minor}.0"}
    pins = [Requirement(line) for line in text.splitlines() if line[0] != "#"]
    pins = [pin for pin in pins if pin.marker is None or pin.marker.evaluate(python)]
    written = {pin.name: str(pin.specifier).removeprefix("==") for pin in pins}
    assert len(written) == len(pins), "a package has two pins"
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
