"""Tests cluster lease settings, and leases while the GCS's own node is stalled."""

import pytest

from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs.records import NodeRecord
from zray.errors import GcsError, LocalProtocolError
from zray.protocol.limits import NODE_LEASE_S_MIN

HEAD = b"head" + bytes(4)
OTHER = b"othr" + bytes(4)
ACTOR = b"othrdriv" + bytes(8)


def leases_of(world, node):
    record = NodeRecord.unpack(world.store.get("nodes", node).value)
    return record.lease_s, record.grace_s


def head_and_other(world):
    world.local_node = HEAD
    world.open()
    head, other = world.client(HEAD), world.client(OTHER)
    head.join(HEAD)
    other.join(OTHER)
    return head, other


def relay_for(world, seconds):
    """Let time pass while the local node relays frames."""
    for _ in range(round(seconds * 10)):
        world.replica.on_proxy_activity(world.now)
        world.passes(0.1, step=0.1)


def test_the_gcs_never_expires_the_lease_of_its_own_node(world):
    head, other = head_and_other(world)
    head.is_connected = other.is_connected = False
    relay_for(world, 3 * NODE_LEASE_S_MIN)
    assert world.replica.state_machine.alive == {HEAD: 1}


def test_no_lease_expires_before_the_first_message_from_the_local_node(world):
    head, other = head_and_other(world)
    head.is_connected = other.is_connected = False
    world.open()
    world.passes(3 * NODE_LEASE_S_MIN)
    assert world.replica.state_machine.alive == {HEAD: 1, OTHER: 1}
    assert world.replica.next_deadline() > world.now, "the GCS would spin during the stall"
    relay_for(world, NODE_LEASE_S_MIN - 0.5)
    assert OTHER in world.replica.state_machine.alive
    relay_for(world, 1.0)
    assert OTHER not in world.replica.state_machine.alive


def test_only_a_head_changes_the_settings_and_a_node_keeps_those_it_joined_with(world):
    head, other = world.client(HEAD), world.client(OTHER)
    assert head.ask(gcs_commands.LeaseSettings({"lease_s": 8.0}, True)) is True
    head.join(HEAD)
    assert other.ask(gcs_commands.LeaseSettings({"lease_s": 8.0, "grace_s": 10.0}, False)) is False
    with pytest.raises(GcsError, match="the cluster has lease_s=8 and grace_s=10"):
        other.ask(gcs_commands.LeaseSettings({"lease_s": 3.0}, False))
    head.ask(gcs_commands.LeaseSettings({"lease_s": 3.0, "grace_s": 60.0}, True))
    other.join(OTHER)
    assert head.join(HEAD) == 2
    assert (leases_of(world, HEAD), leases_of(world, OTHER)) == ((8.0, 10.0), (3.0, 60.0))


@pytest.mark.parametrize("given", [{"lease_s": 1.0}, {"lease_s": float("nan")}, {"grace_s": 0}])
def test_settings_out_of_range_are_malformed(world, given):
    with pytest.raises(LocalProtocolError):
        world.client().ask(gcs_commands.LeaseSettings(given, True))


@pytest.mark.parametrize("restarts", [False, True])
def test_a_node_is_dead_after_the_configured_lease(world, restarts):
    node = world.client()
    node.ask(gcs_commands.LeaseSettings({"lease_s": 8.0}, True))
    node.join(OTHER)
    world.passes(1.0)
    node.is_connected = False
    if restarts:
        world.open()
    world.passes(7.5)
    assert OTHER in world.replica.state_machine.alive
    world.passes(1.0)
    assert OTHER not in world.replica.state_machine.alive


@pytest.mark.parametrize("restarts", [False, True])
def test_names_of_a_node_declared_dead_early_stay_taken_for_its_fencing_time(world, restarts):
    head, node = world.client(HEAD), world.client(OTHER)
    head.ask(gcs_commands.LeaseSettings({"lease_s": 48.0}, True))
    node.join(OTHER)
    node.ask(gcs_commands.ActorRegister({"actor_id": ACTOR, "class_id": b"c", "name": "a"}))
    head.ask(gcs_commands.LeaseSettings({"lease_s": 2.0}, True))
    node.is_connected = False
    world.replica.on_peer_died(OTHER)
    world.run()
    if restarts:
        world.open()
    world.passes(7.5)
    assert world.store.scan("names").entries
    world.passes(1.0)
    assert not world.store.scan("names").entries


@pytest.mark.parametrize(
    ("host", "port", "is_dead"), [("a", 1, True), ("a", 2, False), ("b", 1, False)]
)
def test_a_node_is_dead_at_once_if_a_new_one_joins_from_its_port(world, host, port, is_dead):
    world.client(OTHER).ask(
        gcs_commands.Join(OTHER, {"links": "tcp://x:1"}, {}, {}, "a", 1, "node")
    )
    world.client(HEAD).ask(
        gcs_commands.Join(HEAD, {"links": f"tcp://x:{port}"}, {}, {}, host, 1, "node")
    )
    world.passes(0.3)
    assert world.replica.state_machine.alive.keys() == ({HEAD} if is_dead else {HEAD, OTHER})
