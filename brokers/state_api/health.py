"""Health checks: a sentence for each problem of this node that an operator should know about.

The checks cover the scheduler, the store, the peer links and the GCS, as this node sees them. The
status of a cluster combines the results of all nodes.

A problem is either a present state, or an event of the last 30 s (recent_counts.py). No check may
report a lifetime counter, because the alert would then never clear.
"""

import contextlib
import shutil
import time
from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from zray.host.paths import printable
from zray.protocol import knobs
from zray.protocol.autoscaling import EPHEMERAL_LABEL
from zray.protocol.roles import Role
from zray.protocol.sizes import listed
from zray.protocol.units import RESOURCE_UNITS

from ..actor_manager.death_notices import describe_actor
from ..resources.node_selection import why_infeasible, why_unreachable
from ..scheduling.exiting_workers import EXIT_TIMEOUT_S
from .recent_counts import RECENT_S, Totals

if TYPE_CHECKING:
    from ..cluster import Cluster
    from ..gcs_client.connection import GcsConnection
    from ..node import Node

_LOSS_SHOWN_S = 600.0
_CLOCK_AHEAD_S = 0.5
_FULL_DISK_BYTES = 1 << 20
_GCS_SILENT_S = 2.0
_LINK_QUEUED_BYTES = 16 * 1024 * 1024
_ACTORS_SHOWN = knobs.counts(5)
"""A problem names this many actors, and counts the others."""
_KINDS_SHOWN = knobs.counts(4)
"""A problem names this many functions or reasons, and counts the others."""
_STUCK_S = 1.0
"""If a busy worker has not reported for this long, the check tests whether it is stopped."""

_EVENTS = {
    "malformed": "{count} malformed messages or connections were refused {when}: see node.log",
    "memory": "memory ran short {when}, and tasks were stopped to run again alone ({names}): set"
    ' memory="auto", or start fewer at a time',
    "writes": "lineage or events could not be written {count} times {when}: is the disk full?"
    " See node.log",
    "connections": "{count} connections of other machines were refused {when}: {names}",
    "messages": "{count} messages of other nodes were refused {when}: see node.log",
    "restarts": "the GCS process was restarted {count} times {when}",
}


def problems(node: Node, *, not_repeatable: int) -> Iterator[str]:
    """Yield a description of each problem.

    Args:
        not_repeatable: the number of objects whose lineage was evicted at its cap.
    """
    yield from (
        f"the autoscaler's node type {each.name}: {each.error}"
        for each in node.autoscaler.types(node.loop.now)
        if each.error
    )
    yield from _work(node)
    yield from _store(node)
    yield from _disks(node)
    yield from _events(node)
    yield from node.memory_monitor.problems(node.loop.now)
    yield from node.code_holders.problems()
    if not_repeatable:
        yield (
            f"{not_repeatable} objects can't be reconstructed if their node is lost:"
            " lineage is at its cap"
        )
    if node.fork_error is not None:
        yield f"the node cannot start the workers that it needs: {node.fork_error.strerror}"
    if node.workers.zygote_died:
        yield "the process that forks workers has died: start the node again"
    yield from node.revival.problems()
    if node.cluster is not None:
        yield from _cluster(node, node.cluster)
        yield from _journals(node.cluster)
        yield from _python(node)


# -- recent events ---------------------------------------------------------------------------------


def event_totals(node: Node) -> Totals:
    """Return the lifetime counts of the events that are problems while they are recent."""
    cluster = node.cluster
    totals = {
        "malformed": Counter(all=node.malformed()),
        "memory": node.scheduler.oom_policy.kill_counts.copy(),
        "writes": Counter(all=node.local_tables.write_failures),
    }
    if cluster is not None:
        # Each remote driver probes the port before it connects, and so do load balancers.
        refused = totals["connections"] = cluster.inbox.refused.copy()
        del refused["handshake broken off"]
        del refused["handshake refused"]  # A valid peer tries the key of each node in turn.
        totals["messages"] = Counter(all=cluster.members.refused)
        bans = cluster.rejections.rows()
        totals["bans"] = Counter(f"{each['node']} is shut out: {each['reason']}" for each in bans)
        if cluster.gcs_proxy is not None:
            totals["restarts"] = Counter(all=cluster.gcs_proxy.process.restarts)
    return totals


def _events(node: Node) -> Iterator[str]:
    recent = node.recent_events.counts()
    yield from recent.pop("bans", ())
    for kind, counts in recent.items():
        if counts:
            when = f"in the last {RECENT_S:.0f} s"
            yield _EVENTS[kind].format(count=counts.total(), names=_counted(counts), when=when)


# -- this node -------------------------------------------------------------------------------------


def _work(node: Node) -> Iterator[str]:
    scheduler = node.scheduler
    counts = scheduler.statistics()
    # Waiting is no problem while the autoscaler adds nodes.
    is_stuck = not any(each.is_growing for each in node.autoscaler.types(node.loop.now))
    makes_progress = counts["running_tasks"] or scheduler.exiting_workers.held
    if is_stuck and counts["queued_tasks"] and not makes_progress:
        yield (
            f"{counts['queued_tasks']} tasks wait and none runs: actors or leases hold the"
            " resources they ask for"
        )
    if is_stuck:
        yield from _infeasible(node)
    for worker_id, held in scheduler.exiting_workers.held.items():
        if (waited_s := node.loop.now - held.since) > 2 * EXIT_TIMEOUT_S:
            yield (
                f"device {', '.join(held.grant.gpu_ids)} has waited {waited_s:.0f} s for the"
                f" processes of worker {worker_id.hex()}, which SIGKILL does not end: check the"
                " device's driver, and processes of other users"
            )
    if is_stuck and counts["pending_actors"]:
        yield f"{counts['pending_actors']} actors wait for resources"
    yield from _crash_loops(node)
    if scheduler.failed_starts > 1 and node.loop.now < scheduler.next_fork_at + RECENT_S:
        yield node.workers.failed_starts.describe(scheduler.failed_starts)
    for worker_id, worker in scheduler.workers.items():
        late = worker.outstanding and node.loop.now - worker.reported_at > _STUCK_S
        if late and node.workers.is_stopped(worker_id):
            yield f"worker {worker_id.hex()} is stopped (SIGSTOP, or a debugger) and has tasks"


def _crash_loops(node: Node) -> Iterator[str]:
    actors = node.actor_manager.backing_off()
    for actor in actors[:_ACTORS_SHOWN]:
        description = describe_actor(actor.spec.class_name, actor.spec.name or "")
        yield (
            f"{description} ({actor.actor.hex()}) crashes repeatedly, and restart"
            f" {actor.incarnation} is due in {actor.backoff_left_s(node.loop.now) or 0:.1f} s"
            + (f": {actor.cause}" if isinstance(actor.cause, str) else "")
        )
    if len(actors) > _ACTORS_SHOWN:
        knobs.reached("_ACTORS_SHOWN")
        yield f"{len(actors) - _ACTORS_SHOWN} more actors crash repeatedly and wait to restart"


def _infeasible(node: Node) -> Iterator[str]:
    """Yield the queued work that is infeasible on all current nodes."""
    scheduler = node.scheduler
    table = scheduler.spillback.table
    for scheduling_key in scheduler.queues.waiting_keys():
        if scheduling_key.where.group:
            continue  # The check of its placement group reports this.
        wanted = scheduling_key.where.request(scheduling_key.amounts)
        reason = why_infeasible(wanted, table)
        if reason and why_unreachable(wanted, table):
            yield f"{scheduler.queues.counts[scheduling_key]} tasks wait: {reason}"
        elif reason:
            needs = {name: units / RESOURCE_UNITS for name, units in scheduling_key.amounts.items()}
            yield (
                f"{scheduler.queues.counts[scheduling_key]} tasks wait for {needs}, which no node"
                " has"
                f" ({reason}): add a node with it, or cancel them"
            )
    by_request: dict[tuple[Any, ...], list[bytes]] = {}  # Thousands may have the same request.
    for request in scheduler.worker_requests:
        if not request.where.group and not request.is_remote:
            key = (request.where, *sorted(request.placement.items()))
            by_request.setdefault(key, []).append(request.actor)
    for (where, *placement), actors in by_request.items():
        reason = why_infeasible(where.request(dict(placement)), table)
        if reason:
            more = f" and {len(actors) - 1} like it" if len(actors) > 1 else ""
            yield f"actor {actors[0].hex()}{more} can't be placed on any node: {reason}"
    groups = node.placement_groups
    for job in groups.table.waiting:
        for spec, problem, others in groups.waiting(job):
            if problem:
                more = f" (so do {others} like it)" if others else ""
                yield (
                    f"placement group {spec.group.hex()} waits for nodes that the cluster"
                    f" does not have{more}: {problem}"
                )


def _store(node: Node) -> Iterator[str]:
    store = node.store.statistics()
    if store["waiting_allocations"]:
        yield (
            f"{store['waiting_allocations']} puts wait for space in the object store: drop"
            " refs, or start the node with a larger object_store_memory"
        )
    if store["spill_bytes"]:
        yield f"the object store is too small: {store['spill_bytes']} bytes are on disk"


def _disks(node: Node) -> Iterator[str]:
    now, proxy = node.loop.now, None if node.cluster is None else node.cluster.gcs_proxy
    own_s = max(node.local_tables.slow_sync_s(now), 0.0 if proxy is None else proxy.slow_sync_s)
    slow_s = {node.journal_directory: node.replica_syncs.timer.slow_s(now)}
    slow_s[node.directory] = max(own_s, slow_s.get(node.directory, 0.0))
    for directory, sync_s in slow_s.items():
        disk = f"the disk of {printable(directory)}"
        if sync_s:
            yield f"{disk} is slow: a write has waited {sync_s:.1f} s for its syncs"
        with contextlib.suppress(OSError):  # A write reports a directory that is gone.
            usage = shutil.disk_usage(directory)
            if usage.total and usage.free < _FULL_DISK_BYTES:
                yield f"{disk} is full: free some space"


# -- the cluster ---------------------------------------------------------------------------------


def _admission(cluster: Cluster) -> Iterator[str]:
    if not cluster.members:
        for address in cluster.members.joining.values():
            refusal = cluster.rejections.by_address.get(address, "no node answers there")
            yield f"it has not joined {address.removeprefix('tcp://')}: {refusal}"
    else:
        yield from cluster.rejections.describe()
    if cluster.key_list_sharing.error:
        yield f"no new peer is admitted: {cluster.key_list_sharing.error}"
    key_list = cluster.gcs_service.key_list
    if key_list is not None and key_list.error:
        yield f"key changes on this node have not reached the other nodes yet: {key_list.error}"


def _cluster(node: Node, cluster: Cluster) -> Iterator[str]:
    yield from _admission(cluster)
    now = time.time()
    for lost in cluster.lost_nodes:
        has_returned = lost.node in cluster.members
        is_ephemeral = EPHEMERAL_LABEL in lost.details.labels
        is_routine = is_ephemeral or lost.node in cluster.draining.stopped
        is_replaced = len(cluster.members.nodes) >= lost.nodes_before
        if now - lost.at < _LOSS_SHOWN_S and not (has_returned or is_routine or is_replaced):
            yield f"node {lost.node.hex()} was lost in the last 10 minutes: {lost.reason}"
    for member in cluster.members.values():
        _messages, queued = cluster.members.links.queued(member.link)
        if queued > _LINK_QUEUED_BYTES:
            yield f"{queued} bytes wait for node {member.node.hex()}: it reads too slowly"
        if not cluster.members.links.is_connected(member.link) and member.role is Role.NODE:
            yield f"the link to node {member.node.hex()} is down, and messages wait for it"
    if node.role is Role.NODE:
        yield from cluster.remote_objects.closed_ports().values()
        yield from cluster.remote_objects.lane_problems()
    if node.loop.now - cluster.rejections.no_room_at < RECENT_S:
        yield "it has refused a peer at its limit of open files: raise the hard limit (ulimit -Hn)"
    for other, row in cluster.membership.living.items():
        is_awaited = row.role is Role.NODE and other not in (
            node.node_id,
            *cluster.draining.stopped,
        )
        if is_awaited and cluster.membership.is_partitioned(other):
            yield f"node {other.hex()} is alive, and there is no link to it"
    for other, clock in node.queries.clocks.items():
        if clock.is_significant and abs(clock.ahead_s) > _CLOCK_AHEAD_S:
            yield (
                f"the clock of node {other.hex()} differs from this node's by"
                f" {clock.ahead_s:+.1f} s"
            )
    yield from _gcs(node, cluster, cluster.gcs)


def _python(node: Node) -> Iterator[str]:
    """Yield the problem of this node if another version of Python is at least as common."""
    table = node.scheduler.spillback.table
    counts = Counter(table.rows[each].python for each in table.candidates)
    own = table.rows[table.own].python
    own_count = counts.pop(own, 0)
    for other, count in counts.most_common(1):
        if count >= own_count and table.own in table.candidates:
            yield (
                f"node {table.own.hex()} runs Python {own}, and {count} of the other nodes"
                f" Python {other}: it cannot load the work of programs with Python {other}, and"
                " gets none that another node can run. Start all nodes with the same minor version"
            )


def _journals(cluster: Cluster) -> Iterator[str]:
    if actors := cluster.journal_copies.under_replicated():
        names = [actor.spec.name or actor.actor.hex() for actor in actors[:_ACTORS_SHOWN]]
        more = ", ..." if len(actors) > _ACTORS_SHOWN else ""
        yield (
            f'{len(actors)} actors with survives="node" have fewer than two copies of their'
            f" journal ({', '.join(names)}{more}): if this lasts, add a node or free disk space"
        )


def _gcs(node: Node, cluster: Cluster, gcs: GcsConnection) -> Iterator[str]:
    now, membership = node.loop.now, cluster.membership
    silent_s = now - gcs.session.last_received_at
    if not gcs.is_joined:
        yield "the GCS has not admitted this node yet"
    if silent_s > _GCS_SILENT_S:
        yield (
            f"the GCS has not replied for {silent_s:.1f} s: is the head node running?"
            " Running tasks and actors continue; new names and nodes wait"
        )
    left_s = gcs.session.lease_expires_at - now
    if gcs.is_joined and left_s <= 0:
        yield (
            f"this node's lease is {-left_s:.1f} s overdue: its actors are paused until"
            f" the GCS renews it (grace_s={membership.grace_s:g})"
        )
    nodes = [row for row in membership.living.values() if row.role is Role.NODE]
    if len({(row.lease_s, row.grace_s) for row in nodes}) > 1:
        each = (f"{row.node.hex()} {row.lease_s:g}/{row.grace_s:g}" for row in nodes)
        yield (
            f"lease_s/grace_s differ between nodes ({', '.join(each)}): restart the nodes that"
            " joined before the head was given new values"
        )
    yield from _voters(cluster, gcs)


def _voters(cluster: Cluster, gcs: GcsConnection) -> Iterator[str]:
    """Yield the problem of GCS voters that this node has no link to."""
    linked = {each.address for each in cluster.members.values()}
    missing = gcs.leader_tracker.describe_missing_voters(linked)
    if missing:
        yield missing


def _counted(counts: Counter[str]) -> str:
    names = [f"{count} × {name}" for name, count in counts.most_common()]
    return listed(names, _KINDS_SHOWN, lambda: knobs.reached("_KINDS_SHOWN"))
