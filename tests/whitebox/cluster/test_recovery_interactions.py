"""Tests that a journal records what an actor puts, gets and calls without a checkpoint."""

import pytest

from tests.cluster.test_recovery_exact import ISOLATIONS, Counter, Interacting, crash, get
from tests.knobs import shrunk

pytestmark = pytest.mark.node(private=True)


@pytest.fixture(scope="module", autouse=True)
def no_checkpoint_for_slow_calls():
    with shrunk({"actors.recovery.checkpointer.REPLAY_S_MAX": 3600.0}):
        yield


@ISOLATIONS
@pytest.mark.parametrize("target", [None, "replay"])
def test_put_get_and_calls_are_journaled_without_a_checkpoint(node, tmp_path, isolation, target):
    checkpoints, other = tmp_path / "checkpoints", Counter.options(recovery=target).remote()
    actor = Interacting.options(isolation=isolation).remote(checkpoints)

    def count_checkpoints():
        get(actor.work.remote(0))  # A checkpoint follows the reply to the call before.
        return len(checkpoints.read_text())

    before = count_checkpoints()
    for method in (actor.ask_for_array, actor.send, actor.ask, actor.ask_for_array, actor.keep):
        get(method.remote(other))
    assert count_checkpoints() == before
    for _ in range(2):  # The second replay needs what the first has pinned.
        crash(actor)
        assert get(actor.read.remote()) == ([1, 3, 4], [5, 0])
    assert get(other.add.remote(0)) == 5
