"""breakpoint() in a task or an actor: where there is no terminal, somebody attaches.

What    install() has breakpoint() wait for `zray-node debug` (debugger.py).
Never   is in the way where PYTHONBREAKPOINT names another debugger, or none.
"""

from __future__ import annotations

import os
import sys
from typing import Any

from zray.client.core_worker import Runtime


def install(runtime: Runtime) -> None:
    """Take over breakpoint() in this worker."""

    def wait(*args: Any, **kwargs: Any) -> Any:
        if os.environ.get("PYTHONBREAKPOINT"):
            return sys.__breakpointhook__(*args, **kwargs)
        from .debugger import wait_for_debugger

        return wait_for_debugger(runtime, sys._getframe(1))

    sys.breakpointhook = wait
