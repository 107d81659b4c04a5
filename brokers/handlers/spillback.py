"""The I/O layer of spillback: the messages behind the scheduler's spillback and remote grants.

It sends and receives worker requests and their replies, forwards the reports of granted workers to
their requesters, and produces this node's load reports.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, cast

import msgspec

from zray.errors import RemoteProtocolError
from zray.net.peer_router import Payload
from zray.net.unix_stream import Channel
from zray.protocol import knobs, messages, peer_messages
from zray.protocol.codec import Decoder, Message, kind_of
from zray.protocol.ids import NodeId, node_of
from zray.protocol.roles import Role
from zray.store.started_calls import StartedCalls

from ..peers.members import TASKS, Members
from ..peers.validation import BreachError
from ..processes.jobs import ends_with, is_actor_id, job_of
from ..processes.registry import Process
from ..resources.load_table import ALIVE, NodeLoad, is_crowded, read_load, unpack_load
from ..resources.node_resources import read_request
from ..scheduling import types
from .process_death import announce_death
from .process_messages import MESSAGE_HANDLERS
from .process_rpc import RPC_HANDLERS

if TYPE_CHECKING:
    from ..cluster import Cluster


_REPORT_INTERVAL_S = 0.1
_PUBLISHED_MAX = knobs.rebuilds(4096)
"""Beyond this many load reports, those of nodes that are not alive are dropped."""
_EXACT_S = 1.0
"""The delay of a small change of the queue's length, which only the state API needs."""
_URGENT_REPORT_INTERVAL_S = 0.01
"""The shorter interval for load reports that show more free resources, which other nodes may be
waiting for."""

_CLOCK_DRIFT = 1e-3
"""A bound on the difference between the rates of two machines' clocks."""
WORK_MESSAGES = frozenset[type[Message]]((messages.ActorStarted,))
WORK_RPCS = frozenset[type[Message]](
    (
        *(messages.Finished, messages.Reconstructed),
        *(messages.StealReply, messages.ActorExit, messages.ActorKilled, messages.QuiesceReply),
        *(messages.LoadFailed, messages.ActorLoadFailed, messages.ReloadActor),
        *(messages.ActorCrashed, messages.ActorUpgraded, messages.Blocked, messages.Unblocked),
    )
)
"""The RPCs that a granted worker's node forwards to the requester. WORK_MESSAGES is the same for
messages to the node's inbox."""
_SHARED_RPCS = frozenset((messages.Blocked, messages.Unblocked))
"""The RPCs that both nodes handle: the grantor accounts for the CPU, and the requester for the
tasks."""
_FROM_WORKER = Decoder([*WORK_MESSAGES, *WORK_RPCS])
_START_ACTOR = Decoder([messages.StartActor])
_START_ACTOR_KIND = bytes([kind_of(messages.StartActor)])
"""The second byte of its header. The first has the number of fields, which may grow."""
_STEAL_KIND = bytes([kind_of(messages.StealRequest)])
_CONTROL_MESSAGES = Decoder(
    (
        *(messages.StealRequest, messages.Superseded),
        *(messages.EndActor, messages.ReleaseActor, messages.Exit, messages.Quiesce),
    )
)
"""The control messages that a requester may send to a granted worker."""


class _RemoteControlChannel:
    """Stands in for the control channel of a remote worker, by sending through the worker's
    node."""

    def __init__(self, members: Members, worker: bytes) -> None:
        self._members = members
        self._worker = worker
        self.outbound_bytes = 0

    def queue(self, packed: bytes) -> None:
        message = peer_messages.ControlWorker(self._worker, packed)
        # A fence would put all queued tasks ahead of other senders.
        sender = TASKS if packed[1:2] == _STEAL_KIND else b""
        self._members.send(node_of(self._worker), message, sender=sender)


class SpillbackHandlers:
    """Connects the two spillback state machines to the other nodes."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._node = cluster, cluster.node
        self._members, self._membership = cluster.members, cluster.membership
        self._loop, self._processes = cluster.node.loop, cluster.node.processes
        self._scheduler = scheduler = cluster.node.scheduler
        self.remote_workers: dict[bytes, Process] = {}
        self._reported_at = self._swept_at = 0.0
        self._published: dict[NodeId, bytes] = {}
        """The last published load report of each node, for the times without a link to it."""
        scheduler.spillback.table.unlinked_rows = self._unlinked_rows
        self._sent_queue_tasks, self._sent_at = 0, 0.0
        self._last_load: list[Any] = []
        """The significant fields of the last load report, to detect changes."""
        self._started_calls: dict[bytes, StartedCalls | None] = {}
        """For each dead granted worker, the actor calls that had started. The requester is sent
        these."""
        cluster.members.on(peer_messages.Offer, self.on_offer)
        cluster.members.on(peer_messages.RequestWorker, self.on_request)
        cluster.members.on(peer_messages.WithdrawRequest, self.on_withdraw)
        cluster.members.on(peer_messages.WorkerGranted, self.on_grant)
        cluster.members.on(peer_messages.RevokeWorker, self.on_revoke_worker)
        cluster.members.on(peer_messages.Stopped, self.on_stopped)
        cluster.members.on(peer_messages.FromWorker, self.on_from_worker)
        cluster.members.on(peer_messages.WorkerDied, self.on_worker_died)
        cluster.members.on(peer_messages.OwnedJob, self.on_owned_job)
        cluster.members.on(peer_messages.ReturnWorker, self.on_return_worker)
        cluster.members.on(peer_messages.ToWorker, self.on_to_worker)
        cluster.members.on(peer_messages.ControlWorker, self.on_control_worker)
        cluster.members.on(peer_messages.CancelAtWorker, self.on_cancel_at_worker)
        cluster.members.on(peer_messages.KillWorker, self.on_kill_worker)
        cluster.members.on(peer_messages.ProbeWorker, self.on_probe_worker)

    # -- periodic work ---------------------------------------------------------------------------

    @property
    def due_s(self) -> float:
        """The number of seconds until after_iteration() is due."""
        scheduler = self._scheduler
        if scheduler.remote_grants.needs_tick:
            return 0.005
        now = self._loop.now
        due = min(scheduler.spillback.due_s(now), scheduler.idle_offers.due_s(now))
        return min(due, _REPORT_INTERVAL_S) if self._members else 60.0

    def after_iteration(self) -> bytes | None:
        """Request, offer, revoke and return workers as needed.

        Returns this node's packed load report if it has changed and the GCS should publish it.
        """
        scheduler, now = self._scheduler, self._loop.now
        scheduler.remote_grants.tick(now)
        scheduler.idle_offers.tick(now)
        scheduler.spillback.poll(now)
        if now >= self._swept_at + _REPORT_INTERVAL_S:
            self._swept_at = now
            scheduler.spillback.sweep(now)
        if (
            scheduler.state.runs_work
            and self._members
            and now >= self._reported_at + _URGENT_REPORT_INTERVAL_S
        ):
            return self._changed_load(now)
        return None

    def _changed_load(self, now: float) -> bytes | None:
        if not self._membership.incarnation:
            return None  # This node has not joined the GCS yet.
        scheduler = self._scheduler
        available = scheduler.resources.offered
        before: dict[str, int] = self._last_load[1] if self._last_load else {}
        has_more_free = any(units > before.get(name, 0) for name, units in available.items())
        if not has_more_free and now < self._reported_at + _REPORT_INTERVAL_S:
            return None
        row = scheduler.spillback.load_report(now)
        # The queue and its wait drift constantly, so only a change by a factor of two counts.
        queue, wait = row.queue_tasks.bit_length(), row.wait_us.bit_length()
        load = [row.incarnation, available, dict(row.total), queue, wait, row.state, row.devices]
        load += [row.reclaimable, row.jobs, is_crowded(row.store_bytes, row.store_bytes_max)]
        self._reported_at = now
        is_inexact = row.queue_tasks != self._sent_queue_tasks and now >= self._sent_at + _EXACT_S
        if load == self._last_load and not is_inexact:
            return None
        self._sent_queue_tasks, self._sent_at = row.queue_tasks, now
        self._last_load = load
        return msgspec.msgpack.encode(row.report())

    def on_loads_published(self, rows: Mapping[bytes, bytes]) -> None:
        """Apply the load reports that the GCS has published. Those of non-members are kept for
        later.

        Raises:
            RemoteProtocolError: a report is malformed.
        """
        reports = []
        for node, packed in rows.items():
            member = self._members.get(node)
            if member is not None and member.role is not Role.NODE:
                continue  # A client has no workers to offer, whatever it reports.
            if member is not None:
                row = unpack_load(packed)
                if row.node == node and self._membership.admits(node, row.incarnation):
                    reports.append(row)
            if node != self._node.node_id:
                self._published[node] = packed
        if len(self._published) > _PUBLISHED_MAX:
            knobs.reached("_PUBLISHED_MAX")
            # A new node's report may arrive before its row of the node table.
            for node in self._published.keys() - self._membership.living.keys() - rows.keys():
                del self._published[node]
        self._scheduler.spillback.table.apply_published(reports)

    def _unlinked_rows(self) -> list[NodeLoad]:
        membership = self._membership
        rows = (
            unpack_load(self._published[node])
            for node, each in membership.living.items()
            if each.role is Role.NODE
            and membership.is_partitioned(node)
            and node in self._published
        )
        return [row for row in rows if row.state == ALIVE]

    def node_joined(self, node: NodeId, load: peer_messages.LoadReport) -> None:
        """Add a new member to the load table.

        Args:
            load: the report in the node's handshake. The GCS may have published a newer one since.
        """
        self._scheduler.spillback.on_load_report(read_load(load))
        early = self._published.pop(node, None)
        if early is not None:
            self.on_loads_published({node: early})

    # -- messages from other nodes ---------------------------------------------------------------

    def on_offer(self, _node: NodeId, message: peer_messages.Offer) -> None:
        """Handle OFFER: a node has free workers."""
        self._scheduler.spillback.on_offer(read_load(message.load), self._loop.now)

    def on_request(self, node: NodeId, message: peer_messages.RequestWorker) -> None:
        """Handle REQUEST_WORKER: a node requests a worker."""
        self._scheduler.remote_grants.on_request(
            node,
            message.request,
            read_request(message.placement),
            read_request(message.resources),
            message.environment,
            for_actor=message.for_actor,
            may_wait=message.may_queue,
            is_recovery=message.was_lost,
            is_standing=message.is_standing,
            replaces=message.replaces,
            queued_s=message.queued_s,
            is_awaited=message.is_awaited,
            now=self._loop.now,
        )

    def on_withdraw(self, node: NodeId, message: peer_messages.WithdrawRequest) -> None:
        self._scheduler.remote_grants.on_withdraw(node, message.request)

    def on_grant(self, node: NodeId, message: peer_messages.WorkerGranted) -> None:
        """Handle WORKER_GRANTED: a node grants a worker, or refuses and sends its current load."""
        worker = message.worker
        if worker is not None:
            self.add_remote_worker(worker, message.pid)
        spillback = self._scheduler.spillback
        if message.load is not None:
            spillback.on_load_report(read_load(message.load))
        spillback.on_grant(node, message.request, worker, message.gpus, self._loop.now)

    # -- remote workers --------------------------------------------------------------------------

    def send_request(self, command: types.RequestRemoteWorker) -> None:
        job, owner = job_of(command.env), ends_with(command.env)
        if owner != job and (details := self._processes.jobs.get(job)) is not None:
            actor = bytes.fromhex(owner) if is_actor_id(owner) else None
            self._members.send(command.node, peer_messages.OwnedJob(actor, details))
        sent = self._members.send(
            command.node,
            peer_messages.RequestWorker(
                command.request,
                command.placement,
                command.resources,
                command.env,
                command.for_actor,
                command.may_wait,
                command.is_recovery,
                command.is_standing,
                command.replaces,
                command.queued_s,
                command.is_awaited,
            ),
        )
        if not sent:
            self._scheduler.spillback.on_grant(
                command.node, command.request, None, (), self._loop.now
            )

    def withdraw_request(self, command: types.WithdrawRequest) -> None:
        self._members.send(command.node, peer_messages.WithdrawRequest(command.request))

    def add_remote_worker(self, worker: bytes, pid: int) -> None:
        """Register a remote worker as a process that this node can send to."""
        # The node only writes to it.
        control_channel = cast(Channel, _RemoteControlChannel(self._members, worker))
        self.remote_workers[worker] = Process(
            worker, "borrowed", pid, control_channel, {"endpoint": ""}
        )

    def return_worker(self, command: types.ReturnWorker) -> None:
        self.remote_workers.pop(command.worker, None)
        self._members.send(
            command.grantor, peer_messages.ReturnWorker(command.worker, command.spent)
        )

    def on_revoke_worker(self, _peer: NodeId, message: peer_messages.RevokeWorker) -> None:
        self._scheduler.spillback.on_revoke(message.worker, if_idle=message.if_idle)

    def on_stopped(self, _peer: NodeId, message: peer_messages.Stopped) -> None:
        self._scheduler.steal_from_stopped(message.worker)

    def on_from_worker(self, _peer: NodeId, message: peer_messages.FromWorker) -> None:
        process = self.remote_workers.get(message.worker)
        if process is None:
            return  # The worker was returned or reported dead while this was in transit.
        report = _decode_forwarded(_FROM_WORKER, message.packed)
        self._loop.is_dirty |= type(report) is not messages.Finished
        if isinstance(report, messages.ToNode):
            MESSAGE_HANDLERS[type(report)](self._node, process, [], report)
        else:
            RPC_HANDLERS[type(report)](self._node, process, report)

    def age_s(self, worker: bytes, sent_at: float) -> float:
        """Return how much longer a report has taken than the fastest recent one of its node."""
        member, now = self._members.get(node_of(worker)), self._loop.now
        if member is None:
            return 0.0
        lag_s = now * (1 - _CLOCK_DRIFT) - sent_at  # The drift lets an old minimum expire.
        member.least_lag_s = min(member.least_lag_s, lag_s)
        return lag_s - member.least_lag_s

    def on_worker_died(self, peer: NodeId, message: peer_messages.WorkerDied) -> None:
        worker, leases = message.worker, self._cluster.lease_enforcement
        reason = f"{message.reason}, on node {node_of(worker).hex()}"
        worker_state = self._scheduler.workers.get(worker)
        if message.lacks_memory and worker_state is not None:
            worker_state.oom_reason = reason
        may_run = not leases.is_settled(worker)  # Another incarnation of its actor may be running.
        self._remove_remote_worker(worker, reason, may_run=may_run, started_calls=message.started)
        leases.remote_worker_died(worker)
        kept = self._scheduler.kept_grants.by_name.values()
        if message.is_kept and all(each.worker != worker for each in kept):
            self._members.send(peer, peer_messages.ReturnWorker(worker, True))

    def worker_lost(self, worker: bytes, reason: str) -> None:
        """Handle the loss of the link to a remote worker's node. The worker may still be
        running."""
        self._remove_remote_worker(worker, reason, may_run=True)

    def _remove_remote_worker(
        self,
        worker: bytes,
        reason: str,
        *,
        may_run: bool,
        started_calls: StartedCalls | None = None,
    ) -> None:
        process = self.remote_workers.pop(worker, None)
        if process is not None:
            announce_death(
                self._node, worker, reason, process, may_run=may_run, started_calls=started_calls
            )

    def probe_worker(self, worker: bytes) -> None:
        """Ask the node of an unresponsive remote worker whether a signal has stopped the worker."""
        self._members.send(node_of(worker), peer_messages.ProbeWorker(worker), sender=TASKS)

    # -- granted workers -------------------------------------------------------------------------

    def send_grant(self, command: types.GrantWorker) -> None:
        """Send the reply to a worker request."""
        worker = command.worker
        scheduler = self._scheduler
        process = None if worker is None else self._processes.by_id.get(worker)
        lease = None if worker is None else self._scheduler.remote_grants.leases.get(worker)
        # A refused requester has a stale report of this node. A fresh one steers it to other nodes.
        # The best fit of a group's next actor needs a fresh one too.
        needs_load = worker is None or (lease is not None and lease.for_actor and lease.group)
        load = scheduler.spillback.load_report(self._loop.now).report() if needs_load else None
        if worker is not None and lease is not None and lease.for_actor:
            self._cluster.lease_enforcement.worker_granted(worker, command.node)
        self._members.send(
            command.node,
            peer_messages.WorkerGranted(
                command.request,
                worker,
                0 if process is None else process.pid,
                command.gpu_ids,
                load,
            ),
        )

    def send_offer(self, command: types.Offer) -> None:
        row = self._scheduler.spillback.load_report(self._loop.now).report()
        self._members.send(command.node, peer_messages.Offer(row))

    def on_owned_job(self, _peer: NodeId, message: peer_messages.OwnedJob) -> None:
        self._processes.jobs.setdefault(message.job["job"], message.job)
        if message.owner is not None:
            self._node.fate_sharing.watch(message.owner.hex())

    def on_return_worker(self, peer: NodeId, message: peer_messages.ReturnWorker) -> None:
        if self._scheduler.remote_grants.is_granted_to(peer, message.worker):
            self._cluster.lease_enforcement.worker_returned(message.worker)
        self._scheduler.remote_grants.worker_returned(peer, message.worker, spent=message.spent)

    def on_to_worker(
        self, peer: NodeId, message: peer_messages.ToWorker, *payloads: Payload
    ) -> None:
        if self._scheduler.remote_grants.is_granted_to(peer, message.worker):
            header, *rest = map(bytes, payloads)
            if header[1:2] == _START_ACTOR_KIND:
                for each in _decode_forwarded(_START_ACTOR, header).actors:
                    is_durable = each.spec.durable is not None
                    self._node.restart_pins.remote_actor_starts(each.actor, is_durable=is_durable)
                    monitor = self._node.memory_monitor
                    monitor.actor_starts(message.worker, each.spec, each.incarnation)
            if self._cluster.lease_enforcement.buffer_message(message.worker, header, rest):
                self._loop.is_dirty = True
            else:
                self._node.sender.send_packed(message.worker, header, rest)

    def on_control_worker(self, peer: NodeId, message: peer_messages.ControlWorker) -> None:
        if self._scheduler.remote_grants.is_granted_to(peer, message.worker):
            control = _decode_forwarded(_CONTROL_MESSAGES, message.packed)
            if isinstance(control, messages.Quiesce):
                self._node.planned_stops.forward(message.worker, control)
            else:
                self._node.sender.notify(message.worker, control)

    def on_cancel_at_worker(self, _peer: NodeId, message: peer_messages.CancelAtWorker) -> None:
        call = (message.client, message.first, message.item)
        self._node.sender.notify(
            message.worker, messages.Interrupt(*call, message.recursive, message.is_implicit)
        )

    def on_kill_worker(self, peer: NodeId, message: peer_messages.KillWorker) -> None:
        self._scheduler.remote_grants.on_end_worker(peer, message.worker)

    def on_probe_worker(self, peer: NodeId, message: peer_messages.ProbeWorker) -> None:
        is_granted = self._scheduler.remote_grants.is_granted_to(peer, message.worker)
        if is_granted and self._node.workers.is_stopped(message.worker):
            self._members.send(peer, peer_messages.Stopped(message.worker))

    def runs_remote_actor(self, worker: bytes) -> bool:
        """Return whether a local worker runs an actor of another node."""
        lease = self._scheduler.remote_grants.leases.get(worker)
        return lease is not None and lease.for_actor

    def keep_started_calls(self, worker: bytes, started_calls: StartedCalls | None) -> None:
        """Keep the started calls of a dead granted worker for send_worker_died()."""
        self._started_calls[worker] = started_calls

    def send_worker_died(self, command: types.GrantedWorkerDied) -> None:
        """Tell the requester that a granted worker has died."""
        worker = command.worker
        reason = command.reason.removeprefix(f"worker {worker.hex()} died: ")
        died = (worker, reason, self._started_calls.pop(worker, None), command.out_of_memory)
        self._members.send(command.node, peer_messages.WorkerDied(*died, command.is_kept))
        if command.node not in self._members:
            self._scheduler.remote_grants.worker_returned(command.node, worker, spent=True)

    def forward_message(self, process: Process, message: Message, header: bytes) -> bool:
        """Forward a granted worker's message to its requester. Return False if this node handles
        it.
        """
        return type(message) in WORK_MESSAGES and self._forward(process, header)

    def forward_rpc(self, process: Process, message: Message, packed: bytes) -> bool:
        """Forward a granted worker's RPC to its requester. Return False if this node handles it
        too.
        """
        if isinstance(message, messages.ActorExit):
            lease = self._scheduler.remote_grants.leases.get(process.process_id)
            if lease is not None:
                lease.exit_messages += (message,)
        elif (
            isinstance(message, messages.ReloadActor)
            and message.pins
            and self.runs_remote_actor(process.process_id)
        ):
            self._node.restart_pins.pin_handover(message)
            self._cluster.actor_subscriptions.watch(self._node.node_id, message.actor)
        kind = type(message)
        if kind is messages.QuiesceReply and self._node.planned_stops.is_node_quiescing:
            return False
        if kind in _SHARED_RPCS and self.runs_remote_actor(process.process_id):
            return False  # The requester has no tasks at this worker.
        return kind in WORK_RPCS and self._forward(process, packed) and kind not in _SHARED_RPCS

    def _forward(self, process: Process, packed: bytes) -> bool:
        lease = self._scheduler.remote_grants.leases.get(process.process_id)
        if lease is None:
            return False
        self._cluster.relays.report(process, lease.requester, packed)
        return True


def _decode_forwarded[M: Message](decoder: Decoder[M], packed: bytes) -> M:
    """Decode a message for or from a worker that another node has forwarded."""
    try:
        return decoder.decode(packed)
    except RemoteProtocolError as error:
        raise BreachError(f"a malformed message is passed on: {error}") from None
