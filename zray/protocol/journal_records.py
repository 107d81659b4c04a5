"""The records from which a named detached actor is revived after the loss of its nodes.

The *journal catalog* has one JournalRecord for each such name. In a cluster the catalog is a key
range of the GCS table "cluster". Each copy of the journal has a Manifest beside it.
"""

from hashlib import blake2b
from typing import Any, NamedTuple, Self

from .ids import ActorId
from .packing import packb, unpackb
from .specs import ActorSpec, Lifecycle, decode_actor, encode_actor

VERSION = 1
WITNESS_VERSION = 2
"""The format of a record with any of its last three fields. It needs cluster version 6."""
CATALOG_PREFIX = b"journal"
RECORD_PREFIX = CATALOG_PREFIX + b"\0"
CATALOG_ID_KEY = CATALOG_PREFIX + b"-catalog"
"""The key of the catalog's random id. A restored or recovered cluster has a new one."""
TOMBSTONE_PREFIX = b"deleted-journal\0"
SUBSCRIPTION_CHANGES = "zray-subscription-changes"
"""The key-value namespace with the changes that actors have yet to store in their journals."""

BACKUP_PART = "journal"
"""The kind of a backup's part that has [packed record, *the fields of a JournalPart]."""
OMITTED_PART = "omitted"
"""The kind of a backup's part that has the catalog keys of the durable actors on absent nodes."""

LIVE, LOST, ENDED = "live", "lost", "ended"
"""The states of a record: its actor was last known to be alive, was lost with a node and awaits
revival, or was killed, has exited or has failed. ENDED is final for that actor."""


def record_key(namespace: str, name: str) -> bytes:
    """Return the catalog key of an actor's name."""
    return RECORD_PREFIX + blake2b(packb([namespace, name]), digest_size=16).digest()


def tombstone_key(key: bytes) -> bytes:
    """Return the key of the empty row that the deletion of a record leaves.

    All names share 65,536 such rows, as in a Bloom filter. Only a missing row proves anything.
    """
    return TOMBSTONE_PREFIX + key[-2:]


def change_queue_prefix(identity: bytes) -> bytes:
    """Return the start of an actor's keys in SUBSCRIPTION_CHANGES."""
    return blake2b(packb([identity]), digest_size=12).digest()


def catalog_key_of(spec: ActorSpec) -> bytes:
    return record_key(spec.namespace, spec.name or "")


def is_node_durable(spec: ActorSpec) -> bool:
    """Return whether an actor has durable=True, so that the node keeps its files."""
    return spec.durable is not None and not spec.durable.directory


def is_revivable(spec: ActorSpec) -> bool:
    """Return whether an actor belongs in the catalog."""
    is_on_node = spec.durable is None or is_node_durable(spec)
    return bool(spec.name and spec.detached and spec.is_journaled and is_on_node)


class Holder(NamedTuple):
    """A directory that holds journals."""

    directory_id: str
    boot_id: bytes
    """The boot of its machine. An unsynced journal is valid only during that boot."""
    location: str
    """The host and the node's directory, for messages."""


class JournalRecord(NamedTuple):
    """The latest actor of one name, and the copies of its journal."""

    actor: ActorId
    generation: int
    """The number of actors that have had this journal."""
    previous: ActorId
    """The actor whose journal this one has taken over, or b""."""
    state: str
    holders: tuple[Holder, ...]
    """The in-sync set: the directories whose copy covers every reply that has been released."""
    class_id: bytes
    spec: ActorSpec
    lifecycle: Lifecycle
    job: dict[str, Any]
    """The details of the actor's job, such as its import path."""
    watermark: int = 0
    """A number of calls that every holder has stored. A copy with fewer is stale."""
    root: ActorId = b""
    """The earliest known actor of this journal. Only a committed claim sets it."""
    resumed_at: int = 0
    """The number of calls in the copy that this actor has taken over, or 0 if that is unknown."""

    @property
    def key(self) -> bytes:
        return catalog_key_of(self.spec)

    @property
    def is_durable(self) -> bool:
        return is_node_durable(self.spec)

    @property
    def label(self) -> str:
        return f"actor {self.spec.name!r} in namespace {self.spec.namespace!r}"

    def pack(self) -> bytes:
        fields = [*self[:6], encode_actor(self.spec, self.lifecycle), self.job]
        added = self.watermark, self.root, self.resumed_at
        return packb([WITNESS_VERSION, *fields, *added] if any(added) else [VERSION, *fields])

    @classmethod
    def unpack(cls, packed: bytes) -> Self:
        """Parse a record. Raises ValueError or TypeError if it is malformed or too new."""
        version, *fields = unpackb(packed)
        if version not in (VERSION, WITNESS_VERSION):
            raise ValueError(f"it has format {version}, and this release reads formats 1 and 2")
        actor, generation, previous, state, rows, class_id, stored, *rest = fields
        holders = tuple(Holder(*row) for row in rows)
        spec, lifecycle = decode_actor(stored)
        return cls(actor, generation, previous, state, holders, class_id, spec, lifecycle, *rest)

    def with_changes(self, changes: dict[str, Any]) -> Self:
        """Apply the changes of a JOURNAL_UPDATE, in which "details" is encode_actor()'s map."""
        fields = dict(changes)
        if "details" in fields:
            fields["spec"], fields["lifecycle"] = decode_actor(fields.pop("details"))
        fields["watermark"] = max(self.watermark, fields.get("watermark", 0))
        return self._replace(**fields)

    def updated(self, changes: dict[str, Any]) -> Self | None:
        """Return the record with changed fields, or None if its journal is to be deleted."""
        record = self.with_changes(changes)
        if self.state == ENDED:
            return record._replace(state=ENDED)
        is_wanted = record.holders and (record.is_durable or record.state == LOST)
        return record if record.state == LIVE or is_wanted else None


class Manifest(NamedTuple):
    """A node's copy of a record, which is stored beside the journal."""

    catalog_id: str
    """The catalog that the record came from. Only that catalog can declare the journal obsolete."""
    record: JournalRecord
