"""What ranks do together: allreduce() and the others, as Ray has them.

What    Each takes arrays of numpy or tensors of torch, and writes its result into them. All ranks
        of a group call the same operations in the same order; send() and recv() concern two.
Never   moves a byte: see algorithms.py.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import numpy as np

from zray.util.collective.arrays import Flat
from zray.util.collective.group_manager import Joined, joined
from zray.util.collective.types import UFUNCS, ReduceOp


def barrier(group_name: str = "default") -> None:
    """Return once all ranks have called this."""
    found = joined(group_name)
    found.member.perform(lambda: found.ways.barrier("barrier()"), "barrier()")


def allreduce(tensor: Any, group_name: str = "default", op: ReduceOp = ReduceOp.SUM) -> None:
    """Reduce the arrays of all ranks; each has the result in its own.

    Raises:
        CollectiveError: a rank has died or did not come in time, now or earlier.
        ValueError: the ranks' calls differ; the group goes on. So it is for all operations.
    """
    found, ufunc = joined(group_name), UFUNCS[op]
    flat = Flat(tensor, is_written=True, is_reduced=True)
    call = _call("allreduce", flat.dtype, flat.shape, op)
    found.member.perform(lambda: found.ways.allreduce(flat.values, ufunc, call), call)
    flat.bring_back()


def reduce(
    tensor: Any, dst_rank: int = 0, group_name: str = "default", op: ReduceOp = ReduceOp.SUM
) -> None:
    """Reduce the arrays of all ranks into that of one; the others' stay as they are."""
    found, ufunc = joined(group_name), UFUNCS[op]
    _check_rank("dst_rank", dst_rank, found)
    is_target = found.group.rank == dst_rank
    flat = Flat(tensor, is_written=is_target, is_reduced=True)
    call = _call(f"reduce to rank {dst_rank}", flat.dtype, flat.shape, op)
    found.member.perform(lambda: found.ways.reduce(flat.values, ufunc, call, root=dst_rank), call)
    if is_target:
        flat.bring_back()


def broadcast(tensor: Any, src_rank: int = 0, group_name: str = "default") -> None:
    """Copy the array of one rank into those of all others."""
    found = joined(group_name)
    _check_rank("src_rank", src_rank, found)
    is_source = found.group.rank == src_rank
    flat = Flat(tensor, is_written=not is_source)
    call = _call(f"broadcast from rank {src_rank}", flat.dtype, flat.shape)
    found.member.perform(lambda: found.ways.broadcast(flat.bytes, call, root=src_rank), call)
    if not is_source:
        flat.bring_back()


def allgather(tensor_list: Sequence[Any], tensor: Any, group_name: str = "default") -> None:
    """Copy the array of each rank into one of the list, which has one for each rank."""
    found = joined(group_name)
    flat = Flat(tensor, is_written=False)
    results = [Flat(each, is_written=True) for each in tensor_list]
    _check_list(results, flat, found)
    call = _call("allgather", flat.dtype, flat.shape)
    found.member.perform(
        lambda: found.ways.allgather([each.bytes for each in results], flat.bytes, call), call
    )
    for each in results:
        each.bring_back()


def reducescatter(
    tensor: Any,
    tensor_list: Sequence[Any],
    group_name: str = "default",
    op: ReduceOp = ReduceOp.SUM,
) -> None:
    """Reduce what all ranks have for this one, their lists' arrays at the place of its rank."""
    found, ufunc = joined(group_name), UFUNCS[op]
    flat = Flat(tensor, is_written=True, is_reduced=True)
    given = [Flat(each, is_written=False, is_reduced=True) for each in tensor_list]
    _check_list(given, flat, found)
    call = _call("reducescatter", flat.dtype, flat.shape, op)
    arrays = [each.values for each in given]
    found.member.perform(lambda: found.ways.reducescatter(flat.values, arrays, ufunc, call), call)
    flat.bring_back()


def send(tensor: Any, dst_rank: int, group_name: str = "default") -> None:
    """Copy an array to another rank; returns once that has come to recv() it."""
    found = joined(group_name)
    _check_rank("dst_rank", dst_rank, found)
    _transfer(tensor, found, source=found.group.rank, target=dst_rank)


def recv(tensor: Any, src_rank: int, group_name: str = "default") -> None:
    """Write what another rank sends into an array of the same shape and type."""
    found = joined(group_name)
    _check_rank("src_rank", src_rank, found)
    _transfer(tensor, found, source=src_rank, target=found.group.rank)


def _transfer(tensor: Any, found: Joined, *, source: int, target: int) -> None:
    if source == target:
        raise ValueError(f"rank {source} can't send to itself")
    is_target = found.group.rank == target
    flat = Flat(tensor, is_written=is_target)
    call = _call(f"a transfer from rank {source} to rank {target}", flat.dtype, flat.shape)
    found.member.perform(
        lambda: found.ways.transfer(flat.bytes, call, source=source, target=target), call
    )
    if is_target:
        flat.bring_back()


@lru_cache(maxsize=1000)
def _call(
    what: str, dtype: np.dtype[Any] | str, shape: tuple[int, ...], op: ReduceOp | None = None
) -> str:
    """Return the words by which ranks know that they do the same."""
    how = "" if op is None else f", {op.name}"
    return f"{what} ({dtype} of shape {shape}{how})"


def _check_rank(name: str, rank: int, found: Joined) -> None:
    if type(rank) is not int or not 0 <= rank < found.group.size:
        raise ValueError(
            f"{name}={rank!r}: the group {found.group.name!r} has the ranks from 0 to"
            f" {found.group.size - 1}"
        )


def _check_list(arrays: Sequence[Flat], own: Flat, found: Joined) -> None:
    if len(arrays) != found.group.size:
        raise ValueError(f"tensor_list has {len(arrays)} arrays, not one for each rank")
    for at, array in enumerate(arrays):
        if (array.dtype, array.shape) != (own.dtype, own.shape):
            raise ValueError(
                f"tensor_list[{at}] is {array.dtype} of shape {array.shape}, and tensor"
                f" {own.dtype} of shape {own.shape}: they are alike"
            )
