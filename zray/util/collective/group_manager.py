"""Creates, looks up and leaves the collective groups of this process."""

from collections.abc import Sequence
from typing import Any

from zray import api
from zray.client import global_state
from zray.context import get_runtime_context
from zray.protocol import knobs
from zray.util.collective.algorithms import MultiNode, SingleNode
from zray.util.collective.bootstrap import join
from zray.util.collective.group import GroupState
from zray.util.collective.rendezvous import Assignment, get_rendezvous
from zray.util.collective.types import Backend

_RANKS_MAX = knobs.raises(1024)
"""The number of ranks of a collective group. A larger world_size raises ValueError."""
_LIMIT_MS = 30_000


class JoinedGroup:
    """A group that this process has joined."""

    def __init__(self, name: str, rank: int, *, size: int, limit_ms: int) -> None:
        self.group = GroupState(name, rank, size)
        self.communicator, bridge, nodes = join(self.group, limit_s=limit_ms / 1000)
        self.algorithms: SingleNode = (
            SingleNode(self.communicator)
            if bridge is None
            else MultiNode(self.communicator, bridge, nodes)
        )


_joined: dict[str, JoinedGroup] = {}
_rendezvous_handles: dict[str, Any] = {}
"""A handle to the rendezvous actor for each declared group, which keeps the actor alive."""


def init_collective_group(
    world_size: int,
    rank: int,
    backend: str = Backend.GLOO,
    group_name: str = "default",
    gloo_timeout: int = _LIMIT_MS,
) -> None:
    """Join a collective group, and wait until all its ranks have joined.

    Args:
        world_size: the number of ranks in the group.
        rank: the rank of this process, from 0 to ``world_size`` - 1.
        backend: must be "gloo". "nccl" is not supported, because zray reduces in CPU memory.
        group_name: the name of the group. A process can be in several groups.
        gloo_timeout: the time to wait for another rank, here and in each operation, in
            milliseconds.

    Raises:
        CollectiveError: a rank did not join in time.
        ValueError: an argument is invalid, or conflicts with that of another rank.
        RuntimeError: this process is already in a usable group with this name.
    """
    Backend(backend)
    _validate(group_name, world_size, [rank], gloo_timeout)
    previous = _joined.get(group_name)
    if previous is not None:
        if not previous.group.has_ended:
            raise RuntimeError(f"this process is in the group {group_name!r} already")
        destroy_collective_group(group_name)
    _joined[group_name] = JoinedGroup(group_name, rank, size=world_size, limit_ms=gloo_timeout)


def create_collective_group(
    actors: Sequence[Any],
    world_size: int,
    ranks: Sequence[int],
    backend: str = Backend.GLOO,
    group_name: str = "default",
    gloo_timeout: int = _LIMIT_MS,
) -> None:
    """Declare a collective group of actors. Each actor joins it in its first operation.

    Args:
        actors: the handles of the actors.
        world_size: the number of actors.
        ranks: the rank of each actor.
        backend: as for init_collective_group().
        group_name: the name of the group. An earlier group with this name is replaced.
        gloo_timeout: as for init_collective_group().

    Raises:
        ValueError: the ranks are not exactly 0 to ``world_size`` - 1.
    """
    Backend(backend)
    _validate(group_name, world_size, ranks, gloo_timeout)
    if len(actors) != len(ranks) or sorted(ranks) != list(range(world_size)):
        raise ValueError(
            f"ranks={list(ranks)!r} for {len(actors)} actors and world_size={world_size}: each"
            f" actor has one rank from 0 to {world_size - 1}"
        )
    if any(actor._key is not None for actor in actors):
        raise ValueError("a rank needs a process of its own, which a key of KeyedActors lacks")
    assignments = {
        actor._actor_id.hex(): Assignment(world_size, rank, gloo_timeout)
        for actor, rank in zip(actors, ranks, strict=True)
    }
    is_replacement = group_name in _rendezvous_handles
    rendezvous = _rendezvous_handles[group_name] = get_rendezvous()
    api.get(rendezvous.declare.remote(group_name, assignments))
    if is_replacement:
        for actor in actors:  # Otherwise they would stay in the earlier group.
            actor.__ray_call__.remote(_leave, group_name)


def _leave(_actor: Any, group_name: str) -> None:
    destroy_collective_group(group_name)


def destroy_collective_group(group_name: str = "default") -> None:
    """Leave a collective group. Do nothing if this process is not in it."""
    entry = _joined.pop(group_name, None)
    if entry is not None:
        entry.communicator.leave()


def is_group_initialized(group_name: str) -> bool:
    """Return whether this process has joined the group."""
    return group_name in _joined


def get_rank(group_name: str = "default") -> int:
    """Return the rank of this process in the group, or -1 if it has not joined."""
    entry = _joined.get(group_name)
    return -1 if entry is None else entry.group.rank


def get_collective_group_size(group_name: str = "default") -> int:
    """Return the number of ranks in the group, or -1 if this process has not joined."""
    entry = _joined.get(group_name)
    return -1 if entry is None else entry.group.size


def get_group(group_name: str) -> JoinedGroup:
    """Return a group, first joining it if it was declared. Raise RuntimeError if there is none."""
    if (runtime := global_state.runtime_if_ready()) is not None:
        runtime.hooks.on_unreplayable()  # The other ranks would not repeat their parts.
    entry = _joined.get(group_name)
    if entry is not None:
        return entry
    actor = get_runtime_context().get_actor_id()
    declared: Assignment | None = None
    if actor is not None:
        declared = api.get(get_rendezvous().declared.remote(group_name, actor))
    if declared is None:
        raise RuntimeError(
            f"this process is in no group {group_name!r}: call init_collective_group() in each rank"
        )
    size, rank, limit_ms = declared
    entry = _joined[group_name] = JoinedGroup(group_name, rank, size=size, limit_ms=limit_ms)
    return entry


def _validate(name: Any, size: Any, ranks: Sequence[Any], limit_ms: Any) -> None:
    if not isinstance(name, str) or not name:
        raise ValueError(f"group_name={name!r}: it must be a non-empty string")
    if type(size) is not int or not 1 <= size <= _RANKS_MAX:
        if type(size) is int and size > 0:
            knobs.reached("_RANKS_MAX")
        raise ValueError(f"world_size={size!r}: it must be from 1 to {_RANKS_MAX}")
    for rank in ranks:
        if type(rank) is not int or not 0 <= rank < size:
            raise ValueError(f"rank={rank!r}: it must be from 0 to {size - 1}, below world_size")
    if not isinstance(limit_ms, int) or limit_ms <= 0:
        raise ValueError(f"gloo_timeout={limit_ms!r}: it must be a number of milliseconds above 0")
