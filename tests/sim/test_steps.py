"""Checks when the records of steps reach the disk and the replica."""

import asyncio

import pytest

import zray
from tests.sim import programs
from tests.sim.scenario import scenario

pytestmark = pytest.mark.sim


def ask(name):
    programs.note((name, zray.get_runtime_context().step_id))


def stall(where, here):
    if where == here and programs.note_once("stalled"):
        programs.note(("pid", programs.getpid()))
        programs.sleep(1000)


class Saga:
    def __init__(self, _key=None):
        self.count = 0

    def run(self, where):
        zray.step(lambda: (ask("step"), stall(where, "inside")))
        stall(where, "after")
        self.count += 1

    def read(self):
        return self.count


class AsyncSaga(Saga):
    async def fan_out(self, count):
        async def branch():
            for _ in range(2):
                await zray.step(asyncio.sleep, 0)

        await asyncio.gather(*(branch() for _ in range(count)))


def create(kind, **options):
    if kind == "key":
        return zray.KeyedActors(Saga, name="saga", shards=1, **options)[0]
    return zray.remote(Saga).options(name="saga", recovery=kind, **options).remote()


def noted(cluster, name):
    return [each[1] for each in cluster.notes if each[0] == name]


KINDS = pytest.mark.parametrize("kind", ["replay", "state", "key"])


@KINDS
@pytest.mark.parametrize(("where", "runs"), [("inside", 2), ("after", 1)])
@scenario
def test_a_method_finishes_on_another_node_after_its_deadline(cluster, kind, where, runs):
    head, *_others = cluster.start(0), cluster.start(1), cluster.start(1)
    with cluster.driver(head):
        saga = create(kind, survives="node", num_cpus=1)
        zray.get(saga.read.remote())
        with pytest.raises(zray.errors.DeadlineExceededError):
            zray.get(saga.run.options(timeout=1).remote(where))
        cluster.kill(cluster.worker(*noted(cluster, "pid")).node)
        assert zray.get(saga.read.remote()) == 1
        assert noted(cluster, "step") == noted(cluster, "step")[:1] * runs


@pytest.fixture
def syncs(monkeypatch):
    """Note each sync of a journal."""

    def reached(_self, point, _who):
        if point == "sync: after":
            programs.note(("sync", None))

    monkeypatch.setattr("tests.sim.crash_points.CrashPoints.reached", reached)
    monkeypatch.setattr("tests.sim.crash_points.CrashPoints.__bool__", lambda _self: True)


@KINDS
@pytest.mark.usefixtures("syncs")
@scenario
def test_a_sync_precedes_a_step_and_its_return(cluster, kind):
    with cluster.driver(cluster.start()):
        saga = create(kind, durable=True, lifetime="detached")
        zray.get(saga.read.remote())
        cluster.sleep(1)
        cluster.notes.clear()
        saga.run.remote("after")
        cluster.run_until(lambda: noted(cluster, "pid"))
        assert [each[0] for each in cluster.notes[:3]] == ["sync", "step", "sync"]
        cluster.kill(cluster.worker(*noted(cluster, "pid")))


@pytest.mark.parametrize(("keys", "steps"), [(1, 50), (50, 1)])
@pytest.mark.usefixtures("syncs")
@scenario
def test_concurrent_steps_share_syncs(cluster, keys, steps):
    with cluster.driver(cluster.start()):
        sagas = zray.KeyedActors(AsyncSaga, name="sagas", shards=1, durable=True)
        zray.get(sagas[0].fan_out.remote(1))
        cluster.notes.clear()
        zray.get([sagas[key].fan_out.remote(steps) for key in range(keys)])
        assert 2 <= len(noted(cluster, "sync")) < 25
