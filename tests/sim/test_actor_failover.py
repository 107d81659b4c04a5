"""Actors fail over to the successor when their owner node dies.

The victim is neither the head nor the driver's node. tests/multinode/test_actor_failover.py has the
same failover with real processes.
"""

import pytest

import zray
from tests.sim.programs import Log, create_on, near
from tests.sim.scenario import scenario

pytestmark = [pytest.mark.sim, pytest.mark.slow]

REPLICATED = {"recovery": "replay", "survives": "node"}


@pytest.mark.parametrize("recovery", ["replay", "state"])
@pytest.mark.parametrize("at_home", [True, False])
@scenario
def test_an_actor_survives_its_owner_node(cluster, recovery, at_home):
    head, home, other = (cluster.start() for _ in range(3))
    with cluster.driver(head):
        host = home if at_home else other
        log = create_on(home, recovery=recovery, survives="node", **near(host))
        assert zray.get(log.node.remote()) == host.id
        assert zray.get([log.add.remote(each) for each in range(100)])[-1] == 100
        pid = zray.get(log.pid.remote())
        late = [log.add.remote(each) for each in range(100, 200)]
        cluster.kill(home)
        assert zray.get(late) == list(range(101, 201))
        assert zray.get(log.all.remote()) == ["made", *range(200)]
        assert (zray.get(log.pid.remote()) == pid) == (not at_home)


@pytest.mark.parametrize("recovery", ["replay", "state"])
@scenario
def test_actors_that_share_a_worker_survive_their_owner_node(cluster, recovery):
    head, home, _other = (cluster.start() for _ in range(3))
    with cluster.driver(head):
        options = {"recovery": recovery, "survives": "node", "isolation": "shared"}
        logs = [create_on(home, **options) for _ in range(3)]
        assert {zray.get(log.node.remote()) for log in logs} == {home.id}
        assert zray.get([log.add.remote(each) for each in range(20) for log in logs])[-1] == 20
        late = [log.add.remote(20) for log in logs]
        cluster.kill(home)
        assert zray.get(late) == [21] * 3
        assert zray.get([log.all.remote() for log in logs]) == [["made", *range(21)]] * 3


@pytest.mark.parametrize("at_home", [True, False])
@scenario
def test_a_detached_actor_outlives_its_owner_node_and_keeps_its_name(cluster, at_home):
    head, home, other = (cluster.start() for _ in range(3))
    with cluster.driver(head):
        # A call sent before the death is detected may have started, so it needs retries.
        options = {"lifetime": "detached", "max_restarts": 1, "max_task_retries": -1}
        log = create_on(home, name="lasts", **options, **near(home if at_home else other))
        assert zray.get(log.add.remote()) == 1
        cluster.kill(home)
        rows = 0 if at_home else 2
        assert zray.get(log.add.remote()) == rows, "the actor has restarted or survived"
        assert zray.get(zray.get_actor("lasts").add.remote()) == rows + 1
        zray.kill(zray.get_actor("lasts"))
        with pytest.raises(ValueError, match="lasts"):
            zray.get_actor("lasts")
        assert zray.get(Log.options(name="lasts").remote().add.remote()) == 0


@scenario
def test_an_actor_is_found_by_name_during_the_failover_of_its_owner_node(cluster):
    head, home = cluster.start(), cluster.start()
    with cluster.driver(head):
        log = create_on(home, name="kept", **REPLICATED)
        assert zray.get(log.add.remote()) == 1
        cluster.kill(home)
        assert zray.get(zray.get_actor("kept").add.remote()) == 2


@pytest.mark.parametrize("operation", ["get_actor", "create", "kill", "restart"])
@scenario
def test_a_request_is_in_flight_when_the_owner_node_is_lost(cluster, operation):
    head, home = cluster.start(), cluster.start()
    with cluster.driver(head):
        log = create_on(home, name="kept", **REPLICATED)
        assert zray.get(log.add.remote(1)) == 1
        cluster.stall(home)  # Its link accepts requests until its lease expires.
        if operation == "get_actor":
            log = zray.get_actor("kept")
        elif operation == "create":
            with pytest.raises(ValueError, match="kept"):
                Log.options(name="kept").remote()
        elif operation == "kill":
            zray.kill(log)
            log = Log.options(name="kept").remote()
        else:  # A repeated request could restart the actor twice.
            with pytest.raises(zray.errors.ActorUnavailableError, match="can't be reached"):
                zray.kill(log, no_restart=False)
        cluster.kill(home)
        assert zray.get(log.all.remote()) == ([] if operation == "kill" else ["made", 1])


@scenario
def test_an_actor_survives_its_owner_node_and_then_the_successor(cluster):
    head, *others = (cluster.start() for _ in range(4))
    with cluster.driver(head):
        while all(cluster.successor_of(each) is head for each in others):
            others.append(cluster.start())
        home = next(each for each in others if cluster.successor_of(each) is not head)
        successor = cluster.successor_of(home)
        log = create_on(home, **REPLICATED, **near(home))
        assert zray.get([log.add.remote(each) for each in range(50)])[-1] == 50
        cluster.kill(home)
        assert zray.get(log.add.remote(50)) == 51
        cluster.kill(successor)
        assert zray.get(log.add.remote(51)) == 52
        assert zray.get(log.all.remote()) == ["made", *range(52)]


@pytest.mark.parametrize("survives", [True, False])
@scenario
def test_a_drained_node_hands_over_the_actors_that_it_owns(cluster, survives):
    head, home = cluster.start(), cluster.start()
    with cluster.driver(head):
        options = REPLICATED if survives else {"max_restarts": -1}
        log = create_on(home, name="moves", lifetime="detached", **options)
        assert zray.get(log.add.remote()) == 1
        cluster.start()  # survives="node" needs a second node.
        cluster.drain(home)
        assert zray.get(zray.get_actor("moves").add.remote()) == (2 if survives else 0)


@scenario
def test_the_head_takes_over_from_a_node_that_is_declared_dead_while_linked(cluster):
    head, home = cluster.start(), cluster.start()
    with cluster.driver(head):
        assert cluster.successor_of(home) is head
        log = create_on(home, lifetime="detached", max_restarts=1, **near(head))
        pid = zray.get(log.pid.remote())
        cluster.stall(home)
        cluster.run_until(lambda: sum(each["Alive"] for each in zray.nodes()) == 1)
        cluster.kill(home)
        assert zray.get([log.pid.remote(), log.all.remote()]) == [pid, ["made"]]
