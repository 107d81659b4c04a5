"""The tests of tests/cluster/test_shared_argument.py that need zray's internals."""

import pytest

import zray
from tests.cluster.test_shared_argument import SIZES, Sizes, arrays, sizes

__all__ = ["arrays"]  # Fixtures.

pytestmark = pytest.mark.cluster


def test_the_before_passing_hook_runs_for_every_call_with_a_shared_ref(arrays, monkeypatch):
    small, _large = arrays
    actor = Sizes.remote()
    assert zray.get(sizes.remote(small), timeout=30) == [SIZES[0]]  # The ref is now shared.
    told = []
    monkeypatch.setattr(small.client.hooks, "before_passing", told.append)
    assert zray.get([actor.of.remote(small) for _ in range(2)], timeout=30) == [[SIZES[0]]] * 2
    assert len(told) == 2
