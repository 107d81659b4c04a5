"""Live calls and the due timers of a shard share its time."""

from contextlib import suppress

import pytest

import zray
from tests.sim import programs
from tests.sim.scenario import scenario
from zray import errors
from zray.actors.keyed import tick_window

pytestmark = pytest.mark.sim

COUNT, SLOW_S = 300, 0.02


class User:
    def __init__(self, key):
        self.key = key

    def remind_at(self, moment):
        me = zray.get_runtime_context().current_actor
        me.work.options(after=moment - programs.now()).remote("timer")

    def work(self, cause, seconds=SLOW_S):
        programs.sleep(seconds)
        programs.note(cause)

    def wait(self, gate):
        zray.get(gate[0])


class AsyncUser(User):
    async def unused(self):
        pass


def set_reminders(cluster, cls):
    users, moment = zray.KeyedActors(cls, name="users", shards=1), cluster.now + 5
    zray.get([users[key].remind_at.remote(moment) for key in range(COUNT)])
    cluster.run_until(lambda: "timer" in cluster.notes)
    return users


@pytest.mark.parametrize("cls", [User, AsyncUser])
@pytest.mark.parametrize("window", [16, 4096])
@scenario
def test_a_live_call_passes_between_due_timers(cluster, monkeypatch, cls, window):
    monkeypatch.setattr(tick_window, "_TICKS_MAX", window)
    cluster.world.slow = 0.0
    with cluster.driver(cluster.start()):
        users = set_reminders(cluster, cls)
        for key in ("other", COUNT - 1):
            before = len(cluster.notes)
            zray.get(users[key].work.remote("live", 0))
            assert len(cluster.notes) - before < 12
        cluster.run_until(lambda: cluster.notes.count("timer") == COUNT)


@scenario
def test_keys_with_many_timers_finish_ticks_and_answer_live_calls_meanwhile(cluster):
    cluster.world.slow = 0.0
    with cluster.driver(node := cluster.start()):
        users, moment = zray.KeyedActors(User, name="users", shards=1), cluster.now + 5
        zray.get([users[key].remind_at.remote(moment) for key in [*range(30)] * 20])
        cluster.run_until(lambda: "timer" in cluster.notes)
        assert cluster.ask(node, "shards")["rows"][0]["timers"] > 300
        for key in range(3):
            before = len(cluster.notes)
            zray.get(users[key].work.remote("live", 0))
            assert len(cluster.notes) - before < 30


@scenario
def test_cheap_calls_of_other_keys_do_not_keep_a_hot_key_from_shedding(cluster):
    cluster.world.slow = 0.0
    with cluster.driver(cluster.start()):
        users, hot = zray.KeyedActors(User, name="users", shards=1), []
        for key in range(300):
            hot.append(users["hot"].work.options(timeout=0.5).remote("hot", 0.05))
            cheap = users[key].work.options(timeout=0.5).remote("cheap", 0)
            zray.wait([cheap], timeout=0)
            cluster.sleep(0.025)
        timely = 0
        for ref in hot:
            with suppress(errors.DeadlineExceededError):
                timely += zray.get(ref) is None
        assert timely > 120


@pytest.mark.parametrize("cls", [User, AsyncUser])
@scenario
def test_timers_and_a_backlog_of_quicker_calls_get_equal_time(cluster, cls):
    cluster.world.slow = 0.0
    with cluster.driver(cluster.start()):
        users = set_reminders(cluster, cls)
        zray.get([users[-key].work.remote("live", SLOW_S / 10) for key in range(1, 501)])
        notes = cluster.notes[cluster.notes.index("live") :]
        assert 35 < notes.count("timer") < 70
        cluster.run_until(lambda: cluster.notes.count("timer") == COUNT)


@scenario
def test_a_cancellation_that_overtakes_its_call_does_not_wait_for_a_turn(cluster):
    with cluster.driver(cluster.start()):
        user = zray.KeyedActors(User, name="users", shards=1)["busy"]
        zray.get(user.work.remote("first"))
        waiting = user.wait.remote([programs.call.remote(programs.await_note, "open")])
        for _ in range(50):  # The call and its cancellation take different paths.
            zray.wait([call := user.work.remote("cancelled")], timeout=0)
            zray.cancel(call)
            with pytest.raises(errors.TaskCancelledError):
                zray.get(call, timeout=5)
        programs.note("open")
        zray.get([waiting, user.work.remote("last")])
        assert cluster.notes == ["first", "open", "last"]
