"""Tests that tables written by an earlier release are still readable.

format_1.tar.xz contains the tables of a standalone node with a running job and actors, and those of
a GCS with a session whose last reply was not delivered.
"""

import tarfile
from pathlib import Path

import pytest

from tests.brokers.gcs.gcs_world import World
from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs import wire
from zray.brokers.gcs.records import ActorRecord, JobRecord, NodeRecord
from zray.brokers.lineage.local_tables import LocalTables
from zray.protocol.code_ids import code_hash
from zray.protocol.codec import encode
from zray.protocol.ids import object_id, process_id

pytestmark = pytest.mark.mandatory

NODE = b"node" + bytes(4)
DRIVER, DONE = process_id(NODE, b"drv\0"), process_id(NODE, b"drv\1")
SMALL, LARGE = b"code of a function", bytes(range(256)) * 6000


@pytest.fixture
def stored(tmp_path: Path) -> Path:
    with tarfile.open(Path(__file__).with_name("format_1.tar.xz")) as archive:
        archive.extractall(tmp_path)
    return tmp_path


def test_a_standalone_node_resumes_from_old_tables(stored: Path) -> None:
    catalog = LocalTables(
        str(stored / "alone"), node=b"next" + bytes(4), durable=True, resources={}
    )
    assert catalog.kv("get", ["space", b"key"]) == b"value"
    assert catalog.kv("get", ["", b""]) == b"of the empty key"
    assert catalog.kv("keys", ["space", b""]) == [b"key"]
    assert catalog.function(code_hash(SMALL)) == SMALL
    assert catalog.function(code_hash(LARGE)) == LARGE
    jobs = {job.job_id: job for job in catalog.jobs()}
    assert (jobs[DONE].state, jobs[DONE].entrypoint, jobs[DONE].ended_at) == (
        "succeeded",
        "first.py",
        2.0,
    )
    assert (jobs[DRIVER].state, jobs[DRIVER].message) == ("failed", "its node was stopped")
    actors = {record.actor_id: record for record in catalog.actors()}
    assert {record.state for record in actors.values()} == {"dead"}
    counter = actors[object_id(DRIVER, 1)]
    assert (counter.name, counter.namespace, counter.incarnation) == ("counter", "demo", 2)
    assert counter.death_cause == "its node was stopped"
    assert len(actors) == 3
    assert catalog.actor_names(None) == []
    catalog.close(5.0)


def test_a_gcs_resumes_from_old_tables_and_sessions(stored: Path) -> None:
    world = World(str(stored / "cluster"))
    assert (world.store.revision, world.replica.state_machine.alive) == (17, {NODE: 1})
    (name,) = world.replica.state_machine.sessions
    again = encode(gcs_commands.KvPut("space", b"once", b"1", False))
    world.arrive(b"one", encode(wire.Commands(name, 10, 10, [again])))
    world.run()
    ((_peer, frame),) = world.coming
    reply = wire.decode_from_gcs(frame)
    assert reply == wire.Replies(reply.term, name, 10, [[True, True]]), "the write was applied once"
    assert world.store.revision == 17
    world.coming.clear()

    client = world.client(b"two")
    node = NodeRecord.unpack(world.store.get("nodes", NODE).value)
    assert (node.node_id, node.state) == (NODE, "alive")
    job = JobRecord.unpack(client.ask(gcs_commands.JobList(limit=10, after=b""))[0][0])
    assert (job.job_id, job.state, job.entrypoint) == (DRIVER, "running", "train.py")
    actor = client.ask(gcs_commands.NameLookup("demo", "counter"))
    record = ActorRecord.unpack(client.ask(gcs_commands.ActorLookup(actor)))
    assert (actor, record.state, record.incarnation) == (object_id(DRIVER, 1), "alive", 2)
    assert client.ask(gcs_commands.KvGet("space", b"key")) == b"value"
    assert client.ask(gcs_commands.Get("groups", b"g"))[0] == b"record"
    got: list[tuple[object, object]] = []
    client.session.get_function(code_hash(LARGE), lambda *done: got.append(done))
    client.session.flush()
    world.settle()
    assert got == [(LARGE, None)]
    world.close()
