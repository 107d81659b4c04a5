"""The tests of tests/cluster/test_util_joblib.py that need zray's internals."""

import numpy as np
import pytest
from joblib import Parallel, delayed

import zray
from tests.cluster.test_util_joblib import backend, total

__all__ = ["backend"]  # Fixtures.

pytestmark = pytest.mark.usefixtures("node")


def test_a_large_array_is_sent_once(monkeypatch):
    put: list[object] = []
    plain = zray.api.put
    monkeypatch.setattr(zray.api, "put", lambda value: put.append(value) or plain(value))
    large, small = np.ones(100_000), np.ones(10)
    found = Parallel()(
        delayed(total)(large, scale, more=large if scale % 2 else small) for scale in range(50)
    )
    assert found == [100_000 * scale + (100_000 if scale % 2 else 10) for scale in range(50)]
    assert [value is large for value in put] == [True]
