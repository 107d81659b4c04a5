"""No thread of zray's dies alone in a process of a node: the process ends with it, and says why.

What    guard_threads() takes the place of Python's hook for what a thread has not caught. Without
        it a node would go on that spills nothing, or a worker that hears nothing of its node.
Never   ends a process for a thread of the user's.
"""

from __future__ import annotations

import os
import sys
import threading
import traceback

_OWN = ("zray-", "prefault", "gcs-sync")
"""How the names of zray's threads begin."""
_STATUS = 70
"""EX_SOFTWARE."""


def guard_threads() -> None:
    """End this process, with a traceback on stderr, when a thread of zray's dies of an error."""
    default = threading.excepthook

    def ended(uncaught: threading.ExceptHookArgs) -> None:
        thread = uncaught.thread
        if thread is None or not thread.name.startswith(_OWN):
            default(uncaught)
            return
        traceback.print_exception(uncaught.exc_value)
        why = f"{uncaught.exc_type.__name__}: {uncaught.exc_value}"
        print(f"zray: thread {thread.name} died, and its process ends: {why}", file=sys.stderr)
        for stream in (sys.stdout, sys.stderr):
            if stream is not None and not stream.closed:
                stream.flush()
        os._exit(_STATUS)

    threading.excepthook = ended
