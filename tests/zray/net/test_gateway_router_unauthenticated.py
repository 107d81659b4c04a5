"""The port for clients in any language: what it takes from whom.

What    Clients that have not shown a key, and such that begin with much.
Never   leaves the loopback.
"""

from __future__ import annotations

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
    """Make sockets as programs do that know the page of the protocol."""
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
    """Return the next messages, once there are any."""
    received: list[list[bytes]] = []

    def any_came() -> bool:
        port.serve()
        received.extend(port.receive(100))
        return bool(received)

    wait_until(any_came, what="a message")
    return received


def test_who_has_shown_no_key_is_cut_after_a_few_bytes(port: GatewayRouter, connect: Connect):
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


def test_who_has_shown_its_key_may_begin_with_much(port: GatewayRouter, connect: Connect):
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


def test_who_comes_with_the_routing_id_of_another_gets_none_of_its_answers(
    port: GatewayRouter, connect: Connect
):
    first = connect(ROUTING_ID=b"same")
    first.send(b"call")
    assert receive(port) == [[b"same", b"call"]]
    second = connect(ROUTING_ID=b"same")
    second.send(b"mine")
    strangers = port._port._connections._unauthenticated

    def has_come() -> bool:
        """Whether it has shown its key: libzmq has sent it a READY."""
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
