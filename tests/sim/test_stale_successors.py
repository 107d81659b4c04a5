"""A successor that has missed its owner node's last messages loses no answered call."""

import pytest

import zray
from tests.sim.programs import ON_SLOT, SLOT, Log, await_note, create_on, near, note
from tests.sim.scenario import scenario

pytestmark = [pytest.mark.sim, pytest.mark.slow]

Detached = Log.options(lifetime="detached", recovery="state", max_restarts=-1, **ON_SLOT)


def start(cluster, resources):
    """Return the head, an owner node, and its successor, which is not the head."""
    head, owner_node = cluster.start(lease_s=6), cluster.start(1, resources)
    cluster.successor_of(owner_node)
    successor = cluster.start()
    replace_successor(cluster, owner_node)
    assert cluster.successor_of(owner_node) is successor
    return head, owner_node, successor


def replace_successor(cluster, owner_node):
    """Do as a full disk of the successor does. Its link stays."""
    old, replication = cluster.successor_of(owner_node), owner_node.cluster.lineage.replication
    replication.full = {old.node_id}
    replication._replace(old.node_id, cluster.now)
    cluster.run_until(lambda: cluster.successor_of(owner_node) is not old)


def create(cluster, owner_node, **options):
    with cluster.driver(owner_node):
        Detached.options(name="log", **options).remote()
        cluster.sleep(1)


def answered(log, row):
    return [row] if zray.wait([log.add.remote(row)], timeout=1.5)[0] else []


def assert_kept(cluster, head, rows, *dead_nodes):
    cluster.sleep(20)
    cluster.heal()
    cluster.start(1, SLOT)
    cluster.sleep(3)
    for each in dead_nodes:
        cluster.restart(each)
    cluster.sleep(10)
    with cluster.driver(head):
        assert zray.get(zray.get_actor("log").all.remote())[: len(rows)] == rows


@pytest.mark.parametrize("origin", ["owner node", "other node"])
@scenario
def test_the_successor_misses_a_move(cluster, origin):
    head, owner_node, successor = start(cluster, SLOT if origin == "owner node" else {})
    first = owner_node if origin == "owner node" else cluster.start(1, SLOT)
    create(cluster, owner_node, survives="node", **near(first))
    target = cluster.start(1, SLOT)
    with cluster.driver(head):
        log = zray.get_actor("log")
        rows = answered(log, "before")
        cluster.partition(owner_node, successor, one_way=True)
        assert owner_node.actor_manager.move(*owner_node.actor_manager.actors, target.node_id)
        cluster.run_until(lambda: target.journals)
        rows += answered(log, "after")
        cluster.kill(owner_node)
    assert_kept(cluster, head, rows, owner_node)


@pytest.mark.parametrize("options", [{"survives": "node"}, {}], ids=["two copies", "one copy"])
@scenario
def test_the_successor_misses_the_first_placement(cluster, options):
    head, owner_node, successor = start(cluster, {})
    create(cluster, owner_node, **options)
    cluster.partition(owner_node, successor, one_way=True)
    first = cluster.start(1, SLOT)
    with cluster.driver(head):
        rows = answered(zray.get_actor("log"), "first")
        cluster.kill(owner_node, first)
    assert_kept(cluster, head, rows, owner_node, first)


@scenario
def test_the_successor_misses_the_last_restart(cluster):
    """An actor without restarts left has no replica."""
    head, owner_node, successor = start(cluster, SLOT)
    create(cluster, owner_node, survives="node", max_restarts=1)
    with cluster.driver(head):
        log = zray.get_actor("log")
        rows, worker = answered(log, "before"), cluster.worker(zray.get(log.pid.remote()))
        cluster.partition(owner_node, successor, one_way=True)
        cluster.kill(worker)
        rows += answered(log, "after")
        cluster.kill(owner_node)
    assert_kept(cluster, head, rows, owner_node)


@scenario
def test_a_former_successor_returns(cluster):
    head, owner_node, successor = start(cluster, SLOT)
    create(cluster, owner_node, survives="node")
    replace_successor(cluster, owner_node)
    with cluster.driver(head):
        rows = answered(zray.get_actor("log"), "meanwhile")
        cluster.partition(owner_node, successor, one_way=True)
        replace_successor(cluster, owner_node)
        cluster.kill(owner_node)
    assert_kept(cluster, head, rows, owner_node)


@scenario
def test_the_successor_misses_the_deletion_of_a_state(cluster):
    head, owner_node, successor = start(cluster, SLOT)
    create(cluster, owner_node, survives="node", durable=True)
    with cluster.driver(head):
        log = zray.get_actor("log")
        assert answered(log, "deleted")
        cluster.partition(owner_node, successor, one_way=True)
        zray.kill(log, delete_state=True)
        cluster.kill(owner_node)
    cluster.sleep(20)
    assert not successor.actor_manager.actors
    create(cluster, cluster.start(1, SLOT), survives="node", durable=True)
    with cluster.driver(head):
        assert zray.get(zray.get_actor("log").all.remote()) == []


@pytest.mark.parametrize("options", [{"survives": "node"}, {}], ids=["two copies", "one copy"])
@scenario
def test_a_held_reply_is_released_after_the_death_of_the_successor(cluster, options):
    head, owner_node, successor = start(cluster, {})
    create(cluster, owner_node, **options)
    cluster.partition(owner_node, successor, one_way=True)
    cluster.start(1, SLOT)
    with cluster.driver(head):
        held = zray.get_actor("log").add.remote()
        assert not zray.wait([held], timeout=1.5)[0]
        cluster.kill(successor)
        assert zray.get(held) == 0


LASTING = pytest.mark.parametrize(
    "options",
    [{"lifetime": "detached"}, {"survives": "node", "recovery": "state"}],
    ids=["detached", "survives"],
)


@LASTING
@pytest.mark.parametrize("has_worker", [True, False], ids=["running", "restarting"])
@scenario
def test_an_unnamed_actor_stays_dead_once_its_kill_has_returned(cluster, options, has_worker):
    head, owner_node, _successor = start(cluster, {})
    executing_node = cluster.start(1, SLOT)
    with cluster.driver(head):
        log = create_on(owner_node, max_restarts=-1, **ON_SLOT, **options)
        if not has_worker:
            cluster.kill(executing_node)
        cluster.sleep(1 if has_worker else 10)
        cluster.partition(owner_node, cluster.successor_of(owner_node), one_way=True)
        cluster.world.after(1.5, "kill", lambda: owner_node.crash("FAULT"))
        zray.kill(log)
        cluster.sleep(20)
        assert not [each.name for each in cluster.nodes if each.actor_manager.actors]


@LASTING
@scenario
def test_a_kill_returns_after_the_death_of_the_successor(cluster, options):
    head, owner_node, successor = start(cluster, SLOT)
    with cluster.driver(head):
        log = create_on(owner_node, max_restarts=-1, **ON_SLOT, **options)
        cluster.partition(owner_node, successor, one_way=True)
        cluster.world.after(1.5, "kill", lambda: successor.crash("FAULT"))
        zray.kill(log)
        assert not owner_node.actor_manager.actors


@scenario
def test_a_kill_during_an_outage_of_the_head_returns_after_its_restart(cluster):
    head, owner_node = cluster.start(lease_s=6), cluster.start(1, SLOT)

    def kill_later():
        log = Detached.remote()
        zray.get(log.add.remote())
        note("created")
        await_note("outage")
        zray.kill(log)

    assert cluster.successor_of(owner_node) is head
    driver = cluster.run(owner_node, kill_later)
    cluster.run_until(lambda: "created" in cluster.notes)
    cluster.kill(head)
    cluster.notes.append("outage")
    cluster.run_until(lambda: not owner_node.actor_manager.actors)
    cluster.restart(head)
    cluster.result(driver)
