"""What `zray-node debug` does.

What    Connects this terminal to a task or actor that has called breakpoint() on this machine.
Never   debugs itself: the debugger runs where the program runs (actors/telemetry/debugger.py).
"""

from __future__ import annotations

import os
import select
import socket

from zray import errors
from zray.host.node_directory import BREAKPOINT

_BLOCK_BYTES = 4096


def debug(directory: str, worker: int | None) -> int:
    """Attach to a worker; returns the exit code.

    Args:
        directory: of its node.
        worker: its pid; None: the one that waits.
    """
    waiting = sorted(
        int(entry.name.removesuffix(BREAKPOINT))
        for entry in os.scandir(directory)
        if entry.name.endswith(BREAKPOINT)
    )
    if worker is None and len(waiting) == 1:
        (worker,) = waiting
    if worker not in waiting:
        others = ", ".join(map(str, waiting))
        found = f"these wait here: {others}" if waiting else "nothing here waits at a breakpoint()"
        raise errors.OptionError(found, option="pid")
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(os.path.join(directory, f"{worker}{BREAKPOINT}"))
        return _talk(connection)


def _talk(connection: socket.socket) -> int:
    """Hand on what is typed, and print what comes, until the program runs on."""
    read_from = [connection.fileno(), 0]
    try:
        while True:
            ready, _, _ = select.select(read_from, [], [])
            if 0 in ready:
                typed = os.read(0, _BLOCK_BYTES)
                if typed:
                    connection.sendall(typed)
                else:
                    read_from.remove(0)
                    connection.shutdown(socket.SHUT_WR)
            if connection.fileno() in ready:
                said = connection.recv(_BLOCK_BYTES)
                if not said:
                    return 0
                os.write(1, said)
    except (KeyboardInterrupt, BrokenPipeError, ConnectionResetError):
        return 0  # It runs on, or had ended before it had read all that was typed.
