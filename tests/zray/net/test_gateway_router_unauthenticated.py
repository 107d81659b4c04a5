"""Tests the gateway port's limits on clients before and after authentication."""

import socket
import struct
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import zmq

from tests.waiting import wait_until
from zray.net import tcp_connections
from zray.net.curve import ClusterKeys, Role
from zray.net.gateway_router import GatewayRouter

GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01%b" + bytes(32)


@pytest.fixture
def keys(tmp_path: Path) -> ClusterKeys:
    return ClusterKeys.create(str(tmp_path / "keys"))


@pytest.fixture
def port(keys: ClusterKeys) -> Iterator[GatewayRouter]:
    made = GatewayRouter(keys, "tcp://127.0.0.1:0")
    yield made
    made.close()


Connect = Callable[..., zmq.Socket[bytes]]


@pytest.fixture
def connect(port: GatewayRouter, keys: ClusterKeys) -> Iterator[Connect]:
    """Yield a factory of sockets that follow the documented protocol."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    made: list[zmq.Socket[bytes]] = []

    def new(**options: Any) -> zmq.Socket[bytes]:
        client = context.socket(zmq.DEALER)
        pair = keys.pair(Role.GATEWAY)
        client.curve_serverkey = port.server_key.encode()
        client.curve_publickey, client.curve_secretkey = pair.public, pair.secret
        for name, value in options.items():
            client.set(getattr(zmq, name), value)
        client.connect(port.address)
        made.append(client)
        return client

    yield new
    for client in made:
        client.close(0)
    context.term()


def receive(port: GatewayRouter) -> list[list[bytes]]:
    """Wait for messages and return them."""
    received: list[list[bytes]] = []

    def any_came() -> bool:
        port.serve()
        received.extend(port.receive(100))
        return bool(received)

    wait_until(any_came, what="a message")
    return received


def test_an_unauthenticated_client_is_disconnected_after_a_few_bytes(
    port: GatewayRouter, connect: Connect
):
    number = int(port.address.rpartition(":")[2])
    with socket.create_connection(("127.0.0.1", number)) as stranger:
        stranger.sendall(GREETING % b"CURVE".ljust(20, b"\0"))
        stranger.sendall(b"\x06" + struct.pack(">Q", 20_000_000) + bytes(100_000))

        def is_cut() -> bool:
            port.serve()
            port.tick()
            return port.refused["too many bytes without a key"] == 1

        wait_until(is_cut, what="the cut")
    connect().send(b"hello")
    assert receive(port)[0][1:] == [b"hello"]


def test_an_authenticated_client_may_start_with_a_large_message(
    port: GatewayRouter, connect: Connect
):
    nbytes = 50 * tcp_connections.UNAUTHENTICATED_BYTES_MAX
    connect().send(bytes(nbytes))
    strangers = port._port._connections._unauthenticated

    def has_come() -> bool:
        port.serve()
        return any(tcp_connections._traffic(each)[1] > nbytes for each in strangers)

    wait_until(has_come, what="all bytes")
    port.tick()
    assert len(receive(port)[0][1]) == nbytes
    assert not port.refused


def test_a_client_that_reuses_a_routing_id_gets_no_replies_of_the_other(
    port: GatewayRouter, connect: Connect
):
    first = connect(ROUTING_ID=b"same")
    first.send(b"call")
    assert receive(port) == [[b"same", b"call"]]
    second = connect(ROUTING_ID=b"same")
    second.send(b"mine")
    strangers = port._port._connections._unauthenticated

    def has_come() -> bool:
        """Return whether the second client is authenticated, so libzmq has sent it READY."""
        port.serve()
        port.receive(1)
        return any(tcp_connections._traffic(each)[0] > 300 for each in strangers)

    wait_until(has_come, what="the second")
    for number in range(10):
        port.receive(1)
        assert port.send([b"same", b"%d" % number])
        assert first.poll(10_000)
        assert first.recv() == b"%d" % number
    assert not second.poll(0)


def assert_replies_wait_and_then_arrive(port: GatewayRouter, connect: Connect, nbytes: int) -> None:
    client = connect(RCVHWM=1, RCVTIMEO=30_000)
    client.send(b"hello")
    routing_id, sent = receive(port)[0][0], 0
    while port.send([routing_id, b"%d" % sent, bytes(nbytes)]):
        sent += 1
    assert [int(client.recv_multipart()[0]) for _ in range(sent)] == [*range(sent)]
    wait_until(lambda: port.send([routing_id, b"again", bytes(nbytes)]))


@pytest.mark.reaches("net.gateway_router._UNSENT_MESSAGES_MAX", 2)
def test_small_replies_wait_at_the_high_water_mark(port: GatewayRouter, connect: Connect):
    assert_replies_wait_and_then_arrive(port, connect, 30_000)


@pytest.mark.reaches("net.gateway_router._LARGE_UNSENT_BYTES_MAX", 1)
def test_large_replies_wait_at_the_limit_in_bytes(port: GatewayRouter, connect: Connect):
    assert_replies_wait_and_then_arrive(port, connect, 1 << 20)
