"""Tests that messages from a successor are buffered until the GCS confirms the failover.

The cases cover every message kind that names an id of its sender, sent on behalf of a dead node.
"""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest

from tests.brokers.peers.test_validation import HONEST, OTHER, OURS, THEIRS, payloads_of, replaced
from zray.brokers.handlers import peer_messages
from zray.brokers.peers import deferred_messages
from zray.brokers.peers.deferred_messages import DeferredMessages
from zray.brokers.peers.membership import Membership, NodeRow
from zray.brokers.peers.validation import ForeignError, check_link_message
from zray.net.peer_router import Sender
from zray.protocol import frames
from zray.protocol import peer_messages as link_messages
from zray.protocol.ids import node_id
from zray.protocol.peer_messages import PEER_ROWS
from zray.protocol.roles import Role

OPEN = (link_messages.LINK_HELLO,)
"""These messages identify the sender itself, so failover does not affect them."""


def _is_spoken_for(kind: int) -> bool:
    """Return whether only a successor may send this kind on behalf of another node."""
    message = frames.unpack(frames.pack(kind, *_fields(kind), payloads=payloads_of(kind)))
    try:
        check_link_message(message, payloads_of(kind), THEIRS, OURS)
    except ForeignError:
        return kind not in OPEN
    return False


def _fields(kind: int) -> list[Any]:
    return cast(list[Any], replaced(HONEST[kind], THEIRS, OTHER))


SPOKEN_FOR = sorted(filter(_is_spoken_for, HONEST))


class World:
    """A node that receives messages from a successor and records those that it handles."""

    def __init__(self) -> None:
        self.obeyed: list[int] = []
        self.shut_out: list[str] = []
        self.asked: list[Callable[[], None]] = []
        self.membership = Membership(OURS)
        self.sender = Sender(THEIRS, Role.NODE, b"", "", b"stream")
        self.cluster: Any = SimpleNamespace(
            node=SimpleNamespace(node_id=OURS, loop=SimpleNamespace(is_dirty=False)),
            membership=self.membership,
            members={THEIRS: SimpleNamespace(role=Role.NODE, node=THEIRS)},
            deferred_messages=DeferredMessages(self._catch_up),
            open_handlers={},
            member_handlers={kind: self._rule(kind) for kind in PEER_ROWS},
            rejections=SimpleNamespace(ban=lambda _sender, why: self.shut_out.append(why)),
            refused=0,
            losses={},
        )
        for node in (THEIRS, OTHER):
            self.membership.table_changed(NodeRow(node, 1, "tcp://there:1", alive=True), 0.0)

    def _rule(self, kind: int) -> Callable[..., None]:
        return lambda *_fields: self.obeyed.append(kind)

    def _catch_up(self, done: Callable[[], None]) -> bool:
        self.asked.append(done)
        return True

    def hear(self, kind: int, fields: list[Any]) -> None:
        count = payloads_of(kind)
        header = frames.pack(kind, *fields, payloads=count)
        peer_messages.handle(self.cluster, self.sender, header, [b""] * count)

    def answer(self) -> None:
        """Complete the latest refresh of the node table."""
        self.asked.pop()()
        self.cluster.deferred_messages.replay(
            lambda *said: peer_messages.handle(self.cluster, *said)
        )


def test_the_list_of_successor_message_kinds_is_not_empty() -> None:
    assert {link_messages.JOURNAL_DELETE, link_messages.JOURNAL_RESTORE} <= set(SPOKEN_FOR)


@pytest.mark.parametrize("kind", SPOKEN_FOR, ids=lambda kind: PEER_ROWS[kind].name)
def test_buffered_messages_are_handled_once_the_failover_is_confirmed(kind: int) -> None:
    world = World()
    world.hear(kind, _fields(kind))
    world.hear(link_messages.WORKERS_EXITED, [])
    assert (world.obeyed, world.shut_out) == ([], [])
    row = NodeRow(OTHER, 1, "tcp://there:1", alive=False, successor=THEIRS)
    world.membership.table_changed(row, 1.0)
    world.answer()
    assert world.obeyed == [kind, link_messages.WORKERS_EXITED], (
        "messages are handled in arrival order"
    )
    assert not world.shut_out
    assert not world.cluster.deferred_messages.waiting


@pytest.mark.parametrize("kind", SPOKEN_FOR, ids=lambda kind: PEER_ROWS[kind].name)
def test_a_sender_that_acts_for_a_live_node_is_banned(kind: int) -> None:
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
        world.hear(link_messages.FAILOVER_WORKERS, [home, []])
        row = NodeRow(OTHER, 1, "tcp://there:1", alive=False, successor=THEIRS)
        world.membership.table_changed(row, 1.0)
    world.answer()
    assert (world.obeyed, world.shut_out) == ([link_messages.FAILOVER_WORKERS], [])
    row = NodeRow(third, 1, "tcp://third:1", alive=False, successor=THEIRS)
    world.membership.table_changed(row, 2.0)
    world.answer()
    assert (world.obeyed, world.shut_out) == ([link_messages.FAILOVER_WORKERS] * 2, [])


def test_a_disconnected_successor_is_not_banned_for_its_messages() -> None:
    """Node deaths often break links, and a ban is permanent."""
    world = World()
    world.cluster.members.clear()
    world.hear(link_messages.JOURNAL_DELETE, _fields(link_messages.JOURNAL_DELETE))
    assert (world.obeyed, world.shut_out, world.asked) == ([], [], [])
    assert world.cluster.refused == 1


def test_the_buffer_limit_counts_header_bytes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(deferred_messages, "_BYTES_MAX", 1000)
    world = World()
    lost: list[bytes] = []
    world.cluster.node_lost = lambda node, _why: lost.append(node)
    world.hear(link_messages.JOURNAL_DELETE, _fields(link_messages.JOURNAL_DELETE))
    for _ in range(100):
        world.hear(link_messages.JOURNAL_DELETE, _fields(link_messages.JOURNAL_DELETE))
    assert THEIRS in lost


def test_gcs_replies_bypass_the_buffer() -> None:
    """They come from the head, which may be the successor."""
    world = World()
    world.hear(link_messages.JOURNAL_DELETE, _fields(link_messages.JOURNAL_DELETE))
    heard: list[int] = []
    world.cluster.open_handlers[link_messages.GCS_REPLY] = lambda *_fields: heard.append(1)
    world.hear(link_messages.GCS_REPLY, [0, 0])
    assert heard == [1]


def test_the_last_messages_of_a_departed_node_are_not_counted_as_refused():
    world = World()
    world.cluster.members.clear()
    world.cluster.losses[THEIRS] = 1
    world.hear(link_messages.JOURNAL_DELETE, _fields(link_messages.JOURNAL_DELETE))
    assert (world.obeyed, world.cluster.refused) == ([], 0)
