"""A template: a child of the zygote that imports the modules of `preload`, and forks workers.

User code runs here and not in the zygote, so a slow or broken import affects no other job. A
template forks twice, so that the zygote adopts each worker, and reaps and fences it like any other.
Its messages are lists that begin with one of the tags below.
"""

import contextlib
import errno
import gc
import os
import socket
import sys
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial

from zray.errors import RuntimeEnvSetupError
from zray.net.unix_stream import Channel
from zray.protocol.ids import WORKER_VARIABLE
from zray.protocol.packing import packb, unpackb

from ..runtime_env import fork_safety, thread_limits
from ..runtime_env.accelerators import managed_variables
from ..runtime_env.activation import ActiveRuntimeEnv, set_variables
from ..runtime_env.getenv_watch import GetenvWatch
from ..runtime_env.preload import PreloadedModules, import_module
from ..tasks.process_state import standard_stream
from .bootstrap import WorkerStart, exit_after, redirect_output, run_worker
from .reaper import lead_group
from .template_table import RANK_VARIABLES

NEEDS_FILES, IMPORTING, READY, UNSAFE, FAILED, FORKED, USES_VARIABLE = range(7)
_FILES_POLL_S = 0.02
_FILES_TIMEOUT_S = 60.0


def serve(start: WorkerStart, package_path: Sequence[str] = ()) -> int:
    """Import the modules, and then fork a worker for each request until the zygote is gone."""
    channel = Channel(socket.socket(fileno=start.template_fd))
    runtime_env = ActiveRuntimeEnv(start.directory, start.variables, package_path=package_path)
    modules, generators = PreloadedModules(), fork_safety.Generators()
    masks = managed_variables(start.device_variables, os.environ)
    try:
        if start.setup_error:
            raise RuntimeEnvSetupError(start.setup_error, option="runtime_env")
        with generators.recording(), thread_limits.one_thread():
            hazard = _wait_for_files(channel, runtime_env)
            hazard = hazard or _import_all(channel, runtime_env, masks)
    except RuntimeEnvSetupError as error:
        channel.send(packb([FAILED, str(error)]))
        return 0
    if hazard:
        channel.send(packb([UNSAFE, hazard]))
        return 0
    modules.record(runtime_env.preload)
    gc.collect()
    gc.freeze()  # Otherwise the workers' collections would copy these pages.
    channel.send(packb([READY, None]))
    while (packed := channel.receive()) is not None:
        process, variables, region = unpackb(packed)
        outputs = channel.descriptors.popleft(), channel.descriptors.popleft()
        worker = start._replace(process=process.hex(), variables=variables, region=region)

        def run(worker: WorkerStart = worker, outputs: tuple[int, int] = outputs) -> int:
            lead_group()
            channel.close()
            redirect_output(outputs)
            # A module's log handlers keep the template's streams, which a worker must not detach.
            sys.stdout, sys.stderr = standard_stream(1), standard_stream(2)
            generators.reseed()
            # The template has set the other variables, and its modules may have changed them.
            set_variables(_changed(worker.variables, start.variables))
            os.environ[WORKER_VARIABLE] = worker.process
            return run_worker(worker, package_path=package_path, preloaded=modules)

        pid = _fork_orphan(run)
        for descriptor in outputs:
            os.close(descriptor)
        channel.send(packb([FORKED, pid]))
    return 0


def _changed(variables: Mapping[str, str], before: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in variables.items() if before.get(name) != value}


def _wait_for_files(channel: Channel, runtime_env: ActiveRuntimeEnv) -> str:
    """Wait until a worker has unpacked the runtime_env's files; return the problem if none does.

    A template cannot fetch them, because it has no connection to the node.
    """
    deadline = time.monotonic() + _FILES_TIMEOUT_S
    if not runtime_env.has_files():
        channel.send(packb([NEEDS_FILES, None]))
    while not runtime_env.has_files():
        if time.monotonic() > deadline:
            return f"the files of the runtime_env did not arrive in {_FILES_TIMEOUT_S:g} s"
        time.sleep(_FILES_POLL_S)
    return ""


def _import_all(channel: Channel, runtime_env: ActiveRuntimeEnv, masks: Collection[str]) -> str:
    """Import the modules; return the reason why workers cannot share the imports, or "".

    Args:
        masks: the variables that each worker sets to its own devices after the fork.
    """
    used_masks: list[str] = []

    def on_use(variable: str) -> None:
        if variable in masks:
            used_masks.append(variable)
        else:  # The zygote must know at once, because the import may wait for the other ranks.
            channel.send(packb([USES_VARIABLE, variable]))

    def import_watched(name: str) -> None:
        try:
            with fork_safety.watching_variables({*masks, *RANK_VARIABLES}, on_use):
                import_module(name)
        finally:
            for variable in native.take_read():
                on_use(variable)

    runtime_env.enter_preload_path()
    native = GetenvWatch([*masks, *RANK_VARIABLES.intersection(os.environ)])
    descriptors = fork_safety.open_descriptors()
    for name in runtime_env.preload:
        channel.send(packb([IMPORTING, name]))
        try:
            import_watched(name)
        except RuntimeEnvSetupError:
            if not used_masks:  # Otherwise the import may succeed with a worker's devices.
                raise
        if used_masks:
            return f"the import of {name} reads {used_masks[0]}, which differs between workers"
        if hazard := fork_safety.find_hazard(descriptors):
            return f"the import of {name} {hazard}"
    native.close()
    for stream in (sys.stdout, sys.stderr):
        stream.flush()  # Otherwise every worker would print the rest.
    return ""


def _fork_orphan(run: Callable[[], int]) -> int:
    """Run a function in a grandchild whose parent has exited; return its pid or a negated errno."""
    reader, writer = os.pipe()
    with open(reader, "rb") as result:
        try:
            parent = os.fork()
            if parent == 0:
                result.close()
                exit_after(partial(_fork_and_report, run, writer))
        except OSError as error:
            return -(error.errno or errno.EAGAIN)
        finally:
            os.close(writer)
        with contextlib.suppress(ChildProcessError):  # A module may have ignored SIGCHLD.
            os.waitpid(parent, 0)
        return int(result.read() or -errno.EAGAIN)


def _fork_and_report(run: Callable[[], int], writer: int) -> int:
    pid = os.fork()
    if pid == 0:
        os.close(writer)
        exit_after(run)
    os.write(writer, str(pid).encode())
    return 0
