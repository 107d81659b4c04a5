"""The tests of tests/cluster/test_api.py that need zray's internals."""

import gc

import pytest

import zray
from tests.cluster.programs import double, wait_for
from tests.waiting import wait_until
from zray.client.global_state import runtime

pytestmark = [
    pytest.mark.usefixtures("node"),
    pytest.mark.node(namespace="api"),
    pytest.mark.any_driver,
]


def test_a_map_that_is_dropped_before_it_finishes_leaks_nothing(tmp_path):
    current = runtime()

    def holds_nothing():
        gc.collect()  # A caught error's traceback keeps references alive.
        zray.get(double.remote(0))
        current.sender.flush()
        return not current.session.results and not current.session.tasks.batches

    wait_until(holds_nothing)
    refs = wait_for.map([str(tmp_path / "go")] * 8)
    kept = refs[3]
    del refs
    (tmp_path / "go").touch()
    assert zray.get(kept, timeout=20)
    del kept
    refs = double.map(range(10_000))
    zray.get(refs[5000], timeout=20)
    del refs
    wait_until(holds_nothing)


def test_ten_thousand_dropped_refs_leak_nothing():
    current = runtime()
    refs = [double.remote(i) for i in range(10_000)]
    del refs

    def holds_nothing():
        zray.get(double.remote(0))
        return len(current.session.results) <= 1 and not current.session.references.dropped_pending

    wait_until(holds_nothing)


def test_a_submodule_never_shadows_a_function_of_the_same_name():
    import zray.actor
    import zray.decorators
    import zray.util.timeline

    assert callable(zray.remote)
    assert callable(zray.method)
    assert callable(zray.timeline)
    assert callable(zray.get_actor)
