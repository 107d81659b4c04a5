"""The tests of tests/compat/test_handles.py that need zray's internals."""

import zray as ray
from tests.compat.test_handles import Counter, add


def test_the_legacy_underscore_remote_method_accepts_options():
    assert ray.get(add._remote(args=[1], kwargs={"b": 2}, num_cpus=0.5)) == 3
    counter = Counter._remote(args=(5,), num_cpus=0)
    assert ray.get(counter.add._remote(args=(1,), kwargs={"times": 2})) == 7
    assert len(counter.halves._remote((5,), num_returns=2)) == 2
