"""Connects the ranks of a new group.

All ranks first meet at the rendezvous actor, which gives them a secret key. The ranks of each node
then form a full mesh of Unix sockets, authenticated by that key. The node's leader creates the
shared memory and passes its descriptor to the others.
"""

import hmac
import os
import secrets
import socket
import struct
import time
from collections.abc import Sequence
from typing import Any

from zray import api
from zray.client import global_state
from zray.context import get_runtime_context
from zray.protocol import knobs
from zray.util.collective.communicator import Communicator
from zray.util.collective.group import GroupState
from zray.util.collective.inter_node import Bridge
from zray.util.collective.link_mesh import may_link
from zray.util.collective.rendezvous import Membership, RankExit, RankInfo, Refused, get_rendezvous
from zray.util.collective.segment import Segment, new_segment
from zray.util.collective.wakeups import Wakeups

_HANDSHAKE = struct.Struct("<16sI")
"""The group's key and the connecting rank."""
_HANDSHAKE_TIMEOUT_S = 1.0
"""The longest time for which a silent, unauthenticated peer can delay the others."""
_REPLY_GRACE_S = 5.0
"""Extra time, so that the rendezvous reports the missing ranks before the caller times out."""
_CONNECT_S = 5.0
"""The minimum time that the ranks of a node get to connect, however late the last one joined."""
_LINKS_MARK = "-links-"
"""A rank that can have direct links appends this and its process id to its address. Ranks of
release 0.6 send and expect the mark there."""
_PLAIN_MARK = "-plain"
"""It precedes that mark if the rank's node has `encrypt_objects=false`."""
_LINKED_NODES_MAX = knobs.tunes(128)
"""A collective group on more nodes gets no direct links."""


def join(
    group: GroupState, *, limit_s: float
) -> tuple[Communicator, Bridge | None, list[list[int]]]:
    """Wait for all ranks. Return the communicator, the bridge if any, and each node's ranks.

    Raises:
        CollectiveError: a rank did not join in time.
        ValueError: the ranks disagree about the group.
    """
    deadline = time.monotonic() + limit_s
    context = get_runtime_context()
    runtime = global_state.runtime()
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    with listener:
        # Use an abstract socket, which leaves no file behind if this process dies.
        address = f"\0zray-collective-{secrets.token_hex(8)}"
        if may_link(runtime):
            address += _PLAIN_MARK if runtime.connection.welcome["has_plain_port"] else ""
            address += _LINKS_MARK + runtime.connection.process.hex()
        listener.bind(address)
        listener.listen(group.size)
        own_info = RankInfo(
            group.rank,
            context.get_worker_id() if runtime.connection.role == "worker" else "",
            context.get_actor_id() or "",
            context.get_node_id(),
            address,
        )
        actor = get_rendezvous()
        membership: Membership | Refused | None = None
        try:
            while membership is None:
                left_s = max(0.0, deadline - time.monotonic())
                reply = actor.join.remote(group.name, own_info, size=group.size, limit_s=left_s)
                membership = api.get(reply, timeout=left_s + _REPLY_GRACE_S)
        except BaseException:
            # Otherwise the rank would stay taken for as long as this process lives.
            actor.withdraw.remote(group.name, own_info)
            raise
        if isinstance(membership, Refused):
            if membership.text:
                raise ValueError(membership.text)
            group.on_timeout(membership.missing, "init_collective_group()", limit_s=limit_s)
            raise group.error()
        local_members = [info for info in membership.members if info.node == own_info.node]
        deadline = max(deadline, time.monotonic() + _CONNECT_S)
        try:
            streams, fd = _connect(
                local_members, own_info, listener, key=membership.key, deadline=deadline
            )
        except OSError as error:
            group.on_interrupted("init_collective_group()", error)
            raise group.error() from error
    ranks = [info.rank for info in local_members]
    communicator = Communicator(
        group, ranks, segment=Segment(fd, len(ranks)), wakeups=Wakeups(streams), limit_s=limit_s
    )
    nodes: dict[str, list[int]] = {}
    for info in membership.members:
        nodes.setdefault(info.node, []).append(info.rank)
    leaders = [ranks_of_node[0] for ranks_of_node in nodes.values()]
    bridge = None
    if len(nodes) > 1:
        peers = _peers_to_link(group.rank, [membership.members[rank] for rank in leaders])
        is_plain = all(_PLAIN_MARK in membership.members[rank].address for rank in leaders)
        bridge = Bridge(group, actor, membership, leaders, peers, has_plain_objects=is_plain)
    communicator.on_end = _ExitNotifier(group, actor, membership.key, bridge)
    return communicator, bridge, list(nodes.values())


def _peers_to_link(rank: int, leaders: Sequence[RankInfo]) -> dict[int, bytes]:
    """Return the other leaders' processes, if this rank is a leader and all leaders can link."""
    processes = {info.rank: info.address.partition(_LINKS_MARK)[2] for info in leaders}
    if rank not in processes or not all(processes.values()) or len(leaders) > _LINKED_NODES_MAX:
        return {}
    return {peer: bytes.fromhex(process) for peer, process in processes.items() if peer != rank}


class _ExitNotifier:
    """Notifies the rendezvous that a rank has aborted or left the group, and closes its links."""

    def __init__(self, group: GroupState, actor: Any, key: bytes, bridge: Bridge | None) -> None:
        self._bridge = bridge
        self._group = group
        self._actor = actor
        self._key = key

    def __call__(self) -> None:
        ended = RankExit(self._group.rank, self._group.exit_reason)
        try:
            self._actor.end.remote(self._group.name, self._key, ended)
        finally:
            if self._bridge is not None:
                self._bridge.close()


def _connect(
    members: Sequence[RankInfo],
    own_info: RankInfo,
    listener: socket.socket,
    *,
    key: bytes,
    deadline: float,
) -> tuple[dict[int, socket.socket], int]:
    """Return a socket to each other rank of this node, and the shared memory's descriptor."""
    streams: dict[int, socket.socket] = {}
    fd = -1
    try:
        if own_info.rank == members[0].rank:
            fd = new_segment(len(members))
        for info in members:
            if info.rank < own_info.rank:
                stream = streams[info.rank] = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
                stream.connect(info.address)
                stream.sendall(_HANDSHAKE.pack(key, own_info.rank))
        later = {info.rank for info in members if info.rank > own_info.rank}
        while later:
            listener.settimeout(_left_s(deadline))
            stream, _address = listener.accept()
            rank = _authenticate(stream, key)
            if rank in later:
                later.discard(rank)
                streams[rank] = stream
            else:
                stream.close()
        if own_info.rank == members[0].rank:
            for stream in streams.values():
                socket.send_fds(stream, [b"\0"], [fd])
        else:
            stream = streams[members[0].rank]
            stream.settimeout(_left_s(deadline))
            _byte, fds, _flags, _address = socket.recv_fds(stream, 1, 1)
            if not fds:
                raise ConnectionResetError(f"rank {members[0].rank} has died")
            fd = fds[0]
            os.set_inheritable(fd, False)
    except BaseException:
        for stream in streams.values():
            stream.close()
        if fd >= 0:
            os.close(fd)
        raise
    return streams, fd


def _authenticate(stream: socket.socket, key: bytes) -> int:
    """Read the handshake, and return the peer's rank, or -1 if it lacks the key."""
    stream.settimeout(_HANDSHAKE_TIMEOUT_S)
    try:
        handshake = stream.recv(_HANDSHAKE.size, socket.MSG_WAITALL)
    except OSError:
        return -1
    if len(handshake) != _HANDSHAKE.size:
        return -1
    peer_key, rank = _HANDSHAKE.unpack(handshake)
    return rank if hmac.compare_digest(peer_key, key) else -1


def _left_s(deadline: float) -> float:
    left_s = deadline - time.monotonic()
    if left_s <= 0:
        raise TimeoutError("the other ranks of the node did not connect in time")
    return left_s
