"""The fixture that injects system call failures into the processes that a test starts."""

from pathlib import Path

import pytest

from tests.cluster.conftest import own_node, place
from tests.faults.injection import Faults

__all__ = ["own_node", "place"]


@pytest.fixture
def faults(
    run_folder: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> Faults:
    """Return the fault injector. No call fails until the test asks for it."""
    made = Faults(run_folder, every=request.config.getoption("--every-fault"))
    for name, value in made.env.items():
        monkeypatch.setenv(name, value)
    return made
