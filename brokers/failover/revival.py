"""Revives named detached actors from their journals, after all nodes that knew them were lost.

Failover (actors.py) needs a live node that knows the actor. Revival is the fallback after a stop, a
power cut or a long partition. A revived actor is a new actor with a new id, under the same name and
on the same journal. It does not apply to an actor that was killed, has exited or has failed.

The owner node keeps the actor's catalog record current (in_sync_sets.py). Each node watches the
catalog, keeps a manifest beside its copies, deletes the obsolete ones, and claims the journal of a
lost actor if its own copy is usable (revival_policy.py, journal_claims.py).
"""

import contextlib
import logging
import os
import pickle
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from zray import errors
from zray.journal.journal import DamagedJournalError, first_record, remove_journal
from zray.journal.journal_reader import CREATION
from zray.journal.journal_store import JournalStore
from zray.protocol import knobs, outcome
from zray.protocol.code_ids import with_dependencies
from zray.protocol.end_reasons import CRASHED
from zray.protocol.ids import JOB_VARIABLE, ActorId, NodeId, external_process_id, object_id
from zray.protocol.journal_records import (
    ENDED,
    LIVE,
    LOST,
    SUBSCRIPTION_CHANGES,
    Holder,
    JournalRecord,
    Manifest,
    catalog_key_of,
    change_queue_prefix,
)
from zray.protocol.packing import unpackb
from zray.protocol.roles import Role
from zray.protocol.runtime_env import IS_REVIVED, other_python_of
from zray.protocol.specs import encode_actor
from zray.serialization.exceptions import encode_exception

from ..actor_manager.lasting_nodes import ephemeral_node_error, needs_lasting_node
from ..actor_manager.manager import ALIVE, Actor, Start
from ..journals import revival_policy as policy
from ..journals.in_sync_sets import InSyncSets
from ..journals.journal_catalog import Catalog, GcsCatalog, LocalCatalog, Snapshot
from ..journals.journal_claims import Claim, JournalClaims
from ..journals.revival_texts import (
    delete_advice,
    why_ahead,
    why_away,
    why_ephemeral,
    why_foreign,
    why_other_python,
)
from ..journals.stale_copies import StaleCopies
from ..processes.loop import SWEEP_S, Condition

if TYPE_CHECKING:
    from ..cluster import Cluster
    from ..node import Node

_log = logging.getLogger(__name__)

_RETRY_S = 0.5
_RETRY_MAX_S = knobs.tunes(16.0)
"""The longest backoff between two attempts to revive an actor."""
_LOGGED_MAX = knobs.rebuilds(10_000, tiny=1)
"""The warnings that are remembered so that each is logged once. Beyond it they may be logged
again."""
_NO_ARGUMENTS = pickle.dumps((), 5)


class _Attempts(Struct):
    """The recent attempts to revive one name, for an exponential backoff."""

    count: int = 0
    next_at: float = 0.0
    problem: str = ""


class Revival:
    """One node's part in the revival of actors.

    Args:
        store: None if the node's files end with the node. It then revives nothing.
    """

    def __init__(self, node: Node, store: JournalStore | None) -> None:
        self._node, self.store = node, store
        self.catalog = Catalog()
        self.changed = Condition(node.loop)
        """Notified when the catalog has changed, after a claim, and at each tick."""
        self.claims: JournalClaims | None = None
        if store is not None:
            if node.settings.get("cluster") is None:
                self.catalog = LocalCatalog(store, self._on_records_changed)
            tables = node.local_tables, node.shared_tables
            self.claims = JournalClaims(node.node_id, node.loop, *tables, store, self.catalog)
        self._sets = InSyncSets(lambda actor, changes: node.loop.spawn(self._write(actor, changes)))
        self._keys: dict[ActorId, bytes] = {}
        """The catalog keys of the actors that this node owns."""
        self._final_writes: set[ActorId] = set()
        """The dead actors whose end the catalog has not recorded yet."""
        self._attempts: dict[bytes, _Attempts] = {}
        self._of_other_python: set[ActorId] = set()
        """The revived actors of another Python that have not started, which may be because their
        code can't be compiled. They are not durable, so an end would discard their state."""
        self._reading: set[bytes] = set()
        self._catalog_id = ""
        self._logged: set[str] = set()
        node.loop.call_every(SWEEP_S, self.tick)

    def join(self, cluster: Cluster) -> None:
        """Open the cluster's catalog, before the node serves any request."""
        node, session = self._node, cluster.gcs.session
        if self.store is not None and self.claims is not None:
            self.catalog = GcsCatalog(
                session, lambda: node.random_bytes(16).hex(), self._on_records_changed
            )
            parts = self.store, self.claims.repairs, self.catalog, cluster.journals
            stale_copies = StaleCopies(cluster.local, *parts, self.present, self.is_away)
            self.claims.join(cluster.members, cluster.gcs_tables, self.catalog, stale_copies)
        elif node.role is Role.CLIENT:
            self.catalog = GcsCatalog(session, str, self._on_records_changed)

    @property
    def holder(self) -> Holder | None:
        return None if self.store is None else self.store.holder

    def present(self) -> dict[NodeId, Holder]:
        """Return the directories of this node and of the linked nodes."""
        node, cluster = self._node, self._node.cluster
        own = {} if self.store is None else {node.node_id: self.store.holder}
        members = () if cluster is None else cluster.members.nodes
        return own | {each.node: each.details.journals for each in members if each.details.journals}

    # -- as the owner node -----------------------------------------------------------------------

    def track(self, record: JournalRecord) -> None:
        """Keep the record that this node has just claimed up to date."""
        self._keys[record.actor] = record.key
        stored = encode_actor(record.spec, record.lifecycle)
        fields = {"holders": record.holders, "class_id": record.class_id, "details": stored}
        self._sets.track(record.actor, fields)

    async def raise_watermarks(self) -> None:
        if self.claims and self.claims.stale_copies:
            await self.claims.stale_copies.raise_watermarks()

    def given_up(self, actor: ActorId) -> None:
        """End the record of an actor whose creator has given it up after its claim."""
        if actor in self._keys:
            self._sets.forget(actor)
            self._node.loop.spawn(self._write_final(actor, {"state": ENDED}))

    def actor_changed(self, actor_id: ActorId) -> None:
        """Record a changed spec, a failover or a death, before the actor's name is released."""
        manager = self._node.actor_manager
        actor = manager.actors.get(actor_id)
        if actor is not None and actor.lifecycle.generation:
            if actor_id not in self._keys:
                self._keys[actor_id] = catalog_key_of(actor.spec)
                self._sets.track(actor_id, {})
            if actor.state == ALIVE:
                self._of_other_python.discard(actor_id)
            stored = encode_actor(actor.spec, actor.lifecycle)
            self._sets.set_fields(actor_id, class_id=actor.class_id, details=stored)
        elif actor_id in self._keys:
            death = manager.dead.get(actor_id)
            is_lost = death is None or death.is_lost
            is_lost = is_lost or (death is not None and death.crashed and self._is_stopping)
            if is_lost or death is None or death.reason != CRASHED:
                self._of_other_python.discard(actor_id)
            if actor_id in self._of_other_python and self.store is not None:
                is_lost, path = True, self.store.path(actor_id)
                with contextlib.suppress(FileNotFoundError):  # Only a failed replay renames it.
                    os.replace(f"{path}.failed", path)
            changes = {**self._sets.forget(actor_id), "state": LOST if is_lost else ENDED}
            self._node.loop.spawn(self._write_final(actor_id, changes))

    @property
    def _is_stopping(self) -> bool:
        return self._node.loop.stopping is not None

    async def _write_final(self, actor: ActorId, changes: dict[str, Any]) -> None:
        key = self._keys.pop(actor)
        record = self.catalog.records.get(key)
        self._final_writes.add(actor)
        while actor in self._final_writes:
            try:
                await self.catalog.update(key, actor, changes)
                self._final_writes.discard(actor)
            except errors.ZrayError as error:
                self._log_once(f"the end of actor {actor.hex()} is not recorded yet: {error}")
                await self._node.loop.sleep(_RETRY_S)
        if record is not None and record.actor == actor and changes["state"] == ENDED:
            await self.drop_subscription_changes(record)

    async def drop_subscription_changes(self, ended: JournalRecord) -> None:
        """Delete the queue of an ended actor, unless a resume of its durable state will read it."""
        if ended.is_durable or ended.spec.address is None:
            return
        tables, prefix = self._node.shared_tables, change_queue_prefix(ended.spec.address.identity)
        try:
            for key in await tables.kv("keys", [SUBSCRIPTION_CHANGES, prefix]):
                await tables.kv("delete", [SUBSCRIPTION_CHANGES, key])
        except errors.ZrayError as error:
            self._log_once(f"the subscription changes of {ended.label} stay in the GCS: {error}")

    async def _write(self, actor: ActorId, changes: dict[str, Any]) -> None:
        try:
            is_committed, reason = await self._update_record(actor, changes), "another actor has it"
        except errors.ZrayError as error:
            is_committed, reason = False, str(error)
        if not is_committed and actor in self._keys:
            self._log_once(f"actor {actor.hex()} cannot update its journal's record: {reason}")
        self._sets.on_written(actor, changes, is_committed=is_committed)

    async def _update_record(self, actor: ActorId, changes: dict[str, Any]) -> bool:
        key, actors, claims = self._keys[actor], self._node.actor_manager.actors, self.claims
        has_new_code = "class_id" in changes and actor in actors
        if (
            has_new_code
            and claims
            and (problem := claims.save_code(self._record_of(actors[actor])))
        ):
            raise errors.DurabilityError(problem)
        if await self.catalog.update(key, actor, changes):
            return True
        seen = await self.catalog.read(key)
        if seen.record is not None or actor not in actors:
            return False
        # The GCS has lost its tables while the actor was running.
        self._sets.invalidate()
        record = self._record_of(actors[actor]).with_changes(changes)
        return await self.catalog.swap(key, seen, record)

    def job_details(self, job: str) -> dict[str, Any]:
        return self._node.processes.jobs.get(job) or {"job": job, "cwd": None, "path": []}

    def _record_of(self, actor: Actor) -> JournalRecord:
        job = self.job_details(actor.spec.env_vars[JOB_VARIABLE])
        fields = (actor.class_id, actor.spec, actor.lifecycle, job)
        return JournalRecord(actor.actor, actor.lifecycle.generation, b"", LIVE, (), *fields)

    def when_recorded(
        self, actor: ActorId, nodes: Iterable[NodeId], release: Callable[[], None]
    ) -> None:
        """Call `release` once the catalog names these nodes as the holders of a journal."""
        retry, cluster = partial(self.when_recorded, actor, nodes, release), self._node.cluster
        if cluster is not None and cluster.actor_failover.holds_output(actor, retry):
            return
        if actor not in self._sets:
            release()
            return
        present = self.present()
        self._sets.require(actor, {present[each] for each in nodes if each in present}, release)

    def may_start(self, actor: Actor) -> bool:
        """Return whether an actor may start now. Otherwise its Start command is repeated later.

        The replies of an actor without a replica do not pass through the node, so its directory is
        recorded, and the successor knows its node, before it starts.
        """
        if (cluster := self._node.cluster) is not None and cluster.journals.delays_start(actor):
            return False
        if actor.spec.survives_node:
            return True
        if cluster is not None and not actor.moves_from:
            retry = partial(self._repeat_start, actor, actor.incarnation)
            if cluster.actor_failover.holds_output(actor.actor, retry):
                return False
        if actor.actor not in self._sets:
            return True
        node, holder = self._node, self.present().get(actor.journal_node)
        if holder is None:
            return False  # The worker is lost with its node.
        is_moving = actor.has_replica and actor.journal_node != node.node_id
        # A journal that release 0.4 has put on an ephemeral node stays, and problems() reports it.
        is_new = is_moving or not actor.lifecycle.has_journal
        if is_new and needs_lasting_node(actor.spec) and node.is_ephemeral(actor.journal_node):
            error = ephemeral_node_error(actor.spec, actor.journal_node)
            cause = outcome.error(encode_exception(error, where="node"))
            node.actor_manager.kill(actor.actor, cause, no_restart=True, lost=is_moving)
            return False
        if is_moving:
            # A revived actor has moved. This node stays the holder until the copy is verified.
            node.loop.spawn(self._verify_and_start(actor))
            return False
        actor.has_replica = False
        if self._sets.is_recorded(actor.actor, {holder}):
            return True
        self._sets.require(actor.actor, {holder}, partial(self._start, actor, actor.incarnation))
        return False

    async def _verify_and_start(self, actor: Actor) -> None:
        assert self.claims is not None
        incarnation = actor.incarnation
        record = self._record_of(actor)._replace(previous=actor.actor)
        manifest = Manifest(self.catalog.catalog_id, record)
        if problem := await self.claims.link(actor.journal_node, manifest):
            self._node.actor_manager.kill(actor.actor, problem, no_restart=True, lost=True)
        else:
            self._start(actor, incarnation)

    def _start(self, actor: Actor, incarnation: int) -> None:
        if actor.incarnation == incarnation:
            actor.has_replica = False
        self._repeat_start(actor, incarnation)

    def _repeat_start(self, actor: Actor, incarnation: int) -> None:
        if actor.incarnation == incarnation:
            self._node.actor_manager.commands.append(Start(actor.actor))

    # -- as a holder of copies -------------------------------------------------------------------

    def remove_journal(self, actor: ActorId) -> None:
        """Delete a journal that failover no longer needs, unless a revival may need it."""
        store, catalog = self.store, self.catalog
        if store is not None:
            records = catalog.records.values()
            if store.is_retained(actor) or any(each.actor == actor for each in records):
                return
            if isinstance(catalog, GcsCatalog) and not catalog.is_loaded:
                return
        remove_journal(self._node.journal_directory, actor)

    @property
    def has_retained_journals(self) -> bool:
        return self.store is not None and bool(self.store.manifests)

    def is_away(self, record: JournalRecord) -> bool:
        """Return whether a record's actor is known to be lost."""
        node = self._node
        if record.state != LIVE:
            return record.state == LOST
        if node.cluster is None:
            return record.actor not in node.actor_manager.actors
        return node.cluster.successors.owner_node_of(record.actor) == b""

    def foreign_copies(self, key: bytes | None = None) -> list[Manifest]:
        """Return the local copies that the catalog does not account for."""
        if self.store is None or not self.catalog.is_loaded:
            return []
        catalog = self.catalog
        return [
            copy
            for copy in self.store.manifests.values()
            if copy.catalog_id != catalog.catalog_id and key in (None, copy.record.key)
            if (record := catalog.records.get(copy.record.key)) is None
            or copy.record.actor not in (record.actor, record.previous)
        ]

    def _on_records_changed(self, keys: list[bytes]) -> None:
        if self._catalog_id != self.catalog.catalog_id:
            if self._catalog_id:
                self._sets.invalidate()
            self._catalog_id = self.catalog.catalog_id
        for key in keys:
            if key in self._attempts:  # A problem concerns the record that was tried.
                self._attempts[key].problem = ""
            record = self.catalog.records.get(key)
            if self.store is not None and record is not None and self._node.cluster is not None:
                self._check_record(self.store, record)
        self.changed.notify_all()

    def tick(self) -> None:
        """Retry failed writes, and check every record and copy. Called twice a second."""
        self._sets.tick()
        self._sweep()
        for key, attempts in list(self._attempts.items()):
            if self._node.loop.now > attempts.next_at + 2 * _RETRY_MAX_S:
                del self._attempts[key]
        for problem in self.problems():
            self._log_once(problem)
        self.changed.notify_all()

    def close(self) -> None:
        """Write the manifests that are still missing, before the node deletes stale journals."""
        if self.store is not None and self.claims is not None:
            self.claims.repairs.close()
            for record in self.catalog.records.values():
                self._refresh_manifest(self.store, record)

    def _sweep(self) -> None:
        store, catalog = self.store, self.catalog
        if store is None or not catalog.is_loaded:
            return
        for record in list(catalog.records.values()):
            self._check_record(store, record)
        for copy in list(store.manifests.values()):
            key = copy.record.key
            if policy.is_obsolete(copy, catalog.catalog_id, catalog.records.get(key)):
                self._node.loop.spawn(self._remove_obsolete(store, key))
            elif self._is_ahead(copy):
                self._node.loop.spawn(self._restore_record(copy))
            elif copy.catalog_id != catalog.catalog_id and self.can_adopt(key):
                self._revive_when_due(store, key)

    def _is_ahead(self, copy: Manifest) -> bool:
        record = self.catalog.records.get(copy.record.key)
        is_own = copy.catalog_id == self.catalog.catalog_id
        return is_own and record is not None and policy.is_ahead(copy, record)

    async def _restore_record(self, copy: Manifest) -> None:
        """Repair a catalog from an old disk snapshot, unless an actor runs on the old state."""
        own, seen = copy.record, await self._read(copy.record.key)
        if seen is None or (record := seen.record) is None or not policy.is_ahead(copy, record):
            return
        if own.generation > record.generation and (record.state == ENDED or self.is_away(record)):
            later = own._replace(state=ENDED if own.state == ENDED else LOST)
            with contextlib.suppress(errors.GcsError):  # The next tick tries again.
                await self.catalog.swap(own.key, seen, later)

    def _refresh_manifest(self, store: JournalStore, record: JournalRecord) -> None:
        manifest = Manifest(self.catalog.catalog_id, record)
        stored = store.manifests.get(record.actor)
        try:
            if stored != manifest and (
                stored or policy.is_usable(record, store.holder) or store.has_journal(record.actor)
            ):
                store.write_manifest(manifest, sync=self._is_stopping)
                self._sync_later(store, record)
        except OSError as error:
            self._log_once(f"the manifest of {record.label} cannot be written: {error}")

    def _sync_later(self, store: JournalStore, record: JournalRecord) -> None:
        """Sync a manifest in a thread, because a slow disk would cost this node its lease.

        No reply waits for that sync: the manifest only repeats what the catalog has committed.
        """

        async def sync() -> None:
            try:
                await self._node.replica_syncs.run(partial(store.sync, record.actor))
            except OSError as error:
                self._log_once(f"the manifest of {record.label} cannot be synced: {error}")

        if record.is_durable and not self._is_stopping:
            self._node.loop.spawn(sync())

    def _check_record(self, store: JournalStore, record: JournalRecord) -> None:
        node = self._node
        self._refresh_manifest(store, record)
        if self.is_away(record):
            if policy.is_usable(record, store.holder):
                self._revive_when_due(store, record.key)
        elif record.state == LIVE and node.cluster is not None and self._is_forgotten(record):
            node.loop.spawn(self._mark_lost(record))

    def _is_forgotten(self, record: JournalRecord) -> bool:
        """Return whether this node is responsible for an actor that it does not have."""
        node = self._node
        assert node.cluster is not None
        assert self.claims is not None
        return (
            node.cluster.successors.owner_node_of(record.actor) == node.node_id
            and record.actor not in node.actor_manager.actors
            and record.actor not in self._keys
            and record.actor not in self._final_writes
            and record.key not in self.claims.busy
        )

    async def _mark_lost(self, record: JournalRecord) -> None:
        with contextlib.suppress(errors.GcsError):  # The next tick tries again.
            await self.catalog.update(record.key, record.actor, {"state": LOST})

    async def _read(self, key: bytes) -> Snapshot | None:
        """Read a record for a decision, unless another decision about it is in progress."""
        assert self.claims is not None
        if key in self._reading or key in self.claims.busy:
            return None
        self._reading.add(key)
        try:
            seen = await self.catalog.read(key)
        except errors.GcsError:
            return None  # The next tick tries again.
        finally:
            self._reading.remove(key)
        return None if key in self.claims.busy else seen

    async def _remove_obsolete(self, store: JournalStore, key: bytes) -> None:
        if (seen := await self._read(key)) is None:
            return
        for actor, copy in list(store.manifests.items()):
            if copy.record.key == key and policy.is_obsolete(copy, seen.catalog_id, seen.record):
                try:
                    if not policy.needs_tombstone(copy, seen.record):
                        store.remove(actor, sync=self._is_stopping)
                        self._sync_later(store, copy.record)
                    else:
                        self._node.loop.spawn(self._remove_if_deleted(store, copy))
                except OSError as error:
                    self._log_once(f"a retained journal cannot be accessed: {error}")

    async def _remove_if_deleted(self, store: JournalStore, copy: Manifest) -> None:
        """Keep a copy as a foreign one if the GCS has gone back to before its actor's creation."""
        record = copy.record
        try:
            is_deleted = await self.catalog.may_have_deleted(record.key)
            if store.manifests.get(record.actor) is not copy:
                return
            if is_deleted:
                store.remove(record.actor, sync=self._is_stopping)
            else:
                self._log_once(f"the GCS comes from a disk snapshot without {record.label}")
                foreign = Manifest(f"{copy.catalog_id}-before-rollback", record)
                store.write_manifest(foreign, sync=self._is_stopping)
            self._sync_later(store, record)
        except (OSError, errors.GcsError) as error:  # The next sweep tries again.
            self._log_once(f"the journal of {record.label} stays for now: {error}")

    # -- reviving --------------------------------------------------------------------------------

    def _source_of(
        self, store: JournalStore, key: bytes, record: JournalRecord | None
    ) -> JournalRecord | None:
        """Return the record of the local journal that a claim may start from, if there is one."""
        if record is not None and not policy.is_usable(record, store.holder):
            return None
        if record is not None and store.has_journal(record.actor):
            return record if record.state != ENDED else None
        # The actor may have gone on while this node was standalone or in another cluster.
        own, generation = store.holder, 0 if record is None else record.generation
        copy = policy.newest(
            copy
            for copy in self.foreign_copies(key)
            if policy.is_sole_copy(copy, own) and policy.is_usable(copy.record, own)
            if copy.record.generation > generation and store.has_journal(copy.record.actor)
        )
        return None if copy is None else copy.record

    def can_adopt(self, key: bytes) -> bool:
        """Return whether this node is about to add a foreign copy to the catalog."""
        if self.store is None or not self.foreign_copies(key):
            return False
        record = self.catalog.records.get(key)
        source = self._source_of(self.store, key, record)
        return source is not None and source is not record

    def _revive_when_due(self, store: JournalStore, key: bytes) -> None:
        node, cluster = self._node, self._node.cluster
        if self._is_stopping or (cluster is not None and cluster.draining.is_draining):
            return
        attempts = self._attempts.setdefault(key, _Attempts(next_at=node.loop.now))
        if node.loop.now >= attempts.next_at:
            node.loop.spawn(self._try_to_revive(store, attempts, key))

    async def _try_to_revive(self, store: JournalStore, attempts: _Attempts, key: bytes) -> None:
        try:
            if (seen := await self._read(key)) is not None:
                await self._revive(store, attempts, key, seen)
        except errors.ZrayError as error:
            attempts.problem = str(error)
        except OSError as error:
            self._log_once(f"a retained journal cannot be accessed: {error}")

    async def _revive(
        self, store: JournalStore, attempts: _Attempts, key: bytes, seen: Snapshot
    ) -> None:
        node, record = self._node, seen.record
        if record is not None and record.state == LIVE and not self.is_away(record):
            return
        assert self.claims is not None
        stale_copies = self.claims.stale_copies
        if record is not None and stale_copies and stale_copies.awaits_holders(record):
            return
        attempts.next_at = node.loop.now + min(_RETRY_S * 2**attempts.count, _RETRY_MAX_S)
        attempts.count = min(attempts.count + 1, 16)
        source = self._source_of(store, key, record)
        if source is None:
            if record and record.state != ENDED and policy.is_usable(record, store.holder):
                await self._on_journal_missing(store, attempts, seen, record)
            return
        if source is record and await self._yields(source):
            attempts.problem = ""
            return
        holders = source.holders if source is record else (store.holder,)
        if source.actor in self._of_other_python:
            attempts.problem = why_other_python(source)
            return
        if source.state == ENDED:  # Only a new creation resumes it.
            await self.catalog.swap(key, seen, source._replace(holders=holders))
            return
        # The old job belongs to a dead node, so the actor gets a new one that has no driver.
        job = external_process_id(node.node_id, node.random_bytes(4))
        revived = policy.revived_spec(source, job.hex())
        details = {**source.job, "job": job.hex(), IS_REVIVED: True}
        fields = (object_id(job, 1), source.class_id, *revived, details)
        claim = Claim(seen, policy.next_record(source, *fields, holder=store.holder), node.node_id)
        claimed = await self.claims.claim(claim)
        attempts.problem = ""
        if claimed is not None:
            self._create_actor(store, attempts, claimed)

    async def _yields(self, record: JournalRecord) -> bool:
        """Return whether another node has a longer copy, from which it will revive the actor."""
        assert self.claims is not None
        copies = self.claims.stale_copies
        self._reading.add(record.key)
        try:
            is_shorter = copies is not None and await copies.has_longer_copy(record)
        except errors.ClusterError:
            return True  # The next attempt knows whether that node is gone.
        finally:
            self._reading.discard(record.key)
        return is_shorter or record.key in self.claims.busy

    async def _on_journal_missing(
        self, store: JournalStore, attempts: _Attempts, seen: Snapshot, record: JournalRecord
    ) -> None:
        if policy.may_lack_journal(record):
            await self.catalog.swap(record.key, seen, None)
        elif await self._yields(record):
            attempts.problem = ""
        else:
            path = store.path(record.actor)
            attempts.problem = f"{path} is missing; {delete_advice(record)}"

    def _create_actor(
        self, store: JournalStore, attempts: _Attempts, record: JournalRecord
    ) -> None:
        node, job = self._node, record.job["job"]
        node.processes.jobs[job] = record.job
        with contextlib.suppress(OSError):
            stored = store.read_code(record.actor)
            for code_id, code in with_dependencies(stored, stored.get).items():
                node.local_tables.store_function(code_id, code)
                node.shared_tables.put_function(code_id, code)
        self.track(record)
        if not record.is_durable and other_python_of(record.job.get("path", ())):
            self._of_other_python.add(record.actor)
        node.objects.actor_revived(record.actor)
        request = {**record.spec.resources, **record.spec.placement}
        fits = all(node.resources.total.get(name, 0) >= units for name, units in request.items())
        node.actor_manager.create(
            *(bytes.fromhex(job), record.actor, record.class_id, record.spec),
            _arguments_of(store.path(record.actor)),
            record.lifecycle,
            journal_node=node.node_id,
            may_move=record.spec.survives_node or not fits or attempts.count > 2,
        )
        _log.info(f"{record.label} is revived from its journal as {record.actor.hex()}")
        self.changed.notify_all()

    # -- reporting -------------------------------------------------------------------------------

    def problems(self) -> Iterator[str]:
        """Yield a sentence for each actor that is not coming back, as far as this node knows."""
        store, cluster = self.store, self._node.cluster
        if store is None:
            return
        for path, reason in store.unreadable.items():
            if os.path.lexists(path):
                yield f"{path} cannot be read, so its journal is kept but not used: {reason}"
        for copy in self.foreign_copies():
            if not self.can_adopt(copy.record.key):
                yield why_foreign(copy.record)
            elif problem := self.problem_of(copy.record.key):
                yield f"{copy.record.label} cannot be revived here: {problem}"
        for actor, copy in store.manifests.items():
            if self._is_ahead(copy) and not self.is_away(self.catalog.records[copy.record.key]):
                yield why_ahead(copy.record, store.path(actor))
        is_leader = cluster is None or cluster.gcs.leader_tracker.is_leader_local
        if is_leader and self.catalog.records:
            yield from map(why_ephemeral, self._only_on_ephemeral_nodes())
        away = [record for record in self.catalog.records.values() if self.is_away(record)]
        present = self.present() if away else {}
        for record in away:
            if problem := self.problem_of(record.key):
                yield f"{record.label} cannot be revived here: {problem}"
            elif is_leader and record.holders and not policy.usable_nodes(record, present):
                yield why_away(record, present)

    def _only_on_ephemeral_nodes(self) -> Iterator[JournalRecord]:
        ephemeral = {at for node, at in self.present().items() if self._node.is_ephemeral(node)}
        for record in self.catalog.records.values() if ephemeral else ():
            if record.is_durable and record.holders and ephemeral.issuperset(record.holders):
                yield record

    def problem_of(self, key: bytes) -> str:
        """Return why this node's last attempt to revive an actor has failed, or ""."""
        attempts = self._attempts.get(key)
        return "" if attempts is None else attempts.problem

    def _log_once(self, line: str) -> None:
        if line not in self._logged:
            if len(self._logged) > _LOGGED_MAX:
                knobs.reached("_LOGGED_MAX")
                self._logged.clear()
            self._logged.add(line)
            _log.warning(line)


def _arguments_of(path: str) -> bytes:
    """Return the constructor's arguments from a journal that has no checkpoint yet."""
    with contextlib.suppress(OSError, DamagedJournalError):
        if (data := first_record(path, CREATION)) is not None:
            _seed, _class_id, arguments, *_rest = unpackb(data)
            return bytes(arguments)
    return _NO_ARGUMENTS
