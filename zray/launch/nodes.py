"""Starts a node process and waits until it is ready.

The node is started by module name (``python -m zray.brokers node``), so the caller never imports
the brokers or actors packages. It reports readiness, or an error, in one line on a pipe.
"""

import importlib
import json
import os
import re
import shutil
import signal
import site
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from typing import Any

from zray import errors
from zray.alias import variables as ray_variables
from zray.host.node_directory import running_pid
from zray.host.paths import fits_sockets, is_utf8, printable, temporary_directories
from zray.launch.preflight import explain_os_errors, open_standard_streams, require_platform
from zray.net.poller import is_readable
from zray.protocol import knobs
from zray.protocol.limits import NODE_JOIN_TIMEOUT_S, NODE_START_TIMEOUT_S
from zray.protocol.sizes import truncated

_POLL_S = 0.01
_PREFIX = "zray-"
_SIGKILL_BIT = 1 << signal.SIGKILL - 1
_EXITING = 0x4
"""The flag PF_EXITING in /proc/PID/stat."""
_READ_BYTES = knobs.tunes(65536)
"""The size of one read of a node's first report."""
_LOG_TAIL_LEN_MAX = knobs.counts(2000)
"""The end of a node's log that an error quotes."""
_X_VARIABLES = {
    "context_aware_warnings": "PYTHON_CONTEXT_AWARE_WARNINGS",
    "cpu_count": "PYTHON_CPU_COUNT",
    "dev": "PYTHONDEVMODE",
    "faulthandler": "PYTHONFAULTHANDLER",
    "int_max_str_digits": "PYTHONINTMAXSTRDIGITS",
    "lazy_imports": "PYTHON_LAZY_IMPORTS",
    "no_debug_ranges": "PYTHONNODEBUGRANGES",
    "pycache_prefix": "PYTHONPYCACHEPREFIX",
    "thread_inherit_context": "PYTHON_THREAD_INHERIT_CONTEXT",
    "utf8": "PYTHONUTF8",
    "warn_default_encoding": "PYTHONWARNDEFAULTENCODING",
}
"""The variable of each -X option that a node inherits. The options of profilers are left out."""


def new_directory(base: str | None = None) -> str:
    """Create a private directory for one node. Raise NodeStartError if that is impossible.

    Args:
        base: the parent directory. The default is ZRAY_TMPDIR, or else the first temporary
            directory whose path is short enough for sockets.
    """
    configured = base or os.environ.get("ZRAY_TMPDIR") or ray_variables.value_of("RAY_TMPDIR")
    reasons = []
    for parent in [configured] if configured else temporary_directories():
        reason = _unusable_reason(parent)
        if reason is None:
            try:
                os.makedirs(parent, exist_ok=True)
                # The path must be absolute: programs change directory, and pass the path on.
                return tempfile.mkdtemp(prefix=_PREFIX, dir=os.path.abspath(parent))
            except OSError as error:
                reason = str(error.strerror)
        reasons.append(f"{printable(parent)} ({reason})")
    raise errors.NodeStartError(
        f"a node's directory can't be created in {', '.join(reasons)}: name another"
        " directory (ZRAY_TMPDIR, or init(_temp_dir=...))"
    )


def _unusable_reason(parent: str) -> str | None:
    """Return why a node below this directory could not bind its sockets, or None."""
    if not is_utf8(parent):
        return "its name is not UTF-8"
    # mkdtemp() appends eight characters.
    longest = os.path.join(os.path.abspath(parent), _PREFIX + 8 * "x")
    if not fits_sockets(longest):
        return "too long for a socket in it"
    return None


def package_environment() -> dict[str, str]:
    """Return an environment in which a child process imports this same copy of zray.

    An installed zray is not added to PYTHONPATH, because other installed packages could then shadow
    the standard library.
    """
    root = os.path.dirname(os.path.dirname(os.path.abspath(errors.__file__)))
    environment = dict(os.environ)
    path = environment.get("PYTHONPATH", "")
    if root not in (*path.split(os.pathsep), *_site_directories()):
        environment["PYTHONPATH"] = root + (os.pathsep + path if path else "")
    return environment


def _interpreter_variables() -> dict[str, str]:
    """Return the variables that give a node and its workers this interpreter's options."""
    options = sys._xoptions
    variables = {
        variable: "1" if options[option] is True else str(options[option])
        for option, variable in _X_VARIABLES.items()
        if option in options
    }
    if sys.flags.optimize:
        variables["PYTHONOPTIMIZE"] = str(sys.flags.optimize)
    if sys.flags.dont_write_bytecode:
        variables["PYTHONDONTWRITEBYTECODE"] = "1"
    if sys.warnoptions:
        # The variable can't hold a comma. A filter's message is a prefix, so it can end before one.
        filters = (re.sub(r",[^:]*", "", option) for option in sys.warnoptions)
        variables["PYTHONWARNINGS"] = ",".join(filters)
    return variables


def _site_directories() -> list[str]:
    """Return the site-packages directories that a child of this Python searches."""
    if sys.flags.no_site:
        return []
    return [
        *site.getsitepackages(),
        *([site.getusersitepackages()] if site.ENABLE_USER_SITE else []),
    ]


@explain_os_errors()
def launch_node(
    directory: str, settings: dict[str, Any], meanwhile: Callable[[], object] = lambda: None
) -> subprocess.Popen[bytes]:
    """Start a node in a private directory, and return its process once it accepts connections.

    Args:
        settings: the node's settings (config.py). With ``embedded``, the node exits and removes its
            directory when its first driver exits. With ``parent``, a pid, it exits with that
            process. Otherwise it is persistent. ``cluster`` holds host, port, bulk_port, advertise,
            bulk_advertise, join and keys; without keys, the node accepts only local peers.
        meanwhile: a function to run while the node starts.

    A joining node has joined when this returns, unless it is a voter that waits for a quorum,
    because the other voters may be started later.

    Raises NodeStartError, with the node's output, if the node fails to start or to join.
    """
    require_platform()
    open_standard_streams()
    if not sys.executable:
        raise errors.NodeStartError(
            "sys.executable is empty, so zray cannot start a node: set it to the path of"
            " this Python"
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


class OwnNode:
    """Starts an embedded node, which ends with the session of this process."""

    def __init__(self, settings: dict[str, Any], temp_dir: str | None) -> None:
        self.directory = new_directory(temp_dir)
        try:
            # Import the client meanwhile, which takes a third as long as the node's startup.
            self.process = launch_node(
                self.directory,
                {**settings, "embedded": True, "parent": os.getpid()},
                meanwhile=lambda: importlib.import_module("zray.client.core_worker"),
            )
        except BaseException:
            shutil.rmtree(self.directory, ignore_errors=True)
            raise

    def stop(self, *, terminate: bool = False, wait: bool = True) -> None:
        """Wait for the node, which exits when its driver's control channel closes."""
        if not wait:
            self.process.returncode = 0  # init adopts it, and it removes its own directory.
            return
        if terminate:
            self.process.terminate()
        try:
            self.process.wait(5.0)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
        shutil.rmtree(self.directory, ignore_errors=True)


def _spawn(
    directory: str, settings: dict[str, Any], ready: int, log_path: str
) -> subprocess.Popen[bytes]:
    command = [
        # -P keeps modules in the current directory from shadowing the standard library.
        *(sys.executable, "-P", "-m", "zray.brokers", "node", "--dir", directory),
        *("--ready-fd", str(ready), "--settings", json.dumps(settings)),
    ]
    with open(log_path, "ab") as log:
        # A new session keeps Ctrl-C in the driver's terminal from reaching the node.
        return subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            pass_fds=(ready,),
            start_new_session=True,
            env=package_environment() | _interpreter_variables(),
            cwd=None if settings.get("embedded") else "/",
        )


def is_node_alive(directory: str) -> bool:
    """Return whether a node runs in a directory and is not already dying.

    The caller may have just killed the node, before the kernel has released its lock.
    """
    pid = running_pid(directory)
    if not pid:
        return False
    try:
        with open(f"/proc/{pid}/status") as status, open(f"/proc/{pid}/stat") as stat:
            pending = next(line.split()[1] for line in status if line.startswith("SigPnd:"))
            flags = int(stat.read().rpartition(")")[2].split()[6])
    except OSError, StopIteration:
        return running_pid(directory) is not None  # It has just exited, or there is no /proc.
    return not (int(pending, 16) & _SIGKILL_BIT or flags & _EXITING)


def _wait_ready(descriptor: int, process: subprocess.Popen[bytes], log_path: str) -> None:
    deadline = time.monotonic() + NODE_START_TIMEOUT_S
    line = b""
    while not line.endswith(b"\n"):
        remaining_s = deadline - time.monotonic()
        readable = is_readable(descriptor, remaining_s)
        if not readable:
            raise errors.NodeStartError(
                f"the node was not ready after {NODE_START_TIMEOUT_S} s; its log:"
                f" {log_tail(log_path)}"
            )
        part = os.read(descriptor, _READ_BYTES)
        if not part:
            raise errors.NodeStartError(
                f"the node ended with status {process.wait()} before it was ready; its log:"
                f" {log_tail(log_path)}"
            )
        line += part
    report = json.loads(line)
    if report.get("error"):
        raise errors.NodeStartError(report["error"])


def _wait_joined(directory: str, cluster: dict[str, Any]) -> None:
    from zray.launch.admin_client import AdminClient  # Embedded nodes start faster without it.

    deadline = time.monotonic() + NODE_JOIN_TIMEOUT_S
    is_driver = cluster.get("role", "node") != "node"
    with AdminClient(directory) as client:
        while not (status := client.query("cluster"))["has_joined"]:
            for address, reason in status["refused"].items():
                kind = "driver" if is_driver else "node"
                keys = "keys=, ZRAY_KEYS" if is_driver else "--keys"
                is_about_releases = "(protocol" in reason
                hint = f" Do both have keys of the same cluster ({keys})?"
                raise errors.NodeStartError(
                    f"{address.removeprefix('tcp://')} does not let this {kind} join: {reason}."
                    + ("" if is_about_releases else hint)
                )
            if status["waiting"]:
                return
            if time.monotonic() > deadline:
                raise errors.NodeStartError(
                    _join_timeout_message(status, cluster["join"], is_driver=is_driver)
                )
            time.sleep(_POLL_S)


def _join_timeout_message(status: dict[str, Any], addresses: list[str], *, is_driver: bool) -> str:
    """Return an error message that explains why a node could not join in time."""
    waited = f"{NODE_JOIN_TIMEOUT_S:g} s"
    targets = ", ".join(each.removeprefix("tcp://") for each in addresses)
    if status["silent"]:
        option = "driver_host, driver_advertise" if is_driver else "--host, --advertise"
        peer_address, bulk = (
            status[name].removeprefix("tcp://") for name in ("address", "bulk_address")
        )
        return (
            f"{targets} accepted this machine, but has not answered for {waited}: its nodes"
            f" must be able to connect to {peer_address} and {bulk} here. Open the ports, or set"
            f" the address at which this machine is reached ({option})"
        )
    if status["nodes"] > 1 or (is_driver and status["nodes"]):
        return (
            f"the GCS of the cluster of {targets}, on its head at {status['gcs']}, has not"
            f" answered for {waited}: may this machine connect to the head?"
        )
    return (
        f"no node at {targets} has answered for {waited}: does a node run there (`zray-node"
        " status` shows its address), and may this machine connect?"
    )


def log_tail(path: str) -> str:
    try:
        with open(path, "rb") as log:
            text = log.read().decode(errors="replace") or "(empty)"
    except FileNotFoundError:
        return "(gone: the node removed its directory)"
    return truncated(
        text, _LOG_TAIL_LEN_MAX, lambda: knobs.reached("_LOG_TAIL_LEN_MAX"), keeps_end=True
    )
