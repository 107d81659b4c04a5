"""The fixture that gives each launcher test a directory with fake commands."""

from pathlib import Path

import pytest

from tests.deploy.fakes import Play, new_play


@pytest.fixture
def play(tmp_path: Path) -> Play:
    """Return a Play in a new directory."""
    return new_play(tmp_path / "play")
