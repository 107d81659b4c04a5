"""Tests the choice of spillback target: data locality, preferences and placement groups."""

from dataclasses import replace

from tests.brokers.scheduling.test_spillback import (
    CLIENT,
    LENT,
    ONE,
    OTHER,
    OWN,
    THIRD,
    Home,
    kinds,
)
from zray.brokers.objects.directory import ObjectDirectory
from zray.brokers.objects.locality import inputs_at
from zray.brokers.objects.types import ObjectEntry
from zray.brokers.resources.bundles import ResourcePools, in_group
from zray.brokers.resources.node_selection import Locality, NodeConstraints
from zray.brokers.scheduling import types
from zray.brokers.scheduling.types import WorkerRequest
from zray.protocol.rows import Batch

MB = 1_000_000
GROUP = b"g" * 16


def submit(home: Home, locality: Locality | None = None, where: object = None) -> None:
    """Submit one task whose inputs have the given locality."""
    number, home.classes = home.classes, home.classes + 1
    spec = [b"f", "f", {"CPU": ONE}, 1, 3, None, 0, {}, 0, where]
    home.scheduler.declare(CLIENT, number, spec)
    first, home.next_number = home.next_number, home.next_number + 1
    inputs = {} if locality is None else {0: locality}
    home.scheduler.submit(CLIENT, [Batch(number, first, 1, 0, 1, 0, 3)], [b""], inputs)


# -- CPUs held by actors -------------------------------------------------------------------------


def test_work_spills_if_an_actor_holds_the_only_local_cpu() -> None:
    home = Home()
    home.scheduler.request_worker(WorkerRequest(b"keeps", {"CPU": ONE}, {"CPU": ONE}, ()))
    home.scheduler.schedule()
    home.submit(1)
    home.scheduler.request_worker(WorkerRequest(b"waits", {"CPU": ONE}, {"CPU": ONE}, ()))
    home.take()
    asked = [each for _ in range(40) for each in home.seek(0.01)]
    assert sorted((each.node, each.for_actor) for each in asked) == [(OTHER, False), (OTHER, True)]


# -- partitioned nodes ---------------------------------------------------------------------------


def test_a_task_bound_to_a_partitioned_node_waits_and_fails_when_the_node_dies() -> None:
    home = Home(others=2)
    living = {THIRD}
    home.borrowing.is_partitioned = living.__contains__
    home.borrowing.node_lost(THIRD)
    submit(home, where=["DEFAULT", THIRD, False, {}])
    home.borrowing.tick(1.0)
    assert "Unschedulable" not in kinds(home.take())
    living.clear()
    home.borrowing.tick(2.0)
    (refused,) = (each for each in home.take() if isinstance(each, types.Unschedulable))
    assert THIRD.hex() in refused.reason


# -- data locality -------------------------------------------------------------------------------


def test_a_task_spills_to_its_inputs_even_if_a_local_worker_is_free() -> None:
    home = Home(others=2)
    submit(home, Locality(50 * MB, {THIRD: 50 * MB}))
    (asked,) = home.seek()
    assert (asked.node, asked.resources) == (THIRD, {"CPU": ONE})


def test_a_task_with_local_or_small_inputs_stays_local() -> None:
    for locality in (Locality(50 * MB, {OWN: 50 * MB}), Locality(MB // 10, {THIRD: MB // 10})):
        home = Home(others=2)
        submit(home, locality)
        assert kinds(home.take()) == ["Run"]


def test_a_task_fetches_its_inputs_if_their_node_has_a_long_queue() -> None:
    home = Home(others=1)
    home.hear(THIRD, {"CPU": 2 * ONE}, {})
    row = home.borrowing.table.rows[THIRD]
    home.revision += 1
    home.borrowing.on_load_report(
        replace(row, queue_tasks=9, wait_us=900_000, revision=home.revision)
    )
    submit(home, Locality(50 * MB, {THIRD: 50 * MB}))
    assert kinds(home.take()) == ["Run"], "100 ms of fetching, against 900 ms of waiting"


def test_a_task_runs_anywhere_after_a_long_wait_for_the_node_with_its_inputs() -> None:
    home = Home(others=1)
    home.hear(THIRD, {"CPU": 2 * ONE})
    submit(home, Locality(50 * MB, {THIRD: 50 * MB}))
    (asked,) = home.seek()
    home.borrowing.on_grant(THIRD, asked.request, None, (), home.now)
    home.hear(THIRD, {"CPU": 2 * ONE}, {})
    home.seek(0.3)
    home.scheduler.tick(home.now)
    assert "Run" in kinds(home.take()) or home.scheduler.queues.task_count == 0


def test_the_object_directory_reports_input_bytes_per_node() -> None:
    objects = ObjectDirectory(OWN)
    mine, theirs = OWN[:4] + bytes(11) + b"\1", OWN[:4] + bytes(11) + b"\2"
    for identity, nbytes in ((mine, 3 * MB), (theirs, 5 * MB)):
        entry = objects.entries[identity] = ObjectEntry()
        entry.nbytes = nbytes
    objects.entries[mine].offset = 0
    objects.entries[theirs].locations = {OTHER: None, THIRD: None}
    found = inputs_at(objects, [mine, theirs, theirs, bytes(16)], OWN)
    assert found == Locality(8 * MB, {OWN: 3 * MB, OTHER: 5 * MB, THIRD: 5 * MB})
    assert found.fetch_us(OTHER) == found.fetch_us(THIRD) == 3 * MB / 500 < found.fetch_us(OWN)


# -- preferences ---------------------------------------------------------------------------------

WISH = ["DEFAULT", b"", False, {}, None, {"zone": "b"}]


def test_a_task_spills_to_a_preferred_node_even_if_a_local_worker_is_free() -> None:
    home = Home()
    home.submit(1, WISH)
    (asked,) = home.seek()
    assert asked.node == OTHER, "the node is in zone b"


def test_a_task_runs_locally_if_no_node_matches_its_preference() -> None:
    home = Home()
    home.submit(1, ["DEFAULT", b"", False, {}, None, {"zone": "c"}])
    assert kinds(home.take()) == ["Run"]


def test_a_preference_is_dropped_if_the_preferred_nodes_stay_full() -> None:
    home = Home()
    home.hear(OTHER, {"CPU": 2 * ONE}, {})
    home.submit(1, WISH)
    home.seek()
    assert not home.scheduler.workers[b"NODE0000"].outstanding
    home.seek(0.3)
    home.seek(0.01)
    assert home.scheduler.workers[b"NODE0000"].outstanding


# -- placement groups ------------------------------------------------------------------------------


def in_a_group(index: int = -1) -> list[object]:
    return ["DEFAULT", b"", False, {}, [GROUP, index, False]]


def test_a_placement_group_task_spills_to_a_node_with_a_bundle() -> None:
    home = Home(others=2)
    home.submit(1, in_a_group())
    assert home.seek(1.0) == [], "no node has the resource yet"
    bundle = in_group({"CPU": ONE}, GROUP, -1)
    home.hear(THIRD, {"CPU": 2 * ONE, **bundle})
    (asked,) = home.seek()
    assert (asked.node, asked.resources) == (THIRD, bundle)


def test_work_of_a_removed_placement_group_fails_with_the_group_id() -> None:
    home = Home()
    first = home.submit(2, in_a_group())
    home.scheduler.request_worker(
        WorkerRequest(b"a" * 16, {}, {}, (), where=NodeConstraints(group=GROUP))
    )
    home.take()
    assert home.borrowing.groups.unknown == {GROUP}
    home.borrowing.group_removed(GROUP, "it was removed")
    tasks, actor = home.take()
    assert isinstance(tasks, types.Unschedulable)
    assert (tasks.first, tasks.items, tasks.group) == (first, [0, 1], GROUP)
    assert isinstance(actor, types.WorkerRequestRefused)
    assert actor.group == GROUP
    home.submit(1, in_a_group())
    assert kinds(home.take()) == ["Unschedulable"]


def test_a_task_of_a_removed_placement_group_is_not_blamed_for_the_death_of_its_worker() -> None:
    home = Home()
    home.submit(3, in_a_group())
    home.hear(OTHER, {"CPU": 2 * ONE, **in_group({"CPU": ONE}, GROUP, -1)})
    (asked,) = home.seek()
    home.borrowing.on_grant(OTHER, asked.request, LENT, (), home.now)
    home.take()
    home.borrowing.group_removed(GROUP, "it was removed")
    home.scheduler.worker_died(LENT, "killed")
    assert {type(each).__name__ for each in home.take()} <= {"Unschedulable", "Fork"}
    assert not home.scheduler.queues.task_count


def lender() -> Home:
    """Return a node with two workers and two CPUs, one of which is in a bundle."""
    accounts = ResourcePools({"CPU": 2 * ONE})
    home = Home(resources=accounts, pool=2)
    grant = accounts.acquire({"CPU": ONE})
    assert grant is not None
    accounts.open(GROUP, 0, grant)
    return home


def ask_for(home: Home, number: int, amounts: dict[str, int]) -> None:
    home.lending.on_request(
        OTHER, number, amounts, amounts, (), for_actor=False, may_wait=False, now=home.now
    )


def answers(home: Home) -> list[types.GrantWorker]:
    return [each for each in home.take() if isinstance(each, types.GrantWorker)]


def test_a_bundle_is_leased_even_while_local_tasks_are_queued() -> None:
    home = lender()
    home.submit(100)
    home.take()
    assert home.scheduler.queues.task_count
    ask_for(home, 1, in_group({"CPU": ONE}, GROUP, 0))
    (lent,) = answers(home)
    assert lent.worker is not None
    ask_for(home, 2, {"CPU": ONE})
    (refused,) = answers(home)
    assert refused.worker is None


def test_a_lease_in_a_bundle_is_not_revoked_for_tasks_outside_the_bundle() -> None:
    home = lender()
    ask_for(home, 1, in_group({"CPU": ONE}, GROUP, 0))
    home.submit(100)
    home.take()
    for _ in range(3):
        home.now += 0.01
        home.lending.tick(home.now)
    assert "REVOKE_WORKER" not in kinds(home.take())
    home.submit(1, in_a_group(0))
    for _ in range(3):
        home.now += 0.01
        home.lending.tick(home.now)
    assert "REVOKE_WORKER" in kinds(home.take())
