"""The socket paths in a node's directory, through which its processes find each other."""

import os

from zray.protocol import knobs
from zray.protocol.limits import IPC_PATH_BYTES_MAX

LISTENER_SUFFIX = ".e"
"""The suffix that turns a process's endpoint into the path of its direct channel listener."""


def ipc_endpoint(directory: str, name: str) -> str:
    """Return the endpoint ``name`` in a directory. Raise OSError if the path is too long."""
    path = os.path.join(directory, name)
    if len(os.fsencode(path)) > IPC_PATH_BYTES_MAX:
        knobs.reached("IPC_PATH_BYTES_MAX")
        raise OSError(
            f"socket path longer than {IPC_PATH_BYTES_MAX} bytes: {path}; choose a"
            " shorter directory (--dir or TMPDIR)"
        )
    return f"ipc://{path}"


def listener_path(endpoint: str) -> str:
    """Return the path at which a process accepts direct channels."""
    return endpoint.removeprefix("ipc://") + LISTENER_SUFFIX
