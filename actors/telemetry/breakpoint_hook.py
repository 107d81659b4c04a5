"""Makes breakpoint() in a task or actor wait for `zray-node debug`, unless it is overridden.

A worker has no terminal. If PYTHONBREAKPOINT is set, Python's own hook is used.
"""

import os
import sys
from typing import Any

from zray.client.core_worker import CoreWorker
from zray.host.stdlib_patches import patch


def install(runtime: CoreWorker) -> None:
    def wait(*args: Any, **kwargs: Any) -> Any:
        if os.environ.get("PYTHONBREAKPOINT"):
            return sys.__breakpointhook__(*args, **kwargs)
        from .debugger import wait_for_debugger

        return wait_for_debugger(runtime, sys._getframe(1))

    patch("sys.breakpointhook", wait)
