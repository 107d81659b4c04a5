"""An actor without a journal keeps its state through an upgrade on a node that does not own it."""

import pytest

import zray
from tests.sim.programs import await_note, here, near, note
from tests.sim.scenario import scenario
from zray.brokers.objects.types import RESTART_HOLDER

pytestmark = [pytest.mark.sim, pytest.mark.slow]

LARGE = 1 << 20


class Old:
    def __init__(self):
        self.ref = zray.put(bytes(LARGE))

    def node(self):
        return here()

    def __getstate__(self):
        note("saving")
        await_note("go on")
        return vars(self)


class New:
    def node(self):
        return here()

    def size(self):
        return len(zray.get(self.ref))


def create(cluster, owner_node, node, **options):
    with cluster.driver(owner_node):
        options = {"name": "actor", "lifetime": "detached", **near(node), **options}
        actor = zray.remote(num_cpus=0)(Old).options(**options).remote()
        assert zray.get(actor.node.remote()) == node.id


def upgrade():
    zray.upgrade(zray.get_actor("actor"), New)


def pinned(node):
    return [each for each in node.objects.entries.values() if RESTART_HOLDER in each.holders]


def assert_upgraded_and_unpinned(cluster, node):
    with cluster.driver(node):
        actor = zray.get_actor("actor")
        assert zray.get(actor.size.remote()) == LARGE
        cluster.run_until(lambda: not any(map(pinned, cluster.nodes)), timeout_s=5)
        zray.kill(actor)


@pytest.mark.long
@scenario
def test_the_state_waits_for_a_slow_owner_node(cluster):
    head = cluster.start(lease_s=100)
    owner_node, node = cluster.start(), cluster.start()
    create(cluster, owner_node, node)
    program = cluster.run(head, upgrade)
    await_note("saving")
    cluster.stall(owner_node, 45)
    note("go on")
    cluster.result(program)
    assert_upgraded_and_unpinned(cluster, head)


def begin_upgrade(cluster, head, owner_node):
    """Start an upgrade, and return when the owner node has learned of the old worker's death."""
    note("go on")
    program = cluster.run(head, upgrade)
    (actor,) = owner_node.actor_manager.actors.values()
    while actor.incarnation == 0:
        cluster.sleep(0.001)
    return program, actor


@scenario
def test_the_state_outlives_the_owner_node(cluster):
    head, owner_node, node = cluster.start(), cluster.start(), cluster.start()
    create(cluster, owner_node, node, max_restarts=1)
    successor = cluster.successor_of(owner_node)
    program, actor = begin_upgrade(cluster, head, owner_node)
    replicas = successor.cluster.spec_replication
    while replicas.replicas[owner_node.node_id][actor.actor].actor.incarnation == 0:
        cluster.sleep(0.001)
    cluster.kill(owner_node)
    cluster.result(program)
    assert_upgraded_and_unpinned(cluster, head)


@scenario
def test_the_state_is_released_if_the_actor_is_killed(cluster):
    head, node = cluster.start(), cluster.start()
    create(cluster, head, node)
    with cluster.driver(head):
        actor = zray.get_actor("actor")
        program, _record = begin_upgrade(cluster, head, head)
        assert pinned(node)
        zray.kill(actor)
    with pytest.raises(zray.errors.ActorDiedError):
        cluster.result(program)


@scenario
def test_the_state_is_released_if_the_actor_dies_with_its_owner_node(cluster):
    head, owner_node, node = cluster.start(), cluster.start(), cluster.start()
    create(cluster, owner_node, node)
    program, _record = begin_upgrade(cluster, head, owner_node)
    assert pinned(node)
    cluster.kill(owner_node)
    with pytest.raises(zray.errors.ActorDiedError):
        cluster.result(program)
    cluster.run_until(lambda: not pinned(node), timeout_s=30)


@scenario
def test_an_upgrade_begins_only_when_the_gcs_has_its_code(cluster):
    head = cluster.start(lease_s=100)
    node = cluster.start()
    note("go on")
    with cluster.driver(node):
        actor = zray.remote(num_cpus=0)(Old).options(**near(node)).remote()
        zray.get(actor.node.remote())
        cluster.stall(head, 10)
        began_at = cluster.now
        zray.upgrade(actor, New)
        assert cluster.now >= began_at + 10
