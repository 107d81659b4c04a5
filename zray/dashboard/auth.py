"""Who may look at the page: its name, other sites, frames, methods, the token.

What    Guard judges a request by its head, and says why it is refused.
Never   reads a body, or knows what is asked for beyond its path.
Spec    docs/explanation/threat-model.md, "The page".
"""

from __future__ import annotations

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
"""Of every answer: the page takes nothing from elsewhere, and nobody puts it into theirs."""


class Guard:
    """What a request has to show.

    Args:
        token: without it only files are given, which are the same for everybody.
        names: under which the page is served. Among these "*" stands for every address, which
            nobody can have a name of his own lead to.
        files: paths that need no token.
    """

    def __init__(self, token: str, names: Sequence[str], files: Sequence[str]) -> None:
        self._token = token.encode()
        self._names = {name.lower() for name in names}
        self._files = frozenset(files)

    def refusal(
        self, method: str, path: str, headers: Sequence[tuple[str, str]]
    ) -> tuple[int, str] | None:
        """Return status and reason where a request is refused.

        Args:
            method: of the request.
            path: without what follows a question mark.
            headers: names in lower case; some may be there twice.
        """
        if not self._is_ours([value for name, value in headers if name == "host"]):
            return (
                421,
                "this page has another name: open the address that `zray-node dashboard` printed",
            )
        if method not in _METHODS:
            return 405, "this page changes nothing: GET and HEAD are all there is"
        known = dict(headers)
        comes_from = known.get("sec-fetch-site", "none")
        is_visit = path == "/" and known.get("sec-fetch-dest", "document") == "document"
        if comes_from not in ("none", "same-origin") and not is_visit:
            return 403, "requests of other sites are refused"
        if known.get("sec-fetch-dest") in ("iframe", "frame", "embed", "object"):
            return 403, "this page is not shown in others"
        if path in self._files:
            return None
        shown = known.get("authorization", "").removeprefix("Bearer ").encode(errors="replace")
        if not hmac.compare_digest(shown, self._token):
            return (
                401,
                "no token, or an old one: open the address that `zray-node dashboard` printed",
            )
        return None

    def _is_ours(self, hosts: list[str]) -> bool:
        """Whether the one Host is a name of this page: another may be a site that leads here."""
        if len(hosts) != 1:
            return False
        found = _HOST.fullmatch(hosts[0])
        if found is None:
            return False  # Whoever makes an address of it would find another path there.
        name = (found[1] or found[2]).lower()
        return name in self._names or ("*" in self._names and _is_address(name))


def _is_address(name: str) -> bool:
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True
