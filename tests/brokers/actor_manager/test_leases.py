"""Tests that actor leases prevent two incarnations from running at the same time.

Unit tests cover granting and renewal. The simulation in lease_world.py adds delays, partitions,
stalls, GCS restarts and clock drift.
"""

import random
from functools import partial
from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.brokers.lease_world import EXECUTING_NODE, Span, World
from tests.tiers import sweep
from zray.brokers.actor_manager.lease_enforcement import LeaseEnforcement
from zray.brokers.actor_manager.leases import LEASE_S, RENEW_INTERVAL_S, ActorLeases
from zray.brokers.peers.membership import LEASE_MARGIN_S
from zray.brokers.processes.outbox import Notify, Send
from zray.errors import RemoteProtocolError
from zray.protocol import peer_messages

OWN, A, B = (bytes([each]) * 4 + bytes(4) for each in (1, 2, 3))
WORKER, OTHER = OWN[:4] + b"work", OWN[:4] + b"othr"


def taken(leases: ActorLeases) -> list[Notify | Send]:
    leases.check()
    return leases.outbox.take()


def test_a_remote_actor_does_not_run_until_its_owner_node_grants_a_lease() -> None:
    leases = ActorLeases(OWN)
    leases.add_worker(WORKER, A, 10.0)
    assert leases.expires_at(A) < 10.0
    assert taken(leases) == [Send(A, peer_messages.RenewActorLease(10.0))]
    leases.on_renewed(A, 10.0, 1.9, 10.5)
    assert leases.expires_at(A) == pytest.approx(11.9)


def test_an_executing_node_renews_the_lease_only_while_it_runs_actors() -> None:
    leases = ActorLeases(OWN)
    leases.add_worker(WORKER, A, 10.0)
    leases.add_worker(OTHER, A, 10.0)
    assert len(taken(leases)) == 1
    leases.tick(10.0 + RENEW_INTERVAL_S / 2)
    assert taken(leases) == []
    leases.tick(10.0 + RENEW_INTERVAL_S)
    assert taken(leases) == [Send(A, peer_messages.RenewActorLease(10.0 + RENEW_INTERVAL_S))]
    leases.remove_worker(WORKER)
    leases.tick(11.0)
    assert len(taken(leases)) == 1
    leases.remove_worker(OTHER)
    leases.tick(12.0)
    assert taken(leases) == []


def test_a_lease_counts_from_the_request_and_a_stale_grant_does_not_shorten_it() -> None:
    leases = ActorLeases(OWN)
    leases.on_renewed(A, 10.0, 1.9, 11.8)
    leases.on_renewed(A, 9.0, 1.9, 11.8)
    assert leases.expires_at(A) == pytest.approx(11.9)


@pytest.mark.parametrize(("stamp", "lease_s"), [(11.0, 1.0), (9.0, LEASE_S * 2), (9.0, -1.0)])
def test_an_invalid_grant_is_rejected(stamp: float, lease_s: float) -> None:
    leases = ActorLeases(OWN)
    with pytest.raises(RemoteProtocolError):
        leases.on_renewed(A, stamp, lease_s, 10.0)
    assert leases.expires_at(A) < 0


def test_the_owner_node_waits_longer_than_the_lease_that_it_grants() -> None:
    leases = ActorLeases(OWN)
    leases.on_renew(A, 500.0, 10.0)
    assert taken(leases) == [
        Send(A, peer_messages.ActorLeaseRenewed(500.0, LEASE_S - LEASE_MARGIN_S))
    ]
    assert leases.stopped_by(A) == 10.0 + LEASE_S
    assert leases.stopped_by(B) < 0


def test_an_actor_lease_does_not_outlast_the_node_lease_of_the_owner_node() -> None:
    leases = ActorLeases(OWN)
    leases.own_until = 10.5
    leases.on_renew(A, 500.0, 10.0)
    assert taken(leases) == [Send(A, peer_messages.ActorLeaseRenewed(500.0, 0.5))]
    leases.on_renew(A, 501.0, 10.5)
    assert taken(leases) == []
    assert leases.expires_at(OWN) == 10.5
    leases.on_renewed(B, 10.0, 1.9, 10.0)
    assert leases.expires_at(B) == 10.5


SPANS = st.builds(
    lambda who, begin, length: Span(frozenset(who), begin, begin + length),
    st.sampled_from(
        [
            ("owner",),
            ("executing",),
            ("gcs",),
            ("owner", "executing"),
            ("owner", "gcs"),
            ("executing", "gcs"),
        ]
    ),
    st.floats(0.0, 6.0),
    st.floats(0.0, 6.0),
)
RATES = st.tuples(*[st.floats(0.995, 1.005)] * 3)
TIMES = st.lists(st.floats(0.5, 9.0), max_size=2)


@settings(max_examples=80, deadline=None)
@given(RATES, st.lists(SPANS, max_size=4), TIMES, TIMES, TIMES, st.integers())
@pytest.mark.slow
@pytest.mark.parametrize("repeat", sweep(range(5), in_ci=1))
def test_two_incarnations_never_overlap_under_partitions_delays_stalls_and_restarts(
    repeat: int,
    rates: tuple[float, float, float],
    spans: list[Span],
    restarts: list[float],
    breaks: list[float],
    losses: list[float],
    seed: int,
) -> None:
    chance = random.Random(seed)
    slow = chance.choice((0.001, 0.1, 1.0))
    world = World(rates, lambda: chance.uniform(0.0, slow), spans)
    for at in restarts:
        world.later(world.next_fault_free(at, "gcs"), world.gcs_restarts)
    for at in breaks:
        name = chance.choice(("owner", "executing"))
        world.later(world.next_fault_free(at, "gcs"), partial(world.declare_dead, name))
    for at in losses:
        world.later(world.next_fault_free(at, "owner"), world.lose_executing_node)
    world.run(15.0)


@pytest.mark.parametrize("lost", ["link", "cut", "host stands still"])
def test_an_actor_restarts_soon_after_its_executing_node_becomes_unreachable(lost: str) -> None:
    spans = {
        "link": [],
        "cut": [Span(frozenset(("executing", each)), 3.0, 99.0) for each in ("owner", "gcs")],
        "host stands still": [Span(frozenset(("executing",)), 3.0, 99.0)],
    }[lost]
    world = World((1.0, 1.0, 1.0), lambda: 0.001, spans)
    if lost == "link":
        world.later(3.0, world.lose_executing_node)
    world.run(2.9)
    assert world.runs()
    world.run(3.0 + LEASE_S + 0.5)
    assert world.is_replaced


def test_an_actor_keeps_running_through_a_short_gcs_restart() -> None:
    world = World((1.0, 1.0, 1.0), lambda: 0.001, [Span(frozenset(("gcs",)), 3.0, 4.2)])
    world.later(4.2, world.gcs_restarts)
    while world.now < 10.0:
        world.run(world.now + 0.05)
        assert world.runs() or world.now < 0.3


def test_an_actor_resumes_after_a_short_partition_from_its_owner_node() -> None:
    world = World(
        (1.0, 1.0, 1.0), lambda: 0.001, [Span(frozenset(("owner", "executing")), 3.0, 5.5)]
    )
    world.run(5.4)
    assert not world.runs()
    world.run(6.0)
    assert world.runs()
    assert world.owner_node.leases.stopped_by(EXECUTING_NODE) > 7.0


@pytest.mark.reaches("brokers.actor_manager.lease_enforcement._BUFFERED_MESSAGES_MAX", 2)
def test_a_worker_without_a_lease_is_killed_when_its_buffer_overflows() -> None:
    enforcement = Mock(_buffered={})
    enforcement.may_run.return_value = False
    for is_killed in (False, False, True):
        assert LeaseEnforcement.buffer_message(enforcement, b"worker", b"header", [])
        assert enforcement._workers.kill.called == is_killed
