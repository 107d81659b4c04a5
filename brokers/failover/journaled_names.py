"""Serves the requests about an actor's name that must take the journal catalog into account.

While an actor awaits revival, its name is free in the GCS. A creation under that name must not
start from nothing, and a lookup should not report the actor as missing if it is about to return.
Both wait for a bounded time.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from zray import errors
from zray.protocol.ids import ActorId, NodeId
from zray.protocol.journal_records import (
    ENDED,
    JournalRecord,
    is_node_durable,
    is_revivable,
    key_of,
    record_key,
)
from zray.protocol.specs import ActorSpec

from ..gcs_client.shared_tables import AddRef, Done
from . import revival_policy as policy
from .journal_catalog import GcsCatalog, Snapshot
from .journal_claims import Claim
from .revival import Revival
from .revival_policy import Creation
from .revival_texts import delete_advice, why_away, why_foreign

if TYPE_CHECKING:
    from ..node import Node

REVIVAL_WAIT_S = 10.0
"""After a restart of all nodes, the leases of their previous incarnations must expire first."""

OnRegistered = Callable[[bool, Exception | None, NodeId], None]
"""Called with whether the name was free, an error, and the node that has the actor's journal."""


class _Request(Struct, frozen=True):
    actor: ActorId
    class_id: bytes
    job: str
    details: ActorSpec
    deadline: float
    done: OnRegistered


class JournaledNames:
    """The creations, lookups and deletions of one node's processes."""

    def __init__(self, node: Node, revival: Revival) -> None:
        self._node, self._revival = node, revival
        self._waiting: list[Callable[[], None]] = []
        revival.on_change = self.retry

    def retry(self) -> None:
        """Repeat the requests that wait. Called twice a second, and when the catalog changes."""
        waiting, self._waiting = self._waiting, []
        for request in waiting:
            request()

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
        is_starting = self._node.clock() < self._node.started_at + REVIVAL_WAIT_S
        present = revival.present()
        return (
            not revival.is_away(record)
            or bool(policy.usable_nodes(record, present))
            or (is_starting and bool(policy.absent_holders(record, present)))
        )

    # -- lookups ---------------------------------------------------------------------------------

    def find(self, name: str, namespace: str, add_ref: AddRef, done: Done) -> None:
        """Do as SharedTables.find_actor() does, but wait for a revival that is under way."""
        node, key = self._node, record_key(namespace, name)
        deadline = self._new_deadline()

        def on_result(result: Any, error: Exception | None) -> None:
            if result is None and node.loop.now < deadline and self._may_return_soon(key):
                self._waiting.append(look_up)
            else:
                done(result, error)

        def look_up() -> None:
            node.shared_tables.find_actor(name, namespace, add_ref, on_result)

        look_up()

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

    def register(
        self, actor: ActorId, class_id: bytes, job: str, details: ActorSpec, done: OnRegistered
    ) -> None:
        """Register a named actor, and give it the name's journal. This may add to `details`."""
        deadline = self._new_deadline()
        if is_node_durable(details) and (refusal := self._why_not_durable(details)):
            done(False, errors.OptionError(refusal, option="durable"), b"")
        else:
            self._register(_Request(actor, class_id, job, details, deadline, done))

    def _why_not_durable(self, details: ActorSpec) -> str:
        node, store = self._node, self._revival.store
        if not is_revivable(details):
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

    def _register(self, request: _Request) -> None:
        revival, key = self._revival, key_of(request.details)
        if self._is_loading:  # The read waits for the GCS, and fails like any other request.
            revival.catalog.read(key, partial(self._on_read, request))
        elif self._is_undecided(key):
            self._wait(request)
        elif key in revival.catalog.records or self._is_cataloged(request.details):
            revival.catalog.read(key, partial(self._on_read, request))
        else:
            self._register_name(request)

    def _is_cataloged(self, details: ActorSpec) -> bool:
        revival = self._revival
        return is_revivable(details) and revival.store is not None and revival.catalog.is_loaded

    def _register_name(self, request: _Request) -> None:
        spec = (request.actor, request.class_id, request.job, request.details)
        self._node.shared_tables.register_actor(
            *spec, lambda is_free, error: request.done(is_free, error, b"")
        )

    def _on_read(self, request: _Request, seen: Snapshot, error: Exception | None) -> None:
        if error is not None:
            request.done(False, error, b"")
            return
        revival, details, record = self._revival, request.details, seen.record
        key, present = key_of(details), revival.present()
        creation = policy.on_creation(record, details, present)
        if self._is_undecided(key) or (record is None and revival.foreign_copies(key)):
            self._wait(request)
        elif creation is Creation.WAIT:
            self._wait_unless_alive(request)
        elif creation is Creation.FRESH:
            if self._is_cataloged(details):
                self._claim(request, seen, b"")
            else:
                self._register_name(request)
        elif creation is Creation.RESUME:
            assert record is not None
            if nodes := policy.usable_nodes(record, present):
                self._claim(request, seen, nodes[0])
            else:
                self._fail(request, why_away(record, present))
        else:
            assert record is not None
            text = (
                f"{record.label} has durable state: create it with durable=True to resume that,"
                f" choose another name, or else {delete_advice(record)}"
            )
            request.done(False, errors.OptionError(text, option="durable"), b"")

    def _wait_unless_alive(self, request: _Request) -> None:
        def on_result(result: Any, _error: Exception | None) -> None:
            if result is None:
                self._wait(request, is_retry_due=True)
            else:
                request.done(False, None, b"")

        name, namespace = request.details["name"] or "", request.details["namespace"] or ""
        self._node.shared_tables.find_actor(name, namespace, lambda _actor: None, on_result)

    def _wait(self, request: _Request, *, is_retry_due: bool = False) -> None:
        """Repeat a creation later, or fail it if waiting is of no use."""
        details, key = request.details, key_of(request.details)
        record = self._revival.catalog.records.get(key)
        # The actor may have ended since the read, or the cache may not have its record yet.
        has_changed = is_retry_due and (record is None or record.state == ENDED)
        if self._node.loop.now < request.deadline and (has_changed or self._may_return_soon(key)):
            self._waiting.append(partial(self._register, request))
        else:
            reason = self.why_missing(details["name"] or "", details["namespace"] or "")
            self._fail(request, reason or "the GCS does not answer")

    def _fail(self, request: _Request, reason: str) -> None:
        text = f"actor {request.details['name']!r} is not created, to protect its state: {reason}"
        request.done(False, errors.ActorUnavailableError(text, reason=reason), b"")

    def _claim(self, request: _Request, seen: Snapshot, source: NodeId) -> None:
        revival = self._revival
        assert revival.claims is not None

        def claimed(record: JournalRecord | None, error: Exception | None) -> None:
            if record is not None:
                request.details.update(record.details)
                revival.track(record)
            request.done(record is not None, error, source)
            if record is not None and record.actor not in self._node.actor_manager.actors:
                revival.given_up(record.actor)
            self.retry()

        record = policy.next_record(
            seen.record if source else None,
            *(request.actor, request.class_id, request.details, revival.job_details(request.job)),
            holder=revival.present().get(source),
        )
        revival.claims.claim(Claim(seen, record, source), claimed)

    # -- ending and deleting ---------------------------------------------------------------------

    def end_if_lost(self, actor: ActorId, done: Callable[[Exception | None], None]) -> None:
        """Prevent the revival of a dead actor that a program has asked to kill."""
        catalog = self._revival.catalog
        for key, record in catalog.records.items():
            if record.actor == actor and record.state != ENDED:
                catalog.update(key, actor, {"state": ENDED}, lambda _result, error: done(error))
                return
        done(None)

    def has_state(self, namespace: str, name: str, done: Done) -> None:
        """Handle HAS_DURABLE_STATE."""
        revival, key = self._revival, record_key(namespace, name)

        def on_read(seen: Snapshot, error: Exception | None) -> None:
            if error is not None:
                done(None, error)
            elif seen.record is None:
                done(any(copy.record.is_durable for copy in revival.foreign_copies(key)), None)
            else:
                done(seen.record.is_durable, None)

        revival.catalog.read(key, on_read)

    def delete_state(self, namespace: str, name: str, done: Done) -> None:
        """Handle DELETE_DURABLE_STATE. Other nodes delete their copies when they see the change."""
        revival, key = self._revival, record_key(namespace, name)

        def on_read(seen: Snapshot, error: Exception | None) -> None:
            record = seen.record
            if error is not None or record is None:
                on_swapped(True, error)
            elif record.state == ENDED or revival.is_away(record):
                revival.catalog.swap(key, seen, None, on_swapped)
            else:
                on_swapped(False, None)

        def on_swapped(is_deleted: Any, error: Exception | None) -> None:
            if error is None and not is_deleted:
                text = f"actor {name!r} is alive, so its state is not deleted: zray.kill() it first"
                error = errors.UserError(text)
            try:
                if error is None and revival.store is not None:
                    revival.store.remove_all(key)
            except OSError as failure:
                error = errors.DurabilityError(f"the state of {name!r} is not deleted: {failure}")
            done(None, error)

        revival.catalog.read(key, on_read)
