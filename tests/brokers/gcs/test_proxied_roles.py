"""Tests that a GCS process enforces the role that the head attaches to each relayed frame."""

import os
import select
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.brokers.gcs.gcs_process import GcsProcess
from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs import wire
from zray.brokers.gcs.commands import Command
from zray.brokers.gcs.proxied_clients import Unlinked
from zray.brokers.gcs.records import NodeRecord
from zray.brokers.gcs_client.session import GcsSession
from zray.errors import GcsError
from zray.net.gcs_stream import GcsPeer
from zray.protocol.codec import encode
from zray.protocol.roles import PEER_ROLES, Role

NODE = b"n" * 4 + bytes(4)
JOIN: tuple[Any, ...] = (NODE, {}, {}, {}, "", 1, "node")


class Head:
    """The head's connection, which relays the sessions of other peers."""

    def __init__(self, endpoint: str) -> None:
        self.link = GcsPeer(endpoint, b"head" + bytes(4))
        self.sessions: dict[bytes, GcsSession] = {}

    def brings(self, peer: bytes, role: Role) -> GcsSession:
        """Open a session for a relayed peer."""
        session = self.sessions[peer] = GcsSession(
            send=lambda frame: self.link.send(peer, role.value.encode(), frame),
            new_id=lambda: os.urandom(16),
            now=time.monotonic(),
        )
        return session

    def step(self) -> None:
        """Run one iteration of the poll loop."""
        for session in self.sessions.values():
            session.tick(time.monotonic())
        if not self.link.has_message():
            select.select([self.link.descriptor], [], [], 0.02)
        while (frames := self.link.receive()) is not None:
            peer, frame = frames
            # The GCS may have sent it before learning of the peer's death.
            if peer in self.sessions:
                self.sessions[peer].on_frame(frame, time.monotonic())

    def until(self, condition: Callable[[], Any], timeout_s: float = 20.0) -> None:
        deadline = time.monotonic() + timeout_s
        while not condition():
            assert time.monotonic() < deadline
            self.step()

    def ask(self, session: GcsSession, command: Command) -> Any:
        """Send a request and return its result, or raise its error."""
        got: list[Any] = []
        session.request(command, lambda *done: got.append(done))
        self.until(lambda: got)
        result, error = got[0]
        if error is not None:
            raise error
        return result


@pytest.fixture
def head() -> Iterator[Head]:
    with tempfile.TemporaryDirectory(prefix="gcs") as folder:
        process = GcsProcess(Path(folder))
        made = Head(process.endpoint)
        yield made
        made.link.close()
        process.close()


def test_a_client_can_use_the_kv_store_but_cannot_join_as_a_node(head: Head) -> None:
    client, node = head.brings(b"client", Role.CLIENT), head.brings(NODE, Role.NODE)
    assert head.ask(client, gcs_commands.KvPut("", b"k", b"v", True)) is True
    assert head.ask(client, gcs_commands.NameList(None, limit=10, after=b"")) == [[], None]
    with pytest.raises(GcsError, match="refused to a client"):
        head.ask(client, gcs_commands.Join(*JOIN))
    assert head.ask(node, gcs_commands.KvGet("", b"k")) == b"v"
    assert head.ask(node, gcs_commands.NodeList(limit=10, after=b"")) == [[], None]


def test_a_client_cannot_use_the_session_of_a_node(head: Head) -> None:
    node = head.brings(NODE, Role.NODE)
    assert head.ask(node, gcs_commands.Join(*JOIN)) == 1
    client = head.brings(b"client", Role.CLIENT)
    assert head.ask(client, gcs_commands.KvExists("", b"k")) is False
    leave = encode(wire.Commands(node.session, 1, 3, [encode(gcs_commands.Leave(NODE, 1))]))
    for role in PEER_ROLES:
        assert head.link.send(b"client", role.value.encode(), leave)
    assert head.ask(client, gcs_commands.KvExists("", b"k")) is False
    (packed,), _more = head.ask(node, gcs_commands.NodeList(limit=10, after=b""))
    assert NodeRecord.unpack(packed).state == "alive"


def test_a_node_that_the_head_reports_dead_is_marked_dead_immediately(head: Head) -> None:
    head.brings(NODE, Role.NODE)
    other = head.brings(b"othr" + bytes(4), Role.NODE)
    # This lease outlasts the test, so only the report can end the node.
    head.ask(other, gcs_commands.LeaseSettings({"lease_s": 600.0}, True))
    assert head.ask(head.sessions[NODE], gcs_commands.Join(*JOIN)) == 1
    del head.sessions[NODE]
    assert head.link.send(b"", encode(Unlinked(NODE, True)))

    def is_dead() -> bool:
        (packed,), _more = head.ask(other, gcs_commands.NodeList(limit=10, after=b""))
        return bool(NodeRecord.unpack(packed).state == "dead")

    head.until(is_dead)
