"""Tracks failed results, so that waiters fail fast and unretrieved errors are logged.

An error counts as retrieved if it was raised to the program, if another error of the same get() was
raised in its place, or if it was passed to a task, whose own error then reports it. An error that
is never retrieved is logged after its last reference is dropped. Successful results never reach
this module, so they pay nothing for it.
"""

from collections import deque
from collections.abc import Callable, Collection, Container, Iterable

from zray.protocol import knobs
from zray.protocol.ids import task_number_of

Key = int | bytes

_GROUPS_MAX = knobs.rebuilds(64)
"""The number of failed maps whose later errors are suppressed. Those of older maps are logged."""
_CAUSES_MAX = knobs.rebuilds(1024)
"""The number of raised errors whose repeats are suppressed. Those of older errors are logged."""


class FirstErrorWaiter:
    """Detects the first error among many awaited objects.

    Args:
        awaited: returns the awaited keys. It is called once, when any error first arrives.
    """

    __slots__ = ("_awaited", "_awaited_keys", "_has_failed", "errors")

    def __init__(self, awaited: Callable[[], Container[Key]]) -> None:
        self.errors: deque[Key] = deque()
        """The errors that have arrived and have not been checked yet."""
        self._awaited = awaited
        self._awaited_keys: Container[Key] | None = None
        self._has_failed = False

    def has_failed(self) -> bool:
        """Return whether an awaited object has failed, in time linear in the number of errors."""
        while self.errors and not self._has_failed:
            if self._awaited_keys is None:
                self._awaited_keys = self._awaited()
            self._has_failed = self.errors.popleft() in self._awaited_keys
        return self._has_failed


class _Failure:
    """The error of one task, shared by all of its return values."""

    __slots__ = ("error", "refs", "was_retrieved")

    def __init__(self, error: bytes) -> None:
        self.error = error
        self.was_retrieved = False
        self.refs = 0


class UnhandledErrorTracker:
    """The errors of one process's tasks and calls. Methods need the session's lock."""

    def __init__(self) -> None:
        self.keys: dict[Key, _Failure | None] = {}
        """The unretrieved errors. None marks a key that was retrieved while still pending."""
        self.to_log: deque[tuple[Key, bytes]] = deque()
        """Errors that can no longer be retrieved. The I/O layer logs them."""
        self.waiters: list[FirstErrorWaiter] = []
        self._groups: deque[Container[Key]] = deque(maxlen=_GROUPS_MAX)
        self._causes: dict[int, None] = {}
        """The hashes of raised errors. One actor's death is the same error for many calls."""

    def record(self, key: Key, error: bytes) -> None:
        """Record a new error outcome."""
        self.notify_waiters(key)
        if key in self.keys:
            self.keys.pop(key)
            return
        if any(key in group for group in self._groups):
            return
        failure = None
        if isinstance(key, int) and key != task_number_of(key):
            failure = self.keys.get(task_number_of(key))  # Another return of the same task.
        if failure is None:
            failure = _Failure(error)
        failure.refs += 1
        self.keys[key] = failure

    def notify_waiters(self, key: Key) -> None:
        for alarm in self.waiters:
            alarm.errors.append(key)

    def mark_retrieved(self, key: Key, error: bytes) -> None:
        """Record that an error was raised to the program, or in a dependent task."""
        failure = self.keys.pop(key, None)
        if failure is not None:
            failure.was_retrieved = True
        self._causes[hash(error)] = None
        if len(self._causes) > _CAUSES_MAX:
            knobs.reached("_CAUSES_MAX")
            del self._causes[next(iter(self._causes))]

    def mark_unretrieved(self, key: Key, error: bytes) -> None:
        """Mark an error as unretrieved again: it was only read into a future."""
        failure = self.keys[key] = _Failure(error)
        failure.refs = 1
        self.forget_raised(error)

    def forget_raised(self, error: bytes) -> None:
        """Have later failures with this error logged, although the program has seen it before."""
        self._causes.pop(hash(error), None)

    def mark_all_retrieved(self, keys: Iterable[Key], results: Collection[Key]) -> None:
        """Mark all these keys as retrieved, even pending ones, because one was raised."""
        for key in keys:
            failure = self.keys.pop(key, None)
            if failure is not None:
                failure.was_retrieved = True
            elif key not in results:
                self.keys[key] = None

    def mark_group_retrieved(self, group: Container[Key]) -> None:
        """Do as mark_all_retrieved() does for a map, whose keys are too many to list."""
        for key in [key for key in self.keys if key in group]:
            self.dismiss(key)
        if len(self._groups) == _GROUPS_MAX:
            knobs.reached("_GROUPS_MAX")
        self._groups.append(group)

    def passed_on(self, key: Key) -> None:
        """Suppress the error of a pending object that another process now holds."""
        self.keys.setdefault(key, None)

    def dismiss(self, key: Key) -> None:
        """Suppress the error of this key."""
        failure = self.keys.pop(key, None)
        if failure is not None:
            failure.was_retrieved = True

    def ignore(self, key: Key) -> None:
        """Suppress the error of this key, whether or not it has arrived."""
        self.dismiss(key)
        self.passed_on(key)

    def dropped(self, key: Key, *, is_here: bool, is_shared: bool = False) -> None:
        """Handle the drop of the last local reference to a tracked key.

        Args:
            is_here: whether the outcome has arrived.
            is_shared: the reference was sent inside a value, so its new holder may retrieve it.
        """
        failure = self.keys[key]
        if failure is None:
            if is_here:
                del self.keys[key]  # The task succeeded after all.
            return
        del self.keys[key]
        failure.refs -= 1
        if not failure.refs and not failure.was_retrieved and not is_shared:
            self.to_log.append((key, failure.error))

    def close(self) -> None:
        """Queue all unretrieved errors for logging, because the session is ending."""
        for key in list(self.keys):
            self.dropped(key, is_here=True)

    def take(self) -> list[tuple[Key, bytes, bool]]:
        """Return the errors to log, each with whether an identical error was raised."""
        taken = []
        while self.to_log:
            key, error = self.to_log.popleft()
            taken.append((key, error, hash(error) in self._causes))
        return taken
