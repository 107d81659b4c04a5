"""The sweep and the scenarios of revival, and a check that the sweeps run the real modules."""

import glob
import os
import sys

import pytest

import zray
from tests.sim.nodes_simulation import simulate_nodes
from tests.sim.programs import ON_SLOT, SLOT, Log
from tests.sim.real_process import NAMESPACE
from tests.sim.revival import RevivalSimulation
from tests.sim.scenario import scenario
from tests.sim.simulation import simulate
from tests.tiers import sweep
from zray import errors
from zray.actors.methods.call_executor import CallExecutor
from zray.actors.methods.dispatcher import Dispatcher
from zray.actors.methods.mailbox import Mailbox
from zray.brokers.journals.journal_claims import JournalClaims
from zray.brokers.journals.revival_policy import revived_spec
from zray.journal.journal_store import JournalStore
from zray.launch.admin_client import AdminClient

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def revive(seed):
    simulate_nodes(seed, kind=RevivalSimulation)


@pytest.mark.parametrize("number", sweep(range(100), in_ci=12))
def test_a_detached_actor_comes_back_with_every_answered_call(number):
    revive(number)


@pytest.mark.parametrize(
    ("run", "functions"),
    [
        (simulate, (Mailbox.put, Mailbox.take, Mailbox.finish, Mailbox.check, Dispatcher.take)),
        (simulate_nodes, (Mailbox.take, Dispatcher.dispatch, CallExecutor.execute)),
        (revive, (revived_spec, JournalClaims.claim, JournalClaims.link, JournalStore.link)),
    ],
)
def test_a_sweep_enters_the_real_modules(run, functions):
    missing = {function.__qualname__ for function in functions}
    for seed in range(12):
        tracer = sys.gettrace()
        sys.settrace(lambda frame, _event, _arg: missing.discard(frame.f_code.co_qualname))
        try:
            run(seed)
        finally:
            sys.settrace(tracer)
        if not missing:
            break
    assert not missing


# -- scenarios -----------------------------------------------------------------------------------

REPLICATED = {"durable": True, "survives": "node", **ON_SLOT}
ONE_COPY = {"durable": True, **ON_SLOT}
LONG_JOURNAL_BYTES = 16 << 20


def create(cluster, node, **options):
    """Create or resume the actor, and return the position of its next row."""
    with cluster.driver(node):
        log = Log.options(name="log", lifetime="detached", recovery="state", **options).remote()
        return zray.get(log.add.remote())


def add(cluster, node):
    with cluster.driver(node):
        return zray.get(zray.get_actor("log").add.remote())


def why_missing(cluster, node):
    with cluster.driver(node), pytest.raises(errors.ActorNotFoundError) as raised:
        zray.get_actor("log")
    return str(raised.value)


def problems(cluster, node):
    return str(cluster.ask(node, "cluster_status")["problems"])


@pytest.mark.parametrize("options", [{}, {"durable": True, "max_restarts": 1}], ids=str)
@scenario
def test_an_actor_comes_back_after_its_head_was_stopped_and_then_killed(cluster, options):
    head = cluster.start()
    assert create(cluster, head, **options) == 0
    cluster.stop(head)
    head = cluster.restart(head)
    assert add(cluster, head) == 1
    cluster.kill(head)
    head = cluster.restart(head)
    assert create(cluster, head, get_if_exists=True, **options) == 2
    cluster.run_until(lambda: len(head.journals) == 1)


@scenario
def test_an_actor_without_durable_is_not_revived_after_a_kill(cluster):
    head = cluster.start()
    create(cluster, head)
    with cluster.driver(head):
        zray.kill(zray.get_actor("log"))
    cluster.kill(head)
    head = cluster.restart(head)
    why_missing(cluster, head)
    cluster.run_until(lambda: not head.journals)


@scenario
def test_a_stale_copy_never_revives_an_actor(cluster):
    head, one = cluster.start(1, SLOT), cluster.start()
    create(cluster, head, **REPLICATED)
    cluster.kill(one)
    two = cluster.start()
    assert add(cluster, head) == 1
    cluster.kill(head, two)
    for path in glob.glob(f"{head.directory}/*journal*"):  # The head keeps only the GCS.
        os.unlink(path)
    head, one = cluster.restart(head), cluster.restart(one)
    assert one.journals
    assert two.revival.holder.location in why_missing(cluster, one)
    assert "waits for the node" in problems(cluster, one)
    with pytest.raises(errors.ActorUnavailableError, match="waits for the node"):
        create(cluster, one, **REPLICATED, get_if_exists=True)
    assert add(cluster, cluster.restart(two)) == 2


@scenario
def test_a_journal_is_replicated_during_its_replay(cluster):
    nodes = [cluster.start(1, SLOT), cluster.start(), cluster.start()]
    with cluster.driver(nodes[0]):
        options = {"name": "log", "lifetime": "detached", "recovery": "replay", **REPLICATED}
        log = Log.options(**options).remote()
        # The copy of this journal takes so many messages that the replay begins before its end.
        zray.get([log.add.remote("slow", 0.1), log.add.remote(bytes(LONG_JOURNAL_BYTES))])
    cluster.kill(*nodes)
    head, *_others = map(cluster.restart, nodes)
    assert add(cluster, head) == 2


@pytest.mark.parametrize("removal", ["kill", "stop"])
@scenario
def test_an_actor_with_one_copy_waits_for_its_node(cluster, removal):
    head, one = cluster.start(), cluster.start(1, SLOT)
    create(cluster, head, max_restarts=1, **ONE_COPY)
    with cluster.driver(head):
        log = zray.get_actor("log")
        cluster.kill(cluster.worker(zray.get(log.pid.remote())))  # This uses up the restart.
        assert zray.get(log.add.remote()) == 1
    getattr(cluster, removal)(one)
    cluster.run_until(lambda: one.revival.holder.location in problems(cluster, head))
    cluster.restart(one)
    assert add(cluster, head) == 2


@scenario
def test_a_deletion_reaches_a_node_that_returns_later(cluster):
    head, one = cluster.start(), cluster.start(1, SLOT)
    create(cluster, head, **ONE_COPY)
    cluster.kill(one)
    cluster.run_until(lambda: "waits for the node" in problems(cluster, head))
    with AdminClient(head.directory) as admin:
        admin.delete_state(NAMESPACE, "log")
    assert create(cluster, head, durable=True) == 0
    one = cluster.restart(one)
    cluster.run_until(lambda: not one.journals)
    assert add(cluster, one) == 1


@scenario
def test_an_actor_that_is_killed_while_its_node_is_away_stays_ended(cluster):
    head, one = cluster.start(), cluster.start(1, SLOT)
    create(cluster, head, **ONE_COPY)
    with cluster.driver(head):
        log = zray.get_actor("log")
        assert zray.get(log.add.remote()) == 1
        cluster.kill(one)
        cluster.run_until(lambda: "waits for the node" in problems(cluster, head))
        with pytest.raises(errors.ActorError):
            zray.get(log.add.remote())
        zray.kill(log)
    cluster.restart(one)
    assert "has ended" in why_missing(cluster, head)


@scenario
def test_another_node_resumes_an_actor_that_has_exited(cluster):
    head, one = cluster.start(), cluster.start(1, SLOT)
    create(cluster, one, **ONE_COPY)
    with cluster.driver(one), pytest.raises(errors.ActorDiedError):
        zray.get(zray.get_actor("log").leave.remote())
    assert "has ended" in why_missing(cluster, head)
    assert create(cluster, head, durable=True) == 1


@scenario
def test_an_actor_resumes_after_its_nodes_have_restarted_without_the_head(cluster):
    head = cluster.start(0, grace_s=1)
    one, two = cluster.start(1, SLOT), cluster.start(1, SLOT)
    create(cluster, one, survives="node", **ON_SLOT)
    cluster.kill(head)
    cluster.run_until(lambda: one.dead and two.dead and len(cluster.nodes) == 2)
    assert add(cluster, cluster.restart(head)) == 1


@pytest.mark.parametrize("resource", ["slot", "other"])
@scenario
def test_a_killed_actor_resumes_on_a_node_with_its_resources(cluster, resource):
    head, one = cluster.start(), cluster.start(1, SLOT)
    assert create(cluster, head, max_restarts=-1, **REPLICATED) == 0
    third, _fourth = cluster.start(), cluster.start(1, {"other": 1})
    with cluster.driver(head):
        zray.kill(zray.get_actor("log"))
    assert create(cluster, third, max_restarts=-1, **REPLICATED | {"resources": {resource: 1}}) == 1
    cluster.kill(one, third)  # The head's copy from before the move must not count as current.
    cluster.restart(one)
    cluster.sleep(20)
    assert add(cluster, head) == 2
