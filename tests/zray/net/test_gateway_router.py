"""Tests which keys the gateway's port accepts, with plain DEALER sockets on loopback."""

import contextlib
import select
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import zmq

from tests.waiting import wait_until
from tests.zray.net.link_ends import key_of_caller
from zray.net.curve import ClusterKeys, KeyPair, Role, make_pair, secure_client
from zray.net.gateway_router import GatewayRouter


class Door:
    """A gateway port and its test clients."""

    def __init__(self, keys: ClusterKeys) -> None:
        self.port = GatewayRouter(keys, "tcp://127.0.0.1:0")
        self.messages: list[list[bytes]] = []
        self._context: zmq.Context[Any] = zmq.Context()
        self._clients: list[zmq.Socket[bytes]] = []

    def says(self, pair: KeyPair, text: bytes) -> None:
        """Connect a new client with a key, and send a message."""
        client = self._context.socket(zmq.DEALER)
        self._clients.append(client)  # An unreferenced socket would be closed.
        client.setsockopt(zmq.LINGER, 0)
        secure_client(client, pair, self.port.server_key.encode())
        client.connect(self.port.address)
        client.send(text)

    def until(self, condition: Callable[[], Any]) -> None:
        def turned() -> Any:
            select.select(self.port.descriptors, (), (), 0.01)
            self.port.serve()
            self.messages += self.port.receive(16)
            self.port.tick()
            return condition()

        wait_until(turned)

    def close(self) -> None:
        self._context.destroy(0)
        self.port.close()


@pytest.fixture
def keys(tmp_path: Path) -> ClusterKeys:
    return ClusterKeys.create(str(tmp_path / "keys"))


@pytest.fixture
def door(keys: ClusterKeys) -> Iterator[Door]:
    made = Door(keys)
    yield made
    made.close()


def test_the_port_accepts_callers_and_members_and_identifies_them(
    door: Door, keys: ClusterKeys, tmp_path: Path
):
    door.says(make_pair(), b"stranger")
    door.says(key_of_caller(keys.issue_caller("shop", str(tmp_path / "shop"))), b"caller")
    door.says(keys.pair(Role.NODE), b"node")
    door.until(lambda: len(door.messages) == 2)
    said = {routing_id: text for routing_id, text in door.messages}
    assert {said[who]: member for who, member in door.port.joined} == {
        b"caller": "shop",
        b"node": "head",
    }


def test_a_caller_whose_key_is_revoked_is_disconnected(
    door: Door, keys: ClusterKeys, tmp_path: Path
):
    for name in ("one", "two"):
        door.says(key_of_caller(keys.issue_caller(name, str(tmp_path / name))), name.encode())
    door.until(lambda: len(door.messages) == 2)
    keys.revoke("one")
    door.until(lambda: door.port.left)
    said = {routing_id: text for routing_id, text in door.messages}
    assert [said[each] for each in door.port.left] == [b"one"]


def test_a_gateway_with_its_own_key_presents_that_key(keys: ClusterKeys, tmp_path: Path):
    web = keys.issue("web", Role.GATEWAY, str(tmp_path / "web"))
    door = Door(web)
    try:
        assert door.port.server_key.encode() == web.pair(Role.GATEWAY).public
    finally:
        door.close()


def test_a_path_that_another_port_listens_on_is_refused(tmp_path: Path):
    address = f"ipc://{tmp_path}/calls"
    with contextlib.closing(GatewayRouter(None, address)):
        inode = (tmp_path / "calls").stat().st_ino
        with pytest.raises(OSError, match="is in use"):
            GatewayRouter(None, address)
        assert (tmp_path / "calls").stat().st_ino == inode


def test_a_stale_socket_file_is_replaced_and_another_file_is_kept(tmp_path: Path):
    with socket.socket(socket.AF_UNIX) as stale:
        stale.bind(str(tmp_path / "stale"))
    GatewayRouter(None, f"ipc://{tmp_path}/stale").close()
    (tmp_path / "notes").write_text("kept")
    with pytest.raises(OSError, match="is not a socket"):
        GatewayRouter(None, f"ipc://{tmp_path}/notes")
    assert (tmp_path / "notes").read_text() == "kept"
