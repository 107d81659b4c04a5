"""Crosses each way of coming back with all that must survive it, by the table of the manual."""

from functools import partial

import pytest

import zray
from tests.house.sources import ROOT
from tests.sim.programs import ON_SLOT, SLOT, Log, call, getpid, here, near
from tests.sim.scenario import scenario
from zray import errors

pytestmark = [pytest.mark.sim, pytest.mark.slow]

DETACHED = {"name": "s", "lifetime": "detached", "num_cpus": 0, **ON_SLOT}
REVIVABLE = {"recovery": "state", **DETACHED}


def table():
    page = (ROOT / "docs/guarantees/actors.md").read_text(encoding="utf-8")
    lines = page[page.index("| way of coming back |") :].partition("\n\n")[0].splitlines()
    (_, *columns), _rule, *rows = (line[2:-2].split(" | ") for line in lines)
    return {way: dict(zip(columns, cells, strict=True)) for way, *cells in rows}


class Subject:
    def __init__(self, _key=None):
        self.rows = []

    def begin(self):
        self.me = zray.get_runtime_context().current_actor
        self.me.add.options(every=2.0).remote("own timer")
        zray.topic("own").subscribe(self.me.on_news)

    def add(self, row):
        self.rows.append(row)

    def on_news(self, key, _value):
        self.rows.append(key)

    def read(self):
        return self.rows

    def facts(self):
        actor_id = zray.get_runtime_context().get_actor_id()
        return actor_id, zray.fencing_token(), getpid(), here(), self.me


class Next(Subject):
    pass


@zray.remote(num_cpus=0, recovery="state")
class Sender:
    def keep(self, other):
        self.other = other
        self.timer = other.add.options(every=2.0).remote("stored timer")

    def send(self, row):
        self.last = self.other.add.remote(row)
        zray.topic("news").publish(str(row), None)

    def refs(self):
        return self.timer, self.last


def create(kind, options):
    if kind == "key":
        return zray.KeyedActors(Subject, shards=1, **options)
    if kind == "group":
        return zray.ActorGroup(Subject, 1, recovery="state", **options)
    return zray.remote(Subject).options(recovery=kind, **options).remote()


def one_of(whole):
    return whole if isinstance(whole, zray.actor.ActorHandle) else whole[0]


def options_for(way, kind, directory):
    if way == "resume":
        return {"durable": str(directory)}
    if "durable" in way:
        return {"durable": True}
    # Only such a member is detached itself, and so outlives its nodes.
    return {"survives": "node"} if "its node" in way or kind == "group" else {}


@pytest.mark.parametrize("kind", ["state", "replay", "group", "key"])
@pytest.mark.parametrize("way", table())
@partial(scenario, long_seeds=3)
def test_what_survives(cluster, way, kind, tmp_path):
    options = DETACHED | options_for(way, kind, tmp_path / str(cluster.world.seed))
    head, owner, runner = cluster.start(), cluster.start(), cluster.start(1, SLOT)
    with cluster.driver(head):
        whole = zray.get(call.options(**near(owner)).remote(create, kind, options))
        old, sender = one_of(whole), Sender.options(**near(head)).remote()
        zray.get(old.begin.remote())
        if "its node" in way:
            cluster.start(1, SLOT)
        zray.topic("news").subscribe(old.on_news)
        zray.get([sender.keep.remote(old), sender.send.remote(0)])
        first_id, first_token, pid, _node, _me = zray.get(old.facts.remote())
        watch, timer = zray.watch(old), old.add.options(every=2.0).remote("driver timer")
        cluster.sleep(1.0)

        lost = []
        if way == "restart":
            cluster.kill(cluster.worker(pid))
        elif way == "upgrade":
            zray.upgrade(whole, Next)
        elif way.startswith("drain"):
            cluster.drain(runner)
        elif way == "resume":
            zray.kill(whole)
        elif way.startswith("revival"):
            cluster.kill(*(lost := [runner, owner] if "survives" in options else [runner]))
        else:
            cluster.kill(owner if "owner" in way else runner)
        sender.send.remote(1)
        cluster.sleep(5.0)
        zray.get(sender.send.remote(2))
        for node in lost:
            cluster.restart(node)
        if way == "resume":
            create(kind, options)
        cluster.sleep(8.0)

        count = len(zray.get(old.read.remote()))
        sender.send.remote(3)
        for name in ("own", "news"):
            zray.topic(name).publish(name, None)
        cluster.sleep(5.0)
        rows = zray.get(old.read.remote())
        actor_id, token, _pid, _node, me = zray.get(old.facts.remote())
        passed = zray.get(call.remote(lambda handle: zray.get(handle.facts.remote())[-1], old))
        handles = {old, me, passed, one_of(whole), one_of(zray.get_actor("s"))}
        calls = [each for each in rows if type(each) is int]
        messages = [int(each) for each in rows if type(each) is str and each.isdigit()]
        later = rows[count:]
        assert table()[way] == {
            "id": "same" if actor_id == first_id else "new",
            "handles": len(handles) == 1 and "work",
            "timers": {"own timer", "stored timer", "driver timer"} <= {*later} and "go on",
            "subscriptions": later.count("own") == later.count("news") == 1 and "stay",
            "calls of journaled callers": calls == messages == [0, 1, 2, 3] and "once, in order",
            "fencing token": "same" if token == first_token else token > first_token and "grows",
            "watch": not zray.get(watch).is_final and "fires, not final"
            if watch.done()
            else "waits",
        }, rows
        zray.cancel(timer)


@pytest.mark.parametrize("extra", [{}, {"durable": True}], ids=str)
@pytest.mark.parametrize("is_away", [False, True])
@scenario
def test_the_end_of_an_address_ends_calls_timers_and_subscriptions(cluster, extra, is_away, caplog):
    head, runner = cluster.start(), cluster.start(1, SLOT)
    with cluster.driver(head):
        old, sender = create("state", DETACHED | extra), Sender.options(**near(head)).remote()
        zray.topic("news").subscribe(old.on_news)
        zray.get([old.begin.remote(), sender.keep.remote(old)])
        timer, watch = old.add.options(every=50.0).remote("timer"), zray.watch(old)
        if is_away:
            cluster.kill(runner)
            zray.get(watch)
            sender.send.remote(1)
            cluster.run_until(lambda: "calls wait for" in caplog.text)
        zray.kill(old, delete_state=bool(extra))
        assert zray.get(watch).is_final != is_away
        assert zray.get(zray.watch(old)).is_final
        if not is_away:
            sender.send.remote(1)
        for ref in (timer, *zray.get(sender.refs.remote())):
            with pytest.raises(errors.ActorError):
                zray.get(ref, timeout=10)
        cluster.run_until(lambda: zray.topic("news").subscriber_count() == 0)


@scenario
def test_an_actor_without_restarts_is_away_after_the_loss_of_its_node(cluster):
    head, runner = cluster.start(), cluster.start(1, SLOT)
    with cluster.driver(head):
        log = Log.options(max_restarts=1, **REVIVABLE).remote()
        cluster.kill(cluster.worker(zray.get(log.pid.remote())))
        zray.get(log.add.remote())
        cluster.kill(runner)
        assert not zray.get(zray.watch(log)).is_final
        cluster.restart(runner)
        assert zray.get(log.add.remote()) == 1
        zray.kill(log)
        assert zray.get(zray.watch(log)).is_final


@pytest.mark.parametrize("kind", ["state", "group", "key"])
@pytest.mark.parametrize("deletes", [False, True])
@scenario
def test_the_kill_of_a_durable_actor_is_final_if_it_deletes_the_state(cluster, kind, deletes):
    def watched(whole):
        return zray.watch(whole[0] if kind == "key" else whole)

    head, runner = cluster.start(), cluster.start(1, SLOT)
    with cluster.driver(head):
        there = call.options(**near(runner))
        whole = zray.get(there.remote(create, kind, DETACHED | {"durable": True}))
        zray.get(one_of(whole).read.remote())
        ends = [watched(whole), there.remote(lambda whole: zray.get(watched(whole)), whole)]
        cluster.sleep(2.0)
        zray.kill(whole, delete_state=deletes)
        assert [each.is_final for each in zray.get(ends)] == [deletes] * 2


@scenario
def test_a_handle_does_not_reach_another_journal_under_its_name(cluster):
    head, runner = cluster.start(), cluster.start(1, SLOT)
    with cluster.driver(head):
        old = Log.options(**REVIVABLE).remote()
        zray.get(old.add.remote("old"))
        cluster.kill(runner)
        zray.get(zray.watch(old))
        runner = cluster.restart(runner)

        def replace():
            zray.kill(zray.get_actor("s"))
            zray.get(Log.options(**REVIVABLE).remote().add.remote("new"))

        cluster.result(cluster.run(head, replace))
        cluster.kill(runner)
        cluster.restart(runner)
        cluster.sleep(8.0)
        with pytest.raises(errors.ActorError):
            zray.get(old.add.remote("stray"))
        assert zray.get_actor("s") != old
        assert zray.get(zray.get_actor("s").all.remote()) == ["new"]


@pytest.mark.parametrize("use", ["call", "watch", "kill"])
@pytest.mark.parametrize("is_passed", [False, True])
@scenario
def test_a_handle_that_was_idle_through_two_revivals_works_at_once(cluster, use, is_passed):
    def act(log):
        if use == "call":
            assert zray.get([log.add.remote() for _ in range(3)]) == [1, 2, 3]
        elif use == "watch":
            assert not zray.wait([zray.watch(log)], timeout=2)[0]
        else:
            zray.kill(log)
            with pytest.raises(errors.ActorNotFoundError):
                zray.get_actor("s")

    head, runner = cluster.start(), cluster.start(1, SLOT)
    with cluster.driver(head):
        log = Log.options(**REVIVABLE).remote()
        zray.get(log.add.remote())
        for _ in range(2):
            cluster.kill(runner)
            runner = cluster.restart(runner)
            cluster.sleep(8.0)
        zray.get(call.remote(act, log)) if is_passed else act(log)


@scenario
def test_an_actor_that_nothing_revives_ends_finally_with_its_node(cluster):
    head, runner = cluster.start(), cluster.start(1, SLOT)
    with cluster.driver(head):
        log = Log.options(name="s", recovery="state", **ON_SLOT).remote()
        zray.get(log.add.remote())
        ends = [zray.watch(log)]
        for find in (lambda _log: zray.get_actor("s"), lambda log: log):
            wait = lambda find, log: zray.get(zray.watch(find(log)))  # noqa: E731
            ends.append(call.options(**near(head)).remote(wait, find, log))
        cluster.sleep(2.0)
        cluster.kill(runner)
        assert [(each.reason, each.is_final) for each in zray.get(ends)] == [
            ("node lost", True)
        ] * 3


@scenario
def test_the_first_handle_of_a_durable_group_manages_the_resumed_one(cluster, tmp_path):
    options = DETACHED | {"durable": str(tmp_path / str(cluster.world.seed))}
    with cluster.driver(cluster.start(1, SLOT)):
        zray.kill(old := create("group", options))
        ended = zray.watch(new := create("group", options))
        old.resize(2)
        assert len(new) == 2
        zray.kill(old, delete_state=True)
        assert zray.get(ended).is_final
