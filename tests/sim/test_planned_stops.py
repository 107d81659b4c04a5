"""Moves and stops wait for running calls, and the timers of start hooks outlive them."""

import asyncio

import pytest

import zray
from tests.sim.programs import ON_SLOT, SLOT, await_note, call, getpid, here, near, note, sleep
from tests.sim.scenario import scenario
from zray import errors
from zray.protocol.limits import UPGRADE_DRAIN_S


class Account:
    def __init__(self, key=None):
        self.key = key

    def work(self, step=None, seconds=0.0, other=None):
        note(step)
        sleep(seconds)
        if other is not None:
            zray.get(other.node.remote())
            zray.get(call.remote(lambda: zray.get(other.node.remote())))
        return here()

    def wait_for(self, what):
        note("waits")
        zray.get(call.remote(await_note, what))
        return here()

    def tell(self, other):
        other.work.remote("told")

    def node(self):
        return here()


def account(**options):
    actor = zray.remote(**{"num_cpus": 0, "max_restarts": 1, **ON_SLOT, **options})(
        Account
    ).remote()
    zray.get(actor.node.remote())
    return actor


def keys_of(cls, shards, **options):
    return zray.KeyedActors(
        cls,
        name="k",
        shards=shards,
        interleave=True,
        survives="node",
        num_cpus=0,
        **ON_SLOT,
        **options,
    )


def leave(cluster, node, way):
    if way == "stop":
        with cluster._kernel.outside():
            node.planned_stops.stop_node("stop")
        cluster._expose(node)
        node.wake_soon()
    elif way == "drain":
        cluster.drain(node, 30)
    else:
        cluster.terminate(node)
    cluster.run_until(lambda: node.dead)


@pytest.mark.parametrize("way", ["drain", "terminate", "stop"])
@pytest.mark.parametrize("kind", ["plain", "state", "own state", "key"])
@scenario
def test_a_running_call_finishes_and_the_queued_ones_move(cluster, way, kind):
    head, old = cluster.start(), cluster.start(resources=SLOT)
    with cluster.driver(head):
        journaled = {"recovery": "state", "survives": "node"}
        other = account()
        if kind == "key":
            keys = keys_of(Account, 1)
            actor, other = keys[0], keys[1]
        elif kind == "own state":
            create = call.options(**ON_SLOT).remote(
                lambda: account(lifetime="detached", **journaled)
            )
            actor = zray.get(create)
        else:
            actor = account(**(journaled if kind == "state" else {}))
        zray.get(actor.node.remote())
        new = cluster.start(resources=SLOT)
        refs = [actor.work.remote(0, 4.0, other), *map(actor.work.remote, (1, 2, 3))]
        await_note(0)
        leave(cluster, old, way)
        assert zray.get(refs) == [old.id, new.id, new.id, new.id]
        assert cluster.notes == [0, 1, 2, 3]


@pytest.mark.parametrize(("way", "limit_s"), [("drain", 30), ("terminate", 25), ("stop", 12)])
@scenario
def test_an_endless_call_is_interrupted_within_the_limit(cluster, way, limit_s):
    head, old = cluster.start(), cluster.start(resources=SLOT)
    with cluster.driver(head):
        actor = account()
        new = cluster.start(resources=SLOT)
        endless = actor.work.remote(0, 1000.0)
        await_note(0)
        began = cluster.now
        leave(cluster, old, way)
        assert UPGRADE_DRAIN_S - 1 < cluster.now - began < limit_s
        with pytest.raises(errors.ActorUnavailableError):
            zray.get(endless)
        assert zray.get(actor.node.remote()) == new.id


@pytest.mark.parametrize("way", ["terminate", "stop"])
@scenario
def test_the_call_of_an_actor_that_cannot_move_finishes(cluster, way):
    head, old = cluster.start(), cluster.start(resources=SLOT)
    with cluster.driver(head):
        actor, other = account(max_restarts=0), account(max_restarts=0)
        ref = actor.work.remote(0, 5.0, other)
        await_note(0)
        began = cluster.now
        leave(cluster, old, way)
        assert cluster.now - began < 8
        assert zray.get(ref) == old.id


@scenario
def test_a_node_that_is_fenced_during_its_stop_does_not_restart(cluster):
    head, old = cluster.start(grace_s=1.0), cluster.start(resources=SLOT)
    with cluster.driver(head):
        _endless = account(lifetime="detached").work.remote(0, 1000.0)
        await_note(0)
        cluster.partition(old)
        leave(cluster, old, "stop")
        assert old.loop.stopping.startswith("fenced")
        assert not old.will_restart


@scenario
def test_a_call_survives_if_its_sender_and_its_receiver_both_move(cluster):
    head, old = cluster.start(), cluster.start(resources=SLOT)
    with cluster.driver(head):
        sender, receiver = account(), account()
        cluster.start(resources=SLOT)
        receiver.work.remote(0, 3.0)
        await_note(0)
        zray.get(sender.tell.remote(receiver))
        cluster.drain(old, 30)
        assert cluster.notes == [0, "told"]


@scenario
def test_a_long_drain_lets_the_other_keys_serve_again(cluster):
    head, old = cluster.start(), cluster.start(resources=SLOT)
    with cluster.driver(head):
        keys = keys_of(Account, 1)
        ref = keys[0].wait_for.remote("later")
        await_note("waits")
        cluster.start(resources=SLOT)
        cluster.terminate(old)
        cluster.sleep(2)
        assert zray.get([keys[1].work.remote("later"), ref]) == [old.id, old.id]
        cluster.run_until(lambda: old.dead)


@scenario
def test_an_old_call_does_not_freeze_the_other_keys_in_a_drain(cluster):
    head, old = cluster.start(), cluster.start(resources=SLOT)
    with cluster.driver(head):
        keys = keys_of(Account, 1)
        ref = keys[0].wait_for.remote("later")
        cluster.start(resources=SLOT)
        cluster.sleep(UPGRADE_DRAIN_S + 1)
        cluster.terminate(old)
        cluster.sleep(2)
        assert zray.get([keys[1].work.remote("later"), ref], timeout=2) == [old.id, old.id]
        cluster.run_until(lambda: old.dead)


@scenario
def test_a_moved_shared_actor_finishes_its_call_before_its_owner_node_leaves(cluster):
    head, owner = cluster.start(), cluster.start()
    with cluster.driver(head):
        options = {"isolation": "shared", "lifetime": "detached", "resources": {}}
        there = call.options(**near(owner))
        actor = zray.get(there.remote(lambda: account(max_task_retries=-1, **options)))
        cluster.successor_of(owner)
        task = there.remote(sleep, 9.0)  # The drain outlasts the move.
        refs = [actor.work.remote(step, 3.7) for step in range(4)]
        await_note(0)
        cluster.drain(owner, 30)
        zray.get([task, *refs])
        assert cluster.notes == [0, 1, 2, 3]


@scenario
def test_a_balancing_move_is_postponed_and_then_happens_under_load(cluster):
    head, old = cluster.start(), cluster.start(resources=SLOT)
    with cluster.driver(head):
        keys = keys_of(Account, 2)
        slow = [keys[each].wait_for.remote("go") for each in range(6)]
        cluster.run_until(lambda: len(cluster.notes) == 6)
        new = cluster.start(resources=SLOT)
        for _ in range(40):
            nodes = zray.get([keys[each].node.remote() for each in range(6, 12)], timeout=1)
            assert set(nodes) == {old.id}
            cluster.sleep(0.5)
        note("go")
        assert set(zray.get(slow)) == {old.id}
        refs = [keys[step % 6].work.remote(step, 0.2) for step in range(200)]
        assert set(zray.get(refs)) == {old.id, new.id}
        assert sorted(cluster.notes[7:]) == [*range(200)]


class Flusher:
    """Has a task for each item."""

    def __init__(self, _key=None):
        self.done = []

    async def accept(self, item):
        asyncio.get_running_loop().create_task(self.flush(item))

    async def flush(self, item):
        await asyncio.sleep(60)
        self.done.append(item)

    async def read(self):
        return here(), self.done


@scenario
def test_a_shard_with_a_task_and_no_stop_hook_is_not_balanced_until_the_task_ends(cluster):
    head, old = cluster.start(), cluster.start(resources=SLOT)
    with cluster.driver(head):
        keys = keys_of(Flusher, 2)
        zray.get([keys[each].accept.remote(each) for each in range(6)])
        cluster.start(resources=SLOT)

        def read():
            return zray.get([keys[each].read.remote() for each in range(6)], timeout=5)

        for _ in range(50):
            assert read() == [(old.id, [])] * 6
            cluster.sleep(1)
        while len({node for node, _done in read()}) == 1:
            cluster.sleep(1)
        assert [done for _node, done in read()] == [[each] for each in range(6)]


class Shop:
    def __init__(self, key=None):
        self.key = key

    def order(self, timer, *others):
        note("begins")
        sleep(0.02)
        if others:
            zray.get(others[0].order.remote({}, *others[1:]))
        if timer:
            again = others if "every" in timer else ()
            zray.get_runtime_context().current_actor.order.options(**timer).remote({}, *again)
        note("ends")

    def order_with_receipt(self, timer, other):
        note("begins")
        zray.get(other.confirm.remote(timer, zray.get_runtime_context().current_actor))
        note("ends")

    def confirm(self, timer, buyer):
        self.order(timer)
        buyer.node.remote()

    def loop(self, timer, other):
        self.order(timer, other)
        zray.get_runtime_context().current_actor.loop.remote({}, other)

    def node(self):
        return here()


@pytest.mark.parametrize("timer", [{}, {"after": 0.1}, {"every": 0.5}], ids=str)
@pytest.mark.parametrize(
    "kind",
    ["keys", "chain of keys", "actors", "chain of actors", "key and actor", "receipts", "loops"],
)
@scenario
def test_a_stop_is_short_and_cuts_nothing_if_all_calls_are_short(cluster, kind, timer):
    head, old = cluster.start(), cluster.start(resources=SLOT)
    with cluster.driver(head):
        keys = keys_of(Shop, 2)
        single = zray.remote(num_cpus=0, recovery="state", **ON_SLOT)(Shop)
        actors = [single.remote() for _ in range(4)]
        calls = {
            "keys": lambda n: keys[n % 5].order.remote(timer, keys[5 + n % 3]),
            "chain of keys": lambda n: keys[n % 5].order.remote(timer, keys[5 + n % 3], keys[9]),
            "chain of actors": lambda n: actors[n % 2].order.remote(timer, *actors[2:]),
            "receipts": lambda n: actors[n % 2].order_with_receipt.remote(timer, actors[2]),
            "loops": lambda n: actors[n % 2].loop.remote(timer, actors[2]),
            "actors": lambda n: actors[n % 2].order.remote(timer, actors[2]),
            "key and actor": lambda n: keys[n % 5].order.remote(timer, actors[0]),
        }
        refs = [*map(calls[kind], range(2 if kind == "loops" else 600))]
        zray.get(refs[:30])
        cluster.sleep(0.2)
        began = cluster.now
        leave(cluster, old, "stop")
        assert cluster.now - began < 2.5
        assert cluster.notes.count("begins") == cluster.notes.count("ends")


class Impatient:
    def __init__(self, key=None):
        self.key = key

    def later(self):
        return zray.get_runtime_context().current_actor.node.options(after=0.4).remote()

    def ask_for_timer(self, other):
        ref = zray.get(other.later.remote())
        note("asks")
        return zray.get(ref)

    def node(self):
        return here()


@pytest.mark.parametrize("attempt", range(4))  # Each seed gives the timer another id.
@pytest.mark.parametrize("kind", ["actor", "key"])
@scenario
def test_a_stop_admits_the_timer_that_a_running_call_needs(cluster, kind, attempt):
    head, old = cluster.start(), cluster.start(resources=SLOT)
    with cluster.driver(head):
        cls = zray.remote(num_cpus=0, **ON_SLOT)(Impatient)
        actor, other = cls.remote(), keys_of(Impatient, 1)[0] if kind == "key" else cls.remote()
        ref = actor.ask_for_timer.remote(other)
        await_note("asks")
        began = cluster.now
        leave(cluster, old, "stop")
        assert zray.get(ref) == old.id
        assert cluster.now - began < 2.5


class Ticker:
    __zray_transient__ = ("timer",)

    def __init__(self, key):
        self.key = key

    def __zray_start__(self):
        self.timer = zray.get_runtime_context().current_actor.tick.options(every=1).remote()

    def __ray_shutdown__(self):
        pass

    def tick(self):
        note(self.key)

    def cancel(self):
        zray.cancel(self.timer)

    def pid(self):
        return getpid()


@pytest.mark.parametrize("way", ["drain", "crash", "lost node", "upgrade", "revival"])
@scenario
def test_only_the_keys_with_a_live_timer_from_their_start_hook_start_again(cluster, way):
    head, old = cluster.start(), cluster.start(resources=SLOT)
    with cluster.driver(head):
        keys = keys_of(Ticker, 1, **({"lifetime": "detached"} if way == "revival" else {}))
        pid, *_ = zray.get([keys[k].pid.remote() for k in ("live", "deleted", "killed", "quiet")])
        zray.get(keys["quiet"].cancel.remote())
        keys.delete("deleted")
        zray.kill(keys["killed"])
        cluster.start(resources=SLOT)
        if way == "drain":
            cluster.drain(old)
        elif way == "upgrade":
            zray.upgrade(keys, Ticker)
        elif way == "revival":
            cluster.kill(*(nodes := [*cluster.nodes]))
            for node in nodes:
                cluster.restart(node)
        else:
            cluster.kill(old if way == "lost node" else cluster.worker(pid))
        cluster.sleep(15)
        cluster.notes.clear()
        cluster.sleep(5)
        assert set(cluster.notes) == {"live"}
        assert 4 <= len(cluster.notes) <= 6
