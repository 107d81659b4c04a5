"""Tests the contents of the sdist and the wheel, and an installation from the wheel.

The builds use a copy of the project, because a leftover build/ directory would leak into the next
wheel.
"""

import os
import re
import shutil
import subprocess
import sys
import tarfile
import zipfile
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.house.sources import PACKAGES, ROOT, python_files

pytestmark = pytest.mark.slow

HOOK = (
    "import sys, setuptools.build_meta as b;print(getattr(b, 'build_' + sys.argv[1])(sys.argv[2]))"
)


@dataclass(frozen=True)
class Built:
    """The archives."""

    sdist: Path
    wheel: Path
    wheel_of_sdist: Path
    wheel_without_links: Path

    @property
    def wheels(self) -> tuple[Path, ...]:
        return self.wheel, self.wheel_of_sdist, self.wheel_without_links


def build(kind: str, project: Path, target: Path) -> Path:
    """Call the build backend in ``project`` directly, which needs no network."""
    target.mkdir(parents=True, exist_ok=True)
    done = subprocess.run(
        [sys.executable, "-c", HOOK, kind, str(target)],
        cwd=project,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return target / done.stdout.splitlines()[-1]


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> Built:
    """Build the archives from a clean copy of the sources."""
    place = tmp_path_factory.mktemp("packaging")
    project = place / "project"
    project.mkdir()
    for name in ("pyproject.toml", "README.md", "LICENSE", "CHANGELOG.md"):
        shutil.copy2(ROOT / name, project / name)
    for name in PACKAGES:
        shutil.copytree(
            ROOT / name,
            project / name,
            symlinks=True,
            ignore=shutil.ignore_patterns("__pycache__", "*.egg-info"),
        )
    sdist = build("sdist", project, place / "sdist")
    wheel = build("wheel", project, place / "wheel")
    for name in ("build", "zray.egg-info"):
        shutil.rmtree(project / name)
    for name in ("actors", "brokers"):  # git writes these files if core.symlinks is false.
        (project / "zray" / name).unlink()
        (project / "zray" / name).write_text(f"../{name}")
    without_links = build("wheel", project, place / "without-links")
    with tarfile.open(sdist) as archive:
        archive.extractall(place / "unpacked")
    (unpacked,) = (place / "unpacked").iterdir()
    return Built(sdist, wheel, build("wheel", unpacked, place / "again"), without_links)


@pytest.fixture(scope="module")
def installed(built: Built, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Unpack the wheel into a new directory, as pip would, but without the dependencies."""
    target = tmp_path_factory.mktemp("installed")
    with zipfile.ZipFile(built.wheel) as archive:
        archive.extractall(target)
    return target


def run_installed(installed: Path, code: str) -> subprocess.CompletedProcess[str]:
    """Run ``code`` with the unpacked wheel first on the path."""
    return subprocess.run(
        [sys.executable, "-c", code],
        cwd=installed.parent,
        env={**os.environ, "PYTHONPATH": str(installed)},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.parametrize("name", ["brokers", "actors"])
def test_brokers_and_actors_are_symlinked_into_zray(name: str):
    link = ROOT / "zray" / name
    assert link.is_symlink(), "a copy would be a second module; git must keep the link"
    assert os.readlink(link) == f"../{name}"


def test_a_wheel_installs_zray_and_no_other_name(built: Built):
    for wheel in built.wheels:
        with zipfile.ZipFile(wheel) as archive:
            names = archive.namelist()
            (top_level,) = [name for name in names if name.endswith("top_level.txt")]
            assert archive.read(top_level).decode().split() == ["zray"]
        tops = {name.split("/")[0] for name in names if ".dist-info/" not in name}
        assert tops == {"zray"}


def test_every_module_is_in_each_wheel_as_a_file(built: Built):
    wanted = {
        source.module.replace(".", "/") + ("/__init__" * is_package(source.path)) + ".py"
        for source in python_files(*PACKAGES)
    }
    assert {"zray/brokers/__init__.py", "zray/actors/__init__.py"} <= wanted
    for wheel in built.wheels:
        with zipfile.ZipFile(wheel) as archive:
            names = set(archive.namelist())
        assert not wanted - names, f"{wheel.parent.name} lacks {sorted(wanted - names)}"


def is_package(path: Path) -> bool:
    return path.name == "__init__.py"


def test_the_wheels_of_the_sdist_and_of_a_clone_without_links_are_identical(built: Built):
    contents = []
    for wheel in built.wheels:
        with zipfile.ZipFile(wheel) as archive:
            contents.append(
                {i.filename: i.CRC for i in archive.infolist() if "dist-info" not in i.filename}
            )
    assert contents[0] == contents[1] == contents[2]


def test_a_wheel_contains_the_license_the_type_marker_and_the_entry_point(built: Built):
    with zipfile.ZipFile(built.wheel) as archive:
        names = archive.namelist()
        (entry_points,) = [name for name in names if name.endswith("entry_points.txt")]
        assert "zray-node = zray.cli:main" in archive.read(entry_points).decode()
    assert any(name.endswith("/LICENSE") for name in names)
    assert "zray/py.typed" in names


def test_an_installed_zray_includes_brokers_and_actors(installed: Path):
    done = run_installed(
        installed, "import zray.brokers, zray.actors; print(zray.brokers.__file__)"
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.startswith(str(installed))


@pytest.mark.parametrize("kind", ["ssh", "slurm", "kubernetes", "systemd"])
def test_an_installed_zray_includes_the_launchers(installed: Path, tmp_path: Path, kind: str):
    words = [sys.executable, "-m", "zray.cli", "launch", kind]
    place = {"cwd": tmp_path, "env": {**os.environ, "PYTHONPATH": str(installed)}}
    done = subprocess.run(words, capture_output=True, text=True, check=False, **place)
    assert done.returncode == 0, done.stderr
    written = sorted(path.name for path in tmp_path.iterdir())
    assert written
    assert all(name in done.stdout for name in written)
    again = subprocess.run(words, capture_output=True, text=True, check=False, **place)
    assert again.returncode == 2
    assert "here already" in again.stderr


def test_an_installed_zray_runs_the_first_program_of_the_readme(installed: Path):
    program, printed = re.findall(
        r"```(?:python|text)\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL
    )[:2]
    done = run_installed(installed, program)
    assert done.returncode == 0, done.stderr
    assert done.stdout == printed


def test_an_installed_zray_includes_the_alias_and_its_metadata(installed: Path):
    done = run_installed(
        installed,
        "import zray; zray.install_as_ray(); import ray, importlib.metadata as m;"
        "assert m.version('ray') == ray.__version__; print(m.distribution('ray').locate_file(''))",
    )
    assert done.stdout.strip() == str(installed / "zray/alias/path"), done.stderr


def test_an_installed_zray_includes_the_demo(installed: Path, tmp_path: Path):
    words = ["--target", "15", "--out", str(tmp_path)]
    code = f"import runpy, sys; sys.argv[1:] = {words}"
    done = run_installed(installed, f"{code}; runpy.run_module('zray.demo', run_name='__main__')")
    assert done.returncode == 0, done.stderr
    assert str(tmp_path / "learning-curve.png") in done.stdout


@pytest.mark.parametrize("name", ["brokers", "actors"])
def test_an_installed_zray_adds_no_top_level_brokers_or_actors(installed: Path, name: str):
    done = run_installed(installed, f"import {name}")
    assert done.returncode != 0
    assert f"No module named '{name}'" in done.stderr


def test_a_users_own_actors_package_works_beside_zray(installed: Path, tmp_path: Path):
    folder = tmp_path / "actors"
    folder.mkdir()
    (folder / "billing.py").write_text("RATE = 7\n")
    main = tmp_path / "main.py"
    main.write_text("import zray.actors\nfrom actors import billing\nprint(billing.RATE)\n")
    done = subprocess.run(
        [sys.executable, str(main)],
        env={**os.environ, "PYTHONPATH": str(installed)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.stdout == "7\n", done.stderr
