"""Authorizes the dashboard's requests by their host, method, origin and token.

docs/internals/threat-model.md gives the reasons for these checks.
"""

import hmac
import ipaddress
import re
from collections.abc import Mapping, Sequence

LOOPBACK = ("localhost", "127.0.0.1", "::1")
_METHODS = ("GET", "HEAD")
_HOST = re.compile(r"(?:\[([0-9a-f:.]+)\]|([^][:/?#@\s]+))(?::[0-9]*)?", re.IGNORECASE)

HEADERS: Mapping[str, str] = {
    "content-security-policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self';"
        " img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "x-frame-options": "DENY",
    "x-content-type-options": "nosniff",
    "referrer-policy": "no-referrer",
    "cache-control": "no-store",
    "cross-origin-resource-policy": "same-origin",
    "cross-origin-opener-policy": "same-origin",
}
"""The headers of every response. They forbid third-party content and framing."""


class Authorizer:
    """The access rules for requests.

    Args:
        token: the bearer token that all paths except ``files`` require.
        names: the accepted values of the Host header. "*" accepts any IP address, which DNS
            rebinding cannot exploit.
        files: the paths of the static files, which contain no data.
    """

    def __init__(self, token: str, names: Sequence[str], files: Sequence[str]) -> None:
        self._token = token.encode()
        self._names = {name.lower() for name in names}
        self._files = frozenset(files)

    def rejection(
        self, method: str, path: str, headers: Sequence[tuple[str, str]]
    ) -> tuple[int, str] | None:
        """Return (status, reason) if a request must be rejected, or None.

        Args:
            path: the path without the query string.
            headers: the headers, with lower-case names that may repeat.
        """
        if not self._is_valid_host([value for name, value in headers if name == "host"]):
            return (
                421,
                "wrong host name: open the address that `zray-node dashboard` printed",
            )
        if method not in _METHODS:
            return 405, "the dashboard is read-only: only GET and HEAD are allowed"
        by_name = dict(headers)
        fetch_site = by_name.get("sec-fetch-site", "none")
        is_visit = path == "/" and by_name.get("sec-fetch-dest", "document") == "document"
        if fetch_site not in ("none", "same-origin") and not is_visit:
            return 403, "requests from other sites are refused"
        if by_name.get("sec-fetch-dest") in ("iframe", "frame", "embed", "object"):
            return 403, "the dashboard cannot be embedded in other pages"
        if path in self._files:
            return None
        presented = (
            by_name.get("authorization", "").removeprefix("Bearer ").encode(errors="replace")
        )
        if not hmac.compare_digest(presented, self._token):
            return (
                401,
                "no token, or an old one: open the address that `zray-node dashboard` printed",
            )
        return None

    def _is_valid_host(self, hosts: list[str]) -> bool:
        """Return whether there is exactly one Host and it is accepted, against DNS rebinding."""
        if len(hosts) != 1:
            return False
        match = _HOST.fullmatch(hosts[0])
        if match is None:
            return False  # A URL built from a malformed Host could have another path.
        name = (match[1] or match[2]).lower()
        return name in self._names or ("*" in self._names and _is_address(name))


def _is_address(name: str) -> bool:
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True
