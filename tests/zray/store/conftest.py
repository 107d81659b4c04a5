"""Fixture for the table in which a node's workers record their started calls."""

from collections.abc import Iterator

import pytest

from zray.store.started_calls import StartedCallsFile


@pytest.fixture
def table() -> Iterator[StartedCallsFile]:
    made = StartedCallsFile()
    yield made
    made.close()
