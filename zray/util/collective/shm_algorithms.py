"""The operations among the ranks of one node, as generators in which each yield is a barrier.

A rank writes its lane before a yield and reads the other lanes after it. All ranks take the same
number of steps. Reductions always combine in rank order, so all ranks get bit-identical results.
The generators never block: intra_node.py runs them, and tests interleave them in any order.
"""

from collections.abc import Iterator, Sequence
from itertools import pairwise

import numpy as np

from zray.protocol import knobs
from zray.util.collective.buffers import BYTES, Array, Lanes, PeerReader

FULL_REDUCE_BYTES_MAX = knobs.tunes(32 << 10, tiny=64)
"""Up to this size each rank reduces the whole array, because a second barrier would cost more."""
PEER_READ_BYTES_MIN = knobs.tunes(64 << 20)
"""From this size on, ranks read each other's memory directly if they can. On two cores that took
0.7 times as long as lanes with 2 ranks, and 0.3 times with 4. From 1 to 32 MiB it took 1.2 to 2.2
times as long."""
_READ_BYTES = knobs.tunes(256 << 10)
"""The size of one direct read, which stays in the cache until it is reduced."""
_INT64 = np.dtype(np.int64)


def barrier() -> Iterator[None]:
    yield


def allreduce(lanes: Lanes, array: Array, ufunc: np.ufunc) -> Iterator[None]:
    """Reduce the arrays of all ranks in place."""
    peer_reader = lanes.peer_reader
    if lanes.size > 1 and peer_reader is not None and array.nbytes >= PEER_READ_BYTES_MIN:
        if peer_reader.is_allowed is None:
            yield from _probe_peer_reads(lanes, peer_reader)
        if peer_reader.is_allowed:
            yield from _reduce_by_peer_reads(lanes, array, ufunc, peer_reader)
            return
    yield from _reduction(lanes, array, ufunc, needs_result=True)


def reduce(lanes: Lanes, array: Array, ufunc: np.ufunc, *, root: int) -> Iterator[None]:
    """Reduce the arrays of all ranks into that of `root`. The others are unchanged."""
    return _reduction(lanes, array, ufunc, needs_result=lanes.local_rank == root)


def _reduction(
    lanes: Lanes, array: Array, ufunc: np.ufunc, *, needs_result: bool
) -> Iterator[None]:
    if lanes.size == 1:
        return barrier()
    if lanes.size == 2 or array.nbytes <= FULL_REDUCE_BYTES_MAX:
        return _reduce_whole(lanes, array, ufunc, needs_result=needs_result)
    return _reduce_shares(lanes, array, ufunc, needs_result=needs_result)


def _reduce_whole(
    lanes: Lanes, array: Array, ufunc: np.ufunc, *, needs_result: bool
) -> Iterator[None]:
    """Let each rank that needs the result reduce all arrays.

    With two ranks this is as much work as reducing half each, and needs half as many barriers.
    """
    dtype = array.dtype
    step = lanes.lane_bytes // dtype.itemsize
    for start in range(0, array.size or 1, step):
        part = array[start : start + step]
        lanes.write_lane(dtype)[: part.size] = part
        yield
        if needs_result:
            parts = [lane[: part.size] for lane in lanes.read_lanes(dtype)]
            if lanes.size == 2:
                parts[lanes.local_rank] = part  # It is more likely in the cache than its copy.
            fold(ufunc, parts, out=part)


def _reduce_shares(
    lanes: Lanes, array: Array, ufunc: np.ufunc, *, needs_result: bool
) -> Iterator[None]:
    """Run a pipelined reduce-scatter and allgather, one piece of the array at a time.

    A lane holds one piece, in one slot per rank's share. A rank need not publish its own share, so
    that slot carries its reduced share of the previous piece. This takes one barrier per piece, and
    one more at the end.
    """
    dtype, size, local_rank = array.dtype, lanes.size, lanes.local_rank
    slot = lanes.lane_bytes // dtype.itemsize // size
    previous_shares: list[Array] = []
    for start in range(0, array.size + slot * size, slot * size):
        shares = _shares(array[start : start + slot * size], size)
        write_lane = lanes.write_lane(dtype)
        for other, share in enumerate(shares):
            if other != local_rank:
                write_lane[other * slot : other * slot + share.size] = share
        yield
        read_lanes = lanes.read_lanes(dtype)
        if needs_result:
            for other, share in enumerate(previous_shares):
                share[:] = read_lanes[other][other * slot : other * slot + share.size]
        first, last = local_rank * slot, local_rank * slot + shares[local_rank].size
        if first < last:
            parts = [lane[first:last] for lane in read_lanes]
            parts[local_rank] = shares[local_rank]
            fold(ufunc, parts, out=lanes.write_lane(dtype)[first:last])
        previous_shares = shares


def _probe_peer_reads(lanes: Lanes, peer_reader: PeerReader) -> Iterator[None]:
    """Probe whether all ranks can read each other's memory."""
    marker, copied = np.array([lanes.local_rank + 1]), np.zeros(1, _INT64)
    lanes.write_lane(_INT64)[0] = marker.ctypes.data
    yield
    can_read = all(
        local_rank == lanes.local_rank
        or (peer_reader.read(local_rank, int(lane[0]), copied) and copied[0] == local_rank + 1)
        for local_rank, lane in enumerate(lanes.read_lanes(_INT64))
    )
    lanes.write_lane(_INT64)[0] = can_read
    yield
    peer_reader.is_allowed = all(lane[0] for lane in lanes.read_lanes(_INT64))


def _reduce_by_peer_reads(
    lanes: Lanes, array: Array, ufunc: np.ufunc, peer_reader: PeerReader
) -> Iterator[None]:
    """Run a reduce-scatter and an allgather that read the other ranks' arrays directly.

    This takes three barriers for any size, and no intermediate copies. Reads never race with
    writes: until the second barrier a rank writes only its own share and reads that share from the
    others, and afterwards it does the opposite.
    """
    size, local_rank, nbytes = lanes.size, lanes.local_rank, array.itemsize
    lanes.write_lane(_INT64)[0] = array.ctypes.data
    yield
    addresses = [int(lane[0]) for lane in lanes.read_lanes(_INT64)]
    cuts = [array.size * rank // size for rank in range(size + 1)]
    total, other = (np.empty(_READ_BYTES // nbytes, array.dtype) for _ in range(2))
    was_read = True

    def part_of(rank: int, first: int, into: Array) -> Array:
        nonlocal was_read
        if rank == local_rank:
            return array[first : first + into.size]
        was_read = was_read and peer_reader.read(rank, addresses[rank] + first * nbytes, into)
        if not was_read:
            into.fill(0)  # Arithmetic on uninitialized memory can raise before the barrier.
        return into

    for first in range(cuts[local_rank], cuts[local_rank + 1], total.size):
        count = min(total.size, cuts[local_rank + 1] - first)
        sum_, next_ = total[:count], other[:count]
        ufunc(part_of(0, first, sum_), part_of(1, first, next_), out=sum_)
        for rank in range(2, size):
            ufunc(sum_, part_of(rank, first, next_), out=sum_)
        array[first : first + count] = sum_
    lanes.write_lane(_INT64)[0] = was_read
    yield
    # A rank that could not read has a wrong share, which the others must not take for the result.
    was_read = all(lane[0] for lane in lanes.read_lanes(_INT64))
    for rank, (first, last) in enumerate(pairwise(cuts)):
        if rank != local_rank:
            part_of(rank, first, array[first:last])
    yield
    if not was_read:  # A dead rank would already have failed the barrier.
        raise OSError("the memory of another rank could be read before, and can't be read now")


def broadcast(lanes: Lanes, data: Array, *, root: int) -> Iterator[None]:
    if lanes.size == 1:
        yield from barrier()
        return
    step = lanes.lane_bytes
    for start in range(0, data.size or 1, step):
        part = data[start : start + step]
        if lanes.local_rank == root:
            lanes.write_lane(BYTES)[: part.size] = part
        yield
        if lanes.local_rank != root:
            part[:] = lanes.read_lanes(BYTES)[root][: part.size]


def allgather(lanes: Lanes, results: Sequence[Array], data: Array) -> Iterator[None]:
    step = lanes.lane_bytes
    for start in range(0, data.size or 1, step):
        part = data[start : start + step]
        lanes.write_lane(BYTES)[: part.size] = part
        yield
        for result, lane in zip(results, lanes.read_lanes(BYTES), strict=True):
            result[start : start + part.size] = lane[: part.size]


def reducescatter(
    lanes: Lanes, result: Array, arrays: Sequence[Array], ufunc: np.ufunc
) -> Iterator[None]:
    """Reduce `arrays[i]` over all ranks into the result of rank i."""
    dtype = result.dtype
    step = lanes.lane_bytes // dtype.itemsize // lanes.size
    begin = lanes.local_rank * step
    for start in range(0, result.size or 1, step):
        write_lane = lanes.write_lane(dtype)
        for other, array in enumerate(arrays):
            part = array[start : start + step]
            write_lane[other * step : other * step + part.size] = part
        yield
        out = result[start : start + step]
        fold(ufunc, [lane[begin : begin + out.size] for lane in lanes.read_lanes(dtype)], out=out)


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
