"""Shared fixtures for the GCS tests."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.brokers.gcs.gcs_world import World


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    """Return a single-voter GCS with on-disk tables and no sockets."""
    opened = World(tmp_path / "gcs")
    yield opened
    opened.close()
