"""Tests backpressure when senders outpace their receivers.

The limits are lowered so that a few MB reach them.
"""

import asyncio
import os

import numpy as np
import pytest

import zray
from tests.waiting import wait_until
from zray.client import global_state
from zray.errors import PendingCallsLimitError
from zray.session import routes

MB = 1 << 20
LIMIT, SIZE, COUNT = 4 * MB, 60_000, 400
FEW = 150
"""More replies than fit into LIMIT, a socket buffer and the concurrently running calls."""
pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.node(num_cpus=2)]


def count_one(path):
    with open(path, "ab", buffering=0) as file:
        file.write(b".")


def count(path):
    return os.path.getsize(path) if os.path.exists(path) else 0


class _Maker:
    def __init__(self):
        from zray.actors.methods import slow_callers

        slow_callers.DIRECT_BACKLOG_BYTES_MAX = LIMIT

    def make(self, index, path):
        count_one(path)
        return bytes([index % 256]) * SIZE

    def take(self, value, path):
        wait_until(lambda: os.path.exists(path), 20)
        return len(value)


class _AsyncMaker(_Maker):
    async def make(self, index, path):
        return super().make(index, path)

    async def call(self, other, path):
        refs = [other.make.remote(index, path) for index in range(COUNT)]
        return sum(len(value) for value in await asyncio.gather(*refs))


MAKERS = {
    "sync": zray.remote(num_cpus=0)(_Maker),
    "shared": zray.remote(num_cpus=0, isolation="shared")(_Maker),
    "threads": zray.remote(num_cpus=0, max_concurrency=4)(_Maker),
    "async": zray.remote(num_cpus=0)(_AsyncMaker),
}
ASYNC = MAKERS["async"]


@pytest.mark.parametrize("kind", MAKERS)
def test_an_actor_stops_starting_calls_for_a_caller_that_does_not_read(kind, tmp_path):
    path = str(tmp_path / "made")
    options = {"max_concurrency": 8} if kind == "async" else {}
    maker = MAKERS[kind].options(**options).remote()
    zray.get(maker.make.remote(0, os.devnull), timeout=20)
    client = global_state.runtime()
    with client.connection.read_lock:  # Simulates a paused process.
        refs = [maker.make.remote(index, path) for index in range(COUNT)]
        client.sender.flush()
        wait_until(lambda: count(path) * SIZE > LIMIT, 20)
        seen = [-1]
        wait_until(lambda: seen.append(count(path)) or seen[-1] == seen[-2], 20, interval_s=0.1)
        assert seen[-1] < FEW
    values = zray.get(refs, timeout=50)
    assert [(value[0], len(value)) for value in values] == [(i % 256, SIZE) for i in range(COUNT)]
    assert count(path) == COUNT


def test_a_worker_stops_running_a_map_for_a_caller_that_does_not_read(tmp_path):
    path = str(tmp_path / "made")

    def make(index):
        from zray.actors import execution_context

        execution_context.DIRECT_BACKLOG_BYTES_MAX = LIMIT
        count_one(path)
        return bytes([index % 256]) * SIZE

    client = global_state.runtime()
    with client.connection.read_lock:
        refs = zray.remote(make).map(range(2 * COUNT))
        wait_until(lambda: count(path) * SIZE > LIMIT, 20)
        seen = [-1]
        wait_until(lambda: seen.append(count(path)) or seen[-1] == seen[-2], 20, interval_s=0.1)
        assert seen[-1] < 3 * FEW  # Each of the two workers also finishes a batch.
    assert [len(value) for value in zray.get(refs, timeout=50)] == [SIZE] * 2 * COUNT


def test_results_are_received_while_the_caller_is_not_waiting(tmp_path, monkeypatch):
    monkeypatch.setattr("zray.client.io_thread.DRAIN_INTERVAL_S", 1.0)
    path = str(tmp_path / "made")
    maker = MAKERS["sync"].remote()
    zray.get(maker.make.remote(0, os.devnull), timeout=20)
    refs = [maker.make.remote(index, path) for index in range(COUNT)]
    # If each infrequent poll read only one socket buffer, this would take 100 s.
    wait_until(lambda: count(path) == COUNT)
    assert len(zray.get(refs, timeout=20)) == COUNT


def test_two_actors_that_flood_each_other_do_not_deadlock(tmp_path):
    one, two = ASYNC.remote(), ASYNC.remote()
    calls = [a.call.remote(b, os.devnull) for a, b in ((one, two), (two, one))]
    assert zray.get(calls, timeout=50) == [COUNT * SIZE] * 2


@pytest.mark.reaches("ACTOR_BACKLOG_BYTES_MAX", 1_048_576)
def test_calls_beyond_an_actors_backlog_limit_are_rejected(tmp_path):
    path = str(tmp_path / "go")
    maker = MAKERS["sync"].remote()
    refs = []

    def call_until_refused():
        for _ in range(COUNT):
            refs.append(maker.take.remote(bytes(SIZE), path))

    with pytest.raises(PendingCallsLimitError, match="bytes"):
        call_until_refused()
    assert MB < len(refs) * (SIZE + 200) < 2 * MB
    open(path, "w").close()
    assert zray.get(refs, timeout=20) == [SIZE] * len(refs)
    assert zray.get(maker.take.remote(bytes(SIZE), path), timeout=20) == SIZE


class Sink:
    def __init__(self, key=None):
        pass

    async def take(self, value, path):
        while not os.path.exists(path):
            await asyncio.sleep(0.01)


@pytest.mark.parametrize("kind", ["actor", "key", "group"])
@pytest.mark.parametrize("value", [np.zeros(MB, np.uint8), bytes(MB)], ids=["array", "bytes"])
def test_a_backlog_of_stored_arguments_gets_one_warning(kind, value, tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(routes, "ACTOR_BACKLOG_BYTES_MAX", 4 * MB)
    path = tmp_path / "go"
    if kind == "key":
        keys = zray.KeyedActors(Sink, name=tmp_path.name, shards=1)
        sink, other = keys["a"], keys["b"]
    elif kind == "group":
        sink = other = zray.ActorGroup(Sink, 1).all
    else:
        sink = other = zray.remote(Sink).remote()
    shared = zray.put(value)
    refs = [sink.take.remote(value, path)]
    refs += [sink.take.remote(each, path) for each in [shared, [shared]] * 10]
    for _ in range(10):  # These calls finish, although an earlier one is pending.
        zray.get(other.take.remote(value, tmp_path), timeout=20)
    assert not caplog.messages
    refs += [sink.take.remote(value, path) for _ in range(20)]
    (warning,) = caplog.messages
    assert "pending calls to Sink" in warning
    path.touch()
    for each in refs:
        zray.get(each, timeout=20)


def test_more_calls_than_max_pending_calls_are_refused(tmp_path):
    path = str(tmp_path / "go")
    maker = MAKERS["sync"].options(max_pending_calls=3).remote()
    refs = [maker.take.remote(b"", path) for _ in range(3)]
    with pytest.raises(PendingCallsLimitError, match="max_pending_calls is 3"):
        maker.take.remote(b"", path)
    open(path, "w").close()
    assert zray.get(refs, timeout=20) == [0] * 3
    assert zray.get(maker.take.remote(b"", path), timeout=20) == 0
