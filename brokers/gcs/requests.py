"""The queue of requests between two commits, with backpressure for slow clients.

If a peer accepts no replies, its requests are held here in order until it does. Otherwise the GCS
would read values of any size in vain, again for each retransmission, while other clients wait. A
slow peer never delays another peer's requests. Requests beyond the size limit are dropped, and
their sessions retransmit them.
"""

from collections.abc import Callable, Sequence

from zray.protocol import knobs

from .state_machine import Request

BATCH_BYTES_MAX = knobs.rebuilds(64 << 20, tiny=64 << 10)
"""The size limit of the new requests, and separately of the held ones. Further ones are dropped,
and their sessions retransmit them."""


class RequestQueue:
    """The requests of all peers."""

    def __init__(self) -> None:
        self._new: list[Request] = []
        self._new_bytes = 0
        self._held: dict[bytes, list[Request]] = {}
        """The requests of each peer that accepts no replies."""
        self._held_bytes = 0

    def __bool__(self) -> bool:
        """Return whether there are new requests. Held ones do not count."""
        return bool(self._new)

    def add(self, request: Request) -> bool:
        """Queue a request. Return False if the queue is full."""
        size = _size(request)
        if self._new_bytes + size > BATCH_BYTES_MAX and self._new:
            knobs.reached("BATCH_BYTES_MAX")
            return False
        self._new_bytes += size
        self._new.append(request)
        return True

    def requeue(self, requests: Sequence[Request]) -> None:
        """Put requests that the last batch did not reach back at the front of the queue."""
        self._new[:0] = requests

    def take(self, can_send: Callable[[bytes], bool]) -> tuple[list[Request], int]:
        """Return the requests to execute now, and the number of dropped ones.

        Args:
            can_send: returns whether a peer accepts replies.
        """
        new, self._new, self._new_bytes = self._new, [], 0
        is_writable = {peer: can_send(peer) for peer in {*self._held, *(each.peer for each in new)}}
        taken: list[Request] = []
        for peer in [peer for peer in self._held if is_writable[peer]]:
            held = self._held.pop(peer)
            self._held_bytes -= sum(map(_size, held))
            taken += held
        dropped = 0
        for request in new:
            if is_writable[request.peer]:
                taken.append(request)
            elif not self._hold(request):
                dropped += 1
        return taken, dropped

    def forget(self, peer: bytes) -> None:
        """Drop the held requests of a peer that is gone."""
        self._held_bytes -= sum(map(_size, self._held.pop(peer, ())))

    def _hold(self, request: Request) -> bool:
        held = self._held.setdefault(request.peer, [])
        if any(_is_covered_by(request, each) for each in held):
            return True
        # A retransmission replaces the requests that it covers.
        repeated = [each for each in held if _is_covered_by(each, request)]
        size = _size(request) - sum(map(_size, repeated))
        if self._held_bytes + size > BATCH_BYTES_MAX and self._held_bytes:
            knobs.reached("BATCH_BYTES_MAX")
            return False
        self._held_bytes += size
        position = held.index(repeated[0]) if repeated else len(held)
        held[:] = [
            *held[:position],
            request,
            *(each for each in held[position:] if each not in repeated),
        ]
        return True


def _size(request: Request) -> int:
    return sum(map(len, request.packed))


def _is_covered_by(request: Request, other: Request) -> bool:
    """Return whether `other` contains all commands of `request`."""
    last, others_last = (each.first + len(each.packed) for each in (request, other))
    return request.session == other.session and other.first <= request.first and last <= others_last
