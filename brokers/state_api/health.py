"""What is wrong with a node and its cluster: a sentence for each thing somebody should look at.

What    problems() looks at the machines, the store, the links and the GCS. What one node says is of
        that node: who asks for the cluster asks all of them.
Never   repairs, or remembers.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from zray.protocol.roles import Role
from zray.protocol.units import RESOURCE_UNITS

from ..resources.node_selection import shortage
from .interfaces import Others, Parts

if TYPE_CHECKING:
    from ..gcs_client.connection import GcsConnection

_LOSS_SHOWN_S = 600.0
_CLOCK_AHEAD_S = 0.5
_GCS_SILENT_S = 2.0
_LINK_QUEUED_BYTES = 16 * 1024 * 1024
_STUCK_S = 1.0
"""Of a worker that has reported nothing for so long it is looked up whether it is stopped."""


def problems(node: Parts, *, not_repeatable: int) -> Iterator[str]:
    """Yield a sentence for each thing that somebody should look at.

    Args:
        node: this one.
        not_repeatable: objects that can't be made again, since lineage is at its cap.
    """
    yield from _work(node)
    yield from _store(node)
    if not_repeatable:
        yield (
            f"{not_repeatable} objects can't be made again if their node is lost: lineage is at its"
            " cap"
        )
    malformed = node.malformed()
    if malformed:
        yield f"{malformed} malformed messages or connections were refused: see node.log"
    if node.workers.zygote_gone:
        yield "the process that forks workers has died: start the node again"
    if node.others is not None:
        yield from _others(node, node.others)


# -- this node -------------------------------------------------------------------------------------


def _work(node: Parts) -> Iterator[str]:
    scheduler = node.scheduler
    counts = scheduler.statistics()
    if counts["queued_tasks"] and not counts["running_tasks"]:
        yield (
            f"{counts['queued_tasks']} tasks wait and none runs: actors or leases hold the"
            " resources they ask for"
        )
    yield from _never_met(node)
    stopped = scheduler.shortage.stopped
    if stopped:
        names = ", ".join(f"{count} × {name}" for name, count in stopped.most_common(4))
        yield (
            f"memory ran short, and tasks were stopped to run again alone ({names}): say"
            ' memory="auto", or start fewer at a time'
        )
    if counts["pending_actors"]:
        yield f"{counts['pending_actors']} actors wait for resources"
    if scheduler.failed_starts > 1:
        yield f"the last {scheduler.failed_starts} workers died while they started: see node.log"
    for identity, worker in scheduler.workers.items():
        late = worker.outstanding and node.loop.now - worker.reported > _STUCK_S
        if late and node.workers.is_stopped(identity):
            yield f"worker {identity.hex()} is stopped (SIGSTOP, or a debugger) and has tasks"


def _never_met(node: Parts) -> Iterator[str]:
    """Of what waits here: what no node that is there could ever run, as after one has left."""
    scheduler = node.scheduler
    table = scheduler.borrowing.table
    for shape in scheduler.queues.shapes_waiting():
        if shape.where.group:
            continue  # What is wrong with its group is said of that.
        why = shortage(shape.where.request(shape.amounts), table)
        if why:
            needs = {name: units / RESOURCE_UNITS for name, units in shape.amounts.items()}
            yield (
                f"{scheduler.queues.counts[shape]} tasks wait for {needs}, which no node has"
                f" ({why}): add a node with it, or cancel them"
            )
    alike: dict[tuple[Any, ...], list[bytes]] = {}  # Thousands may wait for the same.
    for claim in scheduler.claims:
        if not claim.where.group and not claim.is_loan:
            key = (claim.where, *sorted(claim.placement.items()))
            alike.setdefault(key, []).append(claim.actor)
    for (where, *placement), actors in alike.items():
        why = shortage(where.request(dict(placement)), table)
        if why:
            more = f" and {len(actors) - 1} like it" if len(actors) > 1 else ""
            yield f"actor {actors[0].hex()}{more} can't be placed on any node: {why}"
    groups = node.placement_groups
    for job in groups.table.waiting:
        for spec, problem, others in groups.waiting(job):
            if problem:
                more = f" (so do {others} like it)" if others else ""
                yield (
                    f"placement group {spec.group.hex()} waits for nodes that are not there{more}:"
                    f" {problem}"
                )


def _store(node: Parts) -> Iterator[str]:
    store, gcs = node.store.statistics(), node.catalog.statistics()
    if store["waiting_allocations"]:
        yield (
            f"{store['waiting_allocations']} puts wait for room in the object store: drop"
            " refs, or start the node with a larger object_store_memory"
        )
    if store["spill_bytes"]:
        yield f"the object store is too small: {store['spill_bytes']} bytes are on disk"
    if gcs["events_dropped"]:
        yield f"{gcs['events_dropped']} events were dropped: the ring is full"
    if gcs["write_failures"]:
        yield (
            f"lineage or events could not be written {gcs['write_failures']} times: is the disk"
            " full? See node.log"
        )


# -- among others ----------------------------------------------------------------------------------


def _others(node: Parts, others: Others) -> Iterator[str]:
    if not others.members:
        for address in others.members.joining.values():
            why = others.refusals.by_address.get(address, "nobody answers there")
            yield f"it has not joined {address.removeprefix('tcp://')}: {why}"
    if others.roster.trouble:
        yield f"nobody new is let in: {others.roster.trouble}"
    key_list = others.key_list()
    if key_list is not None and key_list.trouble:
        yield f"keys that were changed here are not known to others yet: {key_list.trouble}"
    for refused_node in others.refusals.rows():
        yield f"{refused_node['node']} is shut out: {refused_node['reason']}"
    now = time.time()
    for lost in others.lost_nodes:
        back = lost.node in others.members
        if now - lost.at < _LOSS_SHOWN_S and not back:
            yield f"node {lost.node.hex()} was lost in the last 10 minutes: {lost.reason}"
    for member in others.members.values():
        _messages, queued = others.members.links.queued(member.link)
        if queued > _LINK_QUEUED_BYTES:
            yield f"{queued} bytes wait for node {member.node.hex()}: it reads too slowly"
    for other, row in others.membership.living.items():
        is_awaited = row.role is Role.NODE and other != node.process
        if is_awaited and others.membership.is_on_its_way(other):
            yield f"node {other.hex()} is alive, and there is no link to it"
    refused = others.inbox.refused
    if refused.total():
        reasons = ", ".join(f"{count} × {reason}" for reason, count in refused.most_common(4))
        yield f"{refused.total()} connections of other machines were refused: {reasons}"
    refused_messages = others.refused()
    if refused_messages:
        yield f"{refused_messages} messages of other nodes were refused: see node.log"
    for other, clock in node.queries.clocks.items():
        if clock.is_off and abs(clock.ahead_s) > _CLOCK_AHEAD_S:
            yield f"the clock of node {other.hex()} is {clock.ahead_s:+.1f} s from this one's"
    gcs = others.gcs()
    if gcs is not None:
        yield from _gcs(node, others, gcs)


def _gcs(node: Parts, others: Others, gcs: GcsConnection) -> Iterator[str]:
    now, membership = node.loop.now, others.membership
    silent_s = now - gcs.session.heard_at
    if not gcs.is_joined:
        yield "the GCS has not taken this node in yet"
    if silent_s > _GCS_SILENT_S:
        yield (
            f"the GCS has said nothing for {silent_s:.1f} s: is the head node there? Running"
            " tasks and actors go on; new names and nodes wait"
        )
    left_s = gcs.session.lease_expires_at - now
    if gcs.is_joined and left_s <= 0:
        yield (
            f"this node's lease is over since {-left_s:.1f} s: its actors are paused until the GCS"
            f" renews it (grace_s={membership.grace_s:g})"
        )
    nodes = [row for row in membership.living.values() if row.role is Role.NODE]
    if len({(row.lease_s, row.grace_s) for row in nodes}) > 1:
        each = (f"{row.node.hex()} {row.lease_s:g}/{row.grace_s:g}" for row in nodes)
        yield (
            f"lease_s/grace_s differ between nodes ({', '.join(each)}): restart the nodes that"
            " joined before the head was given new values"
        )
    yield from _voters(others, gcs)
    relay = others.gcs_relay()
    if relay is not None and relay.process.starts > 1:
        yield f"the GCS process was started again {relay.process.starts - 1} times"


def _voters(others: Others, gcs: GcsConnection) -> Iterator[str]:
    """Say what is missing where several nodes share the tables."""
    linked = {each.address for each in others.members.values()}
    missing = gcs.whereabouts.missing(linked)
    if missing:
        yield missing
