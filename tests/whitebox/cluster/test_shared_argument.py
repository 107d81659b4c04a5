"""The tests of tests/cluster/test_shared_argument.py that need zray's internals."""

from __future__ import annotations

import pytest

import zray
from tests.cluster.test_shared_argument import SIZES, Sizes, arrays, sizes

__all__ = ["arrays"]  # Fixtures.

pytestmark = pytest.mark.cluster


def test_who_waits_before_refs_leave_hears_of_every_call(arrays, monkeypatch):
    small, _large = arrays
    actor = Sizes.remote()
    assert zray.get(sizes.remote(small), timeout=30) == [SIZES[0]]  # It is shared by now.
    told = []
    monkeypatch.setattr(small.client.hooks, "before_passing", told.append)
    assert zray.get([actor.of.remote(small) for _ in range(2)], timeout=30) == [[SIZES[0]]] * 2
    assert len(told) == 2
