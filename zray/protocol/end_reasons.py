"""The reasons for which an actor or one of its incarnations ends, as zray.watch() reports them."""

from typing import Final, Literal

EndReason = Literal["exited", "killed", "crashed", "unreferenced", "node lost"]

EXITED: Final = "exited"
KILLED: Final = "killed"
CRASHED: Final = "crashed"
UNREFERENCED: Final = "unreferenced"
NODE_LOST: Final = "node lost"

Ends = tuple[EndReason, ...]
LOSS: Final[Ends] = (NODE_LOST,)
ANY_END: Final[Ends] = (EXITED, KILLED, CRASHED, UNREFERENCED, NODE_LOST)

NODE_STOPPED = "its node was stopped"
"""The reason in WORKER_DIED for a worker that ends with its node, which counts as NODE_LOST."""
JOB_ENDED, NODE_STOPS = "its job has ended", "the node stops"
"""The reasons in EXIT after which a worker need not hand over all of its calls."""


def shell_exit_code(returncode: int) -> int:
    """Convert Popen's return code, in which a signal is negative, to a shell's exit code."""
    return returncode if returncode >= 0 else 128 - returncode
