"""Shared fixtures of the simulation tests."""

import gc
from collections.abc import Iterator

import pytest

from tests.sim.system import import_all


@pytest.fixture(scope="package", autouse=True)
def small_heap() -> Iterator[None]:
    """Freeze the objects of earlier tests, because each simulation collects garbage many times."""
    import_all()
    gc.collect()
    gc.freeze()
    yield
    gc.unfreeze()
