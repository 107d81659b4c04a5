"""The groups of this process: made, looked up, left.

What    init_collective_group() in each rank, or create_collective_group() in a driver for some
        actors, which then join with their first operation.
Never   does an operation.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from zray import api
from zray.context import get_runtime_context
from zray.util.collective.algorithms import ManyNodes, OneNode
from zray.util.collective.bootstrap import join
from zray.util.collective.group import Group
from zray.util.collective.rendezvous import Declared, meeting
from zray.util.collective.types import Backend

_RANKS_MAX = 1024
_LIMIT_MS = 30_000


class Joined:
    """A group that this process is in."""

    def __init__(self, name: str, rank: int, *, size: int, limit_ms: int) -> None:
        self.group = Group(name, rank, size)
        self.member, bridge, nodes = join(self.group, limit_s=limit_ms / 1000)
        self.ways: OneNode = (
            OneNode(self.member) if bridge is None else ManyNodes(self.member, bridge, nodes)
        )


_joined: dict[str, Joined] = {}
_kept: dict[str, Any] = {}
"""The actor in which ranks meet, by group: it ends when nobody has its handle."""


def init_collective_group(
    world_size: int,
    rank: int,
    backend: str = Backend.GLOO,
    group_name: str = "default",
    gloo_timeout: int = _LIMIT_MS,
) -> None:
    """Join a group; returns once all its ranks have.

    Args:
        world_size: how many ranks the group has.
        rank: of this process, from 0.
        backend: "gloo"; "nccl" is refused, since zray reduces in the memory of CPUs.
        group_name: a process may be in several groups.
        gloo_timeout: for how many milliseconds a rank is waited for, here and in each operation.

    Raises:
        CollectiveError: a rank did not come in time.
        ValueError: an argument is wrong, or other ranks have given another.
        RuntimeError: this process is in a group of that name, which has not ended.
    """
    Backend(backend)
    _check(group_name, world_size, [rank], gloo_timeout)
    before = _joined.get(group_name)
    if before is not None:
        if not before.group.has_ended:
            raise RuntimeError(f"this process is in the group {group_name!r} already")
        destroy_collective_group(group_name)
    _joined[group_name] = Joined(group_name, rank, size=world_size, limit_ms=gloo_timeout)


def create_collective_group(
    actors: Sequence[Any],
    world_size: int,
    ranks: Sequence[int],
    backend: str = Backend.GLOO,
    group_name: str = "default",
    gloo_timeout: int = _LIMIT_MS,
) -> None:
    """Make a group of actors, which join it with their first operation.

    Args:
        actors: their handles.
        world_size: how many they are.
        ranks: of each actor.
        backend: see init_collective_group().
        group_name: its earlier group, if there was one, is over.
        gloo_timeout: see init_collective_group().

    Raises ValueError where the ranks are not those from 0 to ``world_size`` - 1.
    """
    Backend(backend)
    _check(group_name, world_size, ranks, gloo_timeout)
    if len(actors) != len(ranks) or sorted(ranks) != list(range(world_size)):
        raise ValueError(
            f"ranks={list(ranks)!r} for {len(actors)} actors and world_size={world_size}: each"
            f" actor has one rank from 0 to {world_size - 1}"
        )
    places = {
        actor._actor_id.hex(): Declared(world_size, rank, gloo_timeout)
        for actor, rank in zip(actors, ranks, strict=True)
    }
    is_again = group_name in _kept
    place = _kept[group_name] = meeting()
    api.get(place.declare.remote(group_name, places))
    if is_again:
        for actor in actors:  # Else it would go on in the earlier group.
            actor.__ray_call__.remote(_leave, group_name)


def _leave(_actor: Any, group_name: str) -> None:
    destroy_collective_group(group_name)


def destroy_collective_group(group_name: str = "default") -> None:
    """Leave a group; nothing happens where this process is in none of that name."""
    found = _joined.pop(group_name, None)
    if found is not None:
        found.member.leave()


def is_group_initialized(group_name: str) -> bool:
    """Return whether this process is in a group of that name."""
    return group_name in _joined


def get_rank(group_name: str = "default") -> int:
    """Return the rank of this process in a group, -1 where it is not in it."""
    found = _joined.get(group_name)
    return -1 if found is None else found.group.rank


def get_collective_group_size(group_name: str = "default") -> int:
    """Return how many ranks a group has, -1 where this process is not in it."""
    found = _joined.get(group_name)
    return -1 if found is None else found.group.size


def joined(group_name: str) -> Joined:
    """Return a group for an operation; joins the one that a driver has made.

    Raises RuntimeError where there is none.
    """
    found = _joined.get(group_name)
    if found is not None:
        return found
    actor = get_runtime_context().get_actor_id()
    declared: Declared | None = None
    if actor is not None:
        declared = api.get(meeting().declared.remote(group_name, actor))
    if declared is None:
        raise RuntimeError(
            f"this process is in no group {group_name!r}: call init_collective_group() in each rank"
        )
    size, rank, limit_ms = declared
    found = _joined[group_name] = Joined(group_name, rank, size=size, limit_ms=limit_ms)
    return found


def _check(name: Any, size: Any, ranks: Sequence[Any], limit_ms: Any) -> None:
    if not isinstance(name, str) or not name:
        raise ValueError(f"group_name={name!r}: it is a text, and not empty")
    if type(size) is not int or not 1 <= size <= _RANKS_MAX:
        raise ValueError(f"world_size={size!r}: it is from 1 to {_RANKS_MAX}")
    for rank in ranks:
        if type(rank) is not int or not 0 <= rank < size:
            raise ValueError(f"rank={rank!r}: it is from 0 to {size - 1}, below world_size")
    if not isinstance(limit_ms, int) or limit_ms <= 0:
        raise ValueError(f"gloo_timeout={limit_ms!r}: it is a number of milliseconds above 0")
