"""The providers, which start and stop nodes: locally, through Slurm, or with the user's commands.

A provider knows a node only by the name of its launch, so a restarted autoscaler needs no handle
that it might not have recorded. All methods block, and stop() is idempotent.
"""

import contextlib
import math
import os
import shlex
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Collection, Iterator, Sequence
from typing import Any, Protocol

import psutil

from zray import errors
from zray.autoscaler import sbatch_options
from zray.autoscaler.config import TypeConfig
from zray.autoscaler.ledger import LaunchRecord
from zray.host import slurm_allocation
from zray.host.node_directory import default_directory
from zray.launch.config import SETTINGS
from zray.launch.nodes import package_environment
from zray.protocol import knobs
from zray.protocol.sizes import truncated

_COMMAND_TIMEOUT_S = 120.0
_EXIT_TIMEOUT_S, _POLL_S = 10.0, 0.05
_OUTPUT_BYTES = knobs.counts(1000)
"""The end of a command's output that an error quotes."""
_HIDDEN_FROM_SLURM = (
    *("SQUEUE_", "SCANCEL_"),  # These filters could hide a job.
    *("SBATCH_WAIT=", "SBATCH_ARRAY_INX="),  # See sbatch_options.REFUSED.
    *slurm_allocation.VARIABLES,  # The autoscaler itself may run in a job.
)
"""The prefixes of the environment entries that Slurm's commands do not get."""
_START = (sys.executable, "-P", "-m", "zray.cli", "start")


class ProviderError(errors.ClusterError):
    """A provider could not start, list or stop nodes. Its message has the provider's own output."""


class Provider(Protocol):
    """A source of nodes."""

    poll_s: float
    """The interval between two calls of alive()."""

    def start(
        self, launch: LaunchRecord, config: TypeConfig, keys: str, options: list[str]
    ) -> None:
        """Have `zray-node start` run with these keys and options, now or later."""
        ...

    def alive(self, launches: Collection[LaunchRecord]) -> dict[str, str]:
        """Return the launches that may still join, each with the reason why it is queued, or ""."""
        ...

    def stop(self, launch: LaunchRecord) -> None: ...


class LocalProvider:
    """Runs nodes on this machine. They outlive the autoscaler, as remote ones do."""

    poll_s = 0.5

    def start(
        self, launch: LaunchRecord, config: TypeConfig, keys: str, options: list[str]
    ) -> None:
        command = [*_START, *options, "--keys", keys, *config.args]
        child = _spawn([*command, "--dir", self._directory(launch.name)], _output_path(launch))
        threading.Thread(target=child.wait, daemon=True).start()

    def alive(self, launches: Collection[LaunchRecord]) -> dict[str, str]:
        return {name: "" for name, _process in self._processes({e.name for e in launches})}

    def stop(self, launch: LaunchRecord) -> None:
        kill_at = time.monotonic() + _EXIT_TIMEOUT_S
        while processes := list(self._processes([launch.name])):
            if time.monotonic() > kill_at + _EXIT_TIMEOUT_S:
                raise ProviderError("its processes do not end after SIGKILL")
            for _name, process in processes:
                # The node ends with its parent, and then ends its workers in order.
                with contextlib.suppress(psutil.NoSuchProcess):
                    if "--ephemeral" in process.info["cmdline"] or time.monotonic() > kill_at:
                        process.kill()
            time.sleep(_POLL_S)
        shutil.rmtree(self._directory(launch.name), ignore_errors=True)

    @staticmethod
    def _directory(name: str) -> str:
        return os.path.join(os.path.dirname(default_directory()), name)

    @staticmethod
    def _processes(names: Collection[str]) -> Iterator[tuple[str, Any]]:
        """Yield the processes of these launches. A recorded pid might have been reused."""
        for process in psutil.process_iter(["cmdline"]):
            words = process.info["cmdline"] or []
            if "--dir" in words[:-1] and {"--ephemeral", "zray.brokers", "zray.actors"} & {*words}:
                name = os.path.basename(words[words.index("--dir") + 1])
                if name in names:
                    yield name, process


class SlurmProvider:
    """Runs each node as a batch job, whose name is that of the launch."""

    poll_s = 5.0

    def start(
        self, launch: LaunchRecord, config: TypeConfig, keys: str, options: list[str]
    ) -> None:
        requests = sbatch_options.for_node(config.settings, config.args, os.environ)
        # The last occurrence of an option wins, so the user cannot override these.
        fixed = ["--no-requeue", f"--job-name={launch.name}"]
        fixed.append(f"--output={_output_path(launch).replace('%', '%%')}")
        script = f"#!/bin/sh\nexec {shlex.join([*_START, *options, '--keys', keys])}\n"
        _run(["sbatch", *requests, *fixed], script)

    def alive(self, launches: Collection[LaunchRecord]) -> dict[str, str]:
        names, jobs = {each.name for each in launches}, {}
        queues = (_squeue(each, "--format=%j|%i|%T|%r") for each in {*map(_clusters_of, launches)})
        for line in "\n".join(queues).splitlines():
            name, _bar, rest = line.partition("|")
            if name in names:
                job, state, reason = rest.split("|", 2)
                is_queued = state in ("PENDING", "CONFIGURING")
                jobs[name] = f"Slurm job {job} is {state} ({reason})" if is_queued else ""
        return jobs

    def stop(self, launch: LaunchRecord) -> None:
        name, clusters = f"--name={launch.name}", _clusters_of(launch)
        # sbatch chooses among several clusters, but scancel addresses only one.
        if clusters == "all":
            rows = map(str.split, _squeue(clusters, name, "--Format=Cluster:100").splitlines())
            targets = [row[-1] for row in rows if row]
        else:
            targets = clusters.split(",")
        with contextlib.ExitStack() as calls:  # An outage of one cluster must not skip the others.
            for each in dict.fromkeys(targets):
                calls.callback(_run, ["scancel", *_selection(each), name])


def _clusters_of(launch: LaunchRecord) -> str:
    return launch.stop_command[-1].removeprefix("--clusters=") if launch.stop_command else ""


def _selection(clusters: str) -> list[str]:
    return [f"--user={os.getuid()}", *([f"--clusters={clusters}"] if clusters else [])]


def _squeue(clusters: str, *options: str) -> str:
    return _run(["squeue", "--noheader", "--all", *_selection(clusters), *options])


class CommandProvider:
    """Runs the user's two commands. docs/operate/autoscale.md has their contract."""

    poll_s = math.inf

    def start(
        self, launch: LaunchRecord, config: TypeConfig, keys: str, options: list[str]
    ) -> None:
        command = [*config.start, launch.name, keys, *options, *config.args]
        self._call(command, _output_path(launch), config.kind.start_timeout_s)

    def alive(self, launches: Collection[LaunchRecord]) -> dict[str, str]:
        return {each.name: "" for each in launches}

    def stop(self, launch: LaunchRecord) -> None:
        os.makedirs(launch.directory, mode=0o700, exist_ok=True)
        output = os.path.join(launch.directory, "stop-output")
        self._call([*launch.stop_command, launch.name], output, _COMMAND_TIMEOUT_S)

    @staticmethod
    def _call(command: list[str], output: str, timeout_s: float) -> None:
        # A file, unlike a pipe, lets the command leave a node running in the background.
        child = _spawn(command, output)
        try:
            if not (code := child.wait(timeout_s)):
                return
            problem = f"exited with code {code}"
        except subprocess.TimeoutExpired:
            os.killpg(child.pid, signal.SIGKILL)
            child.wait()
            problem = f"did not return within {timeout_s:g} s"
        raise ProviderError(f"{os.path.basename(command[0])} {problem}: {_tail(output)}")


PROVIDERS: dict[str, Provider] = {
    "local": LocalProvider(),
    "slurm": SlurmProvider(),
    "command": CommandProvider(),
}


def output_of(launch: LaunchRecord) -> str:
    """Return the end of the output of a launch, on one line."""
    return _tail(_output_path(launch))


def _output_path(launch: LaunchRecord) -> str:
    return os.path.join(launch.directory, "output")


def _tail(path: str) -> str:
    try:
        with open(path, "rb") as file:
            start = file.seek(max(0, file.seek(0, os.SEEK_END) - _OUTPUT_BYTES))
            text = " ".join(file.read().decode(errors="replace").split()) or "no output"
            if start:
                knobs.reached("_OUTPUT_BYTES")
            return f"…{text}" if start else text
    except OSError as error:
        return f"{path} can't be read ({error.strerror})"


def _environment() -> dict[str, str]:
    """Return an environment without the settings of the local node, such as its port."""
    settings = {f"ZRAY_{name.upper()}" for name in SETTINGS}
    inherited = {name: text for name, text in package_environment().items() if name not in settings}
    return inherited | {"ZRAY_CONFIG": os.devnull}


def _spawn(command: Sequence[str], output: str) -> subprocess.Popen[bytes]:
    with open(output, "wb") as file:
        return subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=file,
            env=_environment(),
            start_new_session=True,
        )


def _run(command: list[str], text: str = "") -> str:
    """Run one of Slurm's commands, and return its output."""
    try:
        done = subprocess.run(
            command,
            input=text,
            capture_output=True,
            errors="replace",
            env={
                name: value
                for name, value in _environment().items()
                if not f"{name}={value}".startswith(_HIDDEN_FROM_SLURM)
            },
            timeout=_COMMAND_TIMEOUT_S,
            start_new_session=True,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise ProviderError(f"{command[0]} hung for {_COMMAND_TIMEOUT_S:g} s") from None
    if done.returncode:
        output = truncated(
            " ".join(done.stderr.split()),
            _OUTPUT_BYTES,
            lambda: knobs.reached("_OUTPUT_BYTES"),
            keeps_end=True,
        )
        raise ProviderError(output or f"{command[0]} exited with code {done.returncode}")
    return done.stdout
