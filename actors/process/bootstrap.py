"""Starts a worker, either in a fork of the zygote or in a new interpreter.

A worker needs a new interpreter if its runtime_env cannot be applied to a fork
(runtime_env/activation.py). Its arguments then pass through a file across the exec().
"""

import contextlib
import os
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, NoReturn

from zray.host.fault_handler import install_fault_handler
from zray.host.thread_excepthook import install_thread_excepthook

from ..runtime_env.preload import PreloadedModules
from ..runtime_env.thread_limits import one_thread
from ..tasks.process_state import standard_stream
from .reaper import allow_sessions


class WorkerStart(NamedTuple):
    """The arguments of a new worker or template. They pass through JSON across an exec()."""

    directory: str
    """The node's directory."""
    started_fd: int
    """The descriptor of the memory that records started calls."""
    region: int = -1
    """The worker's region of that memory."""
    process: str = ""
    """The worker's id in hex."""
    variables: Mapping[str, str] = {}
    """The environment variables that the node gives this worker."""
    setup_error: str = ""
    """The reason why its runtime_env could not be set up, or ""."""
    imports: bool = False
    """Whether the worker must import the modules of `preload` itself."""
    node_modules: Sequence[str] = ()
    """The modules of the node's `preload`, if the worker has not waited for that template."""
    template_fd: int = -1
    """A template's stream to the zygote."""
    device_variables: Mapping[str, Sequence[str]] = {}
    """The variables that list the node's devices, by vendor."""
    exec_error: str = ""
    """The reason why the last workers with these variables have died, or "" to allow an exec()."""


def import_everything() -> None:
    """Import everything that workers need, so that forks share it."""
    import hmac
    import sysconfig

    import cloudpickle
    import msgpack

    with one_thread():
        import numpy
    from zray import actor, decorators
    from zray.store import segment

    from .. import worker_loop

    sysconfig.get_paths()  # Its first call imports the build configuration.
    del decorators, actor, cloudpickle, hmac, msgpack, numpy, segment, worker_loop


def prepare() -> None:
    """Set up a worker's signals, standard streams and fault handler."""
    allow_sessions()
    # Not SIG_IGN, which a task's subprocesses would inherit and become uninterruptible.
    signal.signal(signal.SIGINT, lambda _number, _frame: None)
    sys.stdout, sys.stderr = standard_stream(1), standard_stream(2)
    install_thread_excepthook()
    install_fault_handler()


def redirect_output(outputs: tuple[int, int]) -> None:
    """Move a worker's output pipes to stdout and stderr."""
    for standard, descriptor in enumerate(outputs, 1):
        os.dup2(descriptor, standard)
        os.close(descriptor)


def run_worker(
    start: WorkerStart,
    *,
    package_path: Sequence[str] = (),
    preloaded: PreloadedModules | None = None,
) -> int:
    """Run a worker whose descriptors and signals are set up, and return its exit status.

    Args:
        package_path: the entries of sys.path that its own packages have added.
        preloaded: the modules that its template has imported.
    """
    from ..runtime_env.activation import ActiveRuntimeEnv
    from ..worker_loop import run

    runtime_env = ActiveRuntimeEnv(
        start.directory, start.variables, setup_error=start.setup_error, package_path=package_path
    )
    runtime_env.preloaded = preloaded
    runtime_env.node_modules = start.node_modules
    if not start.imports and preloaded is None:
        runtime_env.preload = []
    process, started_region = bytes.fromhex(start.process), (start.started_fd, start.region)
    return run(start.directory, process, started_region, runtime_env=runtime_env)


def exit_after(run: Callable[[], int]) -> NoReturn:
    """Run a function and exit with its result. Leftover threads do not delay the exit."""
    status = 1
    try:
        status = run()
    except BaseException:
        import traceback

        traceback.print_exc()
    finally:
        with contextlib.suppress(OSError, ValueError):
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(status)
