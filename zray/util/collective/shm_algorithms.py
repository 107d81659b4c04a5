"""The operations among the ranks of one node, as generators in which each yield is a barrier.

A rank writes its lane before a yield and reads the other lanes after it. All ranks take the same
number of steps. Reductions always combine in rank order, so all ranks get bit-identical results.
The generators never block: intra_node.py runs them, and tests interleave them in any order.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise

import numpy as np

from zray.util.collective.buffers import BYTES, Array, Lanes, Reads

DIRECT_BYTES = 32 << 10
"""Up to this size each rank reduces the whole array, because a second barrier would cost more."""
REACHED_BYTES = 64 << 20
"""From this size on, ranks read each other's memory directly if they can. On two cores that took
0.7 times as long as lanes with 2 ranks, and 0.3 times with 4. From 1 to 32 MiB it took 1.2 to 2.2
times as long."""
_READ_BYTES = 256 << 10
"""The size of one direct read, which stays in the cache until it is reduced."""
_NUMBER = np.dtype(np.int64)


def barrier() -> Iterator[None]:
    yield


def allreduce(lanes: Lanes, array: Array, ufunc: np.ufunc) -> Iterator[None]:
    """Reduce the arrays of all ranks in place."""
    peer_reader = lanes.reach
    if lanes.size > 1 and peer_reader is not None and array.nbytes >= REACHED_BYTES:
        if peer_reader.is_open is None:
            yield from _trial(lanes, peer_reader)
        if peer_reader.is_open:
            yield from _each_reduces_where_they_lie(lanes, array, ufunc, peer_reader)
            return
    yield from _reduction(lanes, array, ufunc, takes=True)


def reduce(lanes: Lanes, array: Array, ufunc: np.ufunc, *, root: int) -> Iterator[None]:
    """Reduce the arrays of all ranks into that of `root`. The others are unchanged."""
    return _reduction(lanes, array, ufunc, takes=lanes.place == root)


def _reduction(lanes: Lanes, array: Array, ufunc: np.ufunc, *, takes: bool) -> Iterator[None]:
    if lanes.size == 1:
        return barrier()
    if lanes.size == 2 or array.nbytes <= DIRECT_BYTES:
        return _each_reduces(lanes, array, ufunc, takes=takes)
    return _each_reduces_its_share(lanes, array, ufunc, takes=takes)


def _each_reduces(lanes: Lanes, array: Array, ufunc: np.ufunc, *, takes: bool) -> Iterator[None]:
    """Let each rank that needs the result reduce all arrays.

    With two ranks this is as much work as reducing half each, and needs half as many barriers.
    """
    dtype = array.dtype
    step = lanes.lane_bytes // dtype.itemsize
    for start in range(0, array.size or 1, step):
        part = array[start : start + step]
        lanes.own(dtype)[: part.size] = part
        yield
        if takes:
            parts = [lane[: part.size] for lane in lanes.met(dtype)]
            if lanes.size == 2:
                parts[lanes.place] = part  # It is more likely in the cache than its copy.
            fold(ufunc, parts, out=part)


def _each_reduces_its_share(
    lanes: Lanes, array: Array, ufunc: np.ufunc, *, takes: bool
) -> Iterator[None]:
    """Run a pipelined reduce-scatter and allgather, one piece of the array at a time.

    A lane holds one piece, in one slot per rank's share. A rank need not publish its own share, so
    that slot carries its reduced share of the previous piece. This takes one barrier per piece, and
    one more at the end.
    """
    dtype, size, local_rank = array.dtype, lanes.size, lanes.place
    slot = lanes.lane_bytes // dtype.itemsize // size
    previous_shares: list[Array] = []
    for start in range(0, array.size + slot * size, slot * size):
        shares = _shares(array[start : start + slot * size], size)
        write_lane = lanes.own(dtype)
        for other, share in enumerate(shares):
            if other != local_rank:
                write_lane[other * slot : other * slot + share.size] = share
        yield
        read_lanes = lanes.met(dtype)
        if takes:
            for other, share in enumerate(previous_shares):
                share[:] = read_lanes[other][other * slot : other * slot + share.size]
        first, last = local_rank * slot, local_rank * slot + shares[local_rank].size
        if first < last:
            parts = [lane[first:last] for lane in read_lanes]
            parts[local_rank] = shares[local_rank]
            fold(ufunc, parts, out=lanes.own(dtype)[first:last])
        previous_shares = shares


def _trial(lanes: Lanes, peer_reader: Reads) -> Iterator[None]:
    """Probe whether all ranks can read each other's memory."""
    marker, copied = np.array([lanes.place + 1]), np.zeros(1, _NUMBER)
    lanes.own(_NUMBER)[0] = marker.ctypes.data
    yield
    can_read = all(
        local_rank == lanes.place
        or (peer_reader.read(local_rank, int(lane[0]), copied) and copied[0] == local_rank + 1)
        for local_rank, lane in enumerate(lanes.met(_NUMBER))
    )
    lanes.own(_NUMBER)[0] = can_read
    yield
    peer_reader.is_open = all(lane[0] for lane in lanes.met(_NUMBER))


def _each_reduces_where_they_lie(
    lanes: Lanes, array: Array, ufunc: np.ufunc, peer_reader: Reads
) -> Iterator[None]:
    """Run a reduce-scatter and an allgather that read the other ranks' arrays directly.

    This takes three barriers for any size, and no intermediate copies. Reads never race with
    writes: until the second barrier a rank writes only its own share and reads that share from the
    others, and afterwards it does the opposite.
    """
    size, local_rank, nbytes = lanes.size, lanes.place, array.itemsize
    lanes.own(_NUMBER)[0] = array.ctypes.data
    yield
    addresses = [int(lane[0]) for lane in lanes.met(_NUMBER)]
    cuts = [array.size * rank // size for rank in range(size + 1)]
    total, other = (np.empty(_READ_BYTES // nbytes, array.dtype) for _ in range(2))
    was_read = True

    def part_of(rank: int, first: int, into: Array) -> Array:
        nonlocal was_read
        if rank == local_rank:
            return array[first : first + into.size]
        was_read = was_read and peer_reader.read(rank, addresses[rank] + first * nbytes, into)
        return into

    for first in range(cuts[local_rank], cuts[local_rank + 1], total.size):
        count = min(total.size, cuts[local_rank + 1] - first)
        sum_, next_ = total[:count], other[:count]
        ufunc(part_of(0, first, sum_), part_of(1, first, next_), out=sum_)
        for rank in range(2, size):
            ufunc(sum_, part_of(rank, first, next_), out=sum_)
        array[first : first + count] = sum_
    yield
    for rank, (first, last) in enumerate(pairwise(cuts)):
        if rank != local_rank:
            part_of(rank, first, array[first:last])
    yield
    if not was_read:  # A dead rank would already have failed the barrier.
        raise OSError("the memory of another rank could be read before, and can't be read now")


def broadcast(lanes: Lanes, data: Array, *, root: int) -> Iterator[None]:
    step = lanes.lane_bytes
    for start in range(0, data.size or 1, step):
        part = data[start : start + step]
        if lanes.place == root:
            lanes.own(BYTES)[: part.size] = part
        yield
        if lanes.place != root:
            part[:] = lanes.met(BYTES)[root][: part.size]


def allgather(lanes: Lanes, results: Sequence[Array], data: Array) -> Iterator[None]:
    step = lanes.lane_bytes
    for start in range(0, data.size or 1, step):
        part = data[start : start + step]
        lanes.own(BYTES)[: part.size] = part
        yield
        for result, lane in zip(results, lanes.met(BYTES), strict=True):
            result[start : start + part.size] = lane[: part.size]


def reducescatter(
    lanes: Lanes, result: Array, arrays: Sequence[Array], ufunc: np.ufunc
) -> Iterator[None]:
    """Reduce `arrays[i]` over all ranks into the result of rank i."""
    dtype = result.dtype
    step = lanes.lane_bytes // dtype.itemsize // lanes.size
    begin = lanes.place * step
    for start in range(0, result.size or 1, step):
        write_lane = lanes.own(dtype)
        for other, array in enumerate(arrays):
            part = array[start : start + step]
            write_lane[other * step : other * step + part.size] = part
        yield
        out = result[start : start + step]
        fold(ufunc, [lane[begin : begin + out.size] for lane in lanes.met(dtype)], out=out)


def _shares(piece: Array, size: int) -> list[Array]:
    """Split a piece into one share per rank."""
    cuts = [piece.size * local_rank // size for local_rank in range(size + 1)]
    return [piece[first:last] for first, last in pairwise(cuts)]


def fold(ufunc: np.ufunc, parts: Sequence[Array], *, out: Array) -> None:
    """Reduce arrays in order. Only the first two may share memory with `out`."""
    if len(parts) == 1:
        out[:] = parts[0]
        return
    ufunc(parts[0], parts[1], out=out)
    for part in parts[2:]:
        ufunc(out, part, out=out)
