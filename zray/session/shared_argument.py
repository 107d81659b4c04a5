"""The objects that thousands of calls take in the same places, such as a policy's weights.

What    SharedArguments know what stands for them in a call, and how the arguments of such a call
        end, so that each call writes its own part alone. Taken has those of the last calls, and
        counts how often a value of middle size was copied for them.
Never   shares an object with the node: the call that they were made of has done that. Changes
        SharedArguments: a thread that has them goes on with them while another one makes others.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from zray.protocol import outcome
from zray.protocol.ids import ObjectId
from zray.protocol.limits import COPIED_BYTES_MAX, COPIED_VALUE_BYTES_MIN, INLINE_BYTES_MAX

from .references import Key

Slots = dict[Key, Sequence[int | str]]
"""The positions and names of the arguments that take the value of an object."""
ONLY: Sequence[int | str] = (0,)
"""Those of a call's only argument. The collector does not look at a dict that has no lists."""
Part = tuple[ObjectId, bytes, int, int]
"""The id and the outcome of a parcel, where in it a value begins, and its bytes."""
Named = tuple[ObjectId, bytes] | tuple[ObjectId, bytes, int, int, ObjectId]
"""The id and the outcome of an object; or a Part with its value, and its id."""
Filled = dict[int | str, Named]
"""By position or name."""
Keep = Callable[[Any], None]
"""Keeps a reference until a call has its outcome."""

_SHARED_MAX = 8
"""Calls with more objects gather something: the next one has others."""
_KNOWN_MAX = 256


def inputs_in(filled: Filled) -> Sequence[ObjectId]:
    """Return the ids of large arguments, where one at least is not in this node's memory."""
    for named in filled.values():
        if named[1] == outcome.ELSEWHERE_OUTCOME:
            break
    else:
        return ()
    places = (outcome.STORED, outcome.ELSEWHERE)
    return list({named[0]: None for named in filled.values() if named[1][0] in places})


class SharedArguments:
    """The objects that a call had as refs among its arguments.

    Args:
        slots: their places.
        filled: what stood for them.
    """

    __slots__ = ("_ending", "_filled", "_found", "inputs", "keys", "places", "slots")

    def __init__(self, slots: Slots, filled: Filled) -> None:
        self.slots = dict(slots)
        self.keys = tuple(slots)
        self.inputs = inputs_in(filled)
        places = [(place, key) for key, its in slots.items() for place in its]
        by_position = [(place, key) for place, key in places if isinstance(place, int)]
        self.places = by_position if len(by_position) == len(places) else []
        """Each with its key; none where one is given by name."""
        given = [(key, filled[its[0]][1]) for key, its in slots.items()]
        self._found = [each for each in given if each[1] != outcome.AT_NODE]
        """Those that may move."""
        self._filled = filled
        are_pickles = all(found[0] == outcome.PICKLE for _key, found in given)
        self._ending = None if are_pickles else outcome.ending(filled)

    def with_others(self, blob: bytes, results: Mapping[Key, bytes]) -> bytes | None:
        """Return the arguments of a call: they, and others that are pickled with None in place.

        None: one has moved, or the others are long.
        """
        for key, found in self._found:
            if results.get(key) is not found:
                return None
        if len(blob) >= INLINE_BYTES_MAX:
            return None
        if self._ending is None:  # Small values are written among the others.
            return outcome.arguments(blob, self._filled)
        return outcome.ended(blob, self._ending)


class Taken:
    """The objects that the last calls of a process took."""

    def __init__(self) -> None:
        self.shared: dict[Key, SharedArguments] = {}
        """Those that have come again, by the first of them."""
        self._met: dict[Key, tuple[Key, ...]] = {}
        self._copied: dict[Key, tuple[set[bytes], int]] = {}
        """Who has had a value of middle size, and the bytes that went to one of them again."""
        self._enough: set[Key] = set()

    def came_again(self, slots: Slots, filled: Filled) -> bool:
        """Note what a call takes; returns whether SharedArguments are worth making of it."""
        if len(filled) > _SHARED_MAX:
            return False
        keys = tuple(slots)
        if self._met.get(keys[0]) == keys:
            return all(
                len(named) == 2 and len(named[1]) < COPIED_VALUE_BYTES_MIN
                for named in filled.values()
            )
        if len(self._met) >= _KNOWN_MAX:
            self._met.clear()
            self.shared.clear()
        self._met[keys[0]] = keys
        return False

    def is_new(self, key: Key) -> bool:
        """Whether no call has had a copy of this value of late."""
        return key not in self._copied

    def copied_for_good(self, key: Key, nbytes: int, times: int) -> bool:
        """Do as copied() does for a task; once that has said so, this does for all that follow."""
        if key not in self._enough and self.copied(key, nbytes, b"", times):
            if len(self._enough) >= _KNOWN_MAX:
                self._enough.clear()
            self._enough.add(key)
        return key in self._enough

    def copied(self, key: Key, nbytes: int, actor: bytes, times: int = 1) -> bool:
        """A value goes into a message; returns whether it had better lie in shared memory.

        To ask for it there costs each reader more than one copy does, so the first one for each
        actor does not count.

        Args:
            key: of its object.
            nbytes: its length.
            actor: who gets it; empty for a task.
            times: how many calls like this one are expected.
        """
        if key not in self._copied and len(self._copied) >= _KNOWN_MAX:
            self._copied.clear()
        readers, again_bytes = self._copied.get(key) or (set[bytes](), 0)
        if actor in readers:
            again_bytes += nbytes * times
        readers.add(actor)
        is_enough = again_bytes >= COPIED_BYTES_MAX
        self._copied[key] = readers, 0 if is_enough else again_bytes
        return is_enough
