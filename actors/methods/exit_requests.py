"""sys.exit() in the methods of actors: it ends them although code in between catches it.

What    watch() has sys.exit() note whose method called it. Only where the method itself does: a
        library that a method calls may exit, as argparse does, and the method go on.
Never   ends anything: the runner of the call does, when the method has ended.
"""

from __future__ import annotations

import functools
import sys
from typing import Any, NoReturn

from .. import current_task

_exit = sys.exit


@functools.wraps(_exit)
def _noted(status: Any = None, /) -> NoReturn:
    running = current_task.current()
    if running is not None and running.place.actor_id and status in (None, 0):
        caller = sys._getframe(1)
        own = caller.f_locals.get((*caller.f_code.co_varnames, "")[0])
        if type(own).__name__ == running.place.class_name:
            raise running.must_exit(SystemExit(status))
    _exit(status)


def watch() -> None:
    """Begin with the first actor of this worker."""
    sys.exit = _noted
