"""Resolves host names in background threads.

libzmq resolves a name in its I/O thread, where a silent name server would stop every connection of
the context. Sockets therefore get only numeric addresses.
"""

from __future__ import annotations

import ipaddress
import socket
import threading
import time
from collections.abc import Callable

from zray.protocol import knobs

from .addresses import endpoint

_REFRESH_S = 1.0
"""The least time between two lookups of one name."""
_NAMES_MAX = knobs.rebuilds(4096)
"""The number of host names whose addresses are cached. One more evicts the name with the oldest
lookup."""

_last_answers: dict[tuple[str, bool], str] = {}
"""The last address of each name. All resolvers share it, so that any connection to a known peer
can be made while the name server is down."""


class Resolver:
    """Answers from a cache, and refreshes the names that it is asked for. One thread may call it.

    Args:
        wake: called from another thread after a lookup has succeeded.
        prefers_ipv6: the family to use for a name that has addresses of both.
    """

    def __init__(self, wake: Callable[[], object], *, prefers_ipv6: bool) -> None:
        self._wake = wake
        self._prefers_ipv6 = prefers_ipv6
        self._refresh_at: dict[str, float] = {}

    def resolve(self, address: str) -> str:
        """Return "tcp://HOST:PORT" with the host's last known IP address, or "" if it has none."""
        host, _, port = address.removeprefix("tcp://").rpartition(":")
        if _is_numeric(host):
            return address
        if host == "localhost":
            return endpoint("::1" if self._prefers_ipv6 else "127.0.0.1", int(port))
        if time.monotonic() >= self._refresh_at.get(host, 0.0):
            self._start_lookup(host)
        ip = _last_answers.get((host, self._prefers_ipv6))
        return "" if ip is None else endpoint(ip, int(port))

    def _start_lookup(self, host: str) -> None:
        if len(self._refresh_at) >= _NAMES_MAX and host not in self._refresh_at:
            knobs.reached("_NAMES_MAX")
            refresh_at = self._refresh_at.copy()  # The lookup threads change the original.
            oldest = min(refresh_at, key=refresh_at.__getitem__)
            del self._refresh_at[oldest]
            _last_answers.pop((oldest, self._prefers_ipv6), None)
        self._refresh_at[host] = float("inf")
        try:
            threading.Thread(
                target=self._look_up, args=(host,), name="zray-dns", daemon=True
            ).start()
        except RuntimeError:  # The process has no thread to spare, so a later call tries again.
            self._refresh_at[host] = time.monotonic() + _REFRESH_S

    def _look_up(self, host: str) -> None:
        try:
            answers = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError):
            return  # The last answer stays in use.
        finally:
            self._refresh_at[host] = time.monotonic() + _REFRESH_S
        ips = [str(address[0]) for *_, address in answers]
        preferred = [ip for ip in ips if (":" in ip) == self._prefers_ipv6]
        _last_answers[host, self._prefers_ipv6] = (preferred or ips)[0]
        self._wake()


def _is_numeric(host: str) -> bool:
    try:
        ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return False
    return True
