"""Retried tasks that release 0.4 has finished, and that fingerprints must not refuse."""

import time

import pytest

import zray
from tests.cluster.durable_methods import World, create, get

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.slow]


@zray.remote(num_cpus=0)
def task(function, *args):
    return function(*args)


def test_a_retry_with_other_timestamps_fails_and_repeats_no_call(tmp_path):
    def client(ledger):
        for number in range(10):
            zray.wait([ledger.add.remote((number, time.time()))])
            if number == 2:
                World(tmp_path).crash()

    ledger = create("state")
    with pytest.raises(zray.errors.CallRecoveryError, match="deduplicate=False"):
        get(task.remote(client, ledger))
    assert [number for number, _time in get(ledger.read.remote())] == [0, 1, 2]


@pytest.mark.parametrize("source", ["map", "child", "late lookup"])
def test_a_nested_reference_of_unknown_origin_matches(source, tmp_path):
    def client():
        world = World(tmp_path)
        _early = None if world.has("crashed") else zray.get_actor(source)
        refs = {
            "map": lambda: [*task.map([int, int])],
            "child": lambda: get(task.remote(lambda: [zray.put(1)])),
            "late lookup": lambda: [task.remote(int)],
        }[source]()
        get(zray.get_actor(source).run.remote(lambda _self, refs: bool(refs), refs))
        world.crash()

    ledger = create("state", name=source)
    get(task.remote(client))
    assert get(ledger.read.remote()) == [True]
