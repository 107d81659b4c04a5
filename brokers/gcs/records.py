"""The GCS records of actors, jobs and nodes, which are stored as msgpack arrays.

Times are in seconds on the clock of the process that wrote the record.
"""

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, Self, cast

import msgpack
from msgspec import Struct, field
from msgspec.structs import astuple

from zray.errors import GcsError
from zray.protocol.limits import NODE_GRACE_S, NODE_LEASE_S, NODE_LEASE_S_MIN
from zray.protocol.version import Release, own_release


class Record(Struct, frozen=True):
    """A record that is stored as the msgpack array [SCHEMA, *fields in order].

    A release only appends fields with defaults, so older records stay readable. A reader ignores
    unknown fields, and drops them if it rewrites the record. A new field is therefore reliable only
    from its cluster version on. Releases up to 0.3 read no unknown field, so SCHEMA keeps them out.
    """

    SCHEMA: ClassVar[int] = 1

    def pack(self) -> bytes:
        values = astuple(self)
        return cast("bytes", msgpack.packb([self.SCHEMA, *values]))

    @classmethod
    def field_of(cls, packed: bytes, name: str) -> Any:
        """Return one field of a stored record, at half the cost of unpack()."""
        return msgpack.unpackb(packed, strict_map_key=False)[1 + cls.__struct_fields__.index(name)]

    @classmethod
    def unpack(cls, packed: bytes) -> Self:
        """Parse a stored record.

        Raises:
            GcsError: a release with a newer schema wrote it.
        """
        schema, *values = msgpack.unpackb(packed, strict_map_key=False)
        if not 1 <= schema <= cls.SCHEMA:
            raise GcsError(
                f"a {cls.__name__} of schema {schema} cannot be read by this release, which knows "
                f"{cls.SCHEMA}; start the release that wrote the store"
            )
        return cls(*values[: len(cls.__struct_fields__)])


class ActorRecord(Record, frozen=True):
    """The record of one actor.

    `state` is one of STATES, and "dead" is final. `incarnation` counts the actor's starts, and
    `restarts_left` is -1 for no limit. `options` holds plain msgpack values for display to an
    operator. `death_cause` is a sentence.
    """

    STATES: ClassVar[tuple[str, ...]] = ("pending", "alive", "restarting", "dead")

    actor_id: bytes
    class_id: bytes
    job_id: bytes = b""
    name: str = ""
    namespace: str = ""
    class_name: str = ""
    state: str = "pending"
    node_id: bytes = b""
    worker_id: bytes = b""
    worker_pid: int = 0
    incarnation: int = 0
    restarts_left: int = 0
    detached: bool = False
    options: Mapping[str, Any] = field(default_factory=dict)
    death_cause: str = ""
    outlives_home: bool = False
    """Whether the actor fails over to its owner node's successor, provided that it may restart."""
    keeper: bytes = b""
    """The node that manages the actor since its owner node died. The actor's id does not show this,
    because the owner node may rejoin and die again."""


class JobRecord(Record, frozen=True):
    """One driver's run. Times are seconds of the caller's clock; `ended_at` is 0 while it runs."""

    SCHEMA: ClassVar[int] = 3
    STATES: ClassVar[tuple[str, ...]] = ("running", "succeeded", "failed", "stopped")

    job_id: bytes
    driver_id: bytes = b""
    driver_pid: int = 0
    entrypoint: str = ""
    namespace: str = ""
    started_at: float = 0.0
    ended_at: float = 0.0
    state: str = "running"
    message: str = ""
    exit_code: int | None = None
    parent_job: str = ""
    """The id of the detached job that this driver runs or submits."""
    release: str = ""
    protocol: int = 0
    """The driver's release, and the newest protocol version that it can use."""


def new_job(driver: bytes, pid: int, hello: Mapping[str, Any], now: float) -> dict[str, Any]:
    """Return the fields of JOB_START for a driver, given the details of its HELLO."""
    fields = {name: hello.get(name) or "" for name in ("entrypoint", "namespace", "parent_job")}
    release = Release(*hello.get("release", own_release()))
    fields |= {"release": release.name, "protocol": release.newest}
    return {"job_id": driver, "driver_id": driver, "driver_pid": pid, "started_at": now, **fields}


class NodeRecord(Record, frozen=True):
    """The record of one node. `incarnation` increases each time that the node joins."""

    SCHEMA: ClassVar[int] = 3
    STATES: ClassVar[tuple[str, ...]] = ("alive", "dead")

    node_id: bytes
    addresses: Mapping[str, str] = field(default_factory=dict)
    resources: Mapping[str, float] = field(default_factory=dict)
    labels: Mapping[str, str] = field(default_factory=dict)
    host: str = ""
    pid: int = 0
    started_at: float = 0.0
    state: str = "alive"
    incarnation: int = 0
    role: str = "node"
    """A role from zray/protocol/roles.py. The node of a remote driver is a client or a gateway."""
    successor: bytes = b""
    """While the node is alive, the node that replicates its lineage. After its death, the node that
    took over from it. b"" means none."""
    inherited: Sequence[bytes] = ()
    """The id prefixes of the dead nodes whose actors this node has taken over."""
    lease_s: float = NODE_LEASE_S_MIN
    """The cluster's setting when the node joined. It is fixed for an incarnation, so the node, the
    GCS and the node's successor count the same lease even while the setting changes. Rows of
    schema 1 have the default, which was the only lease of their release."""
    grace_s: float = NODE_GRACE_S
    release: str = ""
    protocol: int = 0
    """The node's release, and the newest protocol version that it can use."""


class LeaseSettings(Record, frozen=True):
    """The lease and the grace period that the cluster gives to each node that joins, in seconds."""

    lease_s: float = NODE_LEASE_S
    grace_s: float = NODE_GRACE_S
