"""How ranks come together: they meet, then those of a node share memory and streams.

What    join() returns a Member, and the way to other nodes where there are any. The first rank of a
        node makes the memory and hands it to the others; a stream leads from each to each.
Never   lets in who does not know the group's key.
"""

from __future__ import annotations

import hmac
import os
import secrets
import socket
import struct
import time
from collections.abc import Sequence
from typing import Any

from zray import _global_state, api
from zray.context import get_runtime_context
from zray.util.collective.communicator import Member
from zray.util.collective.group import Group
from zray.util.collective.inter_node import Bridge
from zray.util.collective.rendezvous import Ended, Life, Person, Refused, meeting
from zray.util.collective.segment import Segment, new_segment
from zray.util.collective.wakeups import Bells

_GREETING = struct.Struct("<16sI")
"""The key of the group, and a rank."""
_STRANGER_S = 1.0
"""Who connects and says nothing holds up the others for so long."""
_OWN_S = 5.0
"""The others are told who is missing before they give up on their own."""
_CONNECT_S = 5.0
"""At least so long those of a node have to connect, however late the last one came."""


def join(group: Group, *, limit_s: float) -> tuple[Member, Bridge | None, list[list[int]]]:
    """Wait for all other ranks; returns this one, its way to other nodes, and each node's ranks.

    Raises:
        CollectiveError: one did not come in time.
        ValueError: the others make another group than this.
    """
    deadline = time.monotonic() + limit_s
    context = get_runtime_context()
    runtime = _global_state.runtime()
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    with listener:
        # A name without a file: nothing is left of it, whatever becomes of this process.
        address = f"\0zray-collective-{secrets.token_hex(8)}"
        listener.bind(address)
        listener.listen(group.size)
        own = Person(
            group.rank,
            context.get_worker_id() if runtime.connection.role == "worker" else "",
            context.get_actor_id() or "",
            context.get_node_id(),
            address,
        )
        place = meeting()
        life: Life | Refused | None = None
        try:
            while life is None:
                left_s = max(0.0, deadline - time.monotonic())
                asked = place.join.remote(group.name, own, size=group.size, limit_s=left_s)
                life = api.get(asked, timeout=left_s + _OWN_S)
        except BaseException:
            # Else the rank would be taken for as long as this process lives.
            place.gave_up.remote(group.name, own)
            raise
        if isinstance(life, Refused):
            if life.text:
                raise ValueError(life.text)
            group.was_late(life.missing, "init_collective_group()", limit_s=limit_s)
            raise group.error()
        here = [person for person in life.people if person.node == own.node]
        deadline = max(deadline, time.monotonic() + _CONNECT_S)
        try:
            streams, fd = _connect(here, own, listener, key=life.key, deadline=deadline)
        except OSError as error:
            group.was_interrupted("init_collective_group()", error)
            raise group.error() from error
    ranks = [person.rank for person in here]
    member = Member(
        group, ranks, segment=Segment(fd, len(ranks)), bells=Bells(streams), limit_s=limit_s
    )
    member.on_end = _Farewell(group, place, life.key)
    nodes: dict[str, list[int]] = {}
    for person in life.people:
        nodes.setdefault(person.node, []).append(person.rank)
    first = [ranks_of_node[0] for ranks_of_node in nodes.values()]
    bridge = Bridge(group, place, life, first) if len(nodes) > 1 else None
    return member, bridge, list(nodes.values())


class _Farewell:
    """Tells the meeting that a rank has ended the group, or has left it."""

    def __init__(self, group: Group, place: Any, key: bytes) -> None:
        self._group = group
        self._place = place
        self._key = key

    def __call__(self) -> None:
        ended = Ended(self._group.rank, self._group.last_words)
        self._place.end.remote(self._group.name, self._key, ended)


def _connect(
    people: Sequence[Person],
    own: Person,
    listener: socket.socket,
    *,
    key: bytes,
    deadline: float,
) -> tuple[dict[int, socket.socket], int]:
    """Return a stream to each other rank of this node, and the file of their memory."""
    streams: dict[int, socket.socket] = {}
    fd = -1
    try:
        if own.rank == people[0].rank:
            fd = new_segment(len(people))
        for person in people:
            if person.rank < own.rank:
                stream = streams[person.rank] = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
                stream.connect(person.address)
                stream.sendall(_GREETING.pack(key, own.rank))
        later = {person.rank for person in people if person.rank > own.rank}
        while later:
            listener.settimeout(_left_s(deadline))
            stream, _address = listener.accept()
            rank = _greeted(stream, key)
            if rank in later:
                later.discard(rank)
                streams[rank] = stream
            else:
                stream.close()
        if own.rank == people[0].rank:
            for stream in streams.values():
                socket.send_fds(stream, [b"\0"], [fd])
        else:
            stream = streams[people[0].rank]
            stream.settimeout(_left_s(deadline))
            _byte, fds, _flags, _address = socket.recv_fds(stream, 1, 1)
            if not fds:
                raise ConnectionResetError(f"rank {people[0].rank} has died")
            fd = fds[0]
            os.set_inheritable(fd, False)
    except BaseException:
        for stream in streams.values():
            stream.close()
        if fd >= 0:
            os.close(fd)
        raise
    return streams, fd


def _greeted(stream: socket.socket, key: bytes) -> int:
    """Return who is at the other end; -1 for somebody who does not belong here."""
    stream.settimeout(_STRANGER_S)
    try:
        greeting = stream.recv(_GREETING.size, socket.MSG_WAITALL)
    except OSError:
        return -1
    if len(greeting) != _GREETING.size:
        return -1
    shown, rank = _GREETING.unpack(greeting)
    return rank if hmac.compare_digest(shown, key) else -1


def _left_s(deadline: float) -> float:
    left = deadline - time.monotonic()
    if left <= 0:
        raise TimeoutError("the other ranks of the node did not connect in time")
    return left
