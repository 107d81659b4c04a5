"""Starts a new actor on the journal of an earlier one, or on a new journal, under the same name.

A claim has these steps, and gives the name up again if one fails:

1. Register the name. The GCS frees a name only after its last holder has certainly stopped, so this
   is the fence against two live copies.
2. On a node of the in-sync set, repair the journal and link it to the new actor's id, unless the
   copy is stale (stale_copies.py).
3. Replace the catalog record, unless it has changed since it was read. This is the commit point.
4. Create the actor. The journal keeps its old name until the catalog shows that as obsolete.
"""

import contextlib
from dataclasses import dataclass
from functools import partial

from msgspec import Struct
from msgspec.structs import replace

from zray import errors
from zray.journal.durable_directory import salvage_advice
from zray.journal.durable_journal import is_from_this_boot
from zray.journal.journal import DamagedFileError
from zray.journal.journal_store import JournalStore
from zray.protocol import peer_messages
from zray.protocol.code_ids import with_dependencies
from zray.protocol.ids import ActorId, NodeId
from zray.protocol.journal_records import Holder, JournalRecord, Manifest
from zray.protocol.specs import code_of_actor

from ..gcs_client.shared_tables import SharedTables
from ..lineage.local_tables import LocalTables
from ..peers.members import Members
from ..processes.loop import Loop
from .disk_jobs import DiskJobs
from .journal_catalog import Catalog, Snapshot
from .revival_policy import is_usable, may_lack_journal
from .stale_copies import StaleCopies

_MISSING = "the file is missing"


class Claim(Struct, frozen=True):
    """A request to make an actor the holder of a name's journal."""

    seen: Snapshot
    """The catalog entry that the claim replaces."""
    record: JournalRecord
    """The new entry."""
    source: NodeId
    """The node with the journal of record.previous, or b"" if the journal is new."""
    others: tuple[tuple[NodeId, Holder], ...] = ()
    """The nodes with a copy to use if that one is damaged. The claimed record has the holder."""


@dataclass(eq=False)
class JournalClaims:
    """The claims of one node, and its part in the claims of other nodes."""

    _node_id: NodeId
    _loop: Loop
    _local_tables: LocalTables
    _tables: SharedTables
    _store: JournalStore
    _catalog: Catalog

    def __post_init__(self) -> None:
        self.repairs = DiskJobs(self._loop)
        self._members: Members | None = None
        self.stale_copies: StaleCopies | None = None
        """A standalone node has no witness: its catalog is in the same directory."""
        self.busy: set[bytes] = set()
        """The keys with a claim in progress on this node."""

    def join(
        self, members: Members, tables: SharedTables, catalog: Catalog, stale_copies: StaleCopies
    ) -> None:
        self._members = members
        self._tables = tables
        self._catalog = catalog
        self.stale_copies = stale_copies
        members.on_request(peer_messages.LinkJournal, self._on_link_request)

    async def repair_unopened(self) -> None:
        """Verify the durable journals that no actor has opened since a reboot."""
        records = [each for each in self._catalog.records.values() if each.is_durable]
        actors = [each.actor for each in records if is_usable(each, self._store.holder)]
        await self.repairs.run(partial(_repair, self._store, actors))

    async def claim(self, claim: Claim) -> JournalRecord | None:
        """Run steps 1 to 3. Return the new record, or None if another actor was faster."""
        record = claim.record
        self.busy.add(record.key)
        try:
            fields = (record.actor, record.class_id, record.job["job"], record.spec)
            is_free = await self._tables.register_actor(*fields)
            return await self._take_journal(claim) if is_free else None
        finally:
            self.busy.discard(record.key)

    async def _take_journal(self, claim: Claim) -> JournalRecord | None:
        record, previous, problem = claim.record, claim.seen.record, ""
        if claim.source:
            problem = await self.link(claim.source, Manifest(claim.seen.catalog_id, record))
        for node, holder in claim.others if problem else ():
            other = record._replace(holders=(holder,))
            if not await self.link(node, Manifest(claim.seen.catalog_id, other)):
                problem, record = "", other
                break
        if problem == _MISSING and previous and may_lack_journal(previous):
            lifecycle = replace(record.lifecycle, has_journal=False)
            problem, record = "", record._replace(lifecycle=lifecycle, holders=())
        elif problem == _MISSING:
            problem = (
                f"{_MISSING} ({record.previous.hex()}.journal on node {claim.source.hex()}). Put it"
                " back, or give the state up with `zray-node delete-state`"
            )
        if problem := problem or self.save_code(record):
            self._give_up(record.actor)
            text = f"the journal of {record.label} cannot be used: {problem}"
            raise errors.DurabilityError(text, reason=problem)
        if previous and previous.actor == record.previous and self.stale_copies:
            record = self._with_ancestry(record, previous)
        try:
            if await self._catalog.swap(record.key, claim.seen, record):
                return record
        except errors.ZrayError as error:
            self._give_up(record.actor, may_be_committed=isinstance(error, errors.GcsError))
            raise
        self._give_up(record.actor)
        return None

    def _with_ancestry(self, record: JournalRecord, previous: JournalRecord) -> JournalRecord:
        """Add the fields by which an absent holder can tell that its copy was the later one."""
        calls = 0
        with contextlib.suppress(OSError, DamagedFileError):  # Another node may have the link.
            calls = self._store.synced_calls(record.actor)
        resumed_at = calls if calls >= previous.watermark else 0  # A salvage gives calls up.
        return record._replace(root=previous.root or previous.actor, resumed_at=resumed_at)

    def _give_up(self, actor: ActorId, *, may_be_committed: bool = False) -> None:
        self._local_tables.actor_died(actor)
        self._tables.actor_died(actor, keeps_name=False)
        if not may_be_committed:
            with contextlib.suppress(OSError):
                self._store.remove(actor, sync=self._members is None)

    async def link(self, source: NodeId, manifest: Manifest) -> str:
        """Have a node do step 2. Return the text of an error, or ""."""
        members, record = self._members, manifest.record
        if members is None or source == self._node_id:
            return await self._link_locally(manifest)
        request = peer_messages.LinkJournal(
            actor=record.actor, catalog=manifest.catalog_id, record=record.pack()
        )
        try:
            reply = await members.request(source, request, peer_messages.JournalLinked)
        except errors.ClusterError:
            return f"node {source.hex()} is unreachable"
        return reply.error

    async def _link_locally(self, manifest: Manifest) -> str:
        store, record = self._store, manifest.record
        try:
            await self.repairs.run(
                partial(store.repair, record.previous, is_durable=record.is_durable)
            )
            if self.stale_copies and record.previous != record.actor:
                previous = (await self._catalog.read(record.key)).record
                is_listed = previous is not None and previous.actor == record.previous
                if (
                    previous
                    and is_listed
                    and (why := await self.stale_copies.why_refused(previous))
                ):
                    return why
            store.retain(manifest)  # Otherwise the collector would delete the new link.
            await self.repairs.run(partial(store.link, manifest))
        except FileNotFoundError:
            return _MISSING
        except DamagedFileError as error:
            advice = salvage_advice(store.directory, is_on_node=True)
            return f"{error} ({store.holder.location}). To go on, {advice}"
        except Exception as error:  # No content of a journal may end the node.
            return str(error) or repr(error)
        return ""

    async def _on_link_request(
        self, _peer: NodeId, message: peer_messages.LinkJournal
    ) -> peer_messages.JournalLinked:
        """Do step 2 for another node."""
        try:
            record = JournalRecord.unpack(message.record)._replace(actor=message.actor)
        except (ValueError, TypeError) as error:
            raise errors.RemoteProtocolError(f"LINK_JOURNAL with a bad record: {error}") from None
        problem = await self._link_locally(Manifest(message.catalog, record))
        return peer_messages.JournalLinked(error=problem)

    def save_code(self, record: JournalRecord) -> str:
        """Store a durable actor's code where no GCS does. Return the error's text, or ""."""
        if self._members is not None or not record.is_durable:
            return ""
        roots = sorted(code_of_actor(record.class_id, record.spec, record.lifecycle))
        try:
            code = self._store.read_code(record.actor)
            code |= with_dependencies(roots, self._local_tables.code_of)
            self._store.write_code(record.actor, code)
        except (OSError, errors.GcsError) as error:
            return str(error)
        return ""


def _repair(store: JournalStore, actors: list[ActorId]) -> None:
    for actor in actors:
        with contextlib.suppress(FileNotFoundError):
            if not is_from_this_boot(store.path(actor)):
                store.repair(actor, is_durable=True)
