"""Whether user code has come in the middle of a client's own work.

What    The collector runs a finalizer, and the interpreter the handler of a signal, between any two
        bytecodes: what they call may find the thread's own client half way through a change.
Never   looks at other threads.
"""

import os
from types import FrameType

REENTRANT = (
    "a finalizer or the handler of a signal waits for zray, and has come in the middle of zray's"
    " own work in this thread, which can't go on before it returns: call .remote() there without"
    " get(), or leave the waiting to another thread"
)


def is_within_another_call(frame: FrameType | None) -> bool:
    """Whether user code below this frame, a finalizer or a handler, has interrupted a client."""
    is_outside = False
    while frame is not None:
        name = frame.f_code.co_filename
        if not name.startswith(_PACKAGE):
            is_outside = True
        elif is_outside:
            # What was left for user code: by a call of it, or in the midst of something.
            return not name.endswith(_CALL_USERS)
        frame = frame.f_back
    return False


_PACKAGE = os.path.dirname(os.path.dirname(os.path.abspath(__file__))) + os.sep
_CALL_USERS = tuple(
    f"{os.sep}{name}.py".replace("/", os.sep)
    for name in (
        *("actor_executor", "call_executor", "event_loop", "cancellation", "task_executor"),
        "thread_pool",
        *("cli/nodes", "pytest_plugin", "testing"),
    )
)
"""Modules that call user code, and hold no lock then."""
