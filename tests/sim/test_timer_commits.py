"""Checks which commits and rows the timers and the stored references of journaled actors need."""

import pytest

import zray
from tests.sim import programs
from tests.sim.scenario import scenario
from zray.actors.keyed.shard_store import ShardStore
from zray.actors.process.worker_process import WorkerProcess
from zray.actors.recovery.checkpointer import Checkpointer

pytestmark = pytest.mark.sim

COUNT = 40


class Unloadable:
    def __reduce__(self):
        return int, ("no number",)


class Alarm:
    def __init__(self, _key=None):
        self.rings, self.held = [], []

    def set(self, target, values, after_s=5):
        self.held = [target.ring.options(after=after_s).remote(each) for each in values]

    def set_unloadable(self, target):
        self.set(target, [0, Unloadable(), Unloadable(), 2])

    def ring(self, value):
        self.rings.append(value)
        return value

    def read(self):
        return self.rings

    def results(self):
        return zray.get(self.held)


def single(name, recovery="state", cls=Alarm):
    options = {"name": name, "recovery": recovery, "durable": True, "lifetime": "detached"}
    return zray.remote(cls).options(**options).remote()


def key():
    return zray.KeyedActors(Alarm, name="alarms", shards=1, durable=True)[0]


def spy(monkeypatch, cls, name):
    """Return a list that gets the arguments of each call of a method."""
    calls, method = [], getattr(cls, name)
    monkeypatch.setattr(cls, name, lambda *args: (calls.append(args), method(*args))[1])
    return calls


@pytest.mark.parametrize("kind", ["single", "key"])
@scenario
def test_timers_that_are_due_together_share_commits(cluster, monkeypatch, kind):
    with cluster.driver(cluster.start()):
        alarm, target = key() if kind == "key" else single("alarm"), single("target", "replay")
        zray.get(alarm.set.remote(target, range(COUNT)))
        checkpoints = spy(monkeypatch, Checkpointer, "_write")
        cluster.sleep(10)
        assert len(checkpoints) < COUNT / 4
        assert sorted(zray.get(target.read.remote())) == [*range(COUNT)]


@pytest.mark.parametrize("recovery", ["state", "replay"])
@pytest.mark.parametrize("point", ["call: before", "call: after", "sync: after", "send: after"])
@scenario
def test_timers_that_share_a_call_fire_once_in_order_after_a_crash(cluster, recovery, point):
    with cluster.driver(cluster.start()):
        alarm = single("alarm", recovery)
        zray.get(alarm.set.remote(alarm, range(COUNT)))
        cluster.sleep(1)
        cluster.crash_at(point, passes=int(point != "send: after"))
        cluster.sleep(20)
        assert cluster.has_crashed
        assert zray.get([alarm.read.remote(), alarm.results.remote()]) == [[*range(COUNT)]] * 2


@scenario
def test_a_timer_that_does_not_load_stops_no_other(cluster, monkeypatch):
    with cluster.driver(cluster.start()):
        alarm = single("alarm")
        reports = spy(monkeypatch, WorkerProcess, "report_failure")
        zray.get(alarm.set_unloadable.remote(alarm))
        cluster.run_until(lambda: zray.get(alarm.read.remote()) == [0, 2])
        assert len(reports) == 1  # The shared call raises the other error.


@scenario
def test_the_result_of_a_fired_timer_moves_from_the_checkpoints_into_a_row(cluster, monkeypatch):
    head = cluster.start()
    with cluster.driver(head):
        alarm = key()
        zray.get(alarm.set.remote(alarm, [7]))
        cluster.sleep(10)
        checkpoints = spy(monkeypatch, Checkpointer, "_write")
        zray.get(alarm.ring.remote(8))
        assert [encoded.refs for _self, encoded, _started_at in checkpoints] == [()]
        zray.kill(alarm, no_restart=False)
        assert zray.get(alarm.results.remote()) == [7]
        cluster.kill(head)
    with cluster.driver(cluster.restart(head)):
        assert zray.get(key().results.remote()) == [7]


@scenario
def test_a_cancelled_timer_leaves_no_row_after_its_key_has_been_loaded(cluster, monkeypatch):
    with cluster.driver(cluster.start()):
        alarm, writes = key(), spy(monkeypatch, ShardStore, "put")
        zray.get(alarm.set.remote(alarm, [7]))
        zray.kill(alarm, no_restart=False)
        zray.get(alarm.__ray_call__.remote(lambda self: zray.cancel(self.held[0])))
        cluster.sleep(10)
        assert zray.get(alarm.read.remote()) == []
        assert writes[-1][0].anchor.timer_count == 0


def hold(self, alarm, other):
    self.set(alarm, [1], after_s=0)
    self.held += [alarm.ring.options(after=100).remote(2), zray.put(3)]
    self.handles = [alarm, other, other.ring]


@pytest.mark.parametrize("load", ["none", "key", "shard"])
@scenario
def test_a_read_of_a_key_with_references_changes_no_row(cluster, monkeypatch, load):
    with cluster.driver(cluster.start()):
        alarm = key()
        zray.get(alarm.__ray_call__.remote(hold, alarm, single("other")))
        cluster.sleep(5)
        pid = zray.get(alarm.__ray_call__.remote(lambda _self: programs.getpid()))
        if load == "key":
            zray.kill(alarm, no_restart=False)
        elif load == "shard":
            cluster.kill(cluster.worker(pid))
        cluster.sleep(5)
        writes = spy(monkeypatch, ShardStore, "put")
        assert zray.get(alarm.read.remote()) == [1]
        assert not writes
        cluster.sleep(100)
        zray.kill(alarm, no_restart=False)
        zray.get(alarm.__ray_call__.remote(lambda self: self.held.reverse()))
        zray.kill(alarm, no_restart=False)
        assert zray.get(alarm.results.remote(), timeout=10) == [3, 2, 1]


@scenario
def test_an_unchanged_state_gets_the_result_of_its_ended_timer(cluster):
    with cluster.driver(cluster.start()):
        alarm = key()
        zray.get(alarm.set.remote(single("target"), [7]))
        cluster.sleep(10)
        zray.kill(alarm, no_restart=False)
        assert zray.get(alarm.results.remote(), timeout=10) == [7]


class Sender(Alarm):
    def send(self, target):
        self.held = [target.ring.remote(7)]

    def step(self, blocks):
        self.rings.append(blocks)
        if blocks and programs.note_once("blocked"):
            programs.sleep(1000)


@pytest.mark.parametrize("is_answered", [False, True])
@scenario
def test_calls_share_a_snapshot_after_an_outgoing_call(cluster, monkeypatch, is_answered):
    head = cluster.start()
    with cluster.driver(head):
        sender, target = single("sender", cls=Sender), single("target")
        zray.get([target.read.remote(), sender.step.remote(False)])
        if not is_answered:
            target.__ray_call__.remote(lambda _self: programs.await_note("restarted"))
            cluster.sleep(1)
        zray.get(sender.send.remote(target))
        cluster.sleep(1)
        checkpoints = spy(monkeypatch, Checkpointer, "_write")
        steps = [sender.step.remote(each == COUNT) for each in range(COUNT + 1)]
        zray.get(steps[:-1])
        assert len(checkpoints) < COUNT / 4
        cluster.kill(head)
    cluster.notes.append("restarted")
    with cluster.driver(cluster.restart(head)):
        assert zray.get(zray.get_actor("sender").results.remote()) == [7]
        assert zray.get(zray.get_actor("target").read.remote()) == [7]
