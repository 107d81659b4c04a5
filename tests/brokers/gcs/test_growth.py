"""Tests that GCS and node tables stay bounded over many short jobs."""

import pytest

from tests.brokers.gcs import voters_world
from tests.knobs import shrunk
from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs import leader
from zray.brokers.lineage.local_tables import LocalTables
from zray.protocol.limits import NODE_LEASE_S_MIN

HEAD, HEIR = b"head" + bytes(4), b"heir" + bytes(4)
KEPT = 20


@pytest.fixture
def small_limits(monkeypatch):
    monkeypatch.setattr(leader, "_PRUNE_CHANGES", KEPT)
    with shrunk({"brokers.gcs.gc.ENDED_ROWS_MAX": KEPT}):
        yield


def rows(world, table):
    return len(world.store.scan(table).entries)


def named_actor(job, name):
    return {"actor_id": job + bytes(8), "class_id": b"c", "job_id": job, "name": name}


def test_finished_jobs_and_actors_are_pruned_even_if_no_node_dies(world, small_limits):
    node = world.client()
    node.join(HEAD)
    world.passes(70.0, step=0.5)
    for number in range(15 * KEPT):
        job = b"head" + number.to_bytes(4, "big")
        node.start(gcs_commands.JobStart({"job_id": job}))
        node.start(gcs_commands.ActorRegister(named_actor(job, f"actor {number}")))
        node.start(gcs_commands.ActorEnd(job + bytes(8), False))
        node.start(gcs_commands.JobFinish(job, "succeeded", 1.0, "", None))
        if number % KEPT == 0:
            world.passes(1.0, step=0.5)
    world.passes(10.0, step=0.5)
    assert (rows(world, "jobs"), rows(world, "actors"), rows(world, "names")) == (KEPT, KEPT, 0)


def test_a_dead_actor_is_not_pruned_while_it_keeps_its_name(world, small_limits):
    node = world.client()
    node.join(HEAD)
    for number in range(3 * KEPT):
        job = b"head" + number.to_bytes(4, "big")
        node.start(gcs_commands.ActorRegister(named_actor(job, f"actor {number}")))
        node.start(gcs_commands.ActorEnd(job + bytes(8), number == 0))
    world.passes(10.0, step=0.5)
    assert rows(world, "actors") == KEPT + 1
    assert node.ask(gcs_commands.NameLookup("", "actor 0")) is None, (
        "the name belongs to a dead actor"
    )


@pytest.mark.slow
@pytest.mark.reaches("brokers.gcs.leader.DEAD_SESSION_S")
def test_remote_drivers_are_pruned_without_evicting_successor_records(world, small_limits):
    world.client(HEIR).join(HEIR)
    head = world.client(HEAD)
    head.join(HEAD)
    head.ask(gcs_commands.Successor(HEAD, 1, HEIR))
    head.ask(gcs_commands.Leave(HEAD, 1))
    head.is_connected = False
    for number in range(3 * KEPT):
        name = b"%04d" % number + bytes(4)
        driver = world.client(name)
        driver.start(gcs_commands.Join(name, {}, {}, {}, "", 1, "client"))
        driver.ask(gcs_commands.Leave(name, 1))
        driver.is_connected = False
    world.passes(leader.DEAD_SESSION_S - 1.0, step=0.5)
    assert len(world.replica.state_machine.sessions) == 3 * KEPT + 2
    world.passes(NODE_LEASE_S_MIN + 3.0, step=0.5)
    assert world.store.get("nodes", HEAD) is not None
    assert rows(world, "nodes") == rows(world, "epochs") <= KEPT + 2 + KEPT // 2
    assert len(world.replica.state_machine.sessions) == 1


@pytest.mark.reaches("brokers.gcs.raft_node.HISTORY_LEN", 20)
def test_the_history_of_changes_is_trimmed_except_during_a_backup():
    world = voters_world.World(3)
    world.add(*world.voters[1:])

    def write() -> list[int]:
        for number in range(5 * KEPT):
            world.leader.hear(gcs_commands.KvPut("n", b"k", b"%d" % number, True))
        world.passes(0.5)
        return [one.store.revision - one.store.compacted_revision for one in world.voters]

    assert max(write()) < 2 * KEPT
    world.leader.hear(gcs_commands.Backup(b""))
    world.settle()
    assert write()[0] > 5 * KEPT


@pytest.mark.reaches("brokers.lineage.local_tables._ENDED_JOBS_MAX", 20)
def test_a_node_keeps_the_latest_ended_jobs_also_across_a_restart(tmp_path):
    for restart in range(2):
        catalog = LocalTables(str(tmp_path), node=HEAD, durable=True, resources={})
        catalog.job_started(b"running%d" % restart, 1, {}, 0.0)
        jobs = [b"job%d%04d" % (restart, number) for number in range(2 * KEPT)]
        for job in jobs:
            catalog.job_started(job, 1, {}, 0.0)
            catalog.job_ended(job, "succeeded", 1.0)
        assert [job.job_id for job in catalog.jobs()] == [*jobs[KEPT:], b"running%d" % restart]
        catalog.close(0.0)


@pytest.mark.reaches("brokers.storage.wal_store.ENTRIES_BYTES_MAX", 100)
def test_voters_catch_up_through_a_short_log():
    world = voters_world.World(3)
    for number in range(20):
        world.leader.hear(gcs_commands.KvPut("n", b"%d" % number, bytes(50), True))
        world.settle()
    world.add(*world.voters[1:])
    for number in range(20, 40):
        world.leader.hear(gcs_commands.KvPut("n", b"%d" % number, bytes(50), True))
    world.passes(1.0)
    assert [len(one.store.scan("kv").entries) for one in world.voters] == [40] * 3
