"""Keeps the lasting files of a node in a default directory outside the temporary directory.

The default directory holds sockets, so it is among the temporary files, which a reboot may delete.
Its journals and its GCS tables are therefore in a per-user state directory, and the node's
directory has symbolic links to them. Each start creates the links again.
"""

import contextlib
import hashlib
import os
import re

from zray import errors
from zray.host import node_directory, node_port
from zray.host.fsync import make_directory
from zray.host.paths import STATE_LINK

_GCS_TABLES = "cluster-gcs"


def is_default(directory: str) -> bool:
    """Return whether `zray-node start` may choose this directory when it has no --dir."""
    pattern = re.escape(node_directory.default_directory()) + r"(-\d+)?"
    return re.fullmatch(pattern, directory) is not None


def user_directory() -> str:
    """Return the parent of this user's state directories."""
    base = os.environ.get("XDG_STATE_HOME", "")
    if not os.path.isabs(base):
        base = os.path.expanduser("~/.local/state")
    return os.path.join(os.path.abspath(base), "zray")


def state_path(directory: str) -> str:
    """Return the state directory of a node in a default directory."""
    # Machines may share a home directory. TMPDIR is left out, because it may vary by login.
    scope = os.fsencode(f"{machine_id()}\0{os.environ.get('ZRAY_TMPDIR', '')}")
    digest = hashlib.blake2b(scope, digest_size=6).hexdigest()
    return os.path.join(user_directory(), f"{os.path.basename(directory)}-{digest}")


def machine_id() -> str:
    """Return a name of this machine that survives a reboot."""
    with contextlib.suppress(OSError), open("/etc/machine-id") as file:
        if text := file.read().strip():
            return text
    return os.uname().nodename


def attach(directory: str) -> str:
    """Link a default directory to its state directory. Return why that has failed, or "".

    Raises:
        NodeStartError: other users can write to the state directory.
    """
    link = os.path.join(directory, STATE_LINK)
    state = os.readlink(link) if os.path.islink(link) else state_path(directory)
    try:
        make_directory(state, 0o700)
        node_directory.check_private(state)
        make_directory(os.path.join(state, _GCS_TABLES), 0o700)
    except OSError as error:
        if os.path.islink(link) or os.path.isdir(state):
            raise errors.NodeStartError(f"{state} cannot be used: {error.strerror}") from None
        return f"{state} cannot be created ({error.strerror})"
    for name, target in ((STATE_LINK, state), (_GCS_TABLES, os.path.join(state, _GCS_TABLES))):
        # The tables of an earlier release stay where they are.
        with contextlib.suppress(FileExistsError):
            os.symlink(target, os.path.join(directory, name))
    if not node_port.load(directory) and (port := node_port.load(state)):
        node_port.save(directory, port)
    return ""
