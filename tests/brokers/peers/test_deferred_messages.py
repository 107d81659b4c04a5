"""Tests that messages from a successor are buffered until the GCS confirms the failover.

The cases cover every message kind that names an id of its sender, sent on behalf of a dead node.
"""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest

from tests.brokers.peers.test_validation import HONEST, OTHER, OURS, THEIRS, payloads_of, replaced
from tests.wire import forged_peer
from zray.brokers.peers.deferred_messages import DeferredMessages
from zray.brokers.peers.dispatch import Dispatcher
from zray.brokers.peers.members import Members
from zray.brokers.peers.membership import Membership, NodeRow
from zray.brokers.peers.validation import (
    ForeignError,
    check_ids,
    decode,
)
from zray.net.peer_router import Sender
from zray.protocol import peer_messages as link_messages
from zray.protocol.ids import node_id
from zray.protocol.roles import Role

OPEN = (link_messages.LinkHello,)
"""These messages identify the sender itself, so failover does not affect them."""


def _is_spoken_for(kind: type) -> bool:
    """Return whether only a successor may send this kind on behalf of another node."""
    try:
        check_ids(decode(forged_peer(kind, *_fields(kind)), payloads_of(kind)), [THEIRS], [OURS])
    except ForeignError:
        return kind not in OPEN
    return False


def _fields(kind: type) -> list[Any]:
    return cast(list[Any], replaced(HONEST[kind], THEIRS, OTHER))


SPOKEN_FOR = list(filter(_is_spoken_for, HONEST))


class World:
    """A node that receives messages from a successor and records those that it handles."""

    def __init__(self) -> None:
        self.obeyed: list[int] = []
        self.shut_out: list[str] = []
        self.asked: list[Callable[[], None]] = []
        self.membership = Membership(OURS)
        self.sender = Sender(THEIRS, Role.NODE, b"", "", b"stream")
        self.cluster: Any = SimpleNamespace(
            node_id=OURS,
            loop=SimpleNamespace(is_dirty=False),
            membership=self.membership,
            members=Members(Mock(), Mock(), self.membership, Mock(), Mock()),
            deferred_messages=DeferredMessages(self._catch_up),
        )
        self.cluster.members.refuse = lambda _peer, error: pytest.fail(repr(error))
        self.dispatcher = Dispatcher(
            *(self.cluster, Mock(), Mock(ban=lambda _sender, why: self.shut_out.append(why))),
            self.cluster.deferred_messages,
            on_overflow=lambda *why: self.cluster.node_lost(*why),
        )
        self.cluster.members[THEIRS] = Mock(role=Role.NODE)
        self.cluster.members.handlers = {kind: self._rule(kind) for kind in HONEST}
        for node in (THEIRS, OTHER):
            self.membership.table_changed(NodeRow(node, 1, "tcp://there:1", alive=True), 0.0)

    def _rule(self, kind: type) -> Callable[..., None]:
        return lambda *_fields: self.obeyed.append(kind)

    def _catch_up(self, done: Callable[[], None]) -> bool:
        self.asked.append(done)
        return True

    def hear(self, kind: type, fields: list[Any]) -> None:
        count = payloads_of(kind)
        header = forged_peer(kind, *fields)
        self.dispatcher.handle(self.sender, header, [b""] * count)

    def answer(self) -> None:
        """Complete the latest refresh of the node table."""
        self.asked.pop()()
        self.cluster.deferred_messages.replay(self.dispatcher.handle)


def test_the_list_of_successor_message_kinds_is_not_empty() -> None:
    assert {link_messages.JournalDelete, link_messages.JournalRestore} <= set(SPOKEN_FOR)


@pytest.mark.parametrize("kind", SPOKEN_FOR, ids=lambda kind: kind.__name__)
def test_buffered_messages_are_handled_once_the_failover_is_confirmed(kind: type) -> None:
    world = World()
    world.hear(kind, _fields(kind))
    world.hear(link_messages.WorkersExited, [])
    assert (world.obeyed, world.shut_out) == ([], [])
    row = NodeRow(OTHER, 1, "tcp://there:1", alive=False, successor=THEIRS)
    world.membership.table_changed(row, 1.0)
    world.answer()
    assert world.obeyed == [kind, link_messages.WorkersExited], (
        "messages are handled in arrival order"
    )
    assert not world.shut_out
    assert not world.cluster.deferred_messages.waiting


@pytest.mark.parametrize("kind", SPOKEN_FOR, ids=lambda kind: kind.__name__)
def test_a_sender_that_acts_for_a_live_node_is_banned(kind: type) -> None:
    world = World()
    world.hear(kind, _fields(kind))
    assert not world.shut_out
    world.answer()
    assert len(world.shut_out) == 1
    assert (world.obeyed, world.asked) == ([], [])


def test_each_message_is_checked_against_a_node_table_read_after_it_arrived() -> None:
    """The sender may take over another node while its first message is buffered."""
    world = World()
    third = node_id(b"late")
    world.membership.table_changed(NodeRow(third, 1, "tcp://third:1", alive=True), 0.0)
    for home in (OTHER, third):
        world.hear(link_messages.FailoverWorkers, [home, []])
        row = NodeRow(OTHER, 1, "tcp://there:1", alive=False, successor=THEIRS)
        world.membership.table_changed(row, 1.0)
    world.answer()
    assert (world.obeyed, world.shut_out) == ([link_messages.FailoverWorkers], [])
    row = NodeRow(third, 1, "tcp://third:1", alive=False, successor=THEIRS)
    world.membership.table_changed(row, 2.0)
    world.answer()
    assert (world.obeyed, world.shut_out) == ([link_messages.FailoverWorkers] * 2, [])


def test_a_disconnected_successor_is_not_banned_for_its_messages() -> None:
    """Node deaths often break links, and a ban is permanent."""
    world = World()
    world.cluster.members.clear()
    world.hear(link_messages.JournalDelete, _fields(link_messages.JournalDelete))
    assert (world.obeyed, world.shut_out, world.asked) == ([], [], [])
    assert world.cluster.members.refused == 1


@pytest.mark.reaches("brokers.peers.deferred_messages._BYTES_MAX", 1000)
def test_the_buffer_limit_counts_header_bytes() -> None:
    world = World()
    lost: list[bytes] = []
    world.cluster.node_lost = lambda node, _why: lost.append(node)
    world.hear(link_messages.JournalDelete, _fields(link_messages.JournalDelete))
    for _ in range(100):
        world.hear(link_messages.JournalDelete, _fields(link_messages.JournalDelete))
    assert THEIRS in lost


def test_gcs_replies_bypass_the_buffer() -> None:
    """They come from the head, which may be the successor."""
    world = World()
    world.hear(link_messages.JournalDelete, _fields(link_messages.JournalDelete))
    heard: list[int] = []
    world.cluster.members.open_handlers[link_messages.GcsReply] = lambda *_fields: heard.append(1)
    world.hear(link_messages.GcsReply, [0, 0])
    assert heard == [1]


def test_the_last_messages_of_a_departed_node_are_not_counted_as_refused():
    world = World()
    world.cluster.members.clear()
    world.cluster.members.losses[THEIRS] = 1
    world.hear(link_messages.JournalDelete, _fields(link_messages.JournalDelete))
    assert (world.obeyed, world.cluster.members.refused) == ([], 0)
