"""The placement group manager of a node: the I/O layer around the other modules.

It handles clients' requests, mirrors the group table, passes the coordinator's requests to this
node's reservations, and ends the work in removed groups. All state that must outlive a node is in
the table (table.py).
"""

from collections.abc import Callable, Hashable, Iterator
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple

from zray import errors
from zray.protocol import knobs, peer_messages
from zray.protocol.ids import GROUP_ID_BYTES, OBJECT_ID_BYTES, NodeId, node_of

from ..peers.members import Members
from ..placement_groups import coordinator, reservations, transactions
from ..placement_groups import table as group_table
from ..placement_groups.coordinator_election import CoordinatorElection
from ..placement_groups.reservations import Reservations
from ..placement_groups.store import GroupStore, LocalStore
from ..placement_groups.strategies import why_group_infeasible
from ..placement_groups.table import GroupSpec, GroupTable
from ..processes.outcomes import error_outcome
from ..processes.registry import Process
from ..resources.load_table import LoadTable
from ..resources.node_resources import read_request
from ..resources.node_selection import why_unreachable
from ..scheduling.bundle_affinity import PlacedBundle

if TYPE_CHECKING:
    from ..cluster import Cluster
    from ..node import Node

_TICK_S = 0.05
"""The tick interval while a protocol step is in progress."""
_WAITING_S = 0.25
"""While groups wait for resources, the tick interval doubles up to this."""
_QUIET_S = 0.5
_EVICTING_S = 0.005
"""The tick interval while the workers of a removed group are ending."""
_INFEASIBLE_WARNING_S = 2.0
"""The driver is warned after a group has been infeasible for this long. Suitable nodes may be about
to join."""
_KINDS_MAX = knobs.counts(8)
"""Warnings consider this many kinds of waiting groups per job, which bounds the cost of a check."""
_REMOVALS_MAX = knobs.waits(1000, tiny=1)
"""The concurrent removals of one dead owner's groups, because the GCS session's queue is bounded.
Later ticks remove the rest."""


class WaitingGroup(NamedTuple):
    """The oldest of a job's waiting groups that have the same demand."""

    spec: GroupSpec
    problem: str
    """The reason why the group is infeasible, or ""."""
    others: int
    """The number of further groups with this demand."""


class PlacementGroupManager:
    """The placement groups as one node sees and serves them."""

    def __init__(self, node: Node) -> None:
        self._node, self._node_id, self._loop = node, node.node_id, node.loop
        self._resources, self._scheduler = node.resources, node.scheduler
        self._members: Members | None = None
        """None on a standalone node."""
        self.table = GroupTable()
        self.reservations = Reservations(node.resources, node.scheduler.claims)
        self.store: GroupStore | None = None
        """None until the first request on a standalone node."""
        self.election = CoordinatorElection(
            node.node_id,
            self.table,
            loop=node.loop,
            spillback=node.scheduler.spillback,
            store=lambda: self.store,
            send_request=self._send_request,
            remove_groups_of=self._remove_groups_of,
            wake=self.wake,
        )
        self._awaited: dict[bytes, list[Callable[[], None]]] = {}
        """For each group, the callbacks to run when this node sees its creation or removal."""
        self._pending_lookups: set[bytes] = set()
        self._removing: set[bytes] = set()
        self._infeasible_since: dict[bytes, float | None] = {}
        """For each local driver with an infeasible group, since when; None after it has been
        warned."""
        self.is_due = False
        """Something has changed, so serve() must run at once."""
        self._next_tick_at = self._warn_at = 0.0
        self._waiting_s = _TICK_S
        self._scheduler.bundle_affinity.bundles_of = self._placed_bundles

    def _placed_bundles(self, group: bytes) -> dict[int, PlacedBundle]:
        if (spec := self.table.specs.get(group)) is None:
            return {}
        requests, placed = spec.requests, self.table.placed(group)
        return {at: PlacedBundle(node, requests[at].amounts) for at, node in placed.items()}

    def join(self, cluster: Cluster) -> None:
        """Enter cluster mode, before the node serves any request."""
        from ..placement_groups.gcs_store import GcsStore

        self.store = GcsStore(cluster.gcs.session, self._table_changed)
        self._members = cluster.members
        self.election.join(cluster.members, cluster.membership)
        cluster.members.on(peer_messages.GroupRequest, self.on_group_request)
        cluster.members.on(peer_messages.GroupRemoved, self.on_group_removed)
        cluster.members.on(peer_messages.GroupReply, self.election.on_reply)

    def wake(self) -> None:
        """Have serve() run at once."""
        self.is_due = True

    # -- client requests -------------------------------------------------------------------------

    def on_client_request(self, process: Process, op: str, arguments: list[Any]) -> None:
        """Handle GROUP. The reply may wait for the table."""
        reply = partial(self._node.sender.reply, process)
        handler = _OPS.get(op)
        if handler is None:
            raise errors.RemoteProtocolError(f"there is no request {op!r} about placement groups")
        handler(self, process, arguments, reply)

    def _create(self, process: Process, fields: list[Any], reply: _Reply) -> None:
        group = process.process_id + self._node.random_bytes(
            GROUP_ID_BYTES - len(process.process_id)
        )
        job = bytes.fromhex(self._node.job_of(process))
        options, creator = fields[:5], fields[5:]
        owner = self._node.fate_sharing.owner_of(
            process, _creator(*creator) if len(creator) == 1 else b""
        )
        spec = group_table.read_spec(group, options, job, bytes.fromhex(owner))

        def on_result(is_created: Any, error: Exception | None) -> None:
            if error is None and not is_created:
                error = errors.NameTakenError(
                    f"there is a placement group {spec.name!r} already: take another name, or"
                    " find it with get_placement_group()"
                )
            if error is not None:
                self._awaited.pop(group, None)
                reply(None, error)

        # Reply only once the mirror has the group, so that the client's next request finds it.
        self._awaited[group] = [lambda: reply(group, None)]
        self._get_store().transact(transactions.create_group(spec), on_result)

    def _remove(self, _process: Process, fields: list[Any], reply: _Reply) -> None:
        group = _group_id(fields[0])
        reason = f"placement group {group.hex()} was removed"

        def on_result(_existed: Any, error: Exception | None) -> None:
            if error is None:
                self._group_removed(group, reason)
            reply(None, error)

        self._request_removal(group, reason, on_result)

    def _await(self, process: Process, fields: list[Any], reply: _Reply) -> None:
        """Reply once this node has seen a creation or removal that was made through another
        node."""
        group, is_removed = _group_id(fields[0]), fields[1]
        exists = self.table.state(group) != coordinator.REMOVED
        has_existed = exists or bool(self._scheduler.spillback.groups.if_removed(group))
        if (is_removed and not exists) or (has_existed and not is_removed):
            reply(None, None)
        else:
            self._awaited.setdefault(group, []).append(partial(self._await, process, fields, reply))

    def _request_removal(
        self, group: bytes, reason: str, done: Callable[[Any, Exception | None], None]
    ) -> None:
        store, spec = self._get_store(), self.table.specs.get(group)
        if spec is not None and spec.name:
            store.transact(transactions.release_name(spec), _ignore, no_timeout=True)
        store.transact(transactions.request_removal(group, reason), done)

    def _find(self, _process: Process, fields: list[Any], reply: _Reply) -> None:
        store = self._get_store()

        def on_name(group: Any, error: Exception | None) -> None:
            if error is not None or group is None:
                reply(None, error)
                return
            store.get(group_table.spec_key(group), lambda *result: on_spec(group, *result))

        def on_spec(group: bytes, packed: Any, error: Exception | None) -> None:
            result = None
            if packed is not None and self.table.removals.get(group) is None:
                result = [group, _bundles(packed)]
            reply(result, error)

        store.get(group_table.name_key(str(fields[0]), str(fields[1])), on_name)

    def _rows(self, process: Process, fields: list[Any], reply: _Reply) -> None:
        store, groups = self._get_store(), None if fields[0] is None else [_group_id(fields[0])]

        def ask_again(_result: Any, error: Exception | None) -> None:
            if error is None:
                self._rows(process, fields, reply)
            else:
                reply(None, error)

        if self._members is None or self.table.is_read:
            reply(self.rows(groups), None)
        else:
            # Any request is answered after the pending read of the table, or times out.
            store.get(group_table.spec_key(b""), ask_again)

    def rows(self, groups: list[bytes] | None = None) -> list[dict[str, Any]]:
        """Return a row of plain types for each of these groups, or for all groups.

        The keys are `group`, `name`, `namespace`, `strategy`, `state`, `job`, `detached`, `bundles`
        (each with its resources in units, its labels and its node) and `problem` (why the group is
        infeasible, or "").
        """
        rows = self.table.rows(groups)
        problems: dict[Hashable, str] = {}
        for row in rows:
            group = bytes.fromhex(row["group"])
            kind = self.table.kinds.get(group)
            if kind not in problems:
                problems[kind] = self._why_infeasible(group)
            row["problem"] = problems[kind]
        return rows

    def _get_store(self) -> GroupStore:
        if self.store is None:
            self.store = LocalStore(self._table_changed)
        return self.store

    # -- changes of the table --------------------------------------------------------------------

    def _table_changed(self, is_snapshot: bool, changes: list[tuple[bytes, bytes | None]]) -> None:
        table, states = self.table, self._scheduler.spillback.groups
        before = sorted(states.known | table.specs.keys()) if is_snapshot else []
        if is_snapshot:
            table.clear()
            table.is_read = True
        # Keep the order of the changes, because waiting groups are served in that order.
        touched = dict.fromkeys([*before, *(table.apply(key, value) for key, value in changes)])
        touched.pop(b"", None)
        self.election.changed(touched)
        for group in touched:
            state = table.state(group)
            if state == coordinator.REMOVED:
                reason = f"placement group {group.hex()} was removed"
                self._group_removed(group, table.removals.get(group, reason))
            else:
                states.mark_known(group)
                if state != coordinator.PENDING:
                    self._unpark(group)
                elif not states.if_removed(group):
                    self._scheduler.group_pending(group)
            for callback in self._awaited.pop(group, ()):
                callback()
        self.is_due = True

    def _group_removed(self, group: bytes, reason: str) -> None:
        """Fail this node's tasks and actors in a removed group. This is idempotent."""
        spillback, actor_manager = self._scheduler.spillback, self._node.actor_manager
        if spillback.groups.if_removed(group):
            return
        spillback.group_removed(group, reason)
        self._removing.discard(group)
        for actor in list(actor_manager.by_group.get(group, ())):
            cause = error_outcome(errors.ActorPlacementGroupRemovedError(reason))
            actor_manager.kill(actor, cause, no_restart=True)
        self._unpark(group)

    def _unpark(self, group: bytes) -> None:
        self._scheduler.group_settled(group, self._node.actor_manager.by_group.get(group, ()))

    def on_group_gone(self, group: bytes, reason: str) -> None:
        """Handle GROUP_REMOVED: a grantor is about to kill the workers that it leased out of a
        group."""
        self._group_removed(group, reason)

    def _look_up(self) -> None:
        """Look up the unknown groups that work refers to. Each is either new or long removed."""
        for group in self._scheduler.spillback.groups.unknown - self._pending_lookups:
            self._pending_lookups.add(group)
            self._get_store().get(group_table.spec_key(group), partial(self._on_lookup, group))

    def _on_lookup(self, group: bytes, packed: Any, error: Exception | None) -> None:
        self._pending_lookups.discard(group)
        if error is not None:
            return  # The group is still unknown, so the lookup will be repeated.
        if packed is None:
            self._group_removed(group, f"there is no placement group {group.hex()} (any more)")
        else:
            self._scheduler.spillback.groups.mark_known(group)

    # -- periodic work ---------------------------------------------------------------------------

    @property
    def due_s(self) -> float:
        """The number of seconds until serve() is due."""
        if self.reservations.commands:
            return 0.0
        if self.is_due or self._scheduler.spillback.groups.unknown - self._pending_lookups:
            return 0.0 if self._is_usable() else _QUIET_S
        if self._is_unused:
            return 60.0
        return max(0.0, self._next_tick_at - self._loop.now)

    def serve(self) -> None:
        """Do the work that a change of the table or a timer has made due."""
        now, states = self._loop.now, self._scheduler.spillback.groups
        if states.unknown - self._pending_lookups and self._is_usable():
            self._look_up()
        if self.reservations.commands:  # A scheduling pass has given bundles their turn.
            self.is_due = True
        if not self.is_due and now < self._next_tick_at:
            return
        if self._is_unused and not self.is_due:
            self._next_tick_at = now + _QUIET_S
            return
        self._waiting_s = _TICK_S if self.is_due else min(_WAITING_S, 2 * self._waiting_s)
        self.is_due = False
        self._open_ready()
        if self._scheduler.state.runs_work:  # A client's node may not write the table.
            self._check_owners()
            self.election.tick(now)
        self.reservations.tick(now)
        self._flush_reservations(None)
        self.election.perform()
        self._release_evicted()
        if now >= self._warn_at:
            self._warn_at = now + _QUIET_S
            self._warn_of_infeasible()
        leader = self.election.coordinator
        wait_s = self._waiting_s if self.table.waiting or self.table.removals else _QUIET_S
        if leader is not None and leader.is_busy:
            wait_s = _TICK_S
        self._next_tick_at = now + (_EVICTING_S if self.reservations.evicting() else wait_s)

    @property
    def _is_unused(self) -> bool:
        return not (self.table.specs or self.reservations.bundles or self.reservations.waiting)

    def _is_usable(self) -> bool:
        return self.store is not None or self._members is None

    # -- this node's bundles ---------------------------------------------------------------------

    def on_coordinator_request(
        self,
        peer: NodeId,
        op: str,
        group: bytes,
        attempt: int,
        bundles: Any,
        job: str = "",
        may_wait: bool = False,
    ) -> None:
        """Pass a request of the coordinator to this node's reservations."""
        local, now = self.reservations, self._loop.now
        if op == "PREPARE":
            local.prepare(
                group, attempt, bundles, now, coordinator=peer, job=job, may_wait=may_wait
            )
        elif op == "COMMIT":
            local.commit(group, attempt)
        elif op == "CANCEL":
            local.cancel(group, attempt)
        elif op == "UNDO":
            local.undo(group, attempt)
        else:
            local.remove(group, attempt)
        self._flush_reservations(peer)
        # Other work may be waiting for resources that were just released.
        self._scheduler.schedule()
        self.is_due = True

    def on_group_request(self, peer: NodeId, message: peer_messages.GroupRequest) -> None:
        bundles = {index: read_request(units) for index, units in message.bundles}
        self.on_coordinator_request(
            peer,
            message.what,
            message.group,
            message.attempt,
            bundles,
            message.job,
            message.may_wait,
        )

    def on_group_removed(self, _peer: NodeId, message: peer_messages.GroupRemoved) -> None:
        self.on_group_gone(message.group, message.reason)

    def _is_undecidable(self, prepared: reservations.Inquire) -> bool:
        """Return whether no coordinator can ever decide a prepared attempt.

        That is so if the table lacks the group, or if it lacks this attempt and the attempt's
        coordinator is dead. If a decision does appear later, its COMMIT finds nothing here and the
        bundles are placed again.
        """
        if self.store is None:
            return True
        group, decided = prepared.group, self.table.decisions.get(prepared.group)
        if not self.table.is_read or group not in self.table.specs:
            return self.table.is_read
        seats = () if decided is None else decided.locations.values()
        if any((seat.node, seat.attempt) == (self._node_id, prepared.attempt) for seat in seats):
            return False
        return self.election.is_dead(prepared.coordinator)

    def _flush_reservations(self, requester: NodeId | None) -> None:
        """Carry out the reservations' commands. Replies go to `requester`, or else to the
        coordinator.
        """
        while self.reservations.commands:
            commands, self.reservations.commands = self.reservations.commands, []
            for command in commands:
                if isinstance(command, reservations.Evict):
                    self._evict(command.group, command.indexes)
                    continue
                if isinstance(command, reservations.Inquire) and self._is_undecidable(command):
                    self.reservations.cancel(command.group, command.attempt)
                    self._scheduler.schedule()
                    continue
                term = self.table.term
                peer = requester or (None if term is None else term.node)
                if peer is not None:  # Otherwise the next coordinator will ask again.
                    self._send_reply(peer, _reply_of(command))

    def _send_reply(self, peer: NodeId, reply: peer_messages.GroupReply) -> None:
        if peer == self._node_id:
            self.election.on_reply(peer, reply)
        elif self._members is not None:
            self._members.send(peer, reply)

    def _send_request(self, request: coordinator.NodeRequest) -> None:
        """Deliver a request of the local coordinator to this node or to another."""
        node, op, group, attempt = request.node, request.op, request.group, request.attempt
        if node == self._node_id:
            self.on_coordinator_request(
                node, op, group, attempt, request.bundles, request.job, request.may_wait
            )
        elif self._members is not None:
            bundles = [(index, dict(units)) for index, units in request.bundles.items()]
            self._members.send(
                node,
                peer_messages.GroupRequest(
                    op, group, attempt, bundles, request.job, request.may_wait
                ),
            )

    def _open_ready(self) -> None:
        before = self._resources.offered
        for group in dict.fromkeys(each.group for each in self.reservations.bundles.values()):
            if self.table.is_ready(group):
                self.reservations.ready(group)
        if self._resources.offered != before:
            self._scheduler.schedule()

    def _evict(self, group: bytes, indexes: tuple[int, ...]) -> None:
        """Kill the workers in a removed group's bundles. Requesters learn the reason before the
        deaths.
        """
        reason = self.table.removals.get(group, f"placement group {group.hex()} was removed")
        self._group_removed(group, reason)
        grants = self.reservations.resources.grants_in(group, indexes)
        requesters = self._scheduler.evict(grants, reason)
        for requester in sorted(set(requesters)):
            assert self._members is not None
            self._members.send(requester, peer_messages.GroupRemoved(group, reason))

    def _release_evicted(self) -> None:
        for group, indexes in self.reservations.evicting().items():
            if not self.reservations.resources.grants_in(group, indexes):
                self.reservations.evicted(group)
                self._flush_reservations(None)
                self._scheduler.schedule()
                self.is_due = True

    # -- owners and warnings ---------------------------------------------------------------------

    def _check_owners(self) -> None:
        """Remove the groups of dead local processes. The coordinator watches the owning actors."""
        for owner in list(self.table.by_owner):
            if len(owner) == OBJECT_ID_BYTES:
                if self.election.coordinator is not None:
                    self._node.fate_sharing.watch(owner.hex())
            elif node_of(owner) == self._node_id and owner not in self._node.processes.by_id:
                self._remove_groups_of(owner, "its driver has ended")

    def owner_died(self, owner: bytes, why: str) -> None:
        """Remove the groups of a dead driver or owning actor."""
        if self.election.coordinator is not None:
            self._remove_groups_of(owner, why)
        self.wake()

    def _remove_groups_of(self, owner: bytes, why: str) -> None:
        groups = self.table.by_owner.get(owner, ())
        if len(groups) > _REMOVALS_MAX:
            knobs.reached("_REMOVALS_MAX")
        for group in list(islice(groups, _REMOVALS_MAX)):
            self._remove_ownerless(group, why)

    def _remove_ownerless(self, group: bytes, why: str) -> None:
        """Start removing a group whose owner has died. After an error, a later tick tries again."""
        if group in self._removing:
            return
        self._removing.add(group)

        def on_result(_existed: Any, error: Exception | None) -> None:
            if error is not None:
                self._removing.discard(group)

        self._request_removal(group, f"placement group {group.hex()} was removed: {why}", on_result)

    def _why_infeasible(self, group: bytes) -> str:
        if self.table.state(group) not in (coordinator.PENDING, coordinator.RESCHEDULING):
            return ""
        spec, load = self.table.specs[group], self._scheduler.spillback.table
        return why_group_infeasible(spec.requests, spec.strategy, load, self.table.placed(group))

    def waiting(self, job: bytes) -> Iterator[WaitingGroup]:
        """Yield the oldest kinds of groups that a job waits for."""
        kinds = self.table.waiting.get(job, {})
        if len(kinds) > _KINDS_MAX:
            knobs.reached("_KINDS_MAX")
        for groups in islice(kinds.values(), _KINDS_MAX):
            first = next(iter(groups))
            yield WaitingGroup(
                self.table.specs[first], self._why_infeasible(first), len(groups) - 1
            )

    def _warn_of_infeasible(self) -> None:
        """Warn a driver of an infeasible group, at most once while any of its groups wait."""
        now, before = self._loop.now, self._infeasible_since
        self._infeasible_since = {}
        for job in self.table.waiting.keys() & self._node.processes.drivers.keys():
            since = before.get(job, now)
            if since is not None:
                group = next((each for each in self.waiting(job) if each.problem), None)
                if group is None or self._node.autoscaler.is_adding_node(group.spec.shapes, now):
                    continue
                if now - since >= _INFEASIBLE_WARNING_S:
                    since = None
                    text = _warning(group, self._scheduler.spillback.table)
                    self._node.log_forwarder.show(
                        job.hex(), [("node", True, text)], option="errors"
                    )
            self._infeasible_since[job] = since


def _reply_of(
    command: reservations.Prepared
    | reservations.Committed
    | reservations.Inquire
    | reservations.Removed,
) -> peer_messages.GroupReply:
    if isinstance(command, reservations.Prepared):
        return peer_messages.GroupReply("PREPARED", command.group, command.attempt, command.ok)
    if isinstance(command, reservations.Committed):
        return peer_messages.GroupReply("COMMITTED", command.group, command.attempt, command.ok)
    if isinstance(command, reservations.Inquire):
        return peer_messages.GroupReply("INQUIRED", command.group, command.attempt, True)
    return peer_messages.GroupReply("RELEASED", command.group, 0, True)


_Reply = Callable[[Any, "Exception | None"], None]


def _bundles(packed: bytes) -> list[list[Any]]:
    return [list(bundle) for bundle in group_table.unpack_spec(packed).bundles]


def _warning(group: WaitingGroup, table: LoadTable) -> str:
    spec = group.spec
    name = f" {spec.name!r}" if spec.name else ""
    more = f" So do {group.others} more like it." if group.others else ""
    for bundle in spec.requests:
        if missing_link := why_unreachable(bundle, table):
            return f"placement group{name} {spec.group.hex()} waits: {missing_link}.{more}"
    return (
        f"placement group{name} {spec.group.hex()} waits for nodes that are not there:"
        f" {group.problem}.{more} Ask for less, or add nodes"
    )


def _creator(value: Any) -> bytes:
    if type(value) is not bytes or len(value) not in (0, OBJECT_ID_BYTES):
        raise errors.RemoteProtocolError("a placement group with a malformed creator")
    return value


def _group_id(value: Any) -> bytes:
    if type(value) is not bytes or len(value) != GROUP_ID_BYTES:
        raise errors.RemoteProtocolError(f"a placement group's id has {GROUP_ID_BYTES} bytes")
    return value


def _ignore(_result: Any, _error: Exception | None) -> None:
    """Ignore the result. The next tick acts on the state of the table."""


_OPS: dict[str, Callable[[PlacementGroupManager, Process, list[Any], _Reply], None]] = {
    "create": PlacementGroupManager._create,
    "remove": PlacementGroupManager._remove,
    "await": PlacementGroupManager._await,
    "find": PlacementGroupManager._find,
    "rows": PlacementGroupManager._rows,
}
