"""`zray-node doctor`, and its checks of the local host.

Each check is a generator of findings. doctor_network.py checks ports, keys and other nodes. Only
--clean (cleanup.py) changes anything.
"""

import json
import os
import platform
import re
import resource
import shutil
import socket
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

from zray import errors
from zray.cli.alias import ray_findings
from zray.cli.cleanup import is_leftover, node_directories, remove_leftovers
from zray.cli.doctor_checks import FAILURE, OK, WARNING, Finding
from zray.cli.doctor_network import network_findings
from zray.cli.status import format_size
from zray.host import installation, node_directory, resources
from zray.host.operating_system import needs_linux
from zray.host.syscalls import MFD_CLOEXEC, memfd_create
from zray.launch import config, node_address
from zray.protocol.limits import IPC_PATH_BYTES_MAX

_PACKAGES = {
    "pyzmq": (27, 3, 0),
    "greenlet": (3, 5, 6),
    "lmdb": (3, 1, 0),
    "msgpack": (1, 2, 4),
    "msgspec": (0, 23, 0),
    "cloudpickle": (3, 1, 3),
    "cryptography": (51, 0, 1),
    "numpy": (2, 5, 5),
    "pathspec": (1, 1, 1),
    "psutil": (7, 2, 2),
    "typer": (0, 37, 1),
    "rich": (15, 0, 0),
    "xxhash": (4, 1, 0),
}
_DESCRIPTORS_MIN = 4096
_PROCESSES_MIN = 1024
_MEMORY_BYTES_MIN = 512 << 20
_DISK_BYTES_MIN = 1 << 30
_CLOCK_SKEW_S = 2.0
_PATH_OF_NODE_BYTES = len("/zray-xxxxxxxx/0123456789abcdef.e")
"""The length of an embedded node's directory name plus a socket name."""


def doctor(
    settings: Mapping[str, Any], directory: str | None, *, clean: bool, as_json: bool
) -> int:
    """Run all checks and print the findings. Return 1 if any check fails, else 0.

    Args:
        settings: the command line's settings, as for `zray-node start`.
        directory: the directory of a running node whose cluster is checked, or None.
        clean: whether to remove the files of dead nodes first.
    """
    removed = list(remove_leftovers()) if clean else []
    findings = [finding for check in _CHECKS for finding in check()]
    findings += network_findings(settings, directory)
    failed = any(finding.level == FAILURE for finding in findings)
    if as_json:
        print(
            json.dumps(
                {
                    "ok": not failed,
                    "removed": removed,
                    "findings": [asdict(finding) for finding in findings],
                },
                indent=2,
            )
        )
    else:
        _show(findings, removed)
    return 1 if failed else 0


def _show(findings: list[Finding], removed: list[str]) -> None:
    from rich import box
    from rich.console import Console
    from rich.table import Table

    console = Console(highlight=False)
    for path in removed:
        console.print(f"removed {path}", soft_wrap=True)
    level_labels = {OK: "[green]ok[/]", WARNING: "[yellow]warning[/]", FAILURE: "[red]failure[/]"}
    table = Table(box=box.SIMPLE_HEAD)
    for column in ("check", "", "found", "what to do"):
        table.add_column(column, overflow="fold")
    for finding in findings:
        table.add_row(finding.check, level_labels[finding.level], finding.found, finding.advice)
    console.print(table)


# -- installed software --------------------------------------------------------------------------


def _python() -> Iterator[Finding]:
    detail = f"{platform.python_version()}, {sys.executable}"
    if sys.platform != "linux":
        yield Finding("python", FAILURE, f"{detail} on {sys.platform}", needs_linux())
    else:
        yield Finding("python", OK, detail)


def _packages() -> Iterator[Finding]:
    from importlib import metadata

    for name, minimum in _PACKAGES.items():
        required = ".".join(map(str, minimum))
        try:
            version = metadata.version(name)
        except metadata.PackageNotFoundError:
            yield Finding(name, FAILURE, "not installed", f"pip install '{name}>={required}'")
            continue
        if _version_parts(version)[: len(minimum)] < minimum:
            yield Finding(name, FAILURE, version, f"pip install '{name}>={required}'")
        else:
            yield Finding(name, OK, version)


def _bytecode() -> Iterator[Finding]:
    """Check for cached bytecode. Without it, starting a node costs 0.4 s more CPU time."""
    from importlib.util import cache_from_source

    source = errors.__file__
    package = os.path.dirname(source)
    if os.path.exists(cache_from_source(source)):
        yield Finding("bytecode", OK, "compiled")
    elif sys.dont_write_bytecode or not os.access(package, os.W_OK):
        reason = (
            "PYTHONDONTWRITEBYTECODE is set" if sys.dont_write_bytecode else "it can't be written"
        )
        yield Finding(
            "bytecode",
            WARNING,
            f"none for {package}, and {reason}: every process compiles zray when it starts",
            # compileall skips symbolic links, which these two are in a source checkout.
            f"python -m compileall -q {package} {package}/brokers {package}/actors, once",
        )
    else:
        yield Finding("bytecode", OK, "will be written when zray is imported")


def _version_parts(version: str) -> tuple[int, ...]:
    parts = []
    for part in version.split("."):
        digits = part[: len(part) - len(part.lstrip("0123456789"))]
        if not digits:
            break
        parts.append(int(digits))
    return tuple(parts)


# -- resources of the host -----------------------------------------------------------------------


def _shared_memory() -> Iterator[Finding]:
    try:
        descriptor = memfd_create("zray-doctor", MFD_CLOEXEC)
    except OSError as error:
        yield Finding(
            "shared memory",
            WARNING,
            f"memfd_create: {error.strerror}",
            "allow memfd_create(2); until then, objects are stored in files in the"
            " temporary directory",
        )
        return
    try:
        os.ftruncate(descriptor, 1 << 20)
        os.pwrite(descriptor, b"zray", 0)
    except OSError as error:
        yield Finding(
            "shared memory",
            FAILURE,
            f"a memfd cannot be written: {error.strerror}",
            "check the memory limits of this container",
        )
    else:
        yield Finding("shared memory", OK, "memfd works; /dev/shm and its size do not matter")
    finally:
        os.close(descriptor)


def _descriptors() -> Iterator[Finding]:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    detail = f"{soft} of at most {hard}"
    if hard < _DESCRIPTORS_MIN:  # A node raises its soft limit by itself.
        yield Finding(
            "open files",
            WARNING,
            detail,
            "raise the hard limit (ulimit -Hn) to 65536 before the node starts: each worker, driver"
            " and other node needs about ten",
        )
    else:
        yield Finding("open files", OK, detail)


def _processes() -> Iterator[Finding]:
    limits = {"ulimit -u": resource.getrlimit(resource.RLIMIT_NPROC)[0]}
    for path in ("/sys/fs/cgroup/pids.max", "/sys/fs/cgroup/pids/pids.max"):
        try:
            text = Path(path).read_text().strip()
        except OSError:
            continue
        if text.isdigit():
            limits[path] = int(text)
    finite = {name: limit for name, limit in limits.items() if 0 <= limit < 1 << 40}
    if not finite:
        yield Finding("processes", OK, "no limit")
        return
    name, lowest = min(finite.items(), key=lambda item: item[1])
    if lowest < _PROCESSES_MIN:
        yield Finding(
            "processes",
            WARNING,
            f"{lowest} ({name})",
            "raise it: every worker and actor is a process with a few threads",
        )
    else:
        yield Finding("processes", OK, f"{lowest} ({name})")


def _memory() -> Iterator[Finding]:
    nbytes = resources.detect_memory_bytes()
    detail = f"{format_size(nbytes)} for this cgroup, {resources.detect_cpus()} CPUs"
    if nbytes < _MEMORY_BYTES_MIN:
        yield Finding(
            "memory",
            WARNING,
            detail,
            "a worker takes about 12 MiB plus its imports: start few workers, and set"
            " object_store_memory",
        )
    else:
        yield Finding("memory", OK, detail)


def _clock() -> Iterator[Finding]:
    with tempfile.NamedTemporaryFile(dir=node_directory.temporary_base()) as file:
        skew = abs(os.fstat(file.fileno()).st_mtime - time.time())
    if skew > _CLOCK_SKEW_S:
        yield Finding(
            "clock",
            WARNING,
            f"file timestamps differ from the clock by {skew:.1f} s",
            "the temporary directory is on a network file system: set ZRAY_TMPDIR to a"
            " local one, or run NTP",
        )
    elif time.time() < 1.7e9:
        yield Finding("clock", WARNING, time.strftime("%Y-%m-%d"), "set the clock: run NTP")
    else:
        yield Finding("clock", OK, time.strftime("%Y-%m-%d %H:%M:%S %Z"))


# -- node directories ----------------------------------------------------------------------------


def _temporary_directory() -> Iterator[Finding]:
    base = node_directory.temporary_base()
    longest = len(os.fsencode(os.path.abspath(base))) + _PATH_OF_NODE_BYTES
    if longest > IPC_PATH_BYTES_MAX:
        yield Finding(
            "temporary folder",
            FAILURE,
            f"{base} is too long for sockets",
            f"set ZRAY_TMPDIR to a path of at most"
            f" {IPC_PATH_BYTES_MAX - _PATH_OF_NODE_BYTES} bytes",
        )
        return
    try:
        with tempfile.TemporaryDirectory(prefix="zray-doctor-", dir=base) as directory:
            if os.stat(directory).st_mode & 0o077:
                yield Finding(
                    "temporary folder",
                    FAILURE,
                    f"directories in {base} are open to others",
                    "set ZRAY_TMPDIR to a directory on a local file system",
                )
                return
            with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as server:
                server.bind(os.path.join(directory, "socket"))
            os.close(node_directory.lock(directory))
    except OSError as error:
        yield Finding(
            "temporary folder",
            FAILURE,
            f"{base}: {error.strerror or error}",
            "set ZRAY_TMPDIR to a writable directory on a local file system",
        )
        return
    free = shutil.disk_usage(base).free
    if free < _DISK_BYTES_MIN:
        yield Finding(
            "temporary folder",
            WARNING,
            f"{base}, {format_size(free)} free",
            "free some disk space, or set ZRAY_TMPDIR or spill_directory: objects that do"
            " not fit into memory are spilled there",
        )
    else:
        yield Finding("temporary folder", OK, f"{base}, {format_size(free)} free")


def _settings() -> Iterator[Finding]:
    try:
        settings = config.resolve({})
    except errors.OptionError as error:
        yield Finding("settings", FAILURE, str(error), "correct it")
        return
    summary = ", ".join(
        f"{name}={value!r} ({settings.origins[name]})" for name, value in settings.values.items()
    )
    yield Finding("settings", OK, summary or "defaults")


def _replaced_files(directory: str, pid: int) -> Iterator[Finding]:
    """Report the source files and the shared libraries that differ from those that a node runs."""
    import psutil

    try:
        snapshot = node_directory.read_report(directory).get("snapshot", "")
        changed = installation.changed_files(snapshot)
        node = psutil.Process(pid)
        for process in (node, *node.children()):  # The zygote has loaded numpy.
            maps = Path(f"/proc/{process.pid}/maps").read_text(errors="replace")
            changed += re.findall(r" (/.*-packages/.*\.so) \(deleted\)$", maps, re.MULTILINE)
    except errors.NodeStartError, OSError, psutil.Error:
        return  # The node is starting or ending.
    if changed:
        yield Finding(
            "node",
            WARNING,
            f"the files on disk are no longer those that the node in {directory} runs:"
            f" {changed[0]}" + (f" and {more} more" if (more := len(set(changed)) - 1) else ""),
            "restart the node to use the new files",
        )


def _nodes() -> Iterator[Finding]:
    for path in node_directories():
        pid = node_directory.running_pid(path)
        if pid is not None:
            yield Finding("node", OK, f"runs in {path}, pid {pid}")
            yield from _replaced_files(path, pid)
        elif is_leftover(path):
            yield Finding("node", WARNING, f"dead, left {path}", "zray-node doctor --clean")
        elif node_directory.stale_files(path):
            yield Finding(
                "node",
                WARNING,
                f"killed, its tables are in {path}",
                "zray-node start resumes from them; zray-node doctor --clean removes only"
                " its sockets",
            )
    last = node_address.last_started()
    if last is not None and node_directory.running_pid(last) is None:
        yield Finding(
            "address auto",
            WARNING,
            f"the last node, in {last}, is gone",
            "zray-node start, or zray-node doctor --clean to forget it",
        )


_CHECKS: tuple[Callable[[], Iterator[Finding]], ...] = (
    _python,
    _packages,
    ray_findings,
    _bytecode,
    _shared_memory,
    _descriptors,
    _processes,
    _memory,
    _clock,
    _temporary_directory,
    _settings,
    _nodes,
)
