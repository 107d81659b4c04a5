"""Checks with TCP connections whether a node's process has died.

The port of a killed process refuses connections, whereas a live process greets them, however busy
its event loop is. Silence proves nothing, because it may be a network partition; the node's lease
decides that case.
"""

import contextlib
import socket
import threading
from collections import deque
from collections.abc import Callable

from zray.net.addresses import lookup
from zray.protocol.link_packets import is_outbound_only

_TIMEOUT_S = 1.0
_CONFIRMATIONS = 3
"""The port must be closed this many times in a row, because a firewall may reset one probe."""


class Prober:
    """Runs probes in background threads and collects their results. One thread may call it.

    Args:
        wake: called from another thread when take_dead() has a result.
    """

    def __init__(self, wake: Callable[[], object]) -> None:
        self._wake = wake
        self._dead: deque[bytes] = deque()

    def probe(self, name: bytes, address: str) -> None:
        """Probe "tcp://HOST:PORT". If the port is closed, take_dead() returns the name."""
        if is_outbound_only(address):
            return
        # If the process has no thread to spare, the lease decides.
        with contextlib.suppress(RuntimeError):
            threading.Thread(
                target=self._run_probe, args=(name, address), name="zray-probe", daemon=True
            ).start()

    def _run_probe(self, name: bytes, address: str) -> None:
        if all(is_port_closed(address) for _ in range(_CONFIRMATIONS)):
            self._dead.append(name)
            self._wake()

    def take_dead(self) -> list[bytes]:
        """Return the names whose ports were found closed since the last call."""
        dead = []
        while self._dead:
            dead.append(self._dead.popleft())
        return dead


def is_port_closed(address: str) -> bool:
    """Return whether "tcp://HOST:PORT" is certainly closed. Each IP may take two seconds."""
    host, _, port = address.removeprefix("tcp://").rpartition(":")
    try:
        ips = lookup(host)
    except OSError:
        return False
    # A live node may listen at only one address of its name.
    return all(_is_refused(ip, int(port)) for ip in ips)


def _is_refused(ip: str, port: int) -> bool:
    try:
        with socket.create_connection((ip, port), _TIMEOUT_S) as probe:
            # A ZMTP listener sends its greeting first. A dying process closes the connection
            # instead, and so does a proxy in front of a closed port.
            return not probe.recv(1)
    except ConnectionRefusedError, ConnectionResetError:
        return True
    except OSError:
        return False  # The host is unreachable or did not reply in time.
