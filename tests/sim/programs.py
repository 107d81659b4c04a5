"""The tasks and actors that scenarios share, and their access to the simulated system.

The code of a scenario must call these functions instead of those of `time`, `os` and `random`.
"""

import random
from collections import Counter
from typing import Any

import zray
from tests.sim import kernel
from zray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

SLOT = {"slot": 1}
ON_SLOT = {"resources": {"slot": 0.1}}


def sleep(seconds: float) -> None:
    kernel.sleep(seconds)


def compute(seconds: float) -> None:
    """Let time pass without a wait, so that no other thread runs meanwhile."""
    kernel.running.world.now += seconds


def now() -> float:
    """Return time.time(), whose readings a journaled actor records."""
    return kernel.running.process.patches.get("time.time", lambda: kernel.running.world.now)()


def generator() -> random.Random:
    """Return the global generator of `random`."""
    return kernel.running.process.random


def getpid() -> int:
    """Return os.getpid(), which a journaled actor notices."""
    process = kernel.running.process
    return process.patches.get("os.getpid", lambda: process.pid)()


def note(what: Any) -> None:
    """Append to Cluster.notes, which stands for a file that all processes can reach."""
    kernel.running.world.notes.append(what)


def coverage() -> Counter[str]:
    return kernel.running.world.coverage


def is_noted(what: Any) -> bool:
    return what in kernel.running.world.notes


def note_once(what: Any) -> bool:
    """Note something, and return True, unless it has been noted before."""
    is_new = not is_noted(what)
    if is_new:
        note(what)
    return is_new


def await_note(what: Any) -> None:
    """Poll until the scenario or a task has noted something."""
    while not is_noted(what):
        sleep(0.05)


def here() -> str:
    """Return the id of the calling process's node."""
    return zray.get_runtime_context().get_node_id()


def near(node: Any, *, soft: bool = True) -> dict[str, Any]:
    """Return the options that place work on a node."""
    return {"scheduling_strategy": NodeAffinitySchedulingStrategy(node.id, soft=soft)}


@zray.remote(num_cpus=0)
class Log:
    """A list of rows, whose methods reveal a lost, repeated or reordered call."""

    def __init__(self) -> None:
        self.rows: list[Any] = []

    def add(self, row: Any = None, seconds: float = 0.0) -> int:
        """Append a row, and return its position."""
        if seconds:
            sleep(seconds)
        self.rows.append(row)
        return len(self.rows) - 1

    def tell(self, other: Any, row: Any) -> int:
        self.rows.append(row)
        return zray.get(other.add.remote(row))

    def all(self) -> list[Any]:
        return self.rows

    def node(self) -> str:
        return here()

    def pid(self) -> int:
        return getpid()

    def leave(self) -> None:
        zray.actor.exit_actor()


@zray.remote(num_cpus=0)
def call(function: Any, *arguments: Any) -> Any:
    """Call a function in a task."""
    return function(*arguments)


def create_on(node: Any, **options: Any) -> Any:
    """Have a task create a Log with one row, so that the task's node owns the actor."""

    def create() -> Any:
        log = Log.options(**options).remote()
        zray.get(log.add.remote("made"))
        return log

    return zray.get(call.options(**near(node)).remote(create))
