"""Tests that a remote driver checks a gateway's messages as a full node does."""

import pickle
from contextlib import closing

import pytest

import zray
from tests.cluster.serving import NAMESPACE, Program
from tests.leases import DEFAULT_LEASE_S
from tests.waiting import wait_until
from tests.whitebox.multinode.members import Member
from tests.whitebox.multinode.test_roles import find_service
from zray.net.curve import ClusterKeys
from zray.protocol import messages, peer_messages
from zray.protocol.codec import encode
from zray.protocol.ids import node_of
from zray.protocol.roles import Role
from zray.serialization.exceptions import decode_exception
from zray.serialization.safe_codec import encode_data
from zray.testing import Cluster


@pytest.fixture(scope="module")
def served(own_nodes):
    with Cluster(lease_s=DEFAULT_LEASE_S) as cluster:
        address = f"zray://{cluster.add_node(num_cpus=1).address}"
        with closing(Program(address, cluster.keys)) as program, zray.init(cluster.address):
            program.do("embedded.serve('prices', Prices())")
            yield cluster, zray.get_actor("prices", namespace=NAMESPACE)


@pytest.fixture
def prices(served):
    yield served[1]
    assert zray.get(served[1].quote.remote("tea"), timeout=30) == 3.5


@pytest.fixture
def gateway(served, tmp_path):
    keys = ClusterKeys.load(served[0].keys).export(str(tmp_path / "keys"), Role.GATEWAY)
    address = f"tcp://{served[0].nodes[0].address}"
    with closing(Member(address, keys, Role.GATEWAY, Role.GATEWAY)) as member:
        member.await_welcome()
        yield member


def test_a_gateway_may_call_with_plain_data_only_and_may_not_query(gateway, prices):
    gateway.turn_to_driver(node_of(prices._actor_id), Role.GATEWAY)
    actor, worker = find_service(prices, gateway)
    for number, arguments in (1, pickle.dumps(())), (2, encode_data(())):
        gateway.relay(worker, encode(messages.Call([[actor, number, "pid", 1, arguments]], 0)))
    wait_until(lambda: len(gateway.told()) == 2)
    refused, answered = (told for _receiver, told in gateway.told())
    assert isinstance(decode_exception(refused.outcomes[0][1:]), zray.errors.SecurityError)
    assert not answered.special
    gateway.links.send(gateway.address, encode(peer_messages.Query(what="tasks", arguments={})))
    assert "may not query" in str(wait_until(lambda: gateway.heard(peer_messages.Refused)))


@pytest.mark.parametrize("breach", ["kill", "source"])
def test_a_driver_bans_a_gateway_that_exceeds_its_role(gateway, prices, breach):
    gateway.turn_to_driver(node_of(prices._actor_id), Role.GATEWAY)
    actor, worker = find_service(prices, gateway)
    if breach == "kill":
        gateway.say(peer_messages.KillActor, actor, True)
    else:
        call = messages.Call([[actor, 1, "leave", 1, encode_data(())]], 0)
        gateway.relay(worker, encode(call), source=b"somebody")
    gateway.await_end()


@pytest.mark.parametrize(
    ("claims", "fields", "reason"),
    [
        (Role.CLIENT, {}, "its key is that of a gateway"),
        (Role.NODE, {}, "its key is that of a gateway"),
        (Role.GATEWAY, {"bulk": ["tcp://127.0.0.1:0", b"somebody"]}, "that of another node"),
    ],
)
def test_a_driver_refuses_a_false_handshake(gateway, prices, claims, fields, reason):
    gateway.turn_to_driver(node_of(prices._actor_id), claims, **fields)
    assert reason in gateway.await_rejection()
