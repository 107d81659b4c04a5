"""Detects that a finalizer or signal handler has called zray from inside zray."""

import os
from collections.abc import Callable
from types import CodeType, FrameType

REENTRANT = (
    "a finalizer or signal handler waits for zray, but it has interrupted zray in this thread,"
    " which cannot go on until it returns: call .remote() there without get(), or wait in another"
    " thread"
)


_PACKAGE = os.path.dirname(os.path.dirname(os.path.abspath(__file__))) + os.sep
_user_code_callers: set[CodeType] = set()


def calls_user_code[F: Callable[..., object]](function: F) -> F:
    """Mark a function that calls user code on purpose, and holds no lock of the client meanwhile.

    The function is returned unchanged. A missing mark errs on the safe side: zray then treats the
    user code as a signal handler.
    """
    _user_code_callers.add(function.__code__)
    return function


def is_within_another_call(frame: FrameType | None) -> bool:
    """Return whether the user code that called `frame` has itself interrupted a frame of zray."""
    seen_user_code = False
    while frame is not None:
        if not frame.f_code.co_filename.startswith(_PACKAGE):
            seen_user_code = True
        elif seen_user_code:
            return frame.f_code not in _user_code_callers
        frame = frame.f_back
    return False
