"""Starts a new actor on the journal of an earlier one, or on a new journal, under the same name.

A claim has these steps, and gives the name up again if one fails:

1. Register the name. The GCS frees a name only after its last holder has certainly stopped, so this
   is the fence against two live copies.
2. On a node of the in-sync set, repair the journal and link it to the new actor's id.
3. Replace the catalog record, unless it has changed since it was read. This is the commit point.
4. Create the actor. The journal keeps its old name until the catalog shows that as obsolete.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from zray import errors
from zray.host.journal_store import JournalStore
from zray.protocol import peer_messages
from zray.protocol.ids import ActorId, NodeId
from zray.protocol.journal_records import JournalRecord, Manifest
from zray.protocol.runtime_env import code_ids
from zray.protocol.specs import ActorSpec

from .disk_jobs import DiskJobs
from .journal_catalog import Catalog, Snapshot
from .revival_policy import may_lack_journal

if TYPE_CHECKING:
    from ..node import Node

_MISSING = "the file is missing"

OnClaimed = Callable[[JournalRecord | None, Exception | None], None]
"""Called with the new record, with an error, or with neither if another actor was faster."""


class Claim(Struct, frozen=True):
    """A request to make an actor the holder of a name's journal."""

    seen: Snapshot
    """The catalog entry that the claim replaces."""
    record: JournalRecord
    """The new entry."""
    source: NodeId
    """The node with the journal of record.previous, or b"" if the journal is new."""


class JournalClaims:
    """The claims of one node, and its part in the claims of other nodes."""

    def __init__(self, node: Node, store: JournalStore, catalog: Callable[[], Catalog]) -> None:
        self._node, self._store, self._catalog = node, store, catalog
        self.repairs = DiskJobs(node.loop.wakeup.set)
        self.busy: set[bytes] = set()
        """The keys with a claim in progress on this node."""
        self._remote_links: dict[ActorId, tuple[NodeId, Callable[[str], None]]] = {}

    def claim(self, claim: Claim, done: OnClaimed) -> None:
        """Run steps 1 to 3. `done` does step 4."""
        node, record = self._node, claim.record
        self.busy.add(record.key)

        def registered(is_free: bool, error: Exception | None) -> None:
            if not is_free:
                self.busy.discard(record.key)
                done(None, error)
            elif claim.source:
                self.link(claim.source, Manifest(claim.seen.catalog_id, record), linked)
            else:
                linked("")

        def linked(problem: str) -> None:
            nonlocal record
            previous = claim.seen.record
            if problem == _MISSING and previous and may_lack_journal(previous):
                details: ActorSpec = {**record.details, "has_journal": False}
                problem, record = "", record._replace(details=details, holders=())
            if problem := problem or self.save_code(record):
                text = f"the journal of {record.label} cannot be used: {problem}"
                swapped(False, errors.DurabilityError(text, reason=problem))
            else:
                self._catalog().swap(record.key, claim.seen, record, swapped)

        def swapped(is_swapped: Any, error: Exception | None) -> None:
            self.busy.discard(record.key)
            if not is_swapped:
                node.local_tables.actor_died(record.actor)
                node.shared_tables.actor_died(record.actor, keeps_name=False)
                if not isinstance(error, errors.GcsError):  # Otherwise the outcome is unknown.
                    with contextlib.suppress(OSError):
                        self._store.remove(record.actor)
            done(record if is_swapped else None, error)

        spec = (record.actor, record.class_id, record.job["job"], record.details)
        node.shared_tables.register_actor(*spec, registered)

    def link(self, source: NodeId, manifest: Manifest, done: Callable[[str], None]) -> None:
        """Have a node do step 2. `done` gets the text of an error, or ""."""
        cluster, record = self._node.cluster, manifest.record

        def repaired(error: Exception | None) -> None:
            try:
                if error is None:
                    self._store.link(manifest)
            except OSError as link_error:
                error = link_error
            done(_MISSING if isinstance(error, FileNotFoundError) else str(error or ""))

        if cluster is None or source == self._node.node_id:
            repair = partial(self._store.repair, record.previous, is_durable=record.is_durable)
            self.repairs.run(repair, repaired)
            return
        self._remote_links[record.actor] = source, done
        fields = (record.actor, manifest.catalog_id, record.pack())
        if not cluster.members.send(source, peer_messages.LINK_JOURNAL, *fields):
            self.node_lost(source)

    def on_link_request(self, peer: NodeId, actor: ActorId, catalog_id: str, packed: bytes) -> None:
        """Handle LINK_JOURNAL: do step 2 for another node."""
        try:
            record = JournalRecord.unpack(packed)._replace(actor=actor)
        except (ValueError, TypeError) as error:
            raise errors.RemoteProtocolError(f"LINK_JOURNAL with a bad record: {error}") from None
        cluster = self._node.cluster
        assert cluster is not None

        def reply(problem: str) -> None:
            cluster.members.send(peer, peer_messages.JOURNAL_LINKED, actor, problem)

        self.link(self._node.node_id, Manifest(catalog_id, record), reply)

    def on_linked(self, _peer: NodeId, actor: ActorId, problem: str) -> None:
        """Handle JOURNAL_LINKED."""
        if actor in self._remote_links:
            _source, done = self._remote_links.pop(actor)
            done(problem)

    def node_lost(self, node: NodeId) -> None:
        for actor, (source, _done) in list(self._remote_links.items()):
            if source == node:
                self.on_linked(node, actor, f"node {node.hex()} is unreachable")

    def save_code(self, record: JournalRecord) -> str:
        """Store a durable actor's code where no GCS does. Return the error's text, or ""."""
        if self._node.cluster is not None or not record.is_durable:
            return ""
        code_of = self._node.local_tables.code_of
        try:
            code = self._store.read_code(record.actor)
            for code_id in (record.class_id, *code_ids(record.details["env"], code_of)):
                if (blob := code_of(code_id)) is not None:
                    code[code_id] = blob
            self._store.write_code(record.actor, code)
        except (OSError, errors.GcsError) as error:
            return str(error)
        return ""
