"""What tests of the GCS share.

What    world: a replica with its clients, on the disk and without sockets.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.brokers.gcs.gcs_world import World


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    """Return a GCS that is alone, and close it when the test is over."""
    opened = World(tmp_path / "gcs")
    yield opened
    opened.close()
