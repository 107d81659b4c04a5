"""Tests the placement group manager of one node, from user request to reservation.

tests/sim covers several real nodes.
"""

import itertools
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import MagicMock, Mock

import pytest

from zray.brokers.actor_manager.manager import ActorManager
from zray.brokers.handlers.placement_groups import PlacementGroupManager
from zray.brokers.placement_groups import coordinator, strategies
from zray.brokers.placement_groups.coordinator import BundleLocation, GroupRecord
from zray.brokers.placement_groups.reservations import Inquire, Reservations
from zray.brokers.placement_groups.store import LocalStore
from zray.brokers.placement_groups.table import (
    RECORD,
    TERM,
    GroupSpec,
    Term,
    pack_record,
    spec_key,
    unpack_spec,
)
from zray.brokers.placement_groups.transactions import TABLE
from zray.brokers.processes.registry import Processes
from zray.brokers.resources.bundles import ResourcePools
from zray.brokers.resources.node_selection import NodeConstraints, PlacementRequest
from zray.brokers.scheduling.scheduler import Scheduler
from zray.brokers.scheduling.types import Run, WorkerRequest
from zray.brokers.state_api.autoscaler_status import AutoscalerStatus
from zray.errors import OptionError
from zray.protocol import peer_messages
from zray.protocol.ids import GROUP_ID_BYTES, node_id, process_id
from zray.protocol.packing import packb
from zray.protocol.roles import Role
from zray.protocol.rows import Batch

OWN = node_id(b"ours")
DRIVER = process_id(OWN, b"prog")
ONE = 10_000


class World:
    """One node with two CPUs and a driver."""

    def __init__(self) -> None:
        self.accounts = ResourcePools({"CPU": 2 * ONE})
        self.loop: Any = SimpleNamespace(now=0.0)
        self.processes = Processes()
        unused: Any = None
        self.driver = self.processes.join(DRIVER, "driver", 1, unused, {})
        self.processes.driver_joined(self.driver)
        self.answers: list[tuple[Any, Exception | None]] = []
        self.shown: list[str] = []
        self.watched: set[str] = set()
        numbers = itertools.count(1)
        post: Any = SimpleNamespace(reply=self._answer)
        printed: Any = SimpleNamespace(show=self._show)
        self.scheduler = Scheduler(self.accounts, pool_size=1, node=OWN)
        self.dispatcher = ActorManager(shared_workers_max=1)
        node = SimpleNamespace(
            node_id=OWN,
            autoscaler=AutoscalerStatus(),
            resources=self.accounts,
            loop=self.loop,
            sender=post,
            processes=self.processes,
            scheduler=self.scheduler,
            actor_manager=self.dispatcher,
            log_forwarder=printed,
            job_of=lambda process: process.process_id.hex(),
            fate_sharing=SimpleNamespace(
                owner_of=lambda process, creator: (creator or process.process_id).hex(),
                watch=self.watched.add,
            ),
            random_bytes=lambda count: next(numbers).to_bytes(count),
        )
        self.groups = PlacementGroupManager(node)

    def _answer(self, _process: Any, value: Any, error: Exception | None) -> None:
        self.answers.append((value, error))

    def _show(self, _job: str, lines: list[tuple[str, bool, str]], *, option: str) -> None:
        self.shown += [text for _who, _is_error, text in lines if option == "errors"]

    def ask(self, op: str, *fields: Any) -> Any:
        self.groups.on_client_request(self.driver, op, list(fields))
        value, error = self.answers.pop()
        if error is not None:
            raise error
        return value

    def create(self, cpus: int, count: int = 1) -> bytes:
        bundles = [[{"CPU": cpus * ONE}, {}]] * count
        group = self.ask("create", "", "", "PACK", bundles, False)
        assert len(group) == GROUP_ID_BYTES
        return bytes(group)

    def passes(self, seconds: float) -> None:
        until = self.loop.now + seconds
        while self.loop.now < until:
            self.loop.now += 0.05
            self.groups.serve()

    def state_of(self, group: bytes) -> str:
        rows = {row["group"]: row["state"] for row in self.groups.rows()}
        return str(rows.get(group.hex(), "gone"))


@pytest.fixture
def world() -> World:
    return World()


def test_a_group_reserves_resources_and_releases_them_on_removal(world: World) -> None:
    group = world.create(1)
    world.passes(1.0)
    assert world.state_of(group) == "CREATED"
    assert world.accounts.available["CPU"] == ONE
    world.ask("remove", group)
    world.passes(1.0)
    assert world.state_of(group) == "gone"
    assert world.accounts.available["CPU"] == 2 * ONE


def test_a_group_ends_with_its_driver(world: World) -> None:
    group = world.create(1)
    world.passes(1.0)
    world.processes.leave(DRIVER)
    world.groups.wake()
    assert world.groups.due_s == 0.0
    world.passes(1.0)
    assert world.state_of(group) == "gone"
    assert world.accounts.available["CPU"] == 2 * ONE


def test_a_driver_is_warned_once_about_an_infeasible_group(world: World) -> None:
    group = world.create(3)
    world.passes(5.0)
    assert world.state_of(group) == "PENDING"
    (line,) = world.shown
    assert group.hex() in line


def test_a_group_that_an_actor_owns_outlives_the_driver_and_ends_with_the_actor(
    world: World,
) -> None:
    actor = DRIVER + bytes(8)
    group = world.ask("create", "", "", "PACK", [[{"CPU": ONE}, {}]], False, actor)
    world.processes.leave(DRIVER)
    world.groups.owner_died(DRIVER, "its driver has ended")
    world.passes(1.0)
    assert world.state_of(group) == "CREATED"
    assert world.watched == {actor.hex()}
    world.groups.owner_died(actor, "the actor that owns it has ended")
    world.passes(1.0)
    assert world.state_of(group) == "gone"


def test_a_stored_group_without_an_owner_ends_with_its_driver() -> None:
    stored = packb([GROUP, "name", "space", "PACK", [[{"CPU": ONE}, {}]], DRIVER])
    spec = unpack_spec(stored)
    assert (spec.ends_with, spec.pack()) == (DRIVER, stored)


@pytest.mark.parametrize("are_alike", [True, False])
def test_waiting_groups_are_planned_once_and_again_only_when_resources_are_freed(
    world: World, monkeypatch: pytest.MonkeyPatch, are_alike: bool
) -> None:
    plans = Mock(wraps=strategies.plan)
    monkeypatch.setattr(strategies, "plan", plans)
    monkeypatch.setattr(coordinator, "plan", plans)
    groups = [world.create(2)]
    world.passes(1.0)
    for index in range(300):
        bundle = {"CPU": 2 * ONE if are_alike else 2 * ONE - index}
        groups.append(world.ask("create", "", "", "PACK", [[bundle, {}]], False))
        world.groups.serve()
    assert plans.call_count < 2 * len(groups)

    plans.reset_mock()
    world.passes(10.0)
    # Only the feasibility check of the oldest few groups remains.
    assert all(call.kwargs.get("by_total") for call in plans.call_args_list)
    assert plans.call_count < 200

    plans.reset_mock()
    for group in groups[:5]:
        assert world.state_of(group) == "CREATED", "groups are served in the order of creation"
        world.ask("remove", group)
        world.passes(0.5)
    assert sum(not call.kwargs.get("by_total") for call in plans.call_args_list) == 5


def test_actors_in_a_pending_group_are_left_out_of_scheduling_until_it_is_ready(
    world: World,
) -> None:
    first, second = world.create(2), world.create(2)
    world.passes(1.0)
    claim = WorkerRequest(b"actor", {}, {}, (), where=NodeConstraints(group=second))
    world.dispatcher.by_group[second] = {claim.actor: None}
    world.scheduler.request_worker(claim)
    assert not world.scheduler.worker_requests
    assert world.scheduler.statistics()["pending_actors"] == 1
    world.ask("remove", first)
    world.passes(1.0)
    assert list(world.scheduler.worker_requests) == [claim]


def test_many_infeasible_groups_produce_one_warning(world: World) -> None:
    for cpus in (3, 3, 4, 3):
        world.create(cpus)
    world.passes(5.0)
    (line,) = world.shown
    assert "2 more like it" in line


def test_a_client_with_the_lowest_id_does_not_keep_a_node_from_coordinating(world: World) -> None:
    group = world.create(1)
    client = SimpleNamespace(node=node_id(b"aaaa"), role=Role.CLIENT)
    members = MagicMock()
    membership: Any = SimpleNamespace(living={client.node: client})
    store = world.groups.store
    world.groups.join(Mock(members=members, membership=membership))
    world.groups.store = store
    world.passes(1.0)
    assert world.state_of(group) == "CREATED"


# -- in a cluster --------------------------------------------------------------------------------

OTHER, THIRD = node_id(b"them"), node_id(b"thrd")
GROUP = bytes(GROUP_ID_BYTES)


class Others(dict[bytes, Any]):
    """Fake members and membership: the linked nodes and the live nodes."""

    def __init__(self, *nodes: bytes) -> None:
        super().__init__(dict.fromkeys(nodes))
        self.living = dict.fromkeys((OWN, *nodes))
        self.sent: list[tuple[Any, ...]] = []
        self.on = Mock()

    def send(self, *message: Any) -> None:
        self.sent.append(message)

    def dies(self, node: bytes) -> None:
        del self[node], self.living[node]


@pytest.fixture
def others(world: World) -> Others:
    """Return two other nodes with an in-memory table; the second is the coordinator."""
    made: Any = Others(OTHER, THIRD)
    world.groups.join(Mock(members=made, membership=made))
    world.groups.store = LocalStore(world.groups._table_changed)
    _write(world, TERM, Term(7, THIRD).pack())
    return cast(Others, made)


def _write(world: World, key: bytes, value: bytes) -> None:
    assert world.groups.store is not None
    world.groups.store.transact(([], [["put", TABLE, key, value]]), lambda *_done: None)


def _is_asked_for(world: World) -> None:
    """Add the group's spec to the table."""
    spec = GroupSpec(GROUP, "", "", "PACK", (({"CPU": 2 * ONE}, {}),) * 2, b"")
    _write(world, spec_key(GROUP), spec.pack())


def _prepare(world: World, attempt: int = 7 << 32) -> None:
    world.groups.on_coordinator_request(OTHER, "PREPARE", GROUP, attempt, {0: {"CPU": 2 * ONE}})
    assert world.accounts.available["CPU"] == 0


def test_the_reservation_of_an_unknown_group_is_released(world: World, others: Others) -> None:
    """The group was deleted while PREPARE was in flight, and the coordinator may be dead."""
    _prepare(world)
    others.dies(THIRD)
    world.passes(3.0)
    assert world.accounts.available["CPU"] == 2 * ONE


def test_a_reservation_is_released_if_its_coordinator_dies_without_deciding(
    world: World, others: Others
) -> None:
    _is_asked_for(world)
    _prepare(world, attempt=9 << 32)
    world.passes(5.0)
    assert world.accounts.available["CPU"] == 0, "the coordinator may still commit"
    assert (THIRD, peer_messages.GroupReply("INQUIRED", GROUP, 9 << 32, True)) in others.sent
    others.dies(OTHER)
    world.passes(3.0)
    assert world.accounts.available["CPU"] == 2 * ONE


def test_a_reservation_stays_if_its_dead_coordinator_had_decided(
    world: World, others: Others
) -> None:
    _is_asked_for(world)
    _prepare(world)
    seats = {0: BundleLocation(OWN, 1, 7 << 32)}
    _write(
        world,
        RECORD + GROUP,
        pack_record(GroupRecord(GROUP, "PACK", (PlacementRequest({"CPU": 2 * ONE}),) * 2, seats)),
    )
    others.dies(OTHER)
    world.passes(5.0)
    assert world.accounts.available["CPU"] == 0
    world.groups.on_coordinator_request(THIRD, "COMMIT", GROUP, 7 << 32, {})
    assert others.sent[-1][1] == peer_messages.GroupReply("COMMITTED", GROUP, 7 << 32, True)


def _begun(world: World) -> int:
    """Return the number of dispatches since the commands were last read."""
    return sum(isinstance(each, Run) for each in world.scheduler.commands.take())


@pytest.mark.parametrize("is_told", [True, False])
def test_a_waiting_task_starts_when_a_reservation_is_released(
    world: World, others: Others, is_told: bool
) -> None:
    scheduler, worker = world.scheduler, process_id(OWN, b"work")
    scheduler.declare(DRIVER, 0, [b"f", "f", {"CPU": 2 * ONE}, 1, 3, None, 0, {}, 0])
    scheduler.worker_forked(worker, ())
    scheduler.worker_ready(worker)
    _prepare(world)
    scheduler.submit(DRIVER, [Batch(0, 1, 1, 0, 1, 0, 3)], [b"payload"])
    assert not _begun(world)
    if is_told:
        world.groups.on_coordinator_request(OTHER, "CANCEL", GROUP, 7 << 32, {})
    else:
        world.passes(3.0)
    assert _begun(world) == 1


@pytest.mark.reaches("brokers.handlers.placement_groups._KINDS_MAX", 2)
def test_warnings_consider_the_oldest_kinds_of_waiting_groups(world: World) -> None:
    groups = [world.create(cpus) for cpus in (3, 4, 5)]
    world.passes(0.5)
    assert [each[0].group for each in world.groups.waiting(DRIVER)] == groups[:2]


@pytest.mark.reaches("brokers.handlers.placement_groups._REMOVALS_MAX", 1)
def test_all_groups_of_a_driver_end_although_they_are_removed_in_rounds(world: World) -> None:
    groups = [world.create(1) for _ in range(4)]
    world.passes(1.0)
    world.processes.leave(DRIVER)
    world.groups.owner_died(DRIVER, "its driver has ended")
    world.passes(5.0)
    assert {world.state_of(group) for group in groups} == {"gone"}
    assert world.accounts.available["CPU"] == 2 * ONE


@pytest.mark.reaches("brokers.placement_groups.table._NAME_BYTES_MAX")
def test_too_long_a_name_is_refused(world: World) -> None:
    with pytest.raises(OptionError, match="400 bytes"):
        world.ask("create", "n" * 400, "space", "PACK", [[{"CPU": ONE}, {}]], False)


@pytest.mark.reaches("brokers.placement_groups.reservations._SETTLED_MAX", 1)
def test_a_late_prepare_of_a_forgotten_attempt_is_settled_by_an_inquiry(world: World) -> None:
    reservations = Reservations(world.accounts)
    for group in (GROUP, b"another"):
        reservations.cancel(group, 1)
    reservations.prepare(GROUP, 1, {0: {"CPU": ONE}}, 0.0, coordinator=OTHER)
    reservations.tick(5.0)
    assert reservations.commands[-1] == Inquire(GROUP, 1, OTHER)
    reservations.cancel(GROUP, 1)
    assert world.accounts.available["CPU"] == 2 * ONE


@pytest.mark.reaches("brokers.scheduling.group_states._REMOVED_MAX", 1)
def test_work_for_a_forgotten_group_fails_after_a_lookup(world: World) -> None:
    groups = [world.create(1), world.create(1)]
    world.passes(1.0)
    for group in groups:
        world.ask("remove", group)
        world.passes(1.0)
    states = world.scheduler.spillback.groups
    assert not states.removal_reason(groups[0])
    world.groups.wake()
    world.passes(1.0)
    assert states.removal_reason(groups[0])


@pytest.mark.reaches("BUNDLES_MAX", 2)
def test_a_group_of_too_many_bundles_is_refused(world: World) -> None:
    world.create(1, count=2)
    with pytest.raises(OptionError, match="1 to 2 bundles"):
        world.create(1, count=3)


@pytest.mark.reaches("brokers.placement_groups.coordinator_election._ATTEMPTS_MAX", 1)
def test_a_coordinator_starts_the_next_term_before_its_attempts_overflow(world: World) -> None:
    groups = []
    for _ in range(2):
        groups.append(world.create(1))
        world.passes(1.0)
    assert world.groups.table.term.epoch == 2
    assert [world.state_of(each) for each in groups] == ["CREATED"] * 2
    assert world.accounts.available["CPU"] == 0


def test_a_coordinator_that_steps_down_campaigns_although_a_lower_id_has_joined(
    world: World,
) -> None:
    """Regression: that node waited for the holder's death, so no node placed groups any more."""
    world.create(1)
    world.passes(1.0)
    election = world.groups.election
    living = {each: Mock(node=each, role=Role.NODE) for each in (bytes(8), OWN)}
    election.join(Mock(), Mock(living=living))
    election._step_down()
    group = world.create(1)
    world.passes(1.0)
    assert world.state_of(group) == "CREATED"
