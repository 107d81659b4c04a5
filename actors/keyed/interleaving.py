"""Decides which keys of a shard may run while a method waits.

An `await` and a generator's `yield` let all other keys run. Any other wait, such as zray.get(), is
a *plain wait*. Its method may hold a lock, a transaction or a thread-local mode, so the wait is
exclusive:

- A wait for a task or an ordinary actor blocks the shard's thread.
- A wait for a key lets only those keys run that some key is waiting for. Otherwise two unrelated
  calls between two shards would deadlock.
- A wait for a shard itself, as in get_actor(), lets the own shard answer such questions too.
- Read-only methods run during any of these. If the class has some, no wait blocks the thread. One
  that otherwise would is *strict*, and lets nothing else run.

Once exclusive waits have held up other keys for some time, the shard is *opened*: all keys
interleave until the last of those waits ends. The option `interleave` is True to keep the shard
open, and False to block in every plain wait.
"""

from collections import Counter
from collections.abc import Collection
from enum import Enum, auto

from zray.protocol import knobs

HELD_UP_S_MAX = knobs.waits(10.0)
"""The time for which the plain waits of a key's method hold up the other keys of its shard. The
shard then warns, and interleaves until the wait ends."""


class Mode(Enum):
    """The way in which a turn waits."""

    BLOCKING = auto()
    EXCLUSIVE = auto()
    OPEN = auto()


class Interleaving[T]:
    """The plain waits of one shard's turns."""

    def __init__(self, option: bool | None, *, has_readers: bool = False) -> None:
        self.option, self._has_readers = option, has_readers
        self._strict: set[T] = set()
        self.waits: dict[T, Collection[bytes]] = {}
        """The turns in exclusive waits, each with the keys of this shard that it waits for."""
        self._awaited = Counter[bytes]()
        self._opened_by: T | None = None
        self._held_up: tuple[T, float] | None = None
        """The turn that has waited longest, and since when it holds up others."""
        self._is_same_wait = False

    @property
    def is_exclusive(self) -> bool:
        return bool(self.waits) and self._opened_by is None

    @property
    def is_strict(self) -> bool:
        return bool(self._strict) and self._opened_by is None

    def begin(
        self, turn: T, own_keys: Collection[bytes], *, is_for_key: bool, is_for_shard: bool = False
    ) -> Mode:
        """Start a plain wait. Unless it is OPEN, end() must follow."""
        if self.option or self._opened_by is not None or turn in self.waits:
            return Mode.OPEN
        self.waits[turn] = own_keys
        self._awaited.update(own_keys)
        needs_thread = is_for_shard or (is_for_key and self.option is None)
        if self._has_readers and self.option is None and not needs_thread:
            self._strict.add(turn)
            return Mode.EXCLUSIVE
        return Mode.EXCLUSIVE if needs_thread else Mode.BLOCKING

    def end(self, turn: T) -> None:
        self._strict.discard(turn)
        for key in self.waits.pop(turn):
            self._awaited[key] -= 1
            if not self._awaited[key]:
                del self._awaited[key]
        if self._held_up is not None and self._held_up[0] is turn:
            self._is_same_wait = False
        if turn is self._opened_by:
            self._opened_by = None

    def may_run(self, turn: T | None, key: bytes) -> bool:
        """Return whether a key may run although no call to it is marked as awaited."""
        # Waits end in reverse order, as the `with` blocks around them must.
        if not self.is_exclusive or turn is next(reversed(self.waits)):
            return True
        return key in self._awaited and not self._strict

    def check(self, now: float, *, holds_up_others: bool) -> T | None:
        """Open the shard if it is time, and return the turn that is to blame.

        A polling loop may need another key too. So the time adds up over a turn's shorter waits,
        and all its later ones then open the shard.
        """
        if self.option is False or not (self.is_exclusive and holds_up_others):
            return None
        first = next(iter(self.waits))
        if self._held_up is None or self._held_up[0] is not first:
            self._held_up, self._is_same_wait = (first, now), True
        if now - self._held_up[1] < HELD_UP_S_MAX:
            return None
        knobs.reached("HELD_UP_S_MAX")
        self._opened_by, self._held_up = first, None if self._is_same_wait else self._held_up
        return next(reversed(self.waits))
