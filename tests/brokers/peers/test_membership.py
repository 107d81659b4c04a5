"""Tests cluster membership: dialing, lost links, dead incarnations and self-fencing."""

from hypothesis import given
from hypothesis import strategies as st

from zray.brokers.gcs.leader import DEAD_SESSION_S
from zray.brokers.peers.membership import (
    LEASE_MARGIN_S,
    REDIAL_S,
    Command,
    Dial,
    DropMember,
    EndIncarnation,
    ForgetNode,
    Membership,
    NodeRow,
    StopDialling,
    TakeOver,
)
from zray.protocol.roles import Role

OWN, A, B = (bytes([each]) * 4 + bytes(4) for each in (1, 2, 3))


def row(node: bytes, incarnation: int = 1, *, alive: bool = True) -> NodeRow:
    return NodeRow(node, incarnation, f"tcp://{node[0]}", alive)


def taken(membership: Membership) -> list[Command]:
    membership.check()
    commands, membership.commands = membership.commands, []
    return commands


def linked(membership: Membership, node: bytes, incarnation: int) -> None:
    membership.linked_to(node, incarnation, row(node).address)


def test_nodes_in_the_table_are_dialed_and_redialed_after_a_delay() -> None:
    membership = Membership(OWN)
    membership.table_read([row(OWN), row(A)], 0.0)
    assert taken(membership) == [Dial(A, "tcp://2")]
    membership.tick(REDIAL_S / 2, 10.0)
    assert taken(membership) == []
    membership.tick(REDIAL_S, 10.0)
    assert taken(membership) == [Dial(A, "tcp://2")]


def test_a_linked_node_is_not_dialled_until_its_link_is_lost() -> None:
    membership = Membership(OWN)
    linked(membership, A, 1)
    membership.table_changed(row(A), 0.0)
    assert taken(membership) == []
    membership.link_lost(A, 5.0)
    membership.tick(5.0, 10.0)
    assert taken(membership) == []
    assert membership.is_partitioned(A)
    membership.tick(5.0 + REDIAL_S, 10.0)
    assert taken(membership) == [Dial(A, "tcp://2")]


def test_a_node_declared_dead_is_lost_even_if_its_link_is_up() -> None:
    membership = Membership(OWN)
    membership.table_changed(row(A), 0.0)
    linked(membership, A, 0)
    taken(membership)
    membership.table_changed(row(A, alive=False), 1.0)
    assert [type(each) for each in taken(membership)] == [DropMember]
    membership.link_lost(A, 1.0)
    membership.tick(10.0, 20.0)
    assert taken(membership) == []
    assert not membership.is_partitioned(A)


def dead(node: bytes, successor: bytes) -> NodeRow:
    return NodeRow(node, 1, "", alive=False, successor=successor)


def test_ownership_of_ids_follows_the_chain_of_successors() -> None:
    membership = Membership(OWN)
    actor = A[:4] + b"work" + bytes(8)
    membership.table_read([row(OWN), row(A), row(B)], 0.0)
    assert membership.owner_node_of(actor) == A
    membership.table_changed(dead(A, B), 0.0)
    assert membership.owner_node_of(actor) == B
    membership.table_changed(dead(B, OWN), 0.0)
    assert membership.owner_node_of(actor) == OWN
    assert [each for each in taken(membership) if isinstance(each, TakeOver)] == [TakeOver(B)]


def test_a_released_node_is_forgotten_and_the_rest_of_its_chain_stays() -> None:
    membership = Membership(OWN)
    membership.table_read([row(OWN), dead(A, B), dead(B, OWN)], 0.0)
    taken(membership)
    membership.table_changed(dead(A, OWN), 0.0)
    membership.table_changed(dead(B, b""), 0.0)
    assert taken(membership) == [ForgetNode(B)]
    assert membership.nodes_represented_by(OWN) == (OWN, A)


def test_an_id_keeps_its_owner_node_if_there_is_no_successor() -> None:
    membership = Membership(OWN)
    membership.table_changed(dead(A, b""), 0.0)
    assert membership.owner_node_of(A) == A
    assert taken(membership) == []


def test_a_failover_starts_once_however_often_the_table_is_read() -> None:
    membership = Membership(OWN)
    for _ in range(2):
        membership.table_read([row(OWN), dead(A, OWN)], 0.0)
    assert taken(membership) == [TakeOver(A)]


def test_a_rejoined_node_owns_its_ids_again() -> None:
    membership = Membership(OWN)
    membership.table_changed(dead(A, B), 0.0)
    membership.table_changed(row(A, 2), 0.0)
    assert membership.owner_node_of(A) == A
    taken(membership)


def test_a_dead_node_that_was_never_reached_is_no_longer_dialed() -> None:
    membership = Membership(OWN)
    membership.table_changed(row(A), 0.0)
    taken(membership)
    membership.table_changed(row(A, alive=False), 1.0)
    assert taken(membership) == [StopDialling("tcp://2")]


def test_a_dead_incarnation_is_rejected_and_a_new_one_is_admitted() -> None:
    membership = Membership(OWN)
    assert membership.admits(A, 0)
    membership.table_changed(row(A, 2, alive=False), 0.0)
    assert [membership.admits(A, each) for each in (0, 1, 2, 3)] == [False, False, False, True]
    assert not membership.admits(OWN, 9)


def test_a_late_row_of_an_older_incarnation_changes_nothing() -> None:
    membership = Membership(OWN)
    membership.table_changed(row(A, 2, alive=False), 0.0)
    membership.table_changed(row(A, 1), 0.0)
    membership.table_changed(row(A, 2), 0.0)
    assert taken(membership) == []
    linked(membership, A, 3)
    membership.table_changed(row(A, 2, alive=False), 0.0)
    assert taken(membership) == []


def test_losing_the_gcs_tables_drops_no_peer() -> None:
    membership = Membership(OWN)
    membership.table_read([row(OWN), row(A)], 0.0)
    linked(membership, A, 1)
    taken(membership)
    membership.table_read([row(OWN)], 1.0)
    assert taken(membership) == []
    assert A in membership.linked


def joined_with(lease_s: float, grace_s: float) -> Membership:
    membership = Membership(OWN)
    membership.table_read([NodeRow(OWN, 1, "", True, lease_s=lease_s, grace_s=grace_s)], 0.0)
    membership.joined(1)
    return membership


def run(membership: Membership, start: float, end: float, expires_at: float, **how: bool) -> None:
    for step in range(round((end - start) * 10) + 1):
        membership.tick(start + step / 10, expires_at, **how)


def test_a_node_that_has_not_joined_has_no_lease_to_lose() -> None:
    membership = Membership(OWN)
    run(membership, 100.0, 200.0, 0.0)
    assert taken(membership) == []
    assert membership.lease_until == float("inf")


def test_a_node_stops_only_after_its_lease_and_grace_period_have_expired() -> None:
    membership = joined_with(2.0, 5.0)
    run(membership, 100.0, 106.8, 102.0)
    assert membership.lease_until == 102.0 - LEASE_MARGIN_S
    assert taken(membership) == []
    run(membership, 106.9, 108.0, 102.0)
    assert [type(each) for each in taken(membership)] == [EndIncarnation]


def test_the_grace_period_follows_the_whole_lease_and_not_the_fencing_time() -> None:
    membership = joined_with(12.0, 1.0)
    run(membership, 100.0, 112.8, 102.0)
    assert membership.lease_until == 102.0 - LEASE_MARGIN_S
    assert taken(membership) == []
    run(membership, 112.9, 114.0, 102.0)
    assert [type(each) for each in taken(membership)] == [EndIncarnation]


def test_a_stall_of_the_node_does_not_use_up_its_grace_period() -> None:
    membership = joined_with(2.0, 5.0)
    membership.tick(100.0, 102.0)
    run(membership, 160.0, 164.0, 102.0)
    assert taken(membership) == []
    assert membership.lease_until < 160.0, "the node's actors stay paused"
    run(membership, 164.1, 166.0, 102.0)
    assert [type(each) for each in taken(membership)] == [EndIncarnation]


def test_an_election_on_slow_disks_does_not_use_up_the_grace_period() -> None:
    membership = joined_with(2.0, 10.0)
    for start in range(0, 60, 5):
        run(membership, start, start + 5, 2.0)
        membership.on_election_delayed()
    assert not membership.must_end
    run(membership, 60, 71, 2.0)
    assert membership.must_end


def test_a_renewal_restores_the_whole_grace_period() -> None:
    membership = joined_with(2.0, 5.0)
    run(membership, 100.0, 106.0, 102.0)
    run(membership, 106.1, 112.0, 108.0)
    assert taken(membership) == []


def test_the_sole_voter_waits_for_its_own_gcs_indefinitely() -> None:
    membership = joined_with(2.0, 5.0)
    run(membership, 100.0, 200.0, 80.0, is_sole_voter=True)
    assert taken(membership) == []
    assert membership.lease_until < 100.0, "the node's actors stay paused"


def test_a_node_that_the_gcs_has_forgotten_during_a_long_stall_does_not_join_again() -> None:
    membership = joined_with(2.0, 600.0)
    membership.tick(100.0, 102.0)
    membership.session_lost(105.0)
    assert taken(membership) == [], "the GCS has lost its files, and no node has replaced this one"
    membership.session_lost(102.0 + DEAD_SESSION_S)
    assert [type(each) for each in taken(membership)] == [EndIncarnation]


def test_a_pruned_node_is_forgotten() -> None:
    membership = Membership(OWN)
    membership.table_changed(row(A, alive=False), 0.0)
    assert membership.is_dead(A)
    membership.row_pruned(A)
    assert not membership.dead_incarnations


def test_the_margin_of_a_long_lease_covers_clock_drift() -> None:
    membership = joined_with(600.0, 5.0)
    membership.tick(0.0, 100.0)
    assert membership.lease_until < 100.0 * 0.99 - LEASE_MARGIN_S


def test_a_successor_waits_for_the_longest_fencing_time_of_any_dead_node() -> None:
    membership = joined_with(2.0, 5.0)
    membership.table_changed(NodeRow(A, 1, "a", False, successor=B, lease_s=30.0), 100.0)
    membership.table_changed(NodeRow(B, 1, "b", False, successor=OWN, lease_s=2.0), 101.0)
    assert membership.dead_leases_end_at == 105.0


def test_a_new_session_does_not_shorten_the_lease() -> None:
    membership = joined_with(2.0, 5.0)
    membership.tick(100.0, 102.0)
    membership.tick(103.0, 0.0)
    assert taken(membership) == []
    assert membership.lease_until == 102.0 - LEASE_MARGIN_S


def test_a_node_stops_when_it_reads_its_own_death_record() -> None:
    membership = Membership(OWN)
    membership.joined(2)
    membership.table_changed(row(OWN, 1, alive=False), 0.0)
    assert taken(membership) == []
    membership.table_changed(row(OWN, 2, alive=False), 0.0)
    assert [type(each) for each in taken(membership)] == [EndIncarnation]
    membership.fenced("it said so")
    assert taken(membership) == [], "once"


STEPS = st.one_of(
    st.tuples(st.just("row"), st.sampled_from((A, B, OWN)), st.integers(1, 3), st.booleans()),
    st.tuples(st.just("link"), st.sampled_from((A, B)), st.integers(0, 3), st.booleans()),
    st.tuples(st.just("lost"), st.sampled_from((A, B)), st.just(0), st.booleans()),
    st.tuples(st.just("read"), st.sampled_from((A, B)), st.integers(1, 3), st.booleans()),
    st.tuples(st.just("tick"), st.just(A), st.integers(0, 3), st.booleans()),
)


@given(st.lists(STEPS, max_size=30))
def test_dead_incarnations_stay_dead_in_any_event_order(
    steps: list[tuple[str, bytes, int, bool]],
) -> None:
    membership, now = Membership(OWN), 0.0
    dead: set[tuple[bytes, int]] = set()
    for what, node, number, flag in steps:
        now += number / 2
        if what == "row":
            membership.table_changed(row(node, number, alive=flag), now)
            if not flag:
                dead |= {(node, each) for each in range(number + 1)}
        elif what == "read":
            dead = {(node, each) for each in range(number + 1)} if not flag else set()
            membership.table_read([row(node, number, alive=flag)], now)
        elif what == "link" and membership.admits(node, number):
            assert (node, number) not in dead
            linked(membership, node, number)
        elif what == "lost":
            membership.link_lost(node, now)
        elif what == "tick":
            membership.tick(now, now + 1)
        for command in taken(membership):
            if isinstance(command, DropMember):
                membership.link_lost(command.node, now)
            elif isinstance(command, Dial):
                assert command.node != OWN
                assert command.node in membership.living
                assert command.node not in membership.linked


def test_clients_are_neither_dialed_nor_awaited() -> None:
    membership = Membership(OWN)
    client = NodeRow(A, 1, "tcp://2", alive=True, role=Role.CLIENT)
    membership.table_read([row(OWN), client, row(B)], 0.0)
    assert taken(membership) == [Dial(B, "tcp://3")]
    whole = [membership.is_fully_linked]
    linked(membership, B, 1)
    whole.append(membership.is_fully_linked)
    assert whole == [False, True]
    membership.tick(REDIAL_S, 10.0)
    assert taken(membership) == []
    # A client connects by itself, and is lost like any node when it dies.
    linked(membership, A, 1)
    membership.link_lost(A, 2.0)
    membership.tick(2.0 + REDIAL_S, 10.0)
    assert taken(membership) == []
    linked(membership, A, 1)
    membership.table_changed(NodeRow(A, 1, "tcp://2", alive=False, role=Role.CLIENT), 5.0)
    assert [type(each) for each in taken(membership)] == [DropMember]


def test_a_stale_row_neither_dials_nor_drops_an_address_that_a_new_incarnation_uses() -> None:
    """A node restarts on the same port while the GCS is unavailable."""
    membership = Membership(OWN)
    linked(membership, A, 0)
    former = NodeRow(B, 1, row(A).address, alive=True)
    membership.table_changed(former, 0.0)
    membership.tick(2 * REDIAL_S, 10.0)
    membership.table_changed(NodeRow(B, 1, former.address, alive=False), 0.0)
    assert taken(membership) == []


def test_an_address_is_dialed_as_long_as_a_live_node_uses_it() -> None:
    membership = Membership(OWN)
    later = NodeRow(B, 1, row(A).address, alive=True)
    membership.table_read([row(A), later], 0.0)
    assert taken(membership) == [Dial(A, later.address), Dial(B, later.address)]
    membership.table_changed(row(A, alive=False), 0.0)
    assert taken(membership) == []
    membership.table_changed(NodeRow(B, 1, later.address, alive=False), 0.0)
    assert taken(membership) == [StopDialling(later.address)]
