"""Restarts a node that the cluster has declared dead, by exec() in the same process.

The pid, the directory, the log and the parent stay the same, so a supervisor sees no exit. The node
gets a new id, so nothing of the dead incarnation can be mistaken for the new one's. No object,
actor, driver or connection carries over.
"""

import json
import os
import signal
import sys
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, NoReturn

from zray.host import installation
from zray.protocol import knobs

if TYPE_CHECKING:
    pass

ENDING_SIGNALS = (signal.SIGTERM, signal.SIGINT)
"""The signals that ask a node to stop."""

_ADDRESSES_MAX = knobs.rebuilds(16)
"""The former members that a restarted node dials. It learns of the others from any that is
alive."""


def settings_for_restart(
    settings: dict[str, Any], own: str, known: Iterable[str]
) -> dict[str, Any]:
    """Return the settings for the restarted node.

    Args:
        settings: the current settings.
        own: this node's address.
        known: the addresses of the nodes that it knew.
    """
    former = settings["cluster"]
    # The addresses of earlier lives must leave room for those of the present members.
    earlier, half = list(former.get("join", ())), _ADDRESSES_MAX // 2
    join = [each for each in dict.fromkeys((*earlier[:half], *known, *earlier)) if each != own]
    if len(join) > _ADDRESSES_MAX:
        knobs.reached("_ADDRESSES_MAX")
    cluster: dict[str, Any] = {
        # The cluster has stored the lease settings by now, and may have been given newer ones.
        **{name: value for name, value in former.items() if name != "leases"},
        "life": int(former.get("life", 1)) + 1,
        "join": join[:_ADDRESSES_MAX],
    }
    return {**settings, "cluster": cluster}


def exec_restart(directory: str, settings: dict[str, Any], lock: int) -> NoReturn:
    """Replace this process with a new node. The kernel closes everything but the log and the lock.

    Args:
        lock: the descriptor of the directory lock, which stays held across the restart.

    The caller must block ENDING_SIGNALS first. A signal that arrives meanwhile stays pending, and
    ends the new node when it calls unblock_signals().
    """
    devnull = os.open(os.devnull, os.O_WRONLY)
    for descriptor in (devnull, lock):
        os.set_inheritable(descriptor, True)
    command = [
        *(sys.executable, *installation.run_module("zray.brokers"), "node", "--dir", directory),
        *("--ready-fd", str(devnull), "--settings", json.dumps(settings)),
        *("--lock-fd", str(lock)),
    ]
    os.execv(sys.executable, command)


def unblock_signals() -> None:
    """Let a signal that arrived during a restart end the process before it has any state."""
    signal.pthread_sigmask(signal.SIG_UNBLOCK, ENDING_SIGNALS)
