"""The script that the command of `py_executable` runs: `--probe PIPE VERSION`, or `MODULE ARGS...`.

The command gets a script, as in Ray, because `uv run` does not accept Python's options. The probe
may run in another Python, so this file imports only the standard library at the top.
"""

from __future__ import annotations

import json
import os
import resource
import runpy
import select
import sys
from importlib import import_module
from typing import Any

PROBE_OPTION = "--probe"


def python_version() -> str:
    """Return the part of the version on which pickled functions depend."""
    return f"{sys.implementation.name} {sys.version_info.major}.{sys.version_info.minor}"


def interpreter_options() -> list[str]:
    """Return the words of this process's command line between the interpreter and this script."""
    names = list(map(os.path.basename, sys.orig_argv))
    script = os.path.basename(__file__)
    return sys.orig_argv[1 : names.index(script)] if script in names else []


def confinement() -> dict[str, str]:
    """Return the properties of this process that another process cannot copy."""
    with open("/proc/self/status") as file:
        status = dict(line.split(":", 1) for line in file)
    found = {"user": status["Uid"], "tracer": status["TracerPid"]}
    for entry in os.scandir("/proc/self/ns"):
        found[f"{entry.name} namespace"] = os.readlink(entry.path)
    if os.path.exists("/proc/self/cgroup"):
        with open("/proc/self/cgroup") as file:
            found["cgroup"] = file.read()
    return found


def _probe(pipe: str, node_version: str) -> None:
    """Write the fields of an Interpreter to a pipe, and wait until its reader has closed it."""
    if python_version() != node_version:
        sys.exit(f"{sys.executable} is {python_version()}, but the node runs {node_version}")
    limits = {getattr(resource, name) for name in dir(resource) if name.startswith("RLIMIT_")}
    inherited = f"/proc/self/fd/{os.path.basename(pipe)}"
    os.umask(umask := os.umask(0o077))
    report: dict[str, Any] = {
        "pid": os.getpid(),
        "has_descriptors": os.path.exists(inherited) and os.path.samefile(inherited, pipe),
        "command": [sys.executable, *interpreter_options()],
        "environment": dict(os.environ),
        "cwd": os.getcwd(),
        "umask": umask,
        "cpus": list(os.sched_getaffinity(0)),
        "niceness": os.nice(0),
        "limits": {limit: resource.getrlimit(limit) for limit in limits},
        "confinement": confinement(),
    }
    try:
        report["release"] = import_module("zray").__version__
        import_module("zray.actors.process.bootstrap").import_everything()
    except ImportError as error:
        sys.exit(f"{sys.executable} cannot import zray ({error}): install zray in its environment")
    with open(pipe, "w") as file:
        print(json.dumps(report), file=file, flush=True)
        poller = select.poll()
        poller.register(file, select.POLLERR)
        poller.poll()


if __name__ == "__main__":
    if os.path.realpath(sys.path[0]) == os.path.dirname(os.path.realpath(__file__)):
        del sys.path[0]  # The modules beside this file must not shadow those of a job.
    del sys.argv[0]
    if sys.argv[0] == PROBE_OPTION:
        _probe(*sys.argv[1:])
    else:
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
