"""The tests of tests/cluster/test_value_contract.py that need zray's internals."""

import asyncio
import itertools
from types import SimpleNamespace

import numpy as np
import pytest

import zray
from tests.cluster.test_value_contract import AsyncLog, Log, same
from tests.whitebox.cluster.interrupting import calling_everywhere
from zray.client import global_state

pytestmark = [
    pytest.mark.node(object_store_memory=256 << 20),
    pytest.mark.usefixtures("memory_comes_back"),
]


def test_a_deferred_call_copies_its_arguments_immediately_and_keeps_its_order():
    log, numbers, batch, refs = Log.remote(), itertools.count(), [], []
    zray.get(log.read.remote())
    deferred = global_state.runtime().deferred
    was_deferred = []

    def handler():
        batch[:] = [next(numbers), np.full(2000, 7)]
        log.add.remote(batch)
        was_deferred.append(bool(deferred.calls))
        refs.append((batch[0], zray.put(batch), same.remote(batch)))
        batch[1][:] = 0
        batch.clear()

    for _ in range(3):
        calling_everywhere(lambda: same.remote(0), handler)
        log.add.remote([next(numbers), np.full(1, 7)])
    entries = zray.get(log.read.remote())
    assert any(was_deferred)
    assert [number for number, _array in entries] == list(range(next(numbers)))
    assert all(array.min() == 7 for _number, array in entries)
    for number, *made in refs:
        assert [(each[0], each[1].min()) for each in zray.get(made)] == [(number, 7)] * 2
    refs.clear()


class Probe:
    """Records whether the session was locked each time it was pickled or unpickled."""

    def __init__(self, padding=0):
        self.padding, self.inside = bytes(padding), []

    def __reduce__(self):
        return _rebuild, (self.padding, [*self.inside, _is_inside()])


def _rebuild(padding, inside):
    made = Probe(len(padding))
    made.inside = [*inside, _is_inside()]
    return made


def _is_inside():
    runtime = global_state.runtime()
    return runtime.lock._is_owned() or runtime.connection.read_lock._is_owned()


@pytest.mark.parametrize("padding", [0, 20_000, 400_000])
def test_user_code_never_runs_under_the_lock_or_in_a_message_handler(padding):
    probe = Probe(padding)
    threaded = Log.options(max_concurrency=2).remote()

    async def awaited():
        return await same.remote(probe)

    values = SimpleNamespace(
        put=zray.get(zray.put(probe)),
        chain=zray.get(same.remote(same.remote(probe))),
        many=zray.get([same.remote(probe) for _ in range(100)])[0],
        whole_map=zray.get(same.map([probe] * 3))[1],
        map_item=zray.get(same.remote(same.map([probe] * 3)[1])),
        future=same.remote(probe).future().result(),
        awaited=asyncio.run(awaited()),
        actor=zray.get(Log.remote().same.remote(probe)),
        threaded=zray.get(threaded.same.remote(probe)),
        async_actor=zray.get(AsyncLog.remote().same.remote(probe)),
    )
    assert {name for name, value in vars(values).items() if any(value.inside)} == set()
    assert len(values.whole_map.inside) == 4, "an item was pickled more than once on each trip"
