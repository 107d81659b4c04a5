"""Outcomes that are errors: who waits hears of the first, and what nobody asked for is to be told.

What    Unheard follows each error that comes until somebody has asked for it or its last reference
        goes; in ``left`` lie those that nobody will ask for any more. An Alarm rings for whoever
        waits for many outcomes as soon as one of them has failed.
        Asked for is: it was raised to somebody, alone or as the first of those got together with
        it, or it went into another task as an argument, whose own error tells of it.
Never   looks at an outcome that is a value: what succeeds pays nothing.
"""

from collections import deque
from collections.abc import Callable, Collection, Container, Iterable

from zray.protocol.ids import task_number_of

Key = int | bytes

_GROUPS_KEPT = 64
"""Maps of which one error was raised: the later errors of so many of them stay unsaid."""
_CAUSES_KEPT = 1024


class Alarm:
    """Rings when one of many awaited outcomes is an error.

    Args:
        awaited: returns the keys that matter; called when the first error comes, of whomever.
    """

    __slots__ = ("_among", "_awaited", "_rang", "errors")

    def __init__(self, awaited: Callable[[], Container[Key]]) -> None:
        self.errors: deque[Key] = deque()
        """That have come and were not looked at."""
        self._awaited = awaited
        self._among: Container[Key] | None = None
        self._rang = False

    def rang(self) -> bool:
        """Return whether one that matters has come; costs a look at the errors alone."""
        while self.errors and not self._rang:
            if self._among is None:
                self._among = self._awaited()
            self._rang = self.errors.popleft() in self._among
        return self._rang


class _Failure:
    """What one task ended with: an outcome for each of its returns."""

    __slots__ = ("found", "heard", "refs")

    def __init__(self, found: bytes) -> None:
        self.found = found
        self.heard = False
        self.refs = 0


class Unheard:
    """The errors of one process's own tasks and calls. Methods need the session's lock."""

    def __init__(self) -> None:
        self.keys: dict[Key, _Failure | None] = {}
        """Errors that are here and that nobody asked for; None: asked for before it is here."""
        self.left: deque[tuple[Key, bytes]] = deque()
        """Outcomes that nobody can ask for any more, for the shell to tell of."""
        self.alarms: list[Alarm] = []
        self._groups: deque[Container[Key]] = deque(maxlen=_GROUPS_KEPT)
        self._causes: dict[int, None] = {}
        """Hashes of errors that were raised: one death is the error of many calls."""

    def came(self, key: Key, found: bytes) -> None:
        """An error is the outcome of this, for the first time."""
        self.ring(key)
        if key in self.keys:
            self.keys.pop(key)
            return
        if any(key in group for group in self._groups):
            return
        failure = None
        if isinstance(key, int) and key != task_number_of(key):
            failure = self.keys.get(task_number_of(key))  # Another return of the same task.
        if failure is None:
            failure = _Failure(found)
        failure.refs += 1
        self.keys[key] = failure

    def ring(self, key: Key) -> None:
        """Tell those who wait for many."""
        for alarm in self.alarms:
            alarm.errors.append(key)

    def asked(self, key: Key, found: bytes) -> None:
        """This error was raised to somebody, or in a task that takes it as an argument."""
        failure = self.keys.pop(key, None)
        if failure is not None:
            failure.heard = True
        self._causes[hash(found)] = None
        if len(self._causes) > _CAUSES_KEPT:
            del self._causes[next(iter(self._causes))]

    def not_asked(self, key: Key, found: bytes) -> None:
        """It was read for a future, and nobody has looked at that yet."""
        failure = self.keys[key] = _Failure(found)
        failure.refs = 1
        self._causes.pop(hash(found), None)

    def asked_together(self, keys: Iterable[Key], results: Collection[Key]) -> None:
        """One of these was raised, and stood for all: also for those that are yet to come."""
        for key in keys:
            failure = self.keys.pop(key, None)
            if failure is not None:
                failure.heard = True
            elif key not in results:
                self.keys[key] = None

    def asked_in_group(self, group: Container[Key]) -> None:
        """The same for a map, whose keys are too many to be listed."""
        for key in [key for key in self.keys if key in group]:
            self.dismiss(key)
        self._groups.append(group)

    def passed_on(self, key: Key) -> None:
        """It is dropped here before its outcome has come, and its new holder may ask."""
        self.keys.setdefault(key, None)

    def dismiss(self, key: Key) -> None:
        """Nobody is to be told of this one."""
        failure = self.keys.pop(key, None)
        if failure is not None:
            failure.heard = True

    def dropped(self, key: Key, *, is_here: bool, is_shared: bool = False) -> None:
        """The last reference of this process to one of ``keys`` is gone.

        Args:
            key: which.
            is_here: whether its outcome had come.
            is_shared: it was passed on within a value: its new holder may ask.
        """
        failure = self.keys[key]
        if failure is None:
            if is_here:
                del self.keys[key]  # It was a value after all.
            return
        del self.keys[key]
        failure.refs -= 1
        if not failure.refs and not failure.heard and not is_shared:
            self.left.append((key, failure.found))

    def end(self) -> None:
        """The session ends: nobody can ask for what is here either."""
        for key in list(self.keys):
            self.dropped(key, is_here=True)

    def take(self) -> list[tuple[Key, bytes, bool]]:
        """Return what is to be told of, and whether the very same was raised to somebody."""
        taken = []
        while self.left:
            key, found = self.left.popleft()
            taken.append((key, found, hash(found) in self._causes))
        return taken
