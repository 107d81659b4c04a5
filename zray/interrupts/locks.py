"""Locks that can be recovered after an interrupt. The package's docstring explains the design."""

import functools
from collections.abc import Callable
from types import TracebackType
from typing import TYPE_CHECKING, Concatenate, Protocol, cast

if TYPE_CHECKING:

    class _RLock:
        def acquire(self, blocking: bool = True, timeout: float = -1) -> bool: ...
        def release(self) -> None: ...
        def locked(self) -> bool: ...
        def _is_owned(self) -> bool: ...
        def _recursion_count(self) -> int: ...
        def __enter__(self) -> bool: ...
        def __exit__(
            self,
            kind: type[BaseException] | None,
            error: BaseException | None,
            traceback: TracebackType | None,
        ) -> None: ...
else:
    from _thread import RLock as _RLock


class _Interruptible(Protocol):
    def after_interrupt(self) -> None: ...


class OwnedRLock(_RLock):
    """A reentrant lock that its owner can release completely after an interrupt."""

    def __enter__(self) -> bool:
        # Python runs signal handlers when a C __enter__ returns, before the `with` block is
        # protected. It runs none when a Python function returns.
        depth = self._recursion_count()
        try:
            return self.acquire()
        except BaseException:
            if self._recursion_count() > depth:
                self.release()
            raise

    @property
    def is_owned(self) -> bool:
        """Whether the calling thread holds the lock."""
        return self._is_owned()

    def release_all(self) -> None:
        """Release the lock as often as the calling thread has acquired it."""
        while self._is_owned():
            self.release()


class RepairingLock(OwnedRLock):
    """A lock that repairs the state it guards if an exception leaves its `with` block."""

    repair: Callable[[], None]
    """Completes a half-finished update. The lock's creator sets it."""

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if kind is not None:
            self.repair()
        self.release()


def interrupt_safe[S: _Interruptible, **P, R](
    method: Callable[Concatenate[S, P], R],
) -> Callable[Concatenate[S, P], R]:
    """Decorate a method so that self.after_interrupt() runs if an exception leaves it."""

    @functools.wraps(method)
    def call(self: S, *args: P.args, **kwargs: P.kwargs) -> R:
        try:
            return method(self, *args, **kwargs)
        except BaseException:
            self.after_interrupt()
            raise

    return cast("Callable[Concatenate[S, P], R]", call)
