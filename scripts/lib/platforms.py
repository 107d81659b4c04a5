"""Runs the smoke suite on every supported platform: `scripts/test --platforms [NAME…]`.

Each platform gets a new virtual environment with a wheel of this tree and all its extras, and runs
the programs of tests/smoke/programs. micromamba provides the interpreter of conda-forge. A
platform that cannot be set up for lack of it is reported as skipped, which is a failure if CI is
set.
"""

import os
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, NamedTuple

ROOT = Path(__file__).parents[2]
PROGRAMS = ROOT / "tests/smoke/programs"
_DEVELOPMENT_EXTRAS = {"dev", "test"}
_NOBODY = 65534
_TIMEOUT_S = 300
_AT_ONCE = 2
_CONDA_PYTHON = f"python={(ROOT / '.python-version').read_text().strip()}"


@dataclass(frozen=True)
class Platform:
    """One way to install and run zray; by default with this interpreter, as the current user."""

    name: str
    is_conda: bool = False
    folder: str = "project"
    is_unprivileged: bool = False


PLATFORMS = (
    # Another user may be unable to run this interpreter. conda-forge's also lacks system calls.
    Platform("non-root", is_conda=True, is_unprivileged=True),
    Platform("odd-path", folder="my prójekt 世界"),
)


class Outcome(NamedTuple):
    verdict: Literal["passed", "skipped", "FAILED"]
    details: str


class StepError(Exception):
    """A command has failed; the message has its output."""


def run(command: Sequence[str | Path], **options: Any) -> str:
    """Return the output of a command, or raise StepError."""
    shown = " ".join(map(str, command))
    # A file, because a process that outlives the command would keep a pipe open.
    with tempfile.TemporaryFile("w+", errors="replace") as log:
        try:
            status: int | str = subprocess.run(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                timeout=_TIMEOUT_S,
                **options,
            ).returncode
        except (subprocess.TimeoutExpired, OSError) as error:
            status = str(error)
        log.seek(0)
        output = log.read()
    if status:
        raise StepError(f"{shown}: {status}\n{output[-5000:]}")
    return output


def build_wheel(folder: Path) -> Path:
    """Build in a copy, because setuptools writes beside the sources."""
    source = folder / "source"
    caches = shutil.ignore_patterns("__pycache__")
    for package in ("zray", "actors", "brokers"):
        shutil.copytree(ROOT / package, source / package, symlinks=True, ignore=caches)
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    options = ["--no-deps", "--no-build-isolation", "--wheel-dir", str(folder)]
    run([sys.executable, "-m", "pip", "wheel", *options, source])
    return next(folder.glob("*.whl"))


def install(platform: Platform, folder: Path, wheel: Path) -> Path:
    """Make the platform's virtual environment, and return its interpreter."""
    base: str | Path = sys.executable
    if platform.is_conda:
        base = folder / "conda/bin/python"
        create = ["micromamba", "create", "--yes", "--override-channels", "-c", "conda-forge"]
        run([*create, "--prefix", folder / "conda", _CONDA_PYTHON])
    run([base, "-m", "venv", folder / "venv"])
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    constraints = ROOT / "scripts/lib/versions.txt"
    extras = ",".join(project["project"]["optional-dependencies"].keys() - _DEVELOPMENT_EXTRAS)
    python = folder / "venv/bin/python"
    # Compiling all of the libraries would take most of the time, so Python does it on import.
    pip = [str(python), "-m", "pip", "install", "--no-compile"]
    run([*pip, "--constraint", constraints, f"{wheel}[{extras}]"])
    if platform.is_unprivileged:  # That user cannot write bytecode.
        run([python, "-m", "compileall", "-q", *folder.glob("venv/lib/*/site-packages/zray")])
        run([python, "-c", "import numpy.random, rich.table, typer, zmq, psutil, cloudpickle"])
    return python


def run_programs(platform: Platform, folder: Path, python: Path) -> None:
    """Run each program in a folder of its own, with nothing of this tree on its path."""
    inherited = {name: os.environ[name] for name in ("PATH", "LANG") if name in os.environ}
    options: dict[str, Any] = {}
    if platform.is_unprivileged and os.geteuid() == 0:
        options = {"user": _NOBODY, "group": _NOBODY, "extra_groups": []}
    for program in sorted(PROGRAMS.glob("*.py")):
        home = folder / program.stem
        home.mkdir()
        shutil.copy(program, home / "program.py")
        if options:
            os.chown(home, _NOBODY, _NOBODY)
        environment = {**inherited, "HOME": str(home), "TMPDIR": str(home)}
        run([python, home / "program.py"], cwd=home, env=environment, **options)


def check(platform: Platform, wheel: Path) -> Outcome:
    if platform.is_conda and shutil.which("micromamba") is None:
        return Outcome("skipped", "micromamba is not installed")
    began = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="zp", dir="/tmp") as top:  # Socket paths are short.
        os.chmod(top, 0o755)
        folder = Path(top, platform.folder)
        folder.mkdir()
        try:
            python = install(platform, folder, wheel)
            version = run([python, "--version"]).strip()
            run_programs(platform, folder, python)
        except StepError as error:
            return Outcome("FAILED", str(error))
    return Outcome("passed", f"{version}, {time.monotonic() - began:.0f} s")


def exit_status(outcomes: Sequence[Outcome], *, is_ci: bool) -> int:
    tolerated = {"passed"} if is_ci else {"passed", "skipped"}
    return int(any(outcome.verdict not in tolerated for outcome in outcomes))


def main(names: Sequence[str]) -> int:
    known = {platform.name: platform for platform in PLATFORMS}
    if unknown := [name for name in names if name not in known]:
        print(f"no platform {unknown[0]!r}: choose from {', '.join(known)}", file=sys.stderr)
        return 2
    chosen = [known[name] for name in names or known]
    os.umask(0o022)  # Another user must be able to read what is installed.
    outcomes = []
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(_AT_ONCE) as pool:
        wheel = build_wheel(Path(folder))
        found = pool.map(lambda platform: check(platform, wheel), chosen)
        for platform, outcome in zip(chosen, found, strict=True):
            print(f"{outcome.verdict} platform {platform.name}: {outcome.details}", flush=True)
            outcomes.append(outcome)
    return exit_status(outcomes, is_ci=bool(os.environ.get("CI")))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
