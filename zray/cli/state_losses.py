"""Finds the keys whose items a salvage may have lost, and whether it may have lost answers.

A damaged row may have a wrong key too, and an unreadable page has none. So only the intact
neighbours tell which rows can be missing or older: those of the *hole* between them.
"""

from bisect import bisect_left
from contextlib import suppress

from msgpack import Unpacker

from zray.actors.keyed.database import ANSWER, DELETION, ITEM, LONG_STATE, STATE, slot_of
from zray.journal.lmdb_pages import KeyRange
from zray.protocol.packing import unpackb
from zray.serialization.routing_keys import unpack_key

_CLASS_NAMES = (b"StoredList", b"StoredDict")
"""The pickle of a state with a collection has one of these."""
_LONG_SLOT_BYTES = len(slot_of(bytes(1024)))


class Losses:
    """The holes of one database, and what its other rows say about them."""

    def __init__(self) -> None:
        self.holes: list[KeyRange] = []
        """They must be in order before a query."""
        self._owners: dict[bytes, str] = {}
        """The name of each key that has collections, by the key of its state's row."""
        self._with_items: set[bytes] = set()
        self._last_prefix: tuple[bytes, ...] = ()
        self._has_answers = False

    def on_row(self, row: bytes, value: bytes) -> None:
        """Take note of an intact row."""
        if row.startswith((STATE, LONG_STATE)):
            if any(each in value for each in _CLASS_NAMES):
                self._owners[row] = key_name(row if row[:1] == STATE else STATE + unpackb(value)[0])
        elif row.startswith(ITEM) and not row.startswith(self._last_prefix):
            self._with_items.add(slot := _slot_at_start(row[len(ITEM) :]))
            self._last_prefix = (ITEM + slot,)
        elif row.startswith((ANSWER, DELETION)):
            self._has_answers = True

    def may_lack(self, prefix: bytes) -> bool:
        """Return whether a hole may have a row with this prefix."""
        at = bisect_left(self.holes, prefix + KeyRange().high, key=lambda hole: hole.low)
        return at > 0 and prefix < self.holes[at - 1].high

    def keys_with_lost_items(self) -> list[str]:
        return [name for slot, name in sorted(self._owners.items()) if self.may_lack(ITEM + slot)]

    def lost_owners(self) -> set[bytes]:
        """Return the rows of the states that may be lost, although their items are there."""
        return {each for each in self._with_items - self._owners.keys() if self.may_lack(each)}

    def may_lack_answers(self) -> bool:
        # Each answer has a deletion marker, so a shard without either has had no request ids.
        return self.may_lack(ANSWER) and (self._has_answers or self.may_lack(DELETION))


def key_name(row: bytes) -> str:
    """Return the repr() of the key that a state's row belongs to, if the row shows it."""
    if row.startswith(STATE):
        with suppress(ValueError, TypeError):  # The key itself may be damaged.
            return repr(unpack_key(row[len(STATE) :]))
    return f"<row {row.hex()}>"


def _slot_at_start(data: bytes) -> bytes:
    if data.startswith(LONG_STATE):
        return data[:_LONG_SLOT_BYTES]
    unpacker = Unpacker()
    unpacker.feed(data[len(STATE) :])
    unpacker.skip()
    return data[: len(STATE) + unpacker.tell()]
