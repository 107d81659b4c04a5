"""Locks that outlive the call that took them.

An asynchronous exception (atomic.py) may leave a lock held. OwnLock knows its thread, so the
client's after_interrupt() can release it. StateLock also repairs the state that it guards.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from types import TracebackType
from typing import TYPE_CHECKING, Concatenate, ParamSpec, Protocol, TypeVar, cast

if TYPE_CHECKING:

    class _RLock:
        def acquire(self, blocking: bool = True, timeout: float = -1) -> bool: ...
        def release(self) -> None: ...
        def _is_owned(self) -> bool: ...
        def __enter__(self) -> bool: ...
        def __exit__(
            self,
            kind: type[BaseException] | None,
            error: BaseException | None,
            traceback: TracebackType | None,
        ) -> None: ...
else:
    from _thread import RLock as _RLock

P = ParamSpec("P")
R = TypeVar("R")


class _CanBePutRight(Protocol):
    def after_interrupt(self) -> None: ...


S = TypeVar("S", bound=_CanBePutRight)


class OwnLock(_RLock):
    """A lock that the thread that holds it may take again."""

    if sys.version_info >= (3, 14):

        def __enter__(self) -> bool:
            # Python 3.14 runs signal handlers when a C __enter__ returns, before the `with` block
            # is protected. It runs none when a Python function returns.
            depth = self._recursion_count()
            try:
                return self.acquire()
            except BaseException:
                if self._recursion_count() > depth:
                    self.release()
                raise

    @property
    def is_mine(self) -> bool:
        """Whether the calling thread holds it."""
        return self._is_owned()

    def locked(self) -> bool:
        """Whether any thread holds it."""
        if self._is_owned():
            return True
        if self.acquire(False):
            self.release()
            return False
        return True

    def let_go(self) -> None:
        """Release it as often as the calling thread has taken it."""
        while self._is_owned():
            self.release()


class StateLock(OwnLock):
    """A lock whose holder is followed by nobody before its work is whole."""

    mend: Callable[[], None]
    """Set by the owner: completes what an exception has left half done."""

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Release it, after mending where an exception leaves the block."""
        if kind is not None:
            self.mend()
        self.release()


def whole(method: Callable[Concatenate[S, P], R]) -> Callable[Concatenate[S, P], R]:
    """Have after_interrupt() called where an exception ends a method: see
    Client.after_interrupt()."""

    @functools.wraps(method)
    def call(self: S, *args: P.args, **kwargs: P.kwargs) -> R:
        try:
            return method(self, *args, **kwargs)
        except BaseException:
            self.after_interrupt()
            raise

    return cast("Callable[Concatenate[S, P], R]", call)
