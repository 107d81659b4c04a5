"""Turns the `py_executable` of a runtime_env into a command that a worker can exec().

The worker first runs the command as a probe, because it could not report a failure after exec().

A worker must keep the pid that the zygote has forked: the node kills, fences and measures that
process. Some wrappers, such as `uv run`, start Python as a child instead of calling exec(). The
worker then copies the probe's process attributes and executes the probe's interpreter. The probe
stays alive with the worker, because a wrapper may delete its environment when its child exits.
"""

import contextlib
import json
import os
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from importlib import import_module

import msgspec

from zray.errors import RuntimeEnvSetupError
from zray.net.poller import is_readable

from . import entry_script
from .setup_output import tail_of

_POLL_S = 0.05
_EXIT_S = 5.0


class Interpreter(msgspec.Struct):
    """The probe's description of its own process."""

    pid: int
    has_descriptors: bool
    """Whether the wrapper has passed its open descriptors on."""
    release: str
    command: list[str]
    environment: dict[str, str]
    cwd: str
    umask: int
    cpus: list[int]
    niceness: int
    limits: dict[str, tuple[int, int]]
    confinement: dict[str, str]


def resolve(py_executable: str, directory: str, deadline: float) -> tuple[list[str], list[int]]:
    """Return the command that starts the interpreter, and the descriptors to keep open for it.

    Raises RuntimeEnvSetupError with the command's output if no worker can start in it.
    """
    shell = shutil.which("bash", path=os.defpath) or "/bin/sh"
    command = [shell, "-c", f'exec {py_executable} "$@"', "sh"]
    # Otherwise `uv run SCRIPT` looks for its project beside the script, which belongs to zray.
    os.environ.setdefault("UV_PROJECT", os.curdir)
    reader, writer = os.pipe()
    # The path also works behind a wrapper that closes inherited descriptors.
    pipe = f"/proc/{os.getpid()}/fd/{writer}"
    arguments = [entry_script.PROBE_OPTION, pipe, entry_script.python_version()]
    with tempfile.TemporaryFile("a+", dir=directory, errors="replace") as log, open(writer, "wb"):
        probe = subprocess.Popen(
            [*command, entry_script.__file__, *arguments], stdout=log, stderr=log, pass_fds=[writer]
        )
        try:
            found = _read_report(probe, reader, deadline)
            if found.pid != probe.pid or not found.has_descriptors:
                _copy_attributes(found)
                log.seek(0)
                print(log.read(), end="", file=sys.stderr, flush=True)
                probe.returncode = 0  # The zygote reaps it after this worker has ended.
                return found.command, [reader]
        except (OSError, ValueError) as error:
            _kill_tree(probe)
            os.close(reader)
            log.seek(0)
            raise RuntimeEnvSetupError(
                f"no worker can start with py_executable={py_executable!r}: {error}\n"
                f"{tail_of(log.read())}".rstrip(),
                option="runtime_env",
            ) from None
    os.close(reader)
    with contextlib.suppress(subprocess.TimeoutExpired):
        probe.wait(_EXIT_S)
    _kill_tree(probe)
    return command, []


def _read_report(probe: subprocess.Popen[bytes], reader: int, deadline: float) -> Interpreter:
    line = b""
    while not line.endswith(b"\n"):
        if is_readable(reader, _POLL_S):
            line += os.read(reader, 1 << 16)
        elif (status := probe.poll()) is not None:
            hint = "" if status else ", and did not run the script in its arguments"
            raise ChildProcessError(f"the command exited with status {status}{hint}")
        elif time.monotonic() > deadline:
            raise TimeoutError("setup_timeout_seconds has expired")
    found = Interpreter(**json.loads(line))
    if found.release != (release := import_module("zray").__version__):
        raise ValueError(f"its Python has zray {found.release}: install {release}, as on the node")
    return found


def _copy_attributes(found: Interpreter) -> None:
    """Give this process what the wrapper has given the probe, or raise ValueError."""
    for name, value in entry_script.confinement().items():
        if found.confinement.get(name) != value:
            raise ValueError(
                f"the command runs Python as a child process with another {name}, which a worker"
                " cannot adopt: make the command exec Python, or start the node under it"
            )
    os.chdir(found.cwd)
    os.umask(found.umask)
    os.sched_setaffinity(0, found.cpus)
    os.nice(found.niceness - os.nice(0))
    for limit, values in found.limits.items():
        resource.setrlimit(int(limit), values)
    os.environ.clear()
    os.environ.update(found.environment)


def _kill_tree(probe: subprocess.Popen[bytes]) -> None:
    if probe.poll() is None:
        import psutil

        descendants = psutil.Process(probe.pid).children(recursive=True)
        probe.kill()
        for process in descendants:
            with contextlib.suppress(psutil.Error):
                process.kill()
        probe.wait()
