"""Collective operations between actors, such as allreduce(), with Ray's API.

Ranks on one node exchange arrays through shared memory and synchronize with a barrier that spins
briefly and then sleeps. Across nodes the algorithms are hierarchical: the first rank of each node,
its leader, exchanges the node's data with the other leaders. If a rank dies or times out, the group
fails on all ranks with CollectiveError.

The API:
    group_manager.py   creates, joins and leaves groups
    operations.py      allreduce, reduce, broadcast, allgather, reducescatter, send, recv, barrier
    types.py           ReduceOp and Backend

The implementation, from the bottom up (the first five do no I/O):
    buffers.py         the double buffers that the ranks of a node share
    shm_algorithms.py  the operations within a node, as steps separated by barriers
    group.py           a rank's view of its group: mismatched calls and failures
    roster.py          tracks which ranks have arrived at a rendezvous
    link_protocol.py   the protocol of the direct links between leaders
    process_vm.py      reads the memory of another rank directly
    segment.py         the layout of a node's shared memory
    wakeups.py         sockets that wake sleeping ranks and detect their death
    intra_node.py      runs the steps of an operation, with the barrier between them
    communicator.py    one rank's resources, and its handling of failures
    rendezvous.py      the actor through which ranks find each other
    link_mesh.py       a leader's TLS connections to the other leaders
    link_rounds.py     runs a round on those, and repairs it through that actor
    inter_node.py      exchanges between leaders, on the links or through the actor and the stores
    bootstrap.py       connects the ranks of a new group
    arrays.py          flat views of numpy arrays and torch tensors
    algorithms.py      the operations on one node and on several
"""

import sys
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

# Ray defines the functions in a submodule of this name, which libraries import.
collective = sys.modules[f"{__name__}.collective"] = sys.modules[__name__]

_NO_GPUS = "zray reduces in CPU memory, with one array per rank"
_NOT_HERE = {
    **dict.fromkeys(("allreduce_multigpu", "reduce_multigpu", "broadcast_multigpu"), _NO_GPUS),
    **dict.fromkeys(("allgather_multigpu", "reducescatter_multigpu"), _NO_GPUS),
    **dict.fromkeys(("send_multigpu", "recv_multigpu", "synchronize"), _NO_GPUS),
}


def gloo_available() -> bool:
    """Return True. zray's own implementation serves as the "gloo" backend."""
    return True


def nccl_available() -> bool:
    """Return False. zray has no GPU collectives."""
    return False


def __getattr__(name: str) -> Any:
    """Explain why a name from Ray is missing."""
    if name in _NOT_HERE:
        raise AttributeError(f"zray.util.collective has no {name}: {_NOT_HERE[name]}")
    raise AttributeError(f"module 'zray.util.collective' has no attribute {name!r}")
