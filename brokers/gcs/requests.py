"""What sessions ask of the GCS, until it is done; what waits because nobody could be answered.

What    Requests gather between two commits. Those of a peer whose way is full wait here, in their
        order, until it takes answers again: read at once, values would be read in vain, as large
        as users make them, and again with each repetition, while nobody else is served.
Never   waits for one peer with another's requests; keeps more than its bounds: what is dropped will
        be repeated by its session.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from .state_machine import Request

BATCH_BYTES_MAX = 64 << 20
"""Requests that wait for one commit; and those that wait for room on the way back."""


class Requests:
    """The requests of all peers."""

    def __init__(self) -> None:
        self._new: list[Request] = []
        self._new_bytes = 0
        self._held: dict[bytes, list[Request]] = {}
        """By the peer that takes no answers."""
        self._held_bytes = 0

    def __bool__(self) -> bool:
        """Whether there is something to look at now, but for what is held."""
        return bool(self._new)

    def add(self, request: Request) -> bool:
        """Take one that has come; False where there are too many."""
        size = _size(request)
        if self._new_bytes + size > BATCH_BYTES_MAX and self._new:
            return False
        self._new_bytes += size
        self._new.append(request)
        return True

    def again(self, requests: Sequence[Request]) -> None:
        """Have take() return these first: the last batch has not come to them."""
        self._new[:0] = requests

    def take(self, has_room: Callable[[bytes], bool]) -> tuple[list[Request], int]:
        """Return what is to be done now, and how many were dropped.

        Args:
            has_room: whether a peer takes answers.
        """
        new, self._new, self._new_bytes = self._new, [], 0
        room = {peer: has_room(peer) for peer in {*self._held, *(each.peer for each in new)}}
        taken: list[Request] = []
        for peer in [peer for peer in self._held if room[peer]]:
            held = self._held.pop(peer)
            self._held_bytes -= sum(map(_size, held))
            taken += held
        dropped = 0
        for request in new:
            if room[request.peer]:
                taken.append(request)
            elif not self._hold(request):
                dropped += 1
        return taken, dropped

    def forget(self, peer: bytes) -> None:
        """A peer is not there any more: drop what waits for room on its way."""
        self._held_bytes -= sum(map(_size, self._held.pop(peer, ())))

    def _hold(self, request: Request) -> bool:
        held = self._held.setdefault(request.peer, [])
        if any(_repeats(request, each) for each in held):
            return True
        # A repetition takes the place of what it repeats.
        repeated = [each for each in held if _repeats(each, request)]
        size = _size(request) - sum(map(_size, repeated))
        if self._held_bytes + size > BATCH_BYTES_MAX and self._held_bytes:
            return False
        self._held_bytes += size
        at = held.index(repeated[0]) if repeated else len(held)
        held[:] = [*held[:at], request, *(each for each in held[at:] if each not in repeated)]
        return True


def _size(request: Request) -> int:
    return sum(map(len, request.packed))


def _repeats(request: Request, other: Request) -> bool:
    """Whether all that is asked is asked by the other one too."""
    last, others_last = (each.first + len(each.packed) for each in (request, other))
    return request.session == other.session and other.first <= request.first and last <= others_last
