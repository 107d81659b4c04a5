"""Which calls may share a checkpoint (group commit)."""

from types import SimpleNamespace

import pytest

from zray.actors.actor_call import ActorCall
from zray.actors.recovery import checkpointer


@pytest.mark.parametrize(("batch_size", "may_defer"), [(0, True), (4, False)])
def test_a_reply_waits_for_a_quick_call_but_not_for_a_batch(batch_size, may_defer, monkeypatch):
    monkeypatch.setattr(checkpointer, "_now", lambda: 0.0)
    mailbox = SimpleNamespace(policy_of=lambda _call: SimpleNamespace(batch_size=batch_size))
    running = SimpleNamespace(name="Rows.add")
    instance = SimpleNamespace(details={}, class_name="Rows", running=running, mailbox=mailbox)
    following = ActorCall(b"caller", 0, b"actor", 2, "add", 1, b"")
    log = SimpleNamespace(is_replayed=False, started_at=0.0, queue=[following])
    assert checkpointer.CheckpointPolicy(instance, log).may_defer(1) is may_defer
