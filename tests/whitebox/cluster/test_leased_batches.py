"""The tests of tests/cluster/test_leased_batches.py that need zray's internals."""

import pytest

import zray
from tests.cluster.test_leased_batches import in_rounds, step
from zray.client import global_state

pytestmark = pytest.mark.usefixtures("node")


def test_rounds_of_tasks_bypass_the_node(monkeypatch):
    in_rounds()
    tasks, queued = global_state.runtime().session.tasks, []
    enqueue = tasks.enqueue
    monkeypatch.setattr(tasks, "enqueue", lambda *a, **k: (queued.append(a), enqueue(*a, **k)))
    for _ in range(200):
        assert zray.get([step.remote(at) for at in range(8)]) == list(range(8))
    assert len(queued) < 100
