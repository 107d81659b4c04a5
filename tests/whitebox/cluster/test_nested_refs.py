"""The tests of tests/cluster/test_nested_refs.py that need zray's internals."""

import numpy as np
import pytest

import zray
from tests.cluster.test_nested_refs import make
from zray.client import global_state
from zray.session import dependency_resolver

pytestmark = pytest.mark.usefixtures("node")


@zray.remote
def read(refs, more=None):
    were_here = all(ref.client.waiter.is_ready(ref.key) for ref in refs)
    return were_here, zray.get(refs), more


@pytest.mark.slow
def test_tasks_find_the_values_of_nested_refs_available_at_their_start(monkeypatch):
    # On a busy machine, soft dependencies would time out, and later tasks would skip them.
    monkeypatch.setattr(dependency_resolver, "_SOFT_TICKS", 1_000_000)
    monkeypatch.setattr(global_state.runtime().session.resolver, "_pause", 0)
    done = zray.get([read.remote([make.remote(at), make.remote(-at)]) for at in range(200)])
    assert done == [(True, [at, -at], None) for at in range(200)]


@pytest.mark.parametrize("numbers", [10, 5000, 100_000])
@pytest.mark.parametrize("is_ready", [False, True])
def test_each_task_gets_its_nested_values_together_with_its_other_arguments(numbers, is_ready):
    made = [make.remote(np.full(numbers, at)) for at in range(40)]
    if is_ready:
        zray.wait(made, num_returns=len(made))
    refs = [read.remote([each], more=np.full(numbers, -at)) for at, each in enumerate(made)]
    for at, (_were_here, (value,), more) in enumerate(zray.get(refs)):
        assert (value == at).all()
        assert (more == -at).all()
