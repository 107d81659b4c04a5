"""Tests which Python and which dependency versions scripts/lib/environment.sh installs.

A fake interpreter records the pip commands. The files that name versions must also agree.
"""

import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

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
OLD_INTERPRETER = "#!/bin/sh\nexit 1\n"
MICROMAMBA = """#!/bin/bash
echo "micromamba ${*:4:3} ${@: -1}" >>"$NOTES"
mkdir -p "${@: -2:1}/bin"
cp "$(dirname "$0")/download" "${@: -2:1}/bin/python"
ln -s python "${@: -2:1}/bin/node"
"""
UV = """#!/bin/bash
[ "$1" = venv ] || exit 1
echo "uv ${@: -2:1}" >>"$NOTES"
"$(dirname "$0")/download" -m venv "${@: -1}"
"""
TOOLS = ("bash", "cat", "cksum", "cp", "dirname", "id", "ln", "mkdir", "rm", "timeout")
"""The only real programs on PATH, so that no test finds this machine's Python or installers."""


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
        shutil.copy(ROOT / ".python-version", self.root)
        for name in ("environment.sh", "full_environment.sh"):
            shutil.copy(ROOT / LIBRARY / name, self.root / LIBRARY)
        for name in TOOLS:
            (folder / name).symlink_to(shutil.which(name))
        self.add_program("python3", INTERPRETER)
        self.add_program("download", INTERPRETER)
        self.path = str(folder)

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
        _, extras = tree.installs("use_newest_releases; ensure_environment test")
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


@pytest.mark.parametrize(
    ("name", "program", "fetched"),
    [
        ("uv", UV, "uv 3.15"),
        ("micromamba", MICROMAMBA, "micromamba --override-channels -c conda-forge python=3.15"),
    ],
    ids=["uv", "micromamba"],
)
def test_an_installer_fetches_a_missing_python_once(tree: Tree, name, program, fetched):
    tree.add_program("python3", OLD_INTERPRETER)
    tree.add_program(name, program)
    first, _build, extras = tree.installs("ensure_environment demo")
    assert (first, extras.split()[-1]) == (fetched, ".[demo]")
    assert tree.installs("ensure_environment demo") == []


def test_micromamba_fetches_python_if_uv_cannot(tree: Tree):
    tree.add_program("python3", OLD_INTERPRETER)
    tree.add_program("uv", "#!/bin/sh\nexit 1\n")
    tree.add_program("micromamba", MICROMAMBA)
    assert tree.installs("ensure_environment test")[0].endswith(" python=3.15")


@pytest.mark.parametrize("script", ["demo", "test"])
def test_without_python_and_installers_a_command_of_the_readme_prints_one_line(tree: Tree, script):
    tree.add_program("python3", OLD_INTERPRETER)
    shutil.copy(ROOT / "scripts" / script, tree.root / "scripts")
    with pytest.raises(subprocess.CalledProcessError) as refused:
        tree.installs(f"scripts/{script}")
    (line,) = (refused.value.stdout + refused.value.stderr).splitlines()
    assert line.startswith(b"error: zray needs Python 3.15: ")


def test_an_environment_of_an_older_python_is_recreated_with_the_python_on_the_path(tree: Tree):
    tree.add_program("micromamba", MICROMAMBA)
    first = tree.installs("ensure_environment test")
    (tree.root / ".venv/bin/python").write_text(OLD_INTERPRETER)
    assert tree.installs("ensure_environment test") == first
    assert len(first) == 2, "micromamba has fetched a Python although PATH has one"


FULL_INSTALLATION = f"source {LIBRARY}/full_environment.sh; ensure_full_environment"


@pytest.mark.parametrize("is_old", [False, True])
def test_the_full_environment_fetches_node_js_once_if_the_path_has_an_old_one(tree: Tree, is_old):
    tree.add_program("micromamba", MICROMAMBA)
    tree.add_program("node", f"#!/bin/sh\nexit {int(is_old)}\n")
    tree.add_program("npm", '#!/bin/sh\necho "npm with $(command -v node)" >>"$NOTES"\n')
    notes = tree.installs(FULL_INSTALLATION) + tree.installs(FULL_INSTALLATION)
    folder = tree.root / ".venv-conda/nodejs/bin" if is_old else tree.root.parent
    assert notes.count(f"npm with {folder}/node") == 2
    assert sum(line.endswith(" nodejs=26") for line in notes) == is_old


def test_a_failed_installation_of_pytorch_stops_the_script(tree: Tree):
    tree.add_program("python3", INTERPRETER.replace(" in\n", " in\n  *torch==*) exit 1 ;;\n"))
    with pytest.raises(subprocess.CalledProcessError) as failed:
        tree.installs(f"{FULL_INSTALLATION}; true")
    assert b"could not be installed into .venv," in failed.value.stderr


def test_each_lower_bound_is_the_pinned_release():
    lines = (ROOT / LIBRARY / "versions.txt").read_text(encoding="utf-8").splitlines()
    pins = dict(line.split("==") for line in lines if line[0] != "#")
    project = _project()
    groups = [project["build-system"]["requires"], project["project"]["dependencies"]]
    groups += project["project"]["optional-dependencies"].values()
    requirements = [Requirement(each) for group in groups for each in group]
    assert [str(each) for each in requirements if each.specifier != f">={pins[each.name]}"] == []


def test_the_doctors_minimum_versions_match_pyproject():
    wanted = dict(each.split(">=") for each in _project()["project"]["dependencies"])
    asked = {name: ".".join(map(str, least)) for name, least in doctor._PACKAGES.items()}
    assert asked == wanted
