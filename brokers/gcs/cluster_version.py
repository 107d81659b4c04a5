"""The cluster version: the protocol version that all members use, which one row of the GCS holds.

A new cluster starts with the newest version of its release. After an upgrade the cluster keeps its
version, so every member may still go back, until the operator raises it. A standalone node has the
same row in its local tables. The members are the living nodes and the running drivers.

Invariants:

- The version never falls.
- Every living node can use the version, because JOIN and RAISE_VERSION both check that.
"""

from collections.abc import Iterator
from typing import NamedTuple

from zray.errors import GcsError
from zray.protocol import knobs
from zray.protocol.ids import node_of
from zray.protocol.packing import packb, unpackb
from zray.protocol.sizes import listed
from zray.protocol.version import Release, own_release

from ..storage.store import Put, State, Write
from . import commands
from .apply_deaths import Applied
from .records import JobRecord, NodeRecord

TABLE, KEY = commands.SETTINGS_TABLE, b"version"
_NAMED_MAX = knobs.counts(5)
"""The members that a refused raise of the cluster version names. It counts the others."""


class MemberRelease(NamedTuple):
    """One row of the reply to RELEASES."""

    member: str
    """A description for the operator."""
    release: str
    protocol: int
    """The newest version that the member can use."""


def parse(packed: bytes | None) -> int:
    return 0 if packed is None else int(unpackb(packed))


def stored(state: State) -> int:
    """Return the cluster version, or 0 before the first node has joined."""
    entry = state.get(TABLE, KEY)
    return parse(None if entry is None else entry.value)


def admit(state: State, release: Release) -> list[Write]:
    """Return the writes with which a node of this release joins, or raise GcsError.

    A cluster that has skipped a release during a full stop has a version that its own GCS cannot
    use any more. The version then rises to the oldest one that it can.
    """
    before, own = stored(state), own_release()
    version = max(before, own.oldest) if before else own.newest
    if reason := release.refusal(version):
        raise GcsError(reason)
    return [] if version == before else [Put(TABLE, KEY, packb(version))]


def releases(state: State, _command: commands.Releases, _now: float) -> Applied:
    return [stored(state), list(_members(state))], []


def raise_version(state: State, command: commands.RaiseVersion, _now: float) -> Applied:
    version, own = command.version, own_release()
    if version <= stored(state):
        return False, []
    members = list(_members(state))
    behind = [each for each in members if each.protocol < version]
    if not behind and own.newest < version:  # A standalone node is not in its own table.
        behind = [MemberRelease("the node", own.name, own.newest)]
    if behind:
        texts = [f"{each.member} runs zray {each.release or '0.3.0 or older'}" for each in behind]
        names = listed(texts, _NAMED_MAX, lambda: knobs.reached("_NAMED_MAX"))
        raise GcsError(
            f"the cluster version stays {stored(state)}, because not all members can use"
            f" {version}: {names}. Upgrade or stop them first"
        )
    return True, [Put(TABLE, KEY, packb(version))]


def _members(state: State) -> Iterator[MemberRelease]:
    nodes = [NodeRecord.unpack(entry.value) for _key, entry in state.scan("nodes").entries]
    jobs = [JobRecord.unpack(entry.value) for _key, entry in state.scan("jobs").entries]
    running = [job for job in jobs if job.state == "running"]
    hosts = {node.node_id: f" on {node.host}" for node in nodes}
    with_driver = {node_of(job.job_id) for job in running}
    for node in nodes:
        # The node of a remote driver is a part of that program, and has its release.
        if node.state == "alive" and (node.role == "node" or node.node_id not in with_driver):
            name = f"{node.role} {node.node_id.hex()}{hosts[node.node_id]}"
            yield MemberRelease(name, node.release, node.protocol)
    for job in running:
        place = f"pid {job.driver_pid}{hosts.get(node_of(job.job_id), '')}"
        yield MemberRelease(f"driver {job.entrypoint!r} ({place})", job.release, job.protocol)
