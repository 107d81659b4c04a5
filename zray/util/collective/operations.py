"""The collective operations, with Ray's signatures.

Each takes numpy arrays or torch tensors and writes its result in place. All ranks of a group must
call the same operations in the same order. send() and recv() involve only two ranks.
"""

from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import numpy as np

from zray.protocol import knobs
from zray.util.collective.arrays import FlatArray
from zray.util.collective.group_manager import JoinedGroup, get_group
from zray.util.collective.types import UFUNCS, ReduceOp


def barrier(group_name: str = "default") -> None:
    """Wait until all ranks have called barrier()."""
    entry = get_group(group_name)
    entry.communicator.perform(lambda: entry.algorithms.barrier("barrier()"), "barrier()")


def allreduce(tensor: Any, group_name: str = "default", op: ReduceOp = ReduceOp.SUM) -> None:
    """Reduce the arrays of all ranks with ``op``, and write the result to each rank's array.

    All collective operations raise the following errors.

    Raises:
        CollectiveError: a rank has died or timed out, now or earlier.
        ValueError: the ranks made different calls. The group remains usable.
    """
    entry, ufunc = get_group(group_name), UFUNCS[op]
    flat = FlatArray(tensor, is_written=True, is_reduced=True)
    call = _describe_call("allreduce", flat.dtype, flat.shape, op)
    entry.communicator.perform(lambda: entry.algorithms.allreduce(flat.values, ufunc, call), call)
    flat.write_back()


def reduce(
    tensor: Any, dst_rank: int = 0, group_name: str = "default", op: ReduceOp = ReduceOp.SUM
) -> None:
    """Reduce the arrays of all ranks into the array of ``dst_rank``. The others are unchanged."""
    entry, ufunc = get_group(group_name), UFUNCS[op]
    _check_rank("dst_rank", dst_rank, entry)
    is_target = entry.group.rank == dst_rank
    flat = FlatArray(tensor, is_written=is_target, is_reduced=True)
    call = _describe_call(f"reduce to rank {dst_rank}", flat.dtype, flat.shape, op)
    entry.communicator.perform(
        lambda: entry.algorithms.reduce(flat.values, ufunc, call, root=dst_rank), call
    )
    if is_target:
        flat.write_back()


def broadcast(tensor: Any, src_rank: int = 0, group_name: str = "default") -> None:
    """Copy the array of ``src_rank`` into the arrays of all other ranks."""
    entry = get_group(group_name)
    _check_rank("src_rank", src_rank, entry)
    is_source = entry.group.rank == src_rank
    flat = FlatArray(tensor, is_written=not is_source)
    call = _describe_call(f"broadcast from rank {src_rank}", flat.dtype, flat.shape)
    entry.communicator.perform(
        lambda: entry.algorithms.broadcast(flat.bytes, call, root=src_rank), call
    )
    if not is_source:
        flat.write_back()


def allgather(tensor_list: Sequence[Any], tensor: Any, group_name: str = "default") -> None:
    """Gather the arrays of all ranks: ``tensor_list[i]`` receives the ``tensor`` of rank i."""
    entry = get_group(group_name)
    flat = FlatArray(tensor, is_written=False)
    results = [FlatArray(item, is_written=True) for item in tensor_list]
    _check_list(results, flat, entry)
    call = _describe_call("allgather", flat.dtype, flat.shape)
    entry.communicator.perform(
        lambda: entry.algorithms.allgather([item.bytes for item in results], flat.bytes, call), call
    )
    for item in results:
        item.write_back()


def reducescatter(
    tensor: Any,
    tensor_list: Sequence[Any],
    group_name: str = "default",
    op: ReduceOp = ReduceOp.SUM,
) -> None:
    """Reduce ``tensor_list[i]`` over all ranks, and write the result to ``tensor`` on rank i."""
    entry, ufunc = get_group(group_name), UFUNCS[op]
    flat = FlatArray(tensor, is_written=True, is_reduced=True)
    inputs = [FlatArray(item, is_written=False, is_reduced=True) for item in tensor_list]
    _check_list(inputs, flat, entry)
    call = _describe_call("reducescatter", flat.dtype, flat.shape, op)
    arrays = [item.values for item in inputs]
    entry.communicator.perform(
        lambda: entry.algorithms.reducescatter(flat.values, arrays, ufunc, call), call
    )
    flat.write_back()


def send(tensor: Any, dst_rank: int, group_name: str = "default") -> None:
    """Send an array to ``dst_rank``. This blocks until that rank calls recv()."""
    entry = get_group(group_name)
    _check_rank("dst_rank", dst_rank, entry)
    _transfer(tensor, entry, source=entry.group.rank, target=dst_rank)


def recv(tensor: Any, src_rank: int, group_name: str = "default") -> None:
    """Receive an array from ``src_rank`` into ``tensor``, which must have its shape and dtype."""
    entry = get_group(group_name)
    _check_rank("src_rank", src_rank, entry)
    _transfer(tensor, entry, source=src_rank, target=entry.group.rank)


def _transfer(tensor: Any, entry: JoinedGroup, *, source: int, target: int) -> None:
    if source == target:
        raise ValueError(f"rank {source} can't send to itself")
    is_target = entry.group.rank == target
    flat = FlatArray(tensor, is_written=is_target)
    call = _describe_call(f"a transfer from rank {source} to rank {target}", flat.dtype, flat.shape)
    entry.communicator.perform(
        lambda: entry.algorithms.transfer(flat.bytes, call, source=source, target=target), call
    )
    if is_target:
        flat.write_back()


@lru_cache(maxsize=knobs.memoized(1000))
def _describe_call(
    operation: str, dtype: np.dtype[Any] | str, shape: tuple[int, ...], op: ReduceOp | None = None
) -> str:
    """Return the description of a call, which the ranks compare to detect a mismatch."""
    op_name = "" if op is None else f", {op.name}"
    return f"{operation} ({dtype} of shape {shape}{op_name})"


def _check_rank(name: str, rank: int, entry: JoinedGroup) -> None:
    if type(rank) is not int or not 0 <= rank < entry.group.size:
        raise ValueError(
            f"{name}={rank!r}: the group {entry.group.name!r} has the ranks from 0 to"
            f" {entry.group.size - 1}"
        )


def _check_list(arrays: Sequence[FlatArray], expected: FlatArray, entry: JoinedGroup) -> None:
    if len(arrays) != entry.group.size:
        raise ValueError(f"tensor_list has {len(arrays)} arrays, not one for each rank")
    for index, array in enumerate(arrays):
        if (array.dtype, array.shape) != (expected.dtype, expected.shape):
            raise ValueError(
                f"tensor_list[{index}] is {array.dtype} of shape {array.shape}, and tensor"
                f" {expected.dtype} of shape {expected.shape}: they must match"
            )
