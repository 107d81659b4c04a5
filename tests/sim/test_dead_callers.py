"""An actor forgets the callers that are gone for good, and no others."""

import pytest

import zray
from tests.sim.programs import (
    ON_SLOT,
    SLOT,
    await_note,
    call,
    getpid,
    near,
    note,
    note_once,
)
from tests.sim.scenario import scenario
from zray.brokers.handlers import liveness
from zray.client import global_state
from zray.errors import ClusterError, SecurityError
from zray.protocol.peer_messages import FindHeld, Held
from zray.store import started_calls

pytestmark = [pytest.mark.sim, pytest.mark.slow]

FORGOTTEN_S = 6.0
KINDS = {
    "plain": {},
    "shared": {"isolation": "shared"},
    "replay": {"recovery": "replay"},
    "shared state": {"recovery": "state", "isolation": "shared"},
    "durable": {"recovery": "state", "durable": True},
    "key": {},
}


def kept():
    """Return the other processes and the parents for which this worker keeps something."""
    runtime = global_state.runtime()
    worker = runtime.hooks.worker
    ids = {client for client, _number in worker.classes}
    ids.update(worker.context.outbound.reply_cache.running)
    for instance in worker.actors.instances.values():
        ids.update(instance.slots, instance.mailbox.last_numbers)
        if instance.recovery is not None:
            parts = instance.recovery.parts
            ids.update(parts.deduplicator.table.parents, parts.replies.recovered)
            ids.update(parts.attempts.earlier)
        if shard := worker.actors.shard:
            active = [key.mailbox for key in shard.activations.keys.values()]
            ids.update(*(each.last_numbers for each in (*active, *shard.queue.spare_mailboxes)))
    return ids - {runtime.connection.process}


def process():
    return global_state.runtime().connection.process


class Counter:
    def __init__(self, _key=None):
        self.count = 0

    def add(self):
        self.count += 1
        return self.count

    def add_to(self, other):
        count = zray.get(other.add.remote())
        if note_once(("added", count)):
            await_note("never")
        return count

    def fail_after(self, other):
        zray.get(other.add.remote())
        raise KeyError

    def block(self):
        note("blocked")
        await_note("go on")

    def put(self):
        self.ref = zray.put(bytes(1 << 20))

    def size(self):
        return len(zray.get(self.ref))

    def kept(self):
        return kept()

    def pid(self):
        return getpid()


def create(kind, name="counter", **options):
    options |= {"namespace": "test"}
    if kind == "key":
        options |= {"shards": 1, "num_cpus": 0, "lifetime": "detached"}
        return zray.KeyedActors(Counter, name=name, **options)["key"]
    options = {"name": name, "lifetime": "detached", **KINDS[kind], **options}
    return zray.remote(num_cpus=0)(Counter).options(**options).remote()


def run(cluster, node, program, kind="plain"):
    """Start a driver that passes the counter to a program."""

    def main():
        return program(create(kind) if kind == "key" else zray.get_actor("counter", "test"))

    return cluster.run(node, main)


def add(counter):
    return zray.get(counter.add.remote())


def add_and_hang(counter):
    """Call once. The first attempt then waits to be killed."""
    count = add(counter)
    if note_once("first attempt"):
        note(("worker", getpid()))
        await_note("never")
    return count


def first_worker(cluster):
    _name, pid = cluster.run_until(lambda: next((n for n in cluster.notes if n[0] == "worker"), 0))
    return cluster.worker(pid)


def assert_forgotten(cluster, counter):
    cluster.sleep(FORGOTTEN_S)
    assert zray.get(counter.kept.remote()) == {process()}


@pytest.mark.parametrize("kind", KINDS)
@scenario
def test_an_actor_forgets_workers_drivers_and_lost_nodes(cluster, kind):
    head, other, lost = cluster.start(1, SLOT), cluster.start(), cluster.start()
    with cluster.driver(head):
        counter = create(kind, **ON_SLOT)
        for node in (head, other):
            zray.get(call.options(max_calls=1, **near(node)).remote(add, counter))
            cluster.result(run(cluster, node, add, kind))
        zray.get(call.options(**near(lost)).remote(add, counter))
        cluster.sleep(0.5)  # Its worker reports the end of the task.
        cluster.kill(lost)
        assert_forgotten(cluster, counter)
        assert add(counter) == 6


@pytest.mark.parametrize("kind", ["replay", "key"])
@scenario
def test_a_retry_is_recognized_long_after_its_first_worker_was_forgotten(cluster, kind):
    head, node = cluster.start(), cluster.start(1, SLOT)
    with cluster.driver(head):
        counter = create(kind, **near(head))
        result = call.options(**ON_SLOT).remote(add_and_hang, counter)
        first_worker(cluster)
        cluster.kill(node)
        cluster.sleep(FORGOTTEN_S)
        assert len(zray.get(counter.kept.remote()) - {process()}) == 1, "only the parent"
        cluster.kill(cluster.worker(zray.get(counter.pid.remote())))
        cluster.sleep(FORGOTTEN_S)
        cluster.start(1, SLOT)
        assert (zray.get(result), add(counter)) == (1, 2)


@pytest.mark.parametrize("kind", ["replay", "shared state", "durable", "key"])
@scenario
def test_the_entries_of_a_killed_task_go_with_its_job(cluster, kind):
    head = cluster.start(2)
    with cluster.driver(head):
        counter = create(kind)
        job = run(cluster, head, lambda own: zray.get(call.remote(add_and_hang, own)), kind)
        first_worker(cluster)
        cluster.kill(job)
        assert_forgotten(cluster, counter)
        cluster.kill(cluster.worker(zray.get(counter.pid.remote())))
        assert add(counter) == 2
        assert_forgotten(cluster, counter)


@scenario
def test_the_entries_of_an_actor_outlast_its_owner_node_and_go_with_it(cluster):
    head, owner, node = cluster.start(), cluster.start(), cluster.start(1, SLOT)
    with cluster.driver(head):
        counter = create("replay", **near(head))
        options = {"name": None, "survives": "node", **ON_SLOT}
        sender = zray.get(call.options(**near(owner)).remote(lambda: create("replay", **options)))
        result = sender.add_to.remote(counter)
        await_note(("added", 1))
        cluster.kill(owner)
        cluster.sleep(FORGOTTEN_S)
        cluster.kill(node)
        cluster.sleep(FORGOTTEN_S)
        cluster.start(1, SLOT)
        assert zray.get(result) == 1
        sender.add_to.remote(counter)
        await_note(("added", 2))
        zray.kill(sender)
        assert_forgotten(cluster, counter)


@scenario
def test_the_entries_of_a_durable_actor_wait_for_its_next_run(cluster):
    head = cluster.start()
    with cluster.driver(head):
        counter, sender = create("replay"), create("durable", "sender")
        sender.add_to.remote(counter)
        await_note(("added", 1))
        zray.kill(sender)
        cluster.sleep(FORGOTTEN_S)
        zray.get(create("durable", "sender").pid.remote())
        assert add(counter) == 2


@scenario
def test_the_attempts_of_a_failed_call_go_with_its_caller(cluster):
    def fail(counter):
        sender = zray.get_actor("sender", "test")
        with pytest.raises(KeyError):
            zray.get(sender.fail_after.remote(counter))

    head = cluster.start()
    with cluster.driver(head):
        policy = zray.RestartPolicy(on=[KeyError])
        create("replay")
        sender = create("shared state", "sender", restart_policy=policy)
        cluster.result(run(cluster, head, fail))
        assert_forgotten(cluster, sender)


@pytest.mark.parametrize("kind", ["durable", "key"])
@scenario
def test_an_actor_forgets_the_callers_that_died_while_it_was_down(cluster, kind):
    def visit(counter):
        add(counter)
        note("called")
        await_note("exit")

    head, node = cluster.start(), cluster.start(1, SLOT)
    with cluster.driver(head):
        counter = create(kind, survives="node", **ON_SLOT)
        visitor = run(cluster, head, visit, kind)
        await_note("called")
        cluster.kill(node)
        note("exit")
        cluster.result(visitor)
        cluster.start(1, SLOT)
        assert add(counter) == 2
        assert_forgotten(cluster, counter)


@scenario
def test_a_partitioned_caller_is_not_forgotten(cluster):
    head, node, far = cluster.start(), cluster.start(1, SLOT), cluster.start()

    def visit(counter):
        first = counter.add.remote()
        note("sent")
        return zray.get(first)

    with cluster.driver(head):
        counter = create("plain", **ON_SLOT)
        zray.get(counter.pid.remote())
        cluster.partition(node, far, one_way=True)
        visitor = run(cluster, far, visit)
        await_note("sent")
        cluster.sleep(1.0)
        cluster.partition(node, far)
        cluster.sleep(3 * FORGOTTEN_S)
        assert len(zray.get(counter.kept.remote())) == 2
        cluster.heal()
        assert (cluster.result(visitor), add(counter)) == (1, 2)


@scenario
def test_the_kept_calls_of_an_exited_caller_run_once(cluster):
    head, node = cluster.start(), cluster.start(1, SLOT)

    def visit(counter):
        counter.add.remote()
        counter.block.remote()
        counter.add.remote()
        await_note("blocked")

    with cluster.driver(head):
        counter = create("replay", **ON_SLOT)
        pid = zray.get(counter.pid.remote())
        cluster.result(run(cluster, node, visit))
        cluster.sleep(FORGOTTEN_S)
        cluster.kill(cluster.worker(pid))
        cluster.sleep(FORGOTTEN_S)
        note("go on")
        assert_forgotten(cluster, counter)
        assert add(counter) == 3


@scenario
def test_dead_callers_leave_room_in_the_record_of_started_calls(cluster, monkeypatch):
    monkeypatch.setattr(started_calls, "_ENTRIES_MAX", 4)
    head = cluster.start()
    with cluster.driver(head):
        counter = create("plain", max_restarts=1)
        pid = zray.get(counter.pid.remote())
        for _ in range(5):
            cluster.result(run(cluster, head, add))
        cluster.sleep(FORGOTTEN_S)
        counter.block.remote()
        queued = counter.add.remote()
        await_note("blocked")
        cluster.kill(cluster.worker(pid))
        assert zray.get(queued) == 1


@pytest.mark.long
@scenario
def test_an_actor_that_has_forgotten_all_callers_keeps_its_objects_through_a_crash(cluster):
    def visit(counter):
        return zray.get([counter.put.remote(), counter.pid.remote()])[1]

    head, _node = cluster.start(), cluster.start(1, SLOT)
    with cluster.driver(head):
        counter = create("shared state", **ON_SLOT)
        neighbour = create("shared state", "neighbour", **ON_SLOT)
        pid = cluster.result(run(cluster, head, visit))
        cluster.sleep(FORGOTTEN_S)
        add(neighbour)
        zray.kill(neighbour)
        cluster.kill(cluster.worker(pid))
        assert zray.get(counter.size.remote()) == 1 << 20


@scenario
def test_a_worker_forgets_the_task_classes_of_dead_submitters(cluster):
    def submit():
        return zray.get(call.options(**ON_SLOT).remote(getpid))

    head, node = cluster.start(), cluster.start(1, SLOT)
    with cluster.driver(head):
        pid = zray.get(call.options(max_calls=1, **near(head)).remote(submit))
        cluster.sleep(FORGOTTEN_S)
        found = zray.get(call.options(**ON_SLOT).remote(lambda: (getpid(), kept())))
        assert found == (pid, {process()})
        assert node.scheduler.workers


@scenario
def test_a_node_forgets_the_subscriptions_of_dead_drivers_and_nodes(cluster):
    head, node = cluster.start(1, SLOT), cluster.start()
    with cluster.driver(head):
        create("plain", **ON_SLOT)
        for each in (head, node):
            cluster.result(run(cluster, each, add))
        cluster.kill(node)
        cluster.sleep(FORGOTTEN_S)
        (actor,) = head.actor_manager.actors.values()
        subscribers = head.processes.by_id[actor.worker].death_subscribers
        assert actor.watchers | subscribers <= {process(), head.node_id}


@scenario
def test_a_request_whose_handler_fails_on_another_node_gets_an_error(cluster, monkeypatch):
    async def fail(_cluster, _peer, _request):
        raise SecurityError("not today")

    async def ask():
        try:
            await members.request(node.node_id, FindHeld(ids=[]), Held)
        except ClusterError as error:
            note(str(error))

    monkeypatch.setattr(liveness, "on_peer_request", fail)
    head, node = cluster.start(), cluster.start()
    members = head.cluster.members
    monkeypatch.setattr(node.cluster.members, "refuse", lambda _peer, _error: None)
    cluster.run_until(lambda: node.node_id in members)
    head.loop.call_at(head.loop.now, lambda: head.loop.spawn(ask()))
    assert "not today" in cluster.run_until(lambda: cluster.notes)[0]
