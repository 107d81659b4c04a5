"""The parts of the standard library that zray replaces in its workers.

Each replacement backs a documented behaviour, and patch() installs all of them.
"""

import sys
from typing import Any, NamedTuple


class Patch(NamedTuple):
    """Some dotted names, the processes that replace them, and the reason."""

    names: tuple[str, ...]
    where: str
    why: str


_ALL, _JOURNALED = "every worker", "the worker of a journaled actor"
_CLOCKS = ("time", "monotonic", "perf_counter", "process_time", "thread_time")
CLOCKS = tuple(f"time.{name}{unit}" for name in _CLOCKS for unit in ("", "_ns"))
_PROCESS_CALLS = ("chdir", "fchdir", "umask", "close", "closerange", "dup2")

PATCHES = (
    Patch(
        ("sys.stdout", "sys.stderr", "threading.Thread.start"),
        _ALL,
        "Each printed line gets the name of its task or actor, also in a thread that the task has"
        " started. A replay prints nothing.",
    ),
    Patch(
        (
            *(f"{module}.{name}" for module in ("os", "posix") for name in _PROCESS_CALLS),
            *("signal.pthread_sigmask", "signal.signal", "signal.alarm", "signal.setitimer"),
            *("_signal.alarm", "_signal.setitimer"),
            *("socket.setdefaulttimeout", "_socket.setdefaulttimeout"),
        ),
        _ALL,
        "The worker undoes a task's changes before the next task starts. `os.close` also shows"
        " that a task uses the fork server.",
    ),
    Patch(
        ("resource.setrlimit",),
        _ALL,
        "The worker undoes a task's limits, so it never lowers a hard limit.",
    ),
    Patch(
        ("os.setsid",),
        _ALL,
        "The worker first leaves its process group, whose leader could not start a session.",
    ),
    Patch(
        ("sys.breakpointhook",),
        _ALL,
        "`breakpoint()` waits for `zray-node debug`, unless PYTHONBREAKPOINT is set.",
    ),
    Patch(
        ("threading.excepthook",),
        _ALL,
        "The process exits if one of zray's own threads crashes.",
    ),
    Patch(
        ("multiprocessing.reduction.ForkingPickler.reducer_override", "__main__.__getattr__"),
        _ALL,
        "pickle and the children of multiprocessing find the definitions of the driver's script.",
    ),
    Patch(
        ("importlib.machinery.SourceFileLoader.get_code",),
        "every worker, and the driver",
        "A load by path calls no import hook. It reads the real file, and zray records the text for"
        " replays and snapshots. A machine that lacks the file gets the snapshot's copy.",
    ),
    Patch(
        ("multiprocessing.spawn.get_preparation_data",),
        "every worker in a cluster",
        "The children of multiprocessing import your modules from the job's snapshot.",
    ),
    Patch(
        ("sys.exit",),
        "the worker of an actor",
        "A method that calls it ends its actor, even if it catches SystemExit.",
    ),
    Patch(
        (*CLOCKS, "os.urandom", "random._urandom"),
        _JOURNALED,
        "A replay or a retry gets the values that the first run has read.",
    ),
    Patch(
        ("os.getpid",),
        _JOURNALED,
        "A checkpoint follows a call that has read the pid, which a replay could not repeat.",
    ),
    Patch(
        ("cloudpickle.cloudpickle._lookup_class_or_track",),
        _JOURNALED,
        "A value that an earlier release has stored gets the actor's current classes.",
    ),
    Patch(
        ("random.Random.seed", "numpy.random.bit_generator.randbits"),
        "a template, while it imports the modules of `preload`",
        "Each worker reseeds the unseeded generators that those modules have created.",
    ),
    Patch(
        tuple(f"os.{env}.{way}codekey" for env in ("environ", "environb") for way in ("en", "de")),
        "a template, while it imports the modules of `preload`",
        "Workers share no import that has used their device list or their rank.",
    ),
)
_NAMES = frozenset(name for each in PATCHES for name in each.names)


def patch(name: str, replacement: Any) -> None:
    """Replace the attribute with a dotted name, which must be in PATCHES."""
    assert name in _NAMES, f"add {name} to PATCHES, from which the manual lists it"
    owner, _dot, attribute = name.rpartition(".")
    setattr(_resolve(owner), attribute, replacement)


def _resolve(name: str) -> Any:
    """Return a loaded module, or a class of one."""
    module, _dot, cls = name.rpartition(".")
    return sys.modules.get(name) or getattr(sys.modules[module], cls)
