"""The releases of zray, and the rules for the protocol version that they use together.

A release can use the protocols from OLDEST_PROTOCOL_VERSION to PROTOCOL_VERSION (limits.py). The
GCS stores the *cluster version*, as etcd does (brokers/gcs/cluster_version.py), and each node
passes it on to its processes. Code that sends or stores something new first asks in_use(). Readers
never ask, because another process may learn of a raise first.
"""

import sys
from typing import NamedTuple

from . import limits

PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"
"""Pickled code loads only in the same minor version of Python."""

VERSION = "0.7.0"

HANDSHAKE_VERSION = 5
"""The number with which every LINK_HELLO starts. Its details name the sender's release."""

_cluster_version = 0


class Release(NamedTuple):
    """A release's name, and the range of the protocol versions that it can use."""

    name: str
    oldest: int
    newest: int

    def __str__(self) -> str:
        name = f"zray {self.name}" if self.name else "another release of zray"
        if self.oldest == self.newest:
            return f"{name} (protocol {self.newest})"
        return f"{name} (protocols {self.oldest} to {self.newest})"

    def overlaps(self, other: Release) -> bool:
        return self.oldest <= other.newest and other.oldest <= self.newest

    def refusal(self, cluster_version: int) -> str:
        """Return why this release cannot use a cluster version, or "". 0 means an unknown one."""
        if not cluster_version or self.oldest <= cluster_version <= self.newest:
            return ""
        if cluster_version > self.newest:
            advice = "the version cannot be lowered, so upgrade zray"
        else:
            advice = "finish the previous upgrade with `zray-node cluster-version --raise`"
        return f"{self} cannot use the cluster version {cluster_version}: {advice}"


def own_release() -> Release:
    return Release(VERSION, limits.OLDEST_PROTOCOL_VERSION, limits.PROTOCOL_VERSION)


def in_use(cluster_version: int = 0) -> int:
    """Return the newest protocol version that this process may send or store.

    It is the oldest of this release until the process has learned the cluster version. An observer
    passes the version of the cluster that it asks, which need not be that of its process.
    """
    own = own_release()
    return max(own.oldest, min(cluster_version or _cluster_version, own.newest))


def too_new(feature: str, since: int, cluster_version: int) -> str:
    return (
        f"{feature} needs the cluster version {since}, and that is {cluster_version}: finish the"
        " upgrade with `zray-node cluster-version --raise`"
    )


def use(cluster_version: int) -> None:
    """Record the version of the cluster that this process belongs to."""
    global _cluster_version
    _cluster_version = cluster_version
