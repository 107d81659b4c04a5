"""Collective operations between actors: allreduce() and the others, with Ray's names.

What    group_manager   groups: init_collective_group(), create_collective_group(), get_rank()
        operations   allreduce, reduce, broadcast, allgather, reducescatter, send, recv, barrier
        types        ReduceOp, Backend
        Below them, from the floor up (P: pure):
        buffers (P)    the memory that ranks of a node share, as arrays
        shm_algorithms (P)    each operation on a node, as steps between which its ranks meet
        group (P)    whether all ranks do the same, who is lost, what is said of it
        roster (P)     who has come to what
        process_vm        the arrays of other ranks, read where they lie
        segment      that memory, and what ranks tell each other in it
        wakeups        streams between ranks, which wake them and end with them
        intra_node       ranks that go through steps together
        communicator       one rank, from its first operation to the end of its group
        rendezvous      the actor in which ranks find each other
        inter_node       the way to other nodes, through that actor and the object stores
        bootstrap      how all this is put together
        arrays       users' arrays and tensors, flat
        algorithms         each operation on one node, and on several
Never   sends an array to a rank of the same node.
"""

from __future__ import annotations

from typing import Any

from zray.util.collective.group_manager import (
    create_collective_group,
    destroy_collective_group,
    get_collective_group_size,
    get_rank,
    init_collective_group,
    is_group_initialized,
)
from zray.util.collective.operations import (
    allgather,
    allreduce,
    barrier,
    broadcast,
    recv,
    reduce,
    reducescatter,
    send,
)
from zray.util.collective.types import Backend, ReduceOp

__all__ = [
    "Backend",
    "ReduceOp",
    "allgather",
    "allreduce",
    "barrier",
    "broadcast",
    "create_collective_group",
    "destroy_collective_group",
    "get_collective_group_size",
    "get_rank",
    "gloo_available",
    "init_collective_group",
    "is_group_initialized",
    "nccl_available",
    "recv",
    "reduce",
    "reducescatter",
    "send",
]

_GPUS = "zray reduces in the memory of CPUs, one array a rank"
_NOT_HERE = {
    **dict.fromkeys(("allreduce_multigpu", "reduce_multigpu", "broadcast_multigpu"), _GPUS),
    **dict.fromkeys(("allgather_multigpu", "reducescatter_multigpu"), _GPUS),
    **dict.fromkeys(("send_multigpu", "recv_multigpu", "synchronize"), _GPUS),
}


def gloo_available() -> bool:
    """Return True: what programs use "gloo" for is here."""
    return True


def nccl_available() -> bool:
    """Return False: zray reduces nothing on GPUs."""
    return False


def __getattr__(name: str) -> Any:
    """Say what there is instead of a name that only Ray has."""
    if name in _NOT_HERE:
        raise AttributeError(f"zray.util.collective has no {name}: {_NOT_HERE[name]}")
    raise AttributeError(f"module 'zray.util.collective' has no attribute {name!r}")
