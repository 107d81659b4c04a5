"""Decides whether a generator pauses because its unread items fill a share of the object store.

The pause is only an optimization, because the node can spill the items. The consumer may be waiting
for the generator's end in a way that no process can see, so the pause must end by itself: the share
doubles whenever the consumer has taken nothing for a while. Such a program thus loses a time that
is logarithmic in the size of its items, and a consumer that is merely late finds few of them.
"""

from typing import NamedTuple

from zray.protocol import knobs

_STORE_SHARE = knobs.waits(4)
"""A generator pauses while its unread items fill one part in this many of its node's store."""
_DOUBLING_S = knobs.tunes(2.0)
"""That share doubles each time that the consumer has taken no item for this long."""


class _Item(NamedTuple):
    position: int
    nbytes: int


class UnreadItems:
    """The stored items of one generator that its consumer has not taken.

    The generator's thread stores items while another one reports the consumer's progress.
    """

    def __init__(self, capacity_bytes: int) -> None:
        self._share_bytes = max(1, capacity_bytes // _STORE_SHARE)
        self._items: tuple[_Item, ...] = ()
        self._taken = 0
        self._idle_since = 0.0
        """The time since which the consumer could have taken an item."""
        self._awaits_end = False

    def stored(self, position: int, nbytes: int, now: float) -> None:
        unread = [item for item in self._items if self._taken <= item.position < position]
        if not unread:
            self._idle_since = now
        self._items = (*unread, _Item(position, nbytes))

    def consumed(self, count: int, now: float, *, awaits_end: bool) -> None:
        self._awaits_end |= awaits_end
        if count > self._taken:
            self._taken = count
            self._idle_since = now

    def must_pause(self, now: float) -> bool:
        nbytes = sum(item.nbytes for item in self._items if item.position >= self._taken)
        doublings = max(0, int((now - self._idle_since) / _DOUBLING_S))
        if self._awaits_end or nbytes >> doublings < self._share_bytes:
            return False
        knobs.reached("_STORE_SHARE")
        return True
