"""Gives all workers of a cluster the same PYTHONHASHSEED.

Sets of strings then have the same order wherever a task runs, even after a node restarts. The seed
derives from a value that all nodes have had since the cluster was created and that outsiders do not
know. A PYTHONHASHSEED in the node's own environment takes precedence.
"""

import os
from typing import Any
from zlib import crc32

from zray.errors import SecurityError
from zray.net import key_files

VARIABLE = "PYTHONHASHSEED"
_BOOT_ID = "/proc/sys/kernel/random/boot_id"


def zygote_environment(directory: str, cluster: dict[str, Any]) -> dict[str, str]:
    """Return the environment variables for a node's zygote.

    Args:
        directory: the node's directory.
        cluster: the node's cluster settings, or {} for a standalone node.
    """
    # Python reads the variable at startup, and the zygote cannot wait until its node has joined.
    return {VARIABLE: str(crc32(_source(directory, cluster).encode())), **os.environ}


def _source(directory: str, cluster: dict[str, Any]) -> str:
    """Return a string that the nodes of one cluster share and other nodes do not."""
    keys = cluster.get("keys")
    if keys is None:
        # Without keys, all nodes are on this host. A standalone node keeps its seed across
        # restarts.
        return _boot_id() + ("" if cluster else os.path.abspath(directory))
    try:
        plain, _seen = key_files.read(keys)
        return str(plain["roster"]["cluster"])
    except SecurityError, LookupError, TypeError:
        return ""  # The node needs these keys too, so it will exit and report the error.


def _boot_id() -> str:
    try:
        with open(_BOOT_ID) as file:
            return file.read()
    except OSError:
        # /proc is emulated. The empty string is still the same for all nodes on this host.
        return ""
