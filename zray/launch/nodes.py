"""Start a node process and wait until it is ready.

What    launch_node() runs ``python -m zray.brokers node`` and reads one line from it: ready, or
        why not.
Never   imports brokers or actors: processes are started by module name.
"""

from __future__ import annotations

import json
import os
import signal
import site
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from typing import Any

from zray import errors
from zray.host.node_directory import holder_pid
from zray.host.paths import fits_sockets, is_text, shown, temporary_folders
from zray.launch.preflight import open_standard_streams, refusals_told, require_gil
from zray.net.poller import is_readable
from zray.protocol.limits import NODE_JOIN_TIMEOUT_S, NODE_START_TIMEOUT_S

_POLL_S = 0.01
_PREFIX = "zray-"
_SIGKILL_BIT = 1 << signal.SIGKILL - 1
_EXITING = 0x4
"""PF_EXITING, in the flags that /proc tells of a process."""


def new_directory(base: str | None = None) -> str:
    """Make a fresh private directory for one node.

    Args:
        base: where; None: what ZRAY_TMPDIR says, else the folder for temporary files, or a shorter
            one where no path in that fits a socket.

    Raises NodeStartError where a folder that was asked for can't be used, or there is none.
    """
    asked = base or os.environ.get("ZRAY_TMPDIR")
    reasons = []
    for folder in [asked] if asked else temporary_folders():
        reason = _unfit(folder)
        if reason is None:
            try:
                os.makedirs(folder, exist_ok=True)
                # Programs change their folder, and tell others where the node is.
                return tempfile.mkdtemp(prefix=_PREFIX, dir=os.path.abspath(folder))
            except OSError as error:
                reason = str(error.strerror)
        reasons.append(f"{shown(folder)} ({reason})")
    raise errors.NodeStartError(
        f"a node's directory can't be made in {', '.join(reasons)}: name a folder for it"
        " (ZRAY_TMPDIR, or init(_temp_dir=...))"
    )


def _unfit(folder: str) -> str | None:
    """Return why no socket can lie in a folder's node, None where one can."""
    if not is_text(folder):
        return "its name is not UTF-8"
    # As mkdtemp() names it, and one of its sockets.
    longest = os.path.join(os.path.abspath(folder), _PREFIX + 8 * "x")
    if not fits_sockets(longest):
        return "too long for a socket in it"
    return None


def package_environment() -> dict[str, str]:
    """Return an environment in which a child finds this same zray.

    An installed one it finds by itself: what is in PYTHONPATH comes before Python's own modules,
    and one of the installed may have the name of one of those.
    """
    root = os.path.dirname(os.path.dirname(os.path.abspath(errors.__file__)))
    environment = dict(os.environ)
    path = environment.get("PYTHONPATH", "")
    if root not in (*path.split(os.pathsep), *_installed_folders()):
        environment["PYTHONPATH"] = root + (os.pathsep + path if path else "")
    return environment


def _installed_folders() -> list[str]:
    """Return where every Python like this one looks for what is installed."""
    if sys.flags.no_site:
        return []
    return [
        *site.getsitepackages(),
        *([site.getusersitepackages()] if site.ENABLE_USER_SITE else []),
    ]


@refusals_told()
def launch_node(
    directory: str, settings: dict[str, Any], meanwhile: Callable[[], object] = lambda: None
) -> subprocess.Popen[bytes]:
    """Start a node in ``directory``; returns its process once it accepts connections.

    Args:
        directory: its own, private.
        settings: those of a node, see config.py. ``embedded`` makes it end, and remove its
            directory, with its first driver; ``parent``, a pid, with the process that started it;
            without either the node stays. ``cluster`` is of a node among others: host, port,
            bulk_port, advertise, bulk_advertise, keys (a folder; without it only this machine's),
            join (addresses).
        meanwhile: what the caller can do while the node starts.

    A node that is to join others has joined when this returns, unless it has the cluster's tables
    and waits for a quorum: the other voters may be started after it.

    Raises NodeStartError with what the node printed where it does not come up, or who does not
    let it in.
    """
    require_gil()
    open_standard_streams()
    if not sys.executable:
        raise errors.NodeStartError(
            "this program does not say which Python runs it: set sys.executable to its path, so"
            " that a node can be started"
        )
    log_path = os.path.join(directory, "node.log")
    ready_read, ready_write = os.pipe()
    try:
        try:
            process = _spawn(directory, settings, ready_write, log_path)
        finally:
            os.close(ready_write)
        try:
            meanwhile()
            _wait_ready(ready_read, process, log_path)
            cluster = settings.get("cluster") or {}
            if cluster.get("join"):
                _wait_joined(directory, cluster)
        except BaseException:
            if process.poll() is None:
                process.kill()
            process.wait()
            raise
    finally:
        os.close(ready_read)
    return process


def _spawn(
    directory: str, settings: dict[str, Any], ready: int, log_path: str
) -> subprocess.Popen[bytes]:
    command = [
        # -P: a module of the current folder must not be taken for one of Python's.
        *(sys.executable, "-P", "-m", "zray.brokers", "node", "--dir", directory),
        *("--ready-fd", str(ready), "--settings", json.dumps(settings)),
    ]
    with open(log_path, "ab") as log:
        # A session of its own: Ctrl-C in the driver's terminal is the driver's.
        return subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            pass_fds=(ready,),
            start_new_session=True,
            env=package_environment(),
            cwd=None if settings.get("embedded") else "/",
        )


def node_lives(directory: str) -> bool:
    """Return whether a node runs in a directory, and is not about to die of a signal.

    Who has just killed it may ask before the kernel has got to it.
    """
    pid = holder_pid(directory)
    if not pid:
        return False
    try:
        with open(f"/proc/{pid}/status") as status, open(f"/proc/{pid}/stat") as stat:
            pending = next(line.split()[1] for line in status if line.startswith("SigPnd:"))
            flags = int(stat.read().rpartition(")")[2].split()[6])
    except (OSError, StopIteration):
        return holder_pid(directory) is not None  # It has gone this moment, or there is no /proc.
    return not (int(pending, 16) & _SIGKILL_BIT or flags & _EXITING)


def _wait_ready(descriptor: int, process: subprocess.Popen[bytes], log_path: str) -> None:
    deadline = time.monotonic() + NODE_START_TIMEOUT_S
    line = b""
    while not line.endswith(b"\n"):
        left = deadline - time.monotonic()
        readable = is_readable(descriptor, left)
        if not readable:
            raise errors.NodeStartError(
                f"the node was not ready after {NODE_START_TIMEOUT_S} s; its log: {_tail(log_path)}"
            )
        part = os.read(descriptor, 65536)
        if not part:
            raise errors.NodeStartError(
                f"the node ended with status {process.wait()} before it was ready; its log:"
                f" {_tail(log_path)}"
            )
        line += part
    report = json.loads(line)
    if report.get("error"):
        raise errors.NodeStartError(report["error"])


def _wait_joined(directory: str, cluster: dict[str, Any]) -> None:
    from zray.launch.admin_client import Observer  # An embedded node starts without it.

    deadline = time.monotonic() + NODE_JOIN_TIMEOUT_S
    is_driver = cluster.get("role", "node") != "node"
    with Observer(directory) as observer:
        while not (found := observer.ask("cluster"))["has_joined"]:
            for address, why in found["refused"].items():
                who = "driver" if is_driver else "node"
                keys = "keys=, ZRAY_KEYS" if is_driver else "--keys"
                raise errors.NodeStartError(
                    f"{address.removeprefix('tcp://')} does not let this {who} join: {why}. Do both"
                    f" have keys of the same cluster ({keys}), and run the same release of zray?"
                )
            if found["waiting"]:
                return
            if time.monotonic() > deadline:
                raise errors.NodeStartError(_why_alone(found, cluster["join"], is_driver=is_driver))
            time.sleep(_POLL_S)


def _why_alone(found: dict[str, Any], addresses: list[str], *, is_driver: bool) -> str:
    """Say what a node has waited for in vain, and what to look at."""
    waited = f"{NODE_JOIN_TIMEOUT_S:g} s"
    asked = ", ".join(each.removeprefix("tcp://") for each in addresses)
    if found["silent"]:
        option = "driver_host, driver_advertise" if is_driver else "--host, --advertise"
        here, bulk = (found[name].removeprefix("tcp://") for name in ("address", "bulk_address"))
        return (
            f"{asked} lets this machine in, and has not answered for {waited}: its nodes must be"
            f" able to connect to {here} and {bulk} here. Open the ports, or say how this machine"
            f" is reached ({option})"
        )
    if found["nodes"] > 1 or (is_driver and found["nodes"]):
        return (
            f"the GCS of the cluster of {asked}, behind its head at {found['gcs']}, has not"
            f" answered for {waited}: may this machine connect to the head?"
        )
    return (
        f"nobody at {asked} has answered for {waited}: does a node run there (`zray-node status`"
        " shows its address), and may this machine connect?"
    )


def _tail(path: str) -> str:
    try:
        with open(path, "rb") as log:
            return log.read()[-2000:].decode(errors="replace") or "(empty)"
    except FileNotFoundError:
        return "(gone: the node removed its directory)"
