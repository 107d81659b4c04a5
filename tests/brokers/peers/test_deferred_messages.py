"""A successor that speaks before others know of its office is heard as soon as they do.

What    Each message that names something of its sender's, in the name of a dead node: from the
        table of messages, with the fields of an honest node.
Never   opens a socket, or asks a GCS.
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
"""Of who it is itself, dead nodes are no matter."""


def _is_spoken_for(kind: int) -> bool:
    """Whether a message in the name of another node is its successor's to say."""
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
    """One node that hears a successor, and what of it is obeyed."""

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
        """The table of nodes is here as it was when the GCS was asked last."""
        self.asked.pop()()
        self.cluster.deferred_messages.replay(
            lambda *said: peer_messages.handle(self.cluster, *said)
        )


def test_there_are_such_messages() -> None:
    assert {link_messages.JOURNAL_DELETE, link_messages.JOURNAL_RESTORE} <= set(SPOKEN_FOR)


@pytest.mark.parametrize("kind", SPOKEN_FOR, ids=lambda kind: PEER_ROWS[kind].name)
def test_a_successor_is_heard_when_its_office_is_known(kind: int) -> None:
    world = World()
    world.hear(kind, _fields(kind))
    world.hear(link_messages.WORKERS_EXITED, [])
    assert (world.obeyed, world.shut_out) == ([], [])
    row = NodeRow(OTHER, 1, "tcp://there:1", alive=False, successor=THEIRS)
    world.membership.table_changed(row, 1.0)
    world.answer()
    assert world.obeyed == [kind, link_messages.WORKERS_EXITED], "in the order in which they came"
    assert not world.shut_out
    assert not world.cluster.deferred_messages.waiting


@pytest.mark.parametrize("kind", SPOKEN_FOR, ids=lambda kind: PEER_ROWS[kind].name)
def test_who_speaks_for_a_living_node_is_shut_out(kind: int) -> None:
    world = World()
    world.hear(kind, _fields(kind))
    assert not world.shut_out
    world.answer()
    assert len(world.shut_out) == 1
    assert (world.obeyed, world.asked) == ([], [])


def test_each_word_is_judged_by_a_table_that_was_read_behind_it() -> None:
    """While the first one waits its sender may take over from another node."""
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


def test_a_successor_that_was_lost_is_let_in_again_whatever_it_has_said_meanwhile() -> None:
    """Where nodes die links break too, and who is shut out stays so."""
    world = World()
    world.cluster.members.clear()
    world.hear(link_messages.JOURNAL_DELETE, _fields(link_messages.JOURNAL_DELETE))
    assert (world.obeyed, world.shut_out, world.asked) == ([], [], [])
    assert world.cluster.refused == 1


def test_what_waits_is_bounded_also_where_all_of_it_is_in_headers(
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


def test_what_the_gcs_says_waits_for_nothing() -> None:
    """It comes from the head, which may be the successor."""
    world = World()
    world.hear(link_messages.JOURNAL_DELETE, _fields(link_messages.JOURNAL_DELETE))
    heard: list[int] = []
    world.cluster.open_handlers[link_messages.GCS_REPLY] = lambda *_fields: heard.append(1)
    world.hear(link_messages.GCS_REPLY, [0, 0])
    assert heard == [1]
