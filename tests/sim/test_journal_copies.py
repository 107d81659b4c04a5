"""Journaled actors keep their state while the nodes that run them, or have their replica, leave."""

import os

import pytest

import zray
from tests.sim.programs import ON_SLOT, SLOT, Log, near
from tests.sim.scenario import scenario
from tests.tiers import sweep
from zray.cli.journal_copies import under_replicated
from zray.errors import ReplayError

pytestmark = [pytest.mark.sim, pytest.mark.slow]

Copied = Log.options(name="log", lifetime="detached", recovery="state", survives="node", **ON_SLOT)


def create(cluster, owner_node, node):
    with cluster.driver(owner_node):
        log = Copied.options(**near(node)).remote()
        assert zray.get([log.add.remote() for _ in range(3)]) == [0, 1, 2]


def add(cluster, node):
    with cluster.driver(node):
        return zray.get(zray.get_actor("log").add.remote())


def holders(cluster):
    return [each for each in cluster.nodes if each.journals]


def wait_for_two_copies(cluster):
    def is_restored():
        report = cluster.ask(cluster.nodes[0], "cluster_status")
        return not report["missing"] and not under_replicated(report)

    cluster.run_until(is_restored)
    assert len(holders(cluster)) >= 2


@pytest.mark.parametrize("removal", sweep(["drain", "kill"], in_ci=1))
@pytest.mark.parametrize("placement", sweep(["owner node", "other node", "pending"], in_ci=1))
@scenario
def test_an_idle_actor_survives_the_removal_of_all_its_nodes_in_turn(cluster, removal, placement):
    """A pending actor waits for a resource that only its first node had."""
    head, owner_node = cluster.start(), cluster.start(1, SLOT)
    others = [cluster.start(1, {} if placement == "pending" else SLOT) for _ in range(2)]
    create(cluster, owner_node, others[0] if placement == "other node" else owner_node)
    for node in (owner_node, *others):
        if removal == "drain" and node is others[-1]:
            cluster.start(1, SLOT)
        getattr(cluster, removal)(node)
        if removal == "drain" or node is not others[-1]:
            wait_for_two_copies(cluster)
    cluster.start(1, SLOT)
    assert add(cluster, head) == 3


@scenario
def test_an_actor_that_was_never_called_keeps_the_objects_of_its_state(cluster):
    @zray.remote(num_cpus=0, recovery="state", survives="node", **ON_SLOT)
    class Keeper:
        def __init__(self):
            self.ref = zray.put(bytes(1 << 20))

        def size(self):
            return len(zray.get(self.ref))

    head, first, _second = cluster.start(), cluster.start(1, SLOT), cluster.start(1, SLOT)
    with cluster.driver(head):
        keeper = Keeper.options(**near(first)).remote()
        cluster.run_until(lambda: cluster.ask(head, "status")["actor_counts"].get("ALIVE"))
        wait_for_two_copies(cluster)
        cluster.run_until(lambda: cluster.ask(head, "status")["object_counts"]["stored_bytes"])
        cluster.kill(first)
        assert zray.get(keeper.size.remote()) == 1 << 20


@scenario
def test_an_actor_whose_copies_are_both_lost_dies_instead_of_running_init(cluster):
    head, first, _second = cluster.start(), cluster.start(1, SLOT), cluster.start(1, SLOT)
    create(cluster, head, first)
    with cluster.driver(head):
        log = zray.get_actor("log")
        os.unlink(*head.journals)
        cluster.kill(first)
        with pytest.raises(ReplayError, match="journal was lost"):
            zray.get(log.add.remote())


@scenario
def test_an_actor_survives_the_death_of_its_owner_node_during_a_move(cluster):
    """The new executing node lacks the journal, so the successor must use its own copy."""
    head, owner_node, first = cluster.start(), cluster.start(), cluster.start(1, SLOT)
    create(cluster, owner_node, first)
    (journal,) = owner_node.journals
    target = cluster.start(1, SLOT)
    # A directory in place of the temporary file keeps the transfer from completing.
    obstacle = os.path.join(target.directory, f"{os.path.basename(journal)}.copy")
    with cluster.driver(head):
        blocker = Log.options(resources=SLOT).remote()
        zray.get(blocker.add.remote())
        cluster.kill(first)
        cluster.run_until(lambda: head.journals)
        os.mkdir(obstacle)
    cluster.run_until(lambda: target.id[:8] in str(cluster.ask(owner_node, "actors")))
    cluster.kill(owner_node)
    cluster.run_until(lambda: cluster.ask(target, "cluster")["nodes"] == 2)
    os.rmdir(obstacle)
    assert add(cluster, head) == 3


@pytest.mark.parametrize("recovery", ["replay", "state"])
@pytest.mark.parametrize("removal", ["kill", "drain"])
@scenario
def test_an_actor_survives_its_executing_node(cluster, recovery, removal):
    head, first, second = cluster.start(), cluster.start(1, SLOT), cluster.start(1, SLOT)
    with cluster.driver(head):
        log = Log.options(recovery=recovery, survives="node", **ON_SLOT, **near(first)).remote()
        assert zray.get([log.add.remote(each) for each in range(100)])[-1] == 99
        late = [log.add.remote(each) for each in range(100, 200)]
        getattr(cluster, removal)(first)
        assert zray.get(late) == list(range(100, 200))
        assert zray.get([log.all.remote(), log.node.remote()]) == [list(range(200)), second.id]


@pytest.mark.parametrize("recovery", ["replay", "state"])
@scenario
def test_a_reply_waits_until_the_replica_has_its_call(cluster, recovery):
    here, replica = cluster.start(1, SLOT), cluster.start()
    with cluster.driver(here):
        log = Copied.options(recovery=recovery).remote()
        assert zray.get(log.add.remote()) == 0
        cluster.partition(here, replica)
        late = log.add.remote()
        assert zray.wait([late], timeout=0.5)[0] == []
        cluster.heal()
        assert zray.get(late) == 1


@pytest.mark.parametrize("point", ["checkpoint: before", "checkpoint: after", "send: before"])
@scenario
def test_a_call_survives_the_death_of_its_worker_and_then_of_its_node(cluster, point):
    head, first, _second = cluster.start(), cluster.start(1, SLOT), cluster.start(1, SLOT)
    with cluster.driver(head):
        log = Log.options(recovery="state", survives="node", **ON_SLOT, **near(first)).remote()
        assert zray.get(log.add.remote("one")) == 0
        cluster.crash_at(point)
        late = log.add.remote("two")
        cluster.run_until(lambda: cluster.has_crashed)
        cluster.kill(first)
        assert zray.get([late, log.all.remote()]) == [1, ["one", "two"]]


@scenario
def test_an_actor_waits_for_a_second_node_and_why_explains_it(cluster):
    with cluster.driver(cluster.start(1, SLOT)):
        late = Copied.remote().add.remote()
        reason = "another node has a copy of its journal"
        cluster.run_until(lambda: reason in str(zray.util.state.why(late)))
        assert zray.wait([late], timeout=1.0)[0] == []
        cluster.start()
        assert zray.get(late) == 0


@scenario
def test_an_actor_without_a_journal_replica_dies_with_its_node_and_the_error_explains_it(cluster):
    head, first, _second = cluster.start(), cluster.start(1, SLOT), cluster.start(1, SLOT)
    with cluster.driver(head):
        log = Log.options(recovery="replay", **ON_SLOT, **near(first)).remote()
        assert zray.get(log.add.remote()) == 0
        cluster.kill(first)
        with pytest.raises(ReplayError, match='survives="node"'):
            zray.get(log.add.remote())


@pytest.mark.parametrize("point", ["kept: arrives", "copy: sent"])
@scenario
def test_calls_that_an_actor_made_before_its_node_died_are_not_lost_or_repeated(cluster, point):
    head, first, _second = cluster.start(), cluster.start(1, SLOT), cluster.start(1, SLOT)
    with cluster.driver(head):
        options = {"recovery": "replay", "survives": "node", **ON_SLOT, **near(first)}
        teller = Log.options(**options).remote()
        hearer = Log.options(recovery="replay", **near(head)).remote()
        told = [teller.tell.remote(hearer, each) for each in range(30)]
        assert zray.get(told[10]) == 10
        cluster.crash_at(point)
        assert zray.get(told) == zray.get(hearer.all.remote()) == list(range(30))
        assert first.dead
