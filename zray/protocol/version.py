"""The version of zray, and the names of releases for errors about a mismatch.

PROTOCOL_VERSION in limits.py decides whether two releases can talk to each other.
"""

import sys

from . import limits

PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"
"""Pickled code loads only in the same minor version of Python."""

VERSION = "0.4.0"
_EARLIER = {1: "zray 0.1.0", 2: "zray 0.1.0", 3: "zray 0.2.0", 4: "zray 0.3.0"}
"""The names of earlier releases, by protocol version."""


def release_name(protocol: int | None = None) -> str:
    """Name the release that uses a protocol, by default this one: "zray 0.2.0 (protocol 3)"."""
    if protocol is None:
        return f"zray {VERSION} (protocol {limits.PROTOCOL_VERSION})"
    return f"{_EARLIER.get(protocol, 'another release of zray')} (protocol {protocol})"
