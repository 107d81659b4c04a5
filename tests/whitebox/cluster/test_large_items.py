"""Tests that a generator's unread items fill only a share of the store, at no harm to programs."""

import pytest

import zray
from tests.waiting import wait_until
from zray.protocol import knobs
from zray.testing import Cluster

COUNT, ITEM_BYTES, STORE_BYTES = 10, 6 << 20, 64 << 20
AHEAD = 3
"""This many items fill a quarter of the store."""
pytestmark = pytest.mark.slow


@pytest.fixture
def endless_pauses(monkeypatch):
    """Let no pause end by itself on the nodes that start afterwards."""
    monkeypatch.setenv(knobs.VALUES_VARIABLE, "zray.actors.unread_items._DOUBLING_S=1000")


@pytest.fixture
def nodes(lease_s):
    with Cluster(lease_s=lease_s) as cluster:
        near = cluster.add_node(num_cpus=2, object_store_memory=STORE_BYTES)
        cluster.add_node(num_cpus=1, resources={"far": 1}, object_store_memory=STORE_BYTES)
        zray.init(near.directory)
        yield
        zray.shutdown()


def items(path):
    for _ in range(COUNT):
        with open(path, "ab") as file:
            file.write(b".")
        yield bytes(ITEM_BYTES)


def made(path):
    return path.stat().st_size if path.exists() else 0


class Plain:
    def __init__(self, key=None):
        pass

    @zray.method(stall_timeout=0.01)
    def items(self, path):
        yield from items(path)

    def ping(self):
        return True


class Async(Plain):
    async def items(self, path):
        for each in items(path):
            yield each


def test_a_generator_keeps_to_its_share_until_the_program_asks_for_its_end(
    endless_pauses, nodes, tmp_path
):
    task, plain, awaiting = zray.remote(items), zray.remote(Plain).remote(), zray.remote(Async)
    keys = zray.KeyedActors(Plain, name="keys", shards=1)
    far = task.options(resources={"far": 1})
    for at, kind in enumerate((task, far, plain.items, awaiting.remote().items, keys["a"].items)):
        generator = kind.remote(path := tmp_path / str(at))
        zray.wait([generator])
        for taken in range(3):
            wait_until(lambda: made(path) >= taken + AHEAD, 20)  # noqa: B023
            # A task of the same size gives the generator time to run ahead.
            assert len(zray.get(zray.remote(lambda: bytes(ITEM_BYTES)).remote())) == ITEM_BYTES
            assert made(path) == taken + AHEAD, kind
            next(generator)
        assert zray.get(generator.completed(), timeout=20) == COUNT


def test_a_read_after_completed_brings_no_pause_back(endless_pauses, nodes, tmp_path):
    generator = zray.remote(items).remote(tmp_path / "made")
    end = generator.completed()
    next(generator)
    assert zray.get(end, timeout=20) == COUNT


def test_no_pause_delays_another_call_a_deadline_or_an_explicit_backlog(
    endless_pauses, nodes, tmp_path
):
    task, actor = zray.remote(items), zray.remote(Plain).remote()
    generators = [actor.items.remote(tmp_path / "behind")]
    wait_until(lambda: made(tmp_path / "behind") == AHEAD, 20)
    assert zray.get(actor.ping.remote(), timeout=20)
    for at, options in enumerate(({"timeout": 60}, {"_generator_backpressure_num_objects": 20})):
        for name, kind in (("task", task), ("method", actor.items)):
            generators.append(kind.options(**options).remote(path := tmp_path / f"{name}{at}"))
            wait_until(lambda: made(path) == COUNT, 20)
    assert [len(list(each)) for each in generators] == [COUNT] * 5


@pytest.mark.reaches("actors.unread_items._STORE_SHARE")
def test_a_program_that_learns_of_the_end_in_another_way_finishes(nodes, tmp_path):
    actor = zray.remote(Async).remote()
    generators = [zray.remote(items).remote(tmp_path / "a"), actor.items.remote(tmp_path / "b")]
    wait_until(lambda: made(tmp_path / "a") == made(tmp_path / "b") == COUNT, 30)
    assert [len(list(each)) for each in generators] == [COUNT] * 2
