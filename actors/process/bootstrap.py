"""Starts a worker, either in a fork of the zygote or in a new interpreter.

A worker needs a new interpreter if its runtime_env cannot be applied to a fork
(runtime_env/activation.py). Its arguments then pass through a file across the exec().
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

from zray.host.thread_excepthook import install_thread_excepthook

from ..runtime_env.thread_limits import import_numpy
from ..tasks.process_state import standard_stream
from .reaper import allow_sessions


def import_everything() -> None:
    """Import everything that workers need, so that forks share it."""
    import hmac

    import cloudpickle
    import msgpack

    import_numpy()
    from zray import _decorators, actor
    from zray.store import segment

    from .. import worker_loop

    del _decorators, actor, cloudpickle, hmac, msgpack, segment, worker_loop


def prepare() -> None:
    """Set up a worker's signals, standard streams and fault handler."""
    allow_sessions()
    # Not SIG_IGN, which a task's subprocesses would inherit and become uninterruptible.
    signal.signal(signal.SIGINT, lambda _number, _frame: None)
    sys.stdout, sys.stderr = standard_stream(1), standard_stream(2)
    install_thread_excepthook()
    faulthandler.enable()
    faulthandler.register(signal.SIGUSR1, all_threads=True)


def run_worker(
    directory: str,
    process: bytes,
    started_region: tuple[int, int],
    *,
    variables: Mapping[str, str],
    setup_error: str = "",
    package_path: Sequence[str] = (),
) -> int:
    """Run a worker whose descriptors and signals are set up, and return its exit status.

    Args:
        directory: the node's directory.
        started_region: the descriptor and region of the memory that records started calls.
        variables: the environment variables that the node gives this worker.
        setup_error: the reason why its runtime_env could not be set up, or "".
        package_path: the entries of sys.path that its own packages have added.
    """
    from ..runtime_env.activation import ActiveRuntimeEnv
    from ..worker_loop import run

    runtime_env = ActiveRuntimeEnv(
        directory, variables, setup_error=setup_error, package_path=package_path
    )
    return run(directory, process, started_region, runtime_env=runtime_env)


def resume_after_exec(descriptor: int, directory: str) -> NoReturn:
    """Resume a worker's start after exec(), with the arguments in the file `descriptor`."""
    with open(descriptor, encoding="utf-8") as file:
        request = json.load(file)
    for inherited in request["descriptors"]:
        os.set_inheritable(inherited, False)  # A task's subprocesses must not inherit it.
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
    status = run_worker(
        directory,
        bytes.fromhex(request["process"]),
        (request["begun"], request["region"]),
        variables=request["variables"],
        package_path=package_path,
    )
    with contextlib.suppress(OSError, ValueError):
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(status)  # As in a forked worker: leftover threads must not delay the exit.
