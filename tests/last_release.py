"""Installs the last release from the repository's history, for clusters of both releases."""

import subprocess
from pathlib import Path

import pytest

from tests import environments

NAME, COMMIT, PROTOCOL = "0.5.0", "309bf4a45beea2b2d9d91e15106c1b542779927c", 6
_REPOSITORY = Path(__file__).parents[1]


def install(folder: Path) -> Path:
    """Create an environment with the last release, and return its directory of programs."""
    command = ["git", "archive", COMMIT, "zray", "brokers", "actors"]
    archive = subprocess.run(command, cwd=_REPOSITORY, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"this checkout lacks the history of {NAME}: {archive.stderr.decode()}")
    source = folder / "source"
    source.mkdir(parents=True)
    subprocess.run(["tar", "x"], cwd=source, input=archive.stdout, check=True)
    return environments.finish(folder, environments.create(folder, source / "zray"))
