"""Resolves an address to a node's directory or to a cluster's endpoints.

A per-user file lists the nodes that ``zray-node start`` has started, and the address "auto" means
the most recent one that still runs. The file is local to the host, like the nodes, because a home
directory may be shared between hosts. It is ignored if another user owns it.

The file is in XDG_RUNTIME_DIR, which cron lacks and a logout deletes. It therefore has copies in
the state directory and in the temporary directory. A node in the default directory needs no list.
"""

import contextlib
import json
import os
import re
from collections.abc import Callable
from typing import Any

from zray import errors
from zray.host import node_directory, state_directory
from zray.host.fsync import write_atomically
from zray.launch.config import SETTINGS
from zray.options.validators import WrongValueError
from zray.protocol.ids import NODE_VARIABLE

process_local_nodes: list[str] = []
"""The directories of nodes that "auto" finds in this process only."""

_HOST_PORT = re.compile(r"(\[[0-9a-fA-F:.%]+\]|[A-Za-z0-9.-]+):\d{1,5}")


def registry_path() -> str:
    """Return the path of the file that lists this user's started nodes."""
    base = os.environ.get("XDG_RUNTIME_DIR", "")
    if not os.access(base, os.W_OK):  # su, sudo or an ended session can leave a stale value.
        base = node_directory.temporary_base()
    return os.path.join(base, f"zray-node-{os.getuid()}.json")


def _copy_paths() -> list[str]:
    """Return the paths of the list's copies, the most lasting first."""
    name = f"zray-node-{os.getuid()}"
    paths = (state_directory.state_path(name), os.path.join(node_directory.temporary_base(), name))
    return [f"{path}.json" for path in paths if f"{path}.json" != registry_path()]


def register(directory: str) -> None:
    _update(lambda known: [directory, *(each for each in known if each != directory)])


def unregister(directory: str) -> None:
    """Remove a node from the list. "auto" falls back to the previous node that still runs."""

    def without(known: list[str]) -> list[str]:
        others = [each for each in known if each != directory]
        return [*filter(_is_running, others)] if known[:1] == [directory] else others

    _update(without)


def _update(change: Callable[[list[str]], list[str]]) -> None:
    _write(registry_path(), change(_read(registry_path())))
    for path in _copy_paths():
        # The home directory may be read-only, and another user may own the name in /tmp.
        with contextlib.suppress(OSError):
            _write(path, change(_read(path)))


def _write(path: str, directories: list[str]) -> None:
    if directories == _read(path):
        return
    if not directories:
        with contextlib.suppress(FileNotFoundError):  # Another command has just removed it.
            os.unlink(path)
        return
    os.makedirs(os.path.dirname(path), mode=0o700, exist_ok=True)
    content = json.dumps({"directory": directories[0], "earlier": directories[1:]})
    write_atomically(path, content.encode(), sync=False, is_shared=True)


def _read(path: str) -> list[str]:
    try:
        with open(path) as file:
            if os.fstat(file.fileno()).st_uid != os.getuid():
                return []
            stored: dict[str, Any] = json.load(file)
            return [str(stored["directory"]), *map(str, stored.get("earlier", ()))]
    except OSError, ValueError, KeyError, TypeError, AttributeError:
        return []


def _is_running(directory: str) -> bool:
    return node_directory.running_pid(directory) is not None


def last_started() -> str | None:
    """Return the directory of the most recently started node, even if it has died."""
    return next(iter((*process_local_nodes, *registered())), None)


def registered() -> list[str]:
    """Return the directories of the nodes that were started and not stopped, newest first.

    A copy adds only running nodes, because it outlasts a reboot.
    """
    own = _read(registry_path())
    copied = [each for path in _copy_paths() for each in _read(path)]
    known = [each for each in copied if each in own or _is_running(each)] + own
    default = node_directory.default_directory()
    if _is_running(default) and os.lstat(default).st_uid == os.getuid():
        known.append(default)
    return list(dict.fromkeys(known))


def running_nodes() -> list[str]:
    """Return the directories of the recorded nodes that are running, newest first."""
    known = (*process_local_nodes, *registered())
    return [each for each in known if _is_running(each)]


def cluster_endpoints(address: str) -> list[str] | None:
    """Return the "tcp://HOST:PORT" endpoints in an address, or None if it names no cluster.

    The form is "zray://HOST:PORT", optionally with more comma-separated HOST:PORT pairs. A single
    pair needs no scheme. Raises OptionError for another scheme or a missing port.
    """
    scheme, separator, rest = address.partition("://")
    if not separator:
        is_host_port = _HOST_PORT.fullmatch(address) is not None and not os.path.isdir(address)
        return [f"tcp://{address}"] if is_host_port else None
    try:
        if scheme not in ("zray", "tcp"):
            raise WrongValueError(f"there is no scheme {scheme}://")
        endpoints: list[str] = SETTINGS["join"].check("address", rest)
    except WrongValueError as error:
        raise errors.OptionError(
            f"address {address!r}: {error}. Use zray://HOST:PORT of any node of the"
            " cluster, as `zray-node start --head` prints it",
            option="address",
        ) from None
    return endpoints


def resolve_address(address: str | None) -> str | None:
    """Return the directory of the node to connect to, or None for an embedded node.

    Args:
        address: None or "local" for an embedded node, a directory, or "auto". That is the node
            that this process runs under, or else the most recently started node that still runs.

    Raises NodeStartError if there is no such node, or its directory is not private.
    """
    if address is None or address == "local":
        return None
    if address == "auto" and not process_local_nodes:
        # The newest node may belong to another cluster, so it is no fallback for a dead parent.
        address = os.environ.get(NODE_VARIABLE) or address
    if address == "auto":
        last = last_started()
        if last is None:
            raise errors.NodeStartError(
                "address 'auto': no node was started by this user: run `zray-node start`"
            )
        for each in running_nodes():
            return each
        raise errors.NodeStartError(
            f"address 'auto': the last node, at {last}, is gone: run `zray-node start`"
        )
    directory = os.path.abspath(address)
    check_accessible(directory)
    if node_directory.running_pid(directory) is None:
        raise errors.NodeStartError(
            f"there is no node at {directory}: start one with `zray-node start --dir {directory}`"
        )
    node_directory.check_private(directory)
    return directory


def check_accessible(path: str) -> None:
    """Raise NodeStartError if this user may not enter ``path`` to check for a node."""
    if os.path.isdir(path) and not os.access(path, os.X_OK):
        raise errors.NodeStartError(
            f"{path} is closed to this user, and belongs to user {os.stat(path).st_uid}: only they"
            " can use or stop a node there"
        )
