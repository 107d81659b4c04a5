"""Resolves host names in background threads.

libzmq resolves a name in its I/O thread, where a silent name server would stop every connection of
the context. Sockets therefore get only numeric addresses. If a name has several, their owners try
one after the other.
"""

import ipaddress
import threading
import time
from collections.abc import Callable

from zray.protocol import knobs

from .addresses import endpoint, host_of, lookup

_REFRESH_S = 1.0
"""The least time between two lookups of one name."""
_NAMES_MAX = knobs.rebuilds(4096)
"""The number of host names whose addresses are cached. One more evicts the name with the oldest
lookup."""

_last_answers: dict[tuple[str, bool], list[str]] = {}
"""The last addresses of each name, the best one first. All resolvers share them, so that any
connection to a known peer can be made while the name server is down."""


class Resolver:
    """Answers from a cache, and refreshes the names that it is asked for. One thread may call it.

    Args:
        wake: called from another thread after a lookup has succeeded.
        prefers_ipv6: the family to try first for a name that has addresses of both.
    """

    def __init__(self, wake: Callable[[], object], *, prefers_ipv6: bool) -> None:
        self._wake = wake
        self._prefers_ipv6 = prefers_ipv6
        self._refresh_at: dict[str, float] = {}

    def resolve(self, address: str, *, last: str = "", has_failed: bool = False) -> str:
        """Return the numeric endpoint to dial for "tcp://HOST:PORT", or "" if none is known.

        Args:
            last: the caller's previous result, which it keeps while the name has that address.
            has_failed: whether to return the address after `last` instead, round robin.
        """
        known = self.candidates(address)
        index = known.index(last) + has_failed if last in known else 0
        return known[index % len(known)] if known else ""

    def candidates(self, address: str) -> list[str]:
        """Return "tcp://HOST:PORT" with each of the host's last known IP addresses."""
        host, _, port = address.removeprefix("tcp://").rpartition(":")
        if _is_numeric(host):
            return [address]
        if host == "localhost":
            ips = ["::1", "127.0.0.1"] if self._prefers_ipv6 else ["127.0.0.1"]
        else:
            if time.monotonic() >= self._refresh_at.get(host, 0.0):
                self._start_lookup(host)
            ips = _last_answers.get((host, self._prefers_ipv6), [])
        return [endpoint(ip, int(port)) for ip in ips]

    def on_connected(self, address: str, resolved: str) -> None:
        """Make this process's later connections to a name begin with an address that works."""
        key = host_of(address), self._prefers_ipv6
        if ips := _last_answers.get(key):
            _last_answers[key] = sorted(ips, key=lambda ip: ip != host_of(resolved))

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
            ips = lookup(host)
        except OSError, UnicodeError:
            return  # The last answer stays in use.
        finally:
            self._refresh_at[host] = time.monotonic() + _REFRESH_S
        ips.sort(key=lambda ip: (":" in ip) != self._prefers_ipv6)
        # A name server may shuffle its answers, so the known ones keep their order.
        kept = [ip for ip in _last_answers.get((host, self._prefers_ipv6), ()) if ip in ips]
        _last_answers[host, self._prefers_ipv6] = list(dict.fromkeys((*kept, *ips)))
        self._wake()


def _is_numeric(host: str) -> bool:
    try:
        ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return False
    return True
