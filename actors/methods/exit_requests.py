"""Makes sys.exit() in an actor's method end the actor, even if the exception is caught.

This applies only if the method itself calls it. A library such as argparse may call sys.exit() too,
and the method may then continue. The call executor ends the actor after the method returns.
"""

import functools
import sys
from typing import Any, NoReturn

from zray.actor import ActorExit
from zray.host.stdlib_patches import patch

from .. import current_task

_exit = sys.exit


@functools.wraps(_exit)
def _recording_exit(status: Any = None, /) -> NoReturn:
    running = current_task.current()
    if running is not None and running.info.actor_id and status in (None, 0):
        caller = sys._getframe(1)
        first_argument = caller.f_locals.get((*caller.f_code.co_varnames, "")[0])
        if type(first_argument).__name__ == running.info.class_name:
            raise running.request_exit(SystemExit(status))
    _exit(status)


def describe(error: SystemExit, label: str) -> tuple[str, bool]:
    """Return the reason for an exit in the method `label`, and whether it counts as a crash."""
    is_crash = not (isinstance(error, ActorExit) or error.code in (None, 0))
    cause = str(error) if isinstance(error, ActorExit) else f"sys.exit({error.code!r})"
    return f"it ended itself: {cause} in {label}", is_crash


def install() -> None:
    """Replace sys.exit(). This is called when an actor starts in this worker."""
    patch("sys.exit", _recording_exit)
