"""The version of zray, and the names of releases for errors about a mismatch.

PROTOCOL_VERSION in limits.py decides whether two releases can talk to each other.
"""

from .limits import PROTOCOL_VERSION

VERSION = "0.2.0"
_RELEASES = {1: "0.1.0", 2: "0.1.0", PROTOCOL_VERSION: VERSION}
"""By protocol version."""


def release_name(protocol: int = PROTOCOL_VERSION) -> str:
    """Return, for example, "zray 0.2.0 (protocol 3)"."""
    release = f"zray {_RELEASES[protocol]}" if protocol in _RELEASES else "another release of zray"
    return f"{release} (protocol {protocol})"
