"""Tests node deaths that the GCS applies over several log entries."""

import pytest

from tests.knobs import shrunk
from zray.brokers.gcs import apply_deaths
from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs.records import ActorRecord, JobRecord, NodeRecord
from zray.protocol.limits import NODE_LEASE_S_MIN

NODE = b"node" + bytes(4)
HEIR = b"heir" + bytes(4)
MANY = 23
ROWS = 5


@pytest.fixture
def commits(world, monkeypatch):
    """Record each commit's changes until the first restart, with a small slice size."""
    made = []
    commit = world.store.commit
    monkeypatch.setattr(
        world.store, "commit", lambda changes: made.append(list(changes)) or commit(changes)
    )
    with shrunk({"brokers.gcs.apply_deaths.SLICE_ROWS": ROWS}):
        yield made


def actor(number: int) -> bytes:
    return NODE[:4] + b"driv" + number.to_bytes(8, "big")


def populated(world, node, **details):
    """Add a node with named actors and a job."""
    session = world.client(node[:4])
    session.join(node)
    for number in range(MANY):
        record = {"actor_id": actor(number), "class_id": b"c", "name": f"a{number}"}
        session.start(gcs_commands.ActorRegister({**record, "node_id": node, **details}))
    session.start(gcs_commands.JobStart({"job_id": node[:4] + b"driv"}))
    session.session.flush()
    world.settle()
    return session


def states(world) -> list[str]:
    rows = world.store.scan("actors").entries
    return [ActorRecord.unpack(entry.value).state for _key, entry in rows]


def dies(world, session):
    session.is_connected = False
    world.replica.on_peer_died(session.name)


@pytest.mark.reaches("brokers.gcs.apply_deaths.SLICE_ROWS")
def test_a_node_death_is_committed_first_and_its_actors_follow_in_slices(world, commits):
    node = populated(world, NODE)
    del commits[:]
    dies(world, node)
    world.run()
    assert NodeRecord.unpack(world.store.get("nodes", NODE).value).state == "dead"
    assert states(world).count("dead") == ROWS
    while world.replica.has_requests:
        world.run()
    assert set(states(world)) == {"dead"}
    assert max(map(len, commits)) <= ROWS + 2
    died = [change.key for each in commits for change in each if change.table == "actors"]
    assert sorted(died) == [actor(number) for number in range(MANY)], "each actor dies once"
    assert not world.store.scan(apply_deaths.CLEANUPS).entries
    job = JobRecord.unpack(world.store.get("jobs", NODE[:4] + b"driv").value)
    assert job.state == "failed"


@pytest.mark.reaches("brokers.gcs.apply_deaths.SLICE_BYTES", 1)
@pytest.mark.parametrize("commits_before", range(1, 7))
def test_a_new_leader_resumes_a_partly_applied_node_death(world, commits, commits_before):
    node = populated(world, NODE)
    del commits[:]
    dies(world, node)
    for _ in range(commits_before):
        world.run()
    done = states(world).count("dead")
    assert done == min(MANY, ROWS * commits_before)
    world.open()
    world.run()
    assert states(world).count("dead") == min(MANY, done + ROWS)
    world.passes(3.0)
    assert set(states(world)) == {"dead"}
    assert not world.store.scan("names").entries, "a name was not released"


def test_later_slices_do_not_overwrite_actors_that_the_successor_has_adopted(world, commits):
    heir = world.client(b"heir")
    heir.join(HEIR)
    node = populated(world, NODE, outlives_home=True, restarts_left=1)
    assert node.ask(gcs_commands.Successor(NODE, 1, HEIR))
    place = apply_deaths.job_key(NODE[:4] + b"driv")
    node.ask(gcs_commands.Transact([], [["put", "cluster", place, b"old"]], []))
    dies(world, node)
    world.run()
    last = actor(MANY - 1)
    world.arrive(b"heir", heir_frame(heir, last, place))
    world.run()
    while world.replica.has_requests:
        world.run()
    record = ActorRecord.unpack(world.store.get("actors", last).value)
    assert (record.state, record.node_id) == ("alive", HEIR)
    assert states(world).count("restarting") == MANY - 1
    assert world.store.get("cluster", place).value == b"new"
    assert NodeRecord.unpack(world.store.get("nodes", HEIR).value).inherited == [NODE[:4]]


def test_a_node_with_more_rows_than_a_slice_may_die_after_its_successor(world, commits):
    heir = world.client(b"heir")
    heir.join(HEIR)
    node = populated(world, NODE, outlives_home=True, restarts_left=1)
    assert node.ask(gcs_commands.Successor(NODE, 1, HEIR))
    assert heir.ask(gcs_commands.Leave(HEIR, 1))
    dies(world, node)
    world.run()
    while world.replica.has_requests:
        world.run()
    assert set(states(world)) == {"dead"}


def heir_frame(heir, last, place):
    """Return a frame with the successor's first updates."""
    heir.start(gcs_commands.ActorUpdate(last, {"node_id": HEIR, "state": "alive"}))
    heir.start(gcs_commands.Transact([], [["put", "cluster", place, b"new"]], []))
    heir.session.flush()
    (frame,) = heir.sent
    heir.sent = []
    return frame


def test_the_death_of_a_successor_waits_for_the_remaining_slices_of_the_first_death(world, commits):
    """The successor has not yet received the actors that it should adopt."""
    heir = world.client(b"heir")
    heir.join(HEIR)
    node = populated(world, NODE, outlives_home=True, restarts_left=1)
    assert node.ask(gcs_commands.Successor(NODE, 1, HEIR))
    dies(world, node)
    world.run()
    dies(world, heir)
    while world.replica.has_requests:
        world.run()
    assert set(states(world)) == {"dead"}


def test_names_are_freed_only_after_all_actors_are_marked_dead(world, commits):
    """The GCS must retry, or the names would stay reserved forever."""
    node = populated(world, NODE)
    node.is_connected = False
    world.now += NODE_LEASE_S_MIN + 0.5  # The lease expires long before the last slice.
    while world.replica.has_requests or world.replica.state_machine.alive:
        world.now += 0.001
        world.run()
    world.passes(1.0)
    assert set(states(world)) == {"dead"}
    assert not world.store.scan("names").entries


@pytest.mark.parametrize("leads_on", [True, False])
def test_old_names_are_freed_if_the_node_rejoins_before_its_lease_expires(world, leads_on):
    node = populated(world, NODE)
    dies(world, node)
    assert world.client(b"back").join(NODE) == 2  # The join and the death share one batch.
    kept = NODE[:4] + b"next" + bytes(8)
    back = world.clients[b"back"]
    back.ask(
        gcs_commands.ActorRegister(
            {"actor_id": kept, "class_id": b"c", "name": "k", "node_id": NODE}
        )
    )
    assert back.ask(gcs_commands.ActorEnd(kept, True))
    assert len(world.store.scan("names").entries) == MANY + 1
    if not leads_on:
        world.open()
    world.passes(NODE_LEASE_S_MIN + 1)
    left = [entry.value for _key, entry in world.store.scan("names").entries]
    assert left == [kept], "the new incarnation releases the names of its own actors"


def test_names_of_adopted_actors_are_freed_if_the_successor_dies_and_rejoins(world):
    heir = world.client(b"heir")
    heir.join(HEIR)
    node = populated(world, NODE, outlives_home=True, restarts_left=1)
    assert node.ask(gcs_commands.Successor(NODE, 1, HEIR))
    dies(world, node)
    world.passes(NODE_LEASE_S_MIN + 1)
    assert set(states(world)) == {"restarting"}
    dies(world, heir)
    assert world.client(b"back").join(HEIR) == 2
    assert set(states(world)) == {"dead"}
    world.passes(NODE_LEASE_S_MIN + 1)
    assert not world.store.scan("names").entries


def records(world) -> dict[bytes, tuple[str, bytes]]:
    rows = [ActorRecord.unpack(entry.value) for _key, entry in world.store.scan("actors").entries]
    return {row.actor_id: (row.state, row.keeper) for row in rows}


@pytest.fixture(params=[ROWS, 10 * MANY])
def each_slice_size(request):
    with shrunk({"brokers.gcs.apply_deaths.SLICE_ROWS": request.param}):
        yield


def test_the_deaths_of_a_rejoined_owner_node_and_its_successor_end_only_their_own_actors(
    world, each_slice_size
):
    heir = world.client(b"heir")
    heir.join(HEIR)
    lives = {"outlives_home": True, "restarts_left": 5}
    node = populated(world, NODE, **lives)
    assert node.ask(gcs_commands.Successor(NODE, 1, HEIR))
    dies(world, node)
    world.passes(NODE_LEASE_S_MIN + 1)
    for number in range(MANY):
        heir.ask(gcs_commands.ActorUpdate(actor(number), {"state": "alive", "node_id": HEIR}))
    own = NODE[:4] + b"next" + bytes(8)
    for life in (2, 3):
        back = world.client(b"back%d" % life)
        assert back.join(NODE) == life
        record = {"actor_id": own, "class_id": b"c", "name": f"own{life}", "node_id": NODE}
        back.ask(gcs_commands.ActorRegister(record))
        if life == 3:
            break
        dies(world, back)
        world.passes(NODE_LEASE_S_MIN + 1)
        found = records(world)
        assert found.pop(own) == ("dead", b"")
        assert set(found.values()) == {("alive", HEIR)}, (
            "these actors do not belong to the ended incarnation"
        )
        own = NODE[:4] + b"last" + bytes(8)
    dies(world, heir)
    world.passes(NODE_LEASE_S_MIN + 1)
    found = records(world)
    assert found.pop(own) == ("pending", b""), "the owner node has restarted"
    assert {state for state, _keeper in found.values()} == {"dead"}
