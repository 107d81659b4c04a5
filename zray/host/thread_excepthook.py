"""Exits the process when one of zray's threads crashes.

Otherwise a node would carry on without its spill thread, or a worker without its connection to the
node. Crashes of user threads are left to the previous hook.
"""

import os
import sys
import threading
import traceback

from zray.host.stdlib_patches import patch

_THREAD_PREFIXES = ("zray-", "prefault", "gcs-sync")
"""The name prefixes of zray's threads."""
_EXIT_STATUS = 70
"""EX_SOFTWARE."""


def install_thread_excepthook() -> None:
    """Install the threading.excepthook that prints the traceback and exits."""
    default = threading.excepthook

    def ended(uncaught: threading.ExceptHookArgs) -> None:
        thread = uncaught.thread
        if thread is None or not thread.name.startswith(_THREAD_PREFIXES):
            default(uncaught)
            return
        traceback.print_exception(uncaught.exc_value)
        why = f"{uncaught.exc_type.__name__}: {uncaught.exc_value}"
        print(f"zray: thread {thread.name} died, so its process exits: {why}", file=sys.stderr)
        for stream in (sys.stdout, sys.stderr):
            if stream is not None and not stream.closed:
                stream.flush()
        os._exit(_EXIT_STATUS)

    patch("threading.excepthook", ended)
