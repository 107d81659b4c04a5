"""`zray-node debug`, which connects this terminal to a worker that is at a breakpoint().

The debugger itself runs in the worker (actors/telemetry/debugger.py).
"""

import os
import select
import socket

from zray import errors
from zray.host.node_directory import BREAKPOINT_SUFFIX
from zray.protocol import knobs

_BLOCK_BYTES = knobs.tunes(4096)
"""The size of one read."""


def debug(directory: str, worker: int | None) -> int:
    """Attach to the worker with this pid, or to the only waiting one. Return the exit code."""
    waiting = sorted(
        int(entry.name.removesuffix(BREAKPOINT_SUFFIX))
        for entry in os.scandir(directory)
        if entry.name.endswith(BREAKPOINT_SUFFIX)
    )
    if worker is None and len(waiting) == 1:
        (worker,) = waiting
    if worker not in waiting:
        others = ", ".join(map(str, waiting))
        message = (
            f"these workers wait at a breakpoint(): {others}"
            if waiting
            else "nothing here waits at a breakpoint()"
        )
        raise errors.OptionError(message, option="pid")
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(os.path.join(directory, f"{worker}{BREAKPOINT_SUFFIX}"))
        return _relay(connection)


def _relay(connection: socket.socket) -> int:
    """Relay stdin and the debugger's output until the program continues."""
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
                output = connection.recv(_BLOCK_BYTES)
                if not output:
                    return 0
                os.write(1, output)
    except KeyboardInterrupt, BrokenPipeError, ConnectionResetError:
        return 0  # The program has continued, or exited with input unread.
