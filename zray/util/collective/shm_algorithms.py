"""Each operation among ranks of one node, as steps between which they meet.

What    Generators: what stands before a yield is written for the others, and what stands behind it
        reads what they have written. All ranks take the same number of steps. Every result is put
        together in the order of the ranks, so that all have the same bits.
Never   waits, or looks at a clock: who runs the steps has the ranks meet (intra_node.py; in tests a
        simulation in any order).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise

import numpy as np

from zray.util.collective.buffers import BYTES, Array, Lanes, Reads

DIRECT_BYTES = 32 << 10
"""Up to here each of many ranks reduces everything itself: a second meeting costs more."""
REACHED_BYTES = 64 << 20
"""From here on ranks read each other's arrays where they lie, if they can. On two cores that took
0.7 times as long as lanes with 2 ranks, and 0.3 with 4. From 1 to 32 MiB it
took 1.2 to 2.2 times as long."""
_READ_BYTES = 256 << 10
"""Read at a time: it stays in the cache until it is reduced."""
_NUMBER = np.dtype(np.int64)


def barrier() -> Iterator[None]:
    """Meet."""
    yield


def allreduce(lanes: Lanes, array: Array, ufunc: np.ufunc) -> Iterator[None]:
    """Put the arrays of all together, in each rank's own."""
    reach = lanes.reach
    if lanes.size > 1 and reach is not None and array.nbytes >= REACHED_BYTES:
        if reach.is_open is None:
            yield from _trial(lanes, reach)
        if reach.is_open:
            yield from _each_reduces_where_they_lie(lanes, array, ufunc, reach)
            return
    yield from _reduction(lanes, array, ufunc, takes=True)


def reduce(lanes: Lanes, array: Array, ufunc: np.ufunc, *, root: int) -> Iterator[None]:
    """Put the arrays of all together in that of one rank; the others' stay as they are."""
    return _reduction(lanes, array, ufunc, takes=lanes.place == root)


def _reduction(lanes: Lanes, array: Array, ufunc: np.ufunc, *, takes: bool) -> Iterator[None]:
    if lanes.size == 1:
        return barrier()
    if lanes.size == 2 or array.nbytes <= DIRECT_BYTES:
        return _each_reduces(lanes, array, ufunc, takes=takes)
    return _each_reduces_its_share(lanes, array, ufunc, takes=takes)


def _each_reduces(lanes: Lanes, array: Array, ufunc: np.ufunc, *, takes: bool) -> Iterator[None]:
    """Let who takes the result read all arrays.

    With two ranks this is as much work as to reduce half each, with half as many meetings.
    """
    dtype = array.dtype
    step = lanes.lane_bytes // dtype.itemsize
    for at in range(0, array.size or 1, step):
        part = array[at : at + step]
        lanes.own(dtype)[: part.size] = part
        yield
        if takes:
            parts = [lane[: part.size] for lane in lanes.met(dtype)]
            if lanes.size == 2:
                parts[lanes.place] = part  # It is nearer than its copy in the lane.
            fold(ufunc, parts, out=part)


def _each_reduces_its_share(
    lanes: Lanes, array: Array, ufunc: np.ufunc, *, takes: bool
) -> Iterator[None]:
    """Go through the array in pieces, of which each rank reduces its share for all.

    A lane has room for a piece, in a slot for each rank's share. A rank writes no share of its own
    for the others; in that slot it has its reduced share of the piece before. So the ranks meet
    once for each piece, and once more at the end.
    """
    dtype, size, place = array.dtype, lanes.size, lanes.place
    slot = lanes.lane_bytes // dtype.itemsize // size
    before: list[Array] = []
    for at in range(0, array.size + slot * size, slot * size):
        shares = _shares(array[at : at + slot * size], size)
        own = lanes.own(dtype)
        for other, share in enumerate(shares):
            if other != place:
                own[other * slot : other * slot + share.size] = share
        yield
        met = lanes.met(dtype)
        if takes:
            for other, share in enumerate(before):
                share[:] = met[other][other * slot : other * slot + share.size]
        first, last = place * slot, place * slot + shares[place].size
        if first < last:
            parts = [lane[first:last] for lane in met]
            parts[place] = shares[place]
            fold(ufunc, parts, out=lanes.own(dtype)[first:last])
        before = shares


def _trial(lanes: Lanes, reach: Reads) -> Iterator[None]:
    """Find out whether all ranks can read from each other."""
    word, found = np.array([lanes.place + 1]), np.zeros(1, _NUMBER)
    lanes.own(_NUMBER)[0] = word.ctypes.data
    yield
    can_read = all(
        place == lanes.place or (reach.read(place, int(lane[0]), found) and found[0] == place + 1)
        for place, lane in enumerate(lanes.met(_NUMBER))
    )
    lanes.own(_NUMBER)[0] = can_read
    yield
    reach.is_open = all(lane[0] for lane in lanes.met(_NUMBER))


def _each_reduces_where_they_lie(
    lanes: Lanes, array: Array, ufunc: np.ufunc, reach: Reads
) -> Iterator[None]:
    """Let each rank reduce its share of all arrays, then take the others' shares.

    The ranks meet three times, however large the arrays are, and no byte is written only to be read
    by others. Nobody writes where another one reads: until the second meeting each writes its own
    share and reads that from the others, then it is the other way round.
    """
    size, place, nbytes = lanes.size, lanes.place, array.itemsize
    lanes.own(_NUMBER)[0] = array.ctypes.data
    yield
    addresses = [int(lane[0]) for lane in lanes.met(_NUMBER)]
    cuts = [array.size * each // size for each in range(size + 1)]
    total, other = (np.empty(_READ_BYTES // nbytes, array.dtype) for _ in range(2))
    was_read = True

    def part_of(each: int, first: int, into: Array) -> Array:
        nonlocal was_read
        if each == place:
            return array[first : first + into.size]
        was_read = was_read and reach.read(each, addresses[each] + first * nbytes, into)
        return into

    for first in range(cuts[place], cuts[place + 1], total.size):
        count = min(total.size, cuts[place + 1] - first)
        sum_, next_ = total[:count], other[:count]
        ufunc(part_of(0, first, sum_), part_of(1, first, next_), out=sum_)
        for each in range(2, size):
            ufunc(sum_, part_of(each, first, next_), out=sum_)
        array[first : first + count] = sum_
    yield
    for each, (first, last) in enumerate(pairwise(cuts)):
        if each != place:
            part_of(each, first, array[first:last])
    yield
    if not was_read:  # Who is gone has not come to this.
        raise OSError("the memory of another rank could be read before, and can't be read now")


def broadcast(lanes: Lanes, data: Array, *, root: int) -> Iterator[None]:
    """Copy the bytes of one rank into those of all others."""
    step = lanes.lane_bytes
    for at in range(0, data.size or 1, step):
        part = data[at : at + step]
        if lanes.place == root:
            lanes.own(BYTES)[: part.size] = part
        yield
        if lanes.place != root:
            part[:] = lanes.met(BYTES)[root][: part.size]


def allgather(lanes: Lanes, results: Sequence[Array], data: Array) -> Iterator[None]:
    """Copy the bytes of each rank into one of the results of all."""
    step = lanes.lane_bytes
    for at in range(0, data.size or 1, step):
        part = data[at : at + step]
        lanes.own(BYTES)[: part.size] = part
        yield
        for result, lane in zip(results, lanes.met(BYTES), strict=True):
            result[at : at + part.size] = lane[: part.size]


def reducescatter(
    lanes: Lanes, result: Array, arrays: Sequence[Array], ufunc: np.ufunc
) -> Iterator[None]:
    """Put together what all ranks have for this one; each has an array for every rank."""
    dtype = result.dtype
    step = lanes.lane_bytes // dtype.itemsize // lanes.size
    begin = lanes.place * step
    for at in range(0, result.size or 1, step):
        own = lanes.own(dtype)
        for other, array in enumerate(arrays):
            part = array[at : at + step]
            own[other * step : other * step + part.size] = part
        yield
        out = result[at : at + step]
        fold(ufunc, [lane[begin : begin + out.size] for lane in lanes.met(dtype)], out=out)


def _shares(piece: Array, size: int) -> list[Array]:
    """Return the part of each rank in a piece of an array."""
    cuts = [piece.size * place // size for place in range(size + 1)]
    return [piece[first:last] for first, last in pairwise(cuts)]


def fold(ufunc: np.ufunc, parts: Sequence[Array], *, out: Array) -> None:
    """Reduce some arrays in their order; none but the first two may lie where the result goes."""
    if len(parts) == 1:
        out[:] = parts[0]
        return
    ufunc(parts[0], parts[1], out=out)
    for part in parts[2:]:
        ufunc(out, part, out=out)
