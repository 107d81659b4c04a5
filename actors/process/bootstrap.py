"""How a worker begins: in a fork of the zygote, or in an interpreter of its own.

What    begin() makes a worker of a process whose descriptors and signals are its own already.
        begin_alone() does it where the worker's runtime_env needed another interpreter
        (actors/runtime_env/activation.py), with what the process before it has left word of.
Never   returns before the worker's work is over.
"""

from __future__ import annotations

import contextlib
import faulthandler
import gc
import json
import os
import signal
import sys
from collections.abc import Mapping, Sequence
from typing import NoReturn

from zray.host.thread_excepthook import guard_threads

from ..runtime_env.thread_limits import import_numpy
from ..tasks.process_state import standard_stream
from .reaper import allow_sessions


def import_everything() -> None:
    """Import what workers need, before there is one."""
    import hmac

    import cloudpickle
    import msgpack

    import_numpy()
    from zray import _decorators, actor
    from zray.store import segment

    from .. import worker_loop

    del _decorators, actor, cloudpickle, hmac, msgpack, segment, worker_loop


def prepare() -> None:
    """Let this process print, be interrupted and be looked into as a worker is."""
    allow_sessions()
    # Not SIG_IGN, which what a task starts would inherit: nobody could interrupt it.
    signal.signal(signal.SIGINT, lambda _number, _frame: None)
    sys.stdout, sys.stderr = standard_stream(1), standard_stream(2)
    guard_threads()
    faulthandler.enable()
    faulthandler.register(signal.SIGUSR1, all_threads=True)


def begin(
    directory: str,
    process: bytes,
    begun: tuple[int, int],
    *,
    variables: Mapping[str, str],
    refusal: str = "",
    package_path: Sequence[str] = (),
) -> int:
    """Be a worker; returns the status to exit with.

    Args:
        directory: of the node.
        process: our id.
        begun: descriptor and region of the memory where we note which calls have begun.
        variables: that the node gives this worker.
        refusal: why it has not got its packages; "": it has them.
        package_path: the entries of sys.path that its own packages have added.
    """
    from ..runtime_env.activation import Around
    from ..worker_loop import run

    around = Around(directory, variables, refusal=refusal, package_path=package_path)
    return run(directory, process, begun, around=around)


def begin_alone(descriptor: int, directory: str) -> NoReturn:
    """Go on as the worker that this process was before it took another interpreter.

    Args:
        descriptor: of a file with what it was told.
        directory: of the node.
    """
    with open(descriptor, encoding="utf-8") as file:
        request = json.load(file)
    for inherited in request["descriptors"]:
        os.set_inheritable(inherited, False)  # We have it; what tasks start does not.
    started_with = {os.path.abspath(each) for each in os.getenv("PYTHONPATH", "").split(os.pathsep)}
    for name, value in request["restore"].items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
    not_own = started_with.union(request["node_path"] or sys.path)
    package_path = [entry for entry in sys.path if entry not in not_own]
    import_everything()
    gc.collect()
    gc.freeze()
    prepare()
    status = begin(
        directory,
        bytes.fromhex(request["process"]),
        (request["begun"], request["region"]),
        variables=request["variables"],
        package_path=package_path,
    )
    with contextlib.suppress(OSError, ValueError):
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(status)  # As a forked worker does: threads that tasks have left must not delay it.
