"""Serves the requests about an actor's name that must take the journal catalog into account.

While an actor awaits revival, its name is free in the GCS. A creation under that name must not
start from nothing, and a lookup should not report the actor as missing if it is about to return.
Both wait for a bounded time.
"""

import contextlib
from typing import TYPE_CHECKING

from zray import errors
from zray.protocol.addresses import DURABLE, HOLDER, Address
from zray.protocol.codec import convert
from zray.protocol.ids import ActorId, NodeId
from zray.protocol.journal_records import (
    ENDED,
    Holder,
    JournalRecord,
    catalog_key_of,
    is_node_durable,
    is_revivable,
    record_key,
)
from zray.protocol.roles import Role
from zray.protocol.specs import ActorSpec, Found, Lifecycle

from ..gcs_client.shared_tables import AddRef, FoundActor
from ..journals import revival_policy as policy
from ..journals.journal_catalog import GcsCatalog, Snapshot
from ..journals.journal_claims import Claim
from ..journals.revival_policy import Creation
from ..journals.revival_texts import delete_advice, why_away, why_foreign
from ..resources.node_resources import read_request
from ..resources.node_selection import read_where

if TYPE_CHECKING:
    from ..node import Node

REVIVAL_WAIT_S = 10.0
"""After a restart of all nodes, the leases of their previous incarnations must expire first."""


class JournaledNames:
    """The creations, lookups and deletions of one node's processes."""

    def __init__(self, node: Node) -> None:
        self._node, self._revival = node, node.revival

    def _new_deadline(self) -> float:
        cluster = self._node.cluster
        extra_wait_s = 0.0 if cluster is None else cluster.membership.extra_wait_s
        return self._node.loop.now + REVIVAL_WAIT_S + extra_wait_s

    @property
    def _is_loading(self) -> bool:
        catalog = self._revival.catalog
        return isinstance(catalog, GcsCatalog) and not catalog.is_loaded

    def _is_undecided(self, key: bytes) -> bool:
        """Return whether the catalog is still loading, or this node is about to change the key."""
        revival = self._revival
        is_claiming = revival.claims is not None and key in revival.claims.busy
        return self._is_loading or is_claiming or revival.can_adopt(key)

    def _may_return_soon(self, key: bytes) -> bool:
        revival = self._revival
        record = revival.catalog.records.get(key)
        if revival.problem_of(key):
            return False
        if record is None or record.state == ENDED:
            return self._is_undecided(key)
        # The nodes of a restarted cluster may still be joining.
        is_starting = abs(self._node.clock() - self._node.started_at) < REVIVAL_WAIT_S
        present = revival.present()
        return (
            not revival.is_away(record)
            or bool(policy.usable_nodes(record, present))
            or (is_starting and bool(policy.absent_holders(record, present)))
        )

    # -- lookups ---------------------------------------------------------------------------------

    async def find(self, name: str, namespace: str, add_ref: AddRef) -> FoundActor | None:
        """Do as SharedTables.find_actor() does, but wait for a revival that is under way."""
        node, key, deadline = self._node, record_key(namespace, name), self._new_deadline()

        def should_wait() -> bool:
            return node.loop.now < deadline and self._may_return_soon(key)

        while True:
            try:
                found = await node.shared_tables.find_actor(name, namespace, add_ref)
                if found is not None or not should_wait():
                    return found
            except errors.ZrayError:
                if not should_wait():
                    raise
            await self._revival.changed.wait()

    async def resolve(
        self, address: Address, add_ref: AddRef | None
    ) -> tuple[FoundActor | None, bool]:
        """Handle RESOLVE. The caller itself reads a durable directory."""
        found = await self.find(address.name, address.namespace, add_ref) if add_ref else None
        is_in_directory = address.kind == DURABLE and bool(address.token)
        is_running = found is not None and convert(found, Found).has(address)
        return found, is_running or is_in_directory or await self.may_return(address)

    async def may_return(self, address: Address) -> bool:
        """Return False if no journal can bring the actor of an address back."""
        revival, key = self._revival, record_key(address.namespace, address.name)
        if self._node.role is Role.GATEWAY:
            return address.kind != HOLDER  # A gateway's key may not read the catalog.
        record = (await revival.catalog.read(key)).record
        if address.kind == DURABLE:
            records = [record] if record else [each.record for each in revival.foreign_copies(key)]
            return any(each.is_durable for each in records)
        if record is None or record.state == ENDED:
            return self._is_undecided(key)
        has_copy = not revival.is_away(record) or policy.has_state(record, revival.present())
        return has_copy and policy.has_address(record, address)

    def why_missing(self, name: str, namespace: str) -> str:
        """Return why a name with a journal has no actor, or "" if it has no journal."""
        revival, key = self._revival, record_key(namespace, name)
        record = revival.catalog.records.get(key)
        if record is None:
            foreign = policy.newest(revival.foreign_copies(key))
            return "" if foreign is None else why_foreign(foreign.record)
        if problem := revival.problem_of(key):
            return f"{record.label} cannot be revived here: {problem}"
        return why_away(record, revival.present())

    # -- creation --------------------------------------------------------------------------------

    async def register(
        self, actor: ActorId, class_id: bytes, job: str, spec: ActorSpec, lifecycle: Lifecycle
    ) -> tuple[NodeId, Lifecycle] | None:
        """Register a named actor, and give it the name's journal. Return None if the name is taken.

        Otherwise return the node that has the journal, or b"", and the actor's new lifecycle.
        """
        if is_node_durable(spec) and (refusal := self._why_not_durable(spec)):
            raise errors.OptionError(refusal, option="durable")
        revival, key = self._revival, catalog_key_of(spec)
        if self._is_undecided(key) or key in revival.catalog.records or self._is_cataloged(spec):
            seen = await self._read_when_decided(spec)
            if seen is None:
                return None
            source = self._source_node(seen.record, spec)
            if not source:
                self._node.actor_manager.check_lasting_node(spec)
            if source or self._is_cataloged(spec):
                record = policy.next_record(
                    seen.record if source else None,
                    *(actor, class_id, spec, lifecycle, revival.job_details(job)),
                    holder=revival.present().get(source),
                )
                assert revival.claims is not None
                others = self._other_copies(seen.record, source)
                claimed = await revival.claims.claim(Claim(seen, record, source, others))
                if claimed is not None:
                    revival.track(claimed)
                    source = next((node for node, at in others if at in claimed.holders), source)
                    source = await self._movable_source(claimed, source)
                revival.changed.notify_all()
                return None if claimed is None else (source, claimed.lifecycle)
        is_free = await self._node.shared_tables.register_actor(actor, class_id, job, spec)
        return (b"", lifecycle) if is_free else None

    async def _movable_source(self, record: JournalRecord, source: NodeId) -> NodeId:
        """Fetch the journal if its node cannot run the actor, because only the owner can move it.

        After a failed fetch the actor waits for `source`, and the scheduler warns of that.
        """
        node, cluster, spec = self._node, self._node.cluster, record.spec
        table, where = node.scheduler.feasibility.table, read_where(spec.where)
        if not (cluster and spec.survives_node and source in table.rows) or source == node.node_id:
            return source
        needs = where.amounts(read_request({**spec.placement, **spec.resources}))
        if where.request(needs).may_run_on(table, source):
            return source
        problem = await cluster.journals.fetch_primary(source, record.actor)
        return source if problem else node.node_id

    def _other_copies(
        self, record: JournalRecord | None, source: NodeId
    ) -> tuple[tuple[NodeId, Holder], ...]:
        present = self._revival.present()
        nodes = policy.usable_nodes(record, present) if record and source else []
        return tuple((node, present[node]) for node in nodes if node != source)

    def _why_not_durable(self, spec: ActorSpec) -> str:
        node, store = self._node, self._revival.store
        if not is_revivable(spec):
            return 'durable=True needs a name, lifetime="detached" and a journal'
        if store is None or node.embedded:
            return (
                "durable=True keeps the journal on the node, and this program's private node is"
                " deleted when the program ends: use durable=DIRECTORY, or connect to a node of"
                " `zray-node start`"
            )
        if reason := node.settings.get("state_error") or store.id_error:
            return (
                f"durable=True needs a persistent directory, and {reason}: restart the node with"
                " --dir, or use durable=DIRECTORY"
            )
        return ""

    def _is_cataloged(self, spec: ActorSpec) -> bool:
        revival = self._revival
        return is_revivable(spec) and revival.store is not None and revival.catalog.is_loaded

    async def _read_when_decided(self, spec: ActorSpec) -> Snapshot | None:
        """Return a name's catalog entry once no revival is pending, or None if its actor lives."""
        node, revival, key = self._node, self._revival, catalog_key_of(spec)
        name, namespace = spec.name or "", spec.namespace
        deadline = self._new_deadline()
        while True:
            seen = await revival.catalog.read(key)
            is_foreign = seen.record is None and bool(revival.foreign_copies(key))
            has_changed = False
            if not self._is_undecided(key) and not is_foreign:
                if policy.on_creation(seen.record, spec, revival.present()) is not Creation.WAIT:
                    return seen
                with contextlib.suppress(errors.ZrayError):  # The owner node may be lost.
                    if await node.shared_tables.find_actor(name, namespace, lambda _actor: None):
                        return None
                # The actor may have ended since the read, or the cache may not have its record yet.
                cached = revival.catalog.records.get(key)
                has_changed = cached is None or cached.state == ENDED
            if node.loop.now >= deadline or not (has_changed or self._may_return_soon(key)):
                reason = self.why_missing(name, namespace) or "the GCS does not answer"
                raise _not_created_error(spec, reason)
            await revival.changed.wait()

    def _source_node(self, record: JournalRecord | None, spec: ActorSpec) -> NodeId:
        """Return the node with the journal that a new actor resumes, or b"" for a fresh start."""
        present = self._revival.present()
        creation = policy.on_creation(record, spec, present)
        if creation is Creation.FRESH:
            return b""
        assert record is not None
        if creation is not Creation.RESUME:
            text = (
                f"{record.label} has durable state: create it with durable=True to resume that,"
                f" choose another name, or else {delete_advice(record)}"
            )
            raise errors.OptionError(text, option="durable")
        if nodes := policy.usable_nodes(record, present):
            return nodes[0]
        raise _not_created_error(spec, why_away(record, present))

    # -- ending and deleting ---------------------------------------------------------------------

    async def end_if_lost(self, actor: ActorId) -> None:
        """Prevent the revival of a dead actor, which a kill names by its id or its token."""
        catalog = self._revival.catalog
        for key, record in catalog.records.items():
            is_token = record.spec.identity(record.actor) == actor and self._revival.is_away(record)
            if (record.actor == actor or is_token) and record.state != ENDED:
                await catalog.update(key, record.actor, {"state": ENDED})
                await self._revival.drop_subscription_changes(record)
                return

    async def delete_state(self, namespace: str, name: str) -> None:
        """Handle DELETE_DURABLE_STATE. Other nodes delete their copies when they see the change."""
        revival, key = self._revival, record_key(namespace, name)
        seen = await revival.catalog.read(key)
        if seen.record is not None:
            is_dead = seen.record.state == ENDED or revival.is_away(seen.record)
            if not is_dead or not await revival.catalog.swap(key, seen, None):
                text = f"actor {name!r} is alive, so its state is not deleted: zray.kill() it first"
                raise errors.UserError(text)
        try:
            if revival.store is not None:
                revival.store.remove_all(key)
        except OSError as error:
            raise errors.DurabilityError(f"the state of {name!r} is not deleted: {error}") from None


def _not_created_error(spec: ActorSpec, reason: str) -> errors.ActorUnavailableError:
    text = f"actor {spec.name!r} is not created, to protect its state: {reason}"
    return errors.ActorUnavailableError(text, reason=reason)
