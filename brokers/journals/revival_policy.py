"""Decides which copy of a journal may revive an actor, and which copy is obsolete.

A copy is *usable* if the catalog lists its directory in the in-sync set, and the copy is either
durable or from the current boot. A copy is *foreign* if its manifest comes from another catalog:
the node has changed clusters, or the GCS was lost or restored. A foreign copy is never deleted
automatically, and revives its actor only if it cannot have a newer replica.
"""

from collections.abc import Iterable, Mapping
from enum import Enum, auto
from typing import Any

from msgspec.structs import replace

from zray.protocol.addresses import HOLDER, INFERRED, Address
from zray.protocol.ids import JOB_VARIABLE, OWNER_VARIABLE, ActorId, NodeId
from zray.protocol.journal_records import (
    ENDED,
    LIVE,
    Holder,
    JournalRecord,
    Manifest,
    is_node_durable,
    is_revivable,
)
from zray.protocol.runtime_env import IS_REVIVED, PRELOAD_PATH, merge_runtime_env, parts_of
from zray.protocol.specs import ActorSpec, Lifecycle

Present = Mapping[NodeId, Holder]
"""The directories of the reachable nodes."""


class Creation(Enum):
    """What the creation of a named actor does about an earlier journal of that name."""

    FRESH = auto()
    """There is no state to lose."""
    RESUME = auto()
    """The new actor takes over the journal of an actor that has ended."""
    WAIT = auto()
    """The earlier actor is alive, or will be revived."""
    REFUSE = auto()
    """The new actor would replace durable state with a journal that is not durable."""


def is_usable(record: JournalRecord, own: Holder) -> bool:
    """Return whether the copy in a directory has every reply that was released."""
    return any(
        holder.directory_id == own.directory_id
        and (record.is_durable or holder.boot_id == own.boot_id != b"")
        for holder in record.holders
    )


def usable_nodes(record: JournalRecord, present: Present) -> list[NodeId]:
    return [node for node, holder in present.items() if is_usable(record, holder)]


def absent_holders(record: JournalRecord, present: Present) -> list[Holder]:
    directories = {holder.directory_id for holder in present.values()}
    return [holder for holder in record.holders if holder.directory_id not in directories]


def has_state(record: JournalRecord | None, present: Present) -> bool:
    """Return whether a usable copy exists, or may return with its node."""
    return record is not None and bool(
        usable_nodes(record, present) or absent_holders(record, present)
    )


def has_address(record: JournalRecord, address: Address) -> bool:
    """Return whether a record's actor answers to an address that is not durable."""
    if address.kind == HOLDER or record.spec.identity(record.actor) == address.identity:
        return True
    # A revival under cluster version 5 has left no trace of the earlier id.
    return address.kind == INFERRED and record.lifecycle.is_revived


def on_creation(record: JournalRecord | None, spec: ActorSpec, present: Present) -> Creation:
    if record is None or not has_state(record, present):
        return Creation.FRESH
    if record.state != ENDED:
        return Creation.WAIT
    if is_node_durable(spec):
        return Creation.RESUME
    return Creation.REFUSE if is_revivable(spec) else Creation.FRESH


def is_ahead(copy: Manifest, record: JournalRecord) -> bool:
    """Return whether a copy has committed progress that the catalog has lost in a rollback."""
    own = copy.record
    if own.actor == record.previous:
        return own.watermark > record.resumed_at > 0
    is_same_journal = own.root == (record.root or record.actor)
    return is_same_journal and own.actor != record.actor and own.generation >= record.generation


def is_obsolete(copy: Manifest, catalog_id: str, record: JournalRecord | None) -> bool:
    """Return whether the catalog has deleted a copy's state, or given it to a later actor."""
    if record is None:
        return copy.catalog_id == catalog_id
    if is_ahead(copy, record):
        return False
    if copy.record.actor in (record.actor, record.previous):
        return copy.record.actor != record.actor
    is_uncommitted_claim = copy.record.previous == record.actor
    return copy.catalog_id == catalog_id and not is_uncommitted_claim


def needs_tombstone(copy: Manifest, record: JournalRecord | None) -> bool:
    """Return whether only a deletion, or else a rollback of the GCS, explains an obsolete copy."""
    is_committed = copy.record.is_durable and bool(copy.record.watermark or copy.record.root)
    return is_committed and (record is None or not record.previous)


def is_sole_copy(copy: Manifest, own: Holder) -> bool:
    """Return whether no other directory can have a newer state than this copy."""
    is_standalone = copy.catalog_id == own.directory_id
    return is_standalone or not copy.record.spec.survives_node


def newest(copies: Iterable[Manifest]) -> Manifest | None:
    return max(copies, key=lambda copy: copy.record.generation, default=None)


def next_record(
    previous: JournalRecord | None,
    actor: ActorId,
    class_id: bytes,
    spec: ActorSpec,
    lifecycle: Lifecycle,
    job: dict[str, Any],
    *,
    holder: Holder | None,
) -> JournalRecord:
    """Return the record of an actor that takes over the holder's copy, or starts a new journal."""
    if previous is None or holder is None:
        lifecycle = replace(lifecycle, generation=1)
        return JournalRecord(actor, 1, b"", LIVE, (), class_id, spec, lifecycle, job)
    generation = previous.generation + 1
    fields = (class_id, spec, replace(lifecycle, generation=generation, has_journal=True), job)
    return JournalRecord(actor, generation, previous.actor, LIVE, (holder,), *fields)


def may_lack_journal(record: JournalRecord) -> bool:
    """Return whether an actor may have died before it created its journal, and so never replied."""
    return not (record.lifecycle.has_journal or record.spec.survives_node)


def revived_spec(record: JournalRecord, job: str) -> tuple[ActorSpec, Lifecycle]:
    """Return the spec of a revived actor, without ties to its former nodes, job and objects."""
    spec, lifecycle = record.spec, record.lifecycle
    if not (spec.durable or spec.address):
        spec = replace(spec, address=Address.first(spec.namespace, spec.name or "", record.actor))
    variables = {**spec.env_vars, JOB_VARIABLE: job}
    variables.pop(OWNER_VARIABLE, None)
    if path := parts_of(variables).get(PRELOAD_PATH):
        variables = merge_runtime_env(variables, {PRELOAD_PATH: path | {IS_REVIVED: True}})
    if spec.where is not None:
        strategy, _node, _soft, selector, *_group = spec.where
        spec = replace(spec, where=[strategy, b"", False, selector])
    if lifecycle.reloads and lifecycle.code_change is not None:
        lifecycle = replace(lifecycle, reloads=0, code_change=lifecycle.code_change.interrupted())
    return replace(spec, env_vars=variables, pins=[]), replace(lifecycle, is_revived=True)
