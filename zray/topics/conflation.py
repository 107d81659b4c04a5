"""Conflation: a state machine that holds the newest value of each key for a slow subscriber.

At most one message of a key is unanswered, so even an async subscriber handles a key's values in
order. A new value replaces the held one and keeps its place in the queue, so no key starves.
"""

from collections import OrderedDict
from typing import Any, NamedTuple

from zray.protocol import knobs
from zray.protocol.limits import TOPIC_BACKLOG_BYTES_MAX, TOPIC_CONFLATED_BYTES_MAX

_UNANSWERED_MAX = knobs.waits(32, tiny=2)
"""A value that has been sent cannot be replaced, so the window is small."""


class Held(NamedTuple):
    """A message that waits for its turn."""

    key: bytes
    args: tuple[Any, ...]
    nbytes: int
    published_at: float


class Conflation:
    """The held and the unanswered messages of one publisher for one subscription."""

    def __init__(self, keys_max: int) -> None:
        self._keys_max = keys_max
        self.held: OrderedDict[bytes, Held] = OrderedDict()
        self.held_bytes = 0
        self._unanswered: dict[bytes, int] = {}
        """The size of each key's unanswered message."""

    def has_room(self, key: bytes, nbytes: int) -> bool:
        """Return whether hold() may take a message. A single value may have any size."""
        earlier = self.held.get(key)
        if earlier is None and len(self.held) >= self._keys_max:
            return False
        others = self.held_bytes - (0 if earlier is None else earlier.nbytes)
        if others and others + nbytes > TOPIC_CONFLATED_BYTES_MAX:
            knobs.reached("TOPIC_CONFLATED_BYTES_MAX")
            return False
        return True

    def hold(self, message: Held) -> None:
        earlier = self.held.get(message.key)
        self.held[message.key] = message
        self.held_bytes += message.nbytes - (0 if earlier is None else earlier.nbytes)

    def take(self, *, ignores_window: bool = False) -> Held | None:
        """Return the next message to send, or None. The caller later calls answered()."""
        unanswered = self._unanswered
        is_full = (
            len(unanswered) >= _UNANSWERED_MAX or sum(unanswered.values()) > TOPIC_BACKLOG_BYTES_MAX
        )
        if is_full and not ignores_window:
            if self.held and len(unanswered) >= _UNANSWERED_MAX:
                knobs.reached("_UNANSWERED_MAX")
            return None
        key = next((each for each in self.held if ignores_window or each not in unanswered), None)
        if key is None:
            return None
        message = self.held.pop(key)
        self.held_bytes -= message.nbytes
        unanswered[key] = message.nbytes
        return message

    def answered(self, key: bytes) -> None:
        self._unanswered.pop(key, None)

    def check(self) -> None:
        """Assert the invariants."""
        assert self.held_bytes == sum(each.nbytes for each in self.held.values())
        assert len(self.held) <= self._keys_max
        assert len(self.held) <= 1 or self.held_bytes <= TOPIC_CONFLATED_BYTES_MAX
