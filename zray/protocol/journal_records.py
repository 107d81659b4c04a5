"""The records from which a named detached actor is revived after the loss of its nodes.

The *journal catalog* has one JournalRecord for each such name. In a cluster the catalog is a key
range of the GCS table "cluster". Each copy of the journal has a Manifest beside it.
"""

from hashlib import blake2b
from typing import Any, NamedTuple, Self

from .ids import ActorId
from .packing import packb, unpackb
from .specs import ActorSpec

VERSION = 1
CATALOG_PREFIX = b"journal"
RECORD_PREFIX = CATALOG_PREFIX + b"\0"
CATALOG_ID_KEY = CATALOG_PREFIX + b"-catalog"
"""The key of the catalog's random id. A restored or recovered cluster has a new one."""

BACKUP_PART = "journal"
"""The kind of a backup's part that has [packed record, *the fields of a JournalPart]."""

LIVE, LOST, ENDED = "live", "lost", "ended"
"""The states of a record: its actor was last known to be alive, was lost with a node and awaits
revival, or was killed, has exited or has failed. ENDED is final for that actor."""


def record_key(namespace: str, name: str) -> bytes:
    """Return the catalog key of an actor's name."""
    return RECORD_PREFIX + blake2b(packb([namespace, name]), digest_size=16).digest()


def catalog_key_of(details: ActorSpec) -> bytes:
    return record_key(details["namespace"] or "", details["name"] or "")


def is_node_durable(details: ActorSpec) -> bool:
    """Return whether an actor has durable=True, so that the node keeps its files."""
    durable = details.get("durable")
    return durable is not None and not durable[0]


def is_revivable(details: ActorSpec) -> bool:
    """Return whether an actor belongs in the catalog."""
    is_journaled = details.get("recovery") in ("replay", "state")
    is_on_node = details.get("durable") is None or is_node_durable(details)
    return bool(details["name"] and details["detached"] and is_journaled and is_on_node)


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
    details: ActorSpec
    job: dict[str, Any]
    """The details of the actor's job, such as its import path."""

    @property
    def key(self) -> bytes:
        return catalog_key_of(self.details)

    @property
    def is_durable(self) -> bool:
        return is_node_durable(self.details)

    @property
    def label(self) -> str:
        return f"actor {self.details['name']!r} in namespace {self.details['namespace']!r}"

    def pack(self) -> bytes:
        return packb([VERSION, *self])

    @classmethod
    def unpack(cls, packed: bytes) -> Self:
        """Parse a record. Raises ValueError or TypeError if it is malformed or too new."""
        version, *fields = unpackb(packed)
        if version != VERSION:
            raise ValueError(f"it has format {version}, and this release reads format {VERSION}")
        record = cls(*fields)
        return record._replace(holders=tuple(Holder(*row) for row in record.holders))

    def updated(self, changes: dict[str, Any]) -> Self | None:
        """Return the record with changed fields, or None if its journal is to be deleted."""
        record = self._replace(**changes)
        if self.state == ENDED:
            return record._replace(state=ENDED)
        is_wanted = record.holders and (record.is_durable or record.state == LOST)
        return record if record.state == LIVE or is_wanted else None


class Manifest(NamedTuple):
    """A node's copy of a record, which is stored beside the journal."""

    catalog_id: str
    """The catalog that the record came from. Only that catalog can declare the journal obsolete."""
    record: JournalRecord
