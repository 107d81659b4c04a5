"""Tests that the key-value store stays linearizable while GCS voters fail.

For a long run, use ``python -m tests.chaos.voters --seconds 600``.
"""

import tempfile
from pathlib import Path

import pytest

from tests.chaos.voters import Voters
from tests.leaks import Snapshot

pytestmark = pytest.mark.slow

ROUNDS = 2
"""With seed 1, the leader's machine loses power, and then the next leader's process is killed."""


@pytest.mark.chaos
@pytest.mark.slow
@pytest.mark.timeout(150)
def test_the_history_of_clients_of_three_voters_is_linearizable(
    run_folder: Path, no_leaks: Snapshot, seed: int | None
) -> None:
    with tempfile.TemporaryDirectory(prefix="v", dir=run_folder) as folder:
        voters = Voters(1 if seed is None else seed, Path(folder), pause_s=0.01)
        try:
            for _ in range(ROUNDS):
                print(voters.round())
        finally:
            voters.close()
        voters.histories.check(stopped=True)
        print(voters.summary())
        assert voters.histories.counts["get"] > 20
