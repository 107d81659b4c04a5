"""The node: assembles the state machines and runs the event loop that drives them.

A node is one process with one poll loop. This module makes no decisions: it passes messages to the
scheduler, the actor manager, the object directory and the store, and carries out their commands. It
never blocks on a single peer and never unpickles.

Each process reaches its node in two ways: it sends messages to the node's inbox (a ZeroMQ ROUTER),
and RPCs on its own unix stream. The node sends on the process's control channel, whose end of file
means that the process has died. One iteration of the loop has this order:

1. Poll, and take up to _BATCH_MESSAGES messages out of the inbox without handling them.
2. Poll again, then read every readable stream and handle its RPCs.
3. If any RPCs were deferred, read the streams once more and then handle those RPCs.
4. Handle the messages of other nodes (Cluster.serve()).
5. Handle the inbox messages from step 1.
6. Tick the state machines, and fire the loop's timers, which resume the coroutines that sleep.
7. Run spillback and flush the GCS session (Cluster.after_iteration()).
8. Carry out the commands of the state machines until none are left, and commit the local tables.
9. Send the messages for each other node in one packet.

Steps 1, 2 and 5 give the central guarantee: whatever a process wrote to its RPC stream before it
sent a message is known when that message is handled. So reference counting needs no
acknowledgements.

Step 3 extends the guarantee across processes. An RPC that names an unknown object or actor is
deferred, because another process may have announced it on a stream that was read a moment too
early. Every REMOVE_REF is deferred too, because the sender may have passed the reference on first.

Both guarantees hold while a full link has paused a process's stream. That process's inbox messages,
and all releases, wait until the stream has been read. A deferred RPC has it read at once.

An iteration that only relays messages between processes of two nodes changes no local state, so it
skips to the last step. The others would cost four times as much as the relaying. An iteration
skips them too if workers report progress that calls for no decision.

A malformed message is counted and logged, and never ends the node. If the zygote or the process
that started the node dies, the node stops.
"""

import contextlib
import errno
import logging
import os
import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.host import node_directory
from zray.host.paths import inode_of
from zray.host.resources import has_spare_cpus
from zray.net import node_sockets, tokens, unix_stream
from zray.net.endpoints import LISTENER_SUFFIX
from zray.net.poller import READABLE
from zray.protocol import knobs, messages
from zray.protocol.autoscaling import EPHEMERAL_LABEL
from zray.protocol.buffers import Buffer
from zray.protocol.codec import Decoder, encode
from zray.protocol.end_reasons import NODE_STOPS
from zray.protocol.ids import PROCESS_ID_BYTES
from zray.protocol.labels import NODE_ID_LABEL
from zray.protocol.limits import (
    REPLY_BACKLOG_BYTES_MAX,
    SHUTDOWN_GRACE_S,
    WORKER_IDLE_S,
    WORKER_START_TIMEOUT_S,
)
from zray.protocol.roles import Role

from .actor_manager.manager import ActorManager
from .actor_manager.planned_stops import PlannedStops
from .actor_manager.termination import ActorTerminations
from .failover import object_recovery
from .failover.lost_jobs import LostJobs
from .failover.revival import Revival
from .gcs_client.shared_tables import SharedTables, StandaloneTables
from .handlers import preloading, refusals
from .handlers.code_holders import CodeHolders
from .handlers.commands import perform_all
from .handlers.fate_sharing import FateSharing
from .handlers.handover import Handovers
from .handlers.journaled_names import JournaledNames
from .handlers.placement_groups import PlacementGroupManager
from .handlers.process_death import process_died
from .handlers.process_messages import MESSAGE_HANDLERS
from .handlers.process_rpc import (
    RPC_HANDLERS,
)
from .journals.backup_marks import BackupMarks
from .journals.disk_jobs import DiskJobs
from .memory_monitor import MemoryMonitor
from .objects.directory import ObjectDirectory
from .objects.restart_pins import RestartPins
from .objects.store import Store
from .processes.deferred_calls import DeferredRpcs
from .processes.exit_status import DriverExits
from .processes.handshake import Handshakes
from .processes.jobs import JOB_VARIABLE, job_of
from .processes.log_rotation import rotate_log
from .processes.loop import SWEEP_S
from .processes.outcomes import error_outcome
from .processes.registry import Process, Processes
from .processes.sender import ProcessSender
from .processes.unread_streams import UnreadStreams
from .resources.bundles import ResourcePools
from .scheduling.scheduler import Scheduler
from .scheduling.types import Fork
from .state_api.autoscaler_status import AutoscalerStatus
from .state_api.deadlock_monitor import DeadlockMonitor
from .state_api.device_usage import DeviceUsage
from .state_api.health import event_totals
from .state_api.peer_queries import PeerQueries
from .state_api.process_queries import ProcessQueries
from .state_api.recent_counts import SAMPLE_S, RecentCounts
from .state_api.stall_warnings import StallWarnings
from .telemetry.log_forwarding import LogForwarder
from .version_follower import VersionFollower

if TYPE_CHECKING:
    from .cluster import Cluster
    from .io_ports import NodeIO
    from .lineage.local_tables import LocalTables

_log = logging.getLogger(__name__)

_TICK_S = 0.01
_TICK_MIN_S = 0.002
"""The shortest interval between two scheduler ticks, which only detect delays longer than this. A
tick in every iteration would take a sixth of the iteration's time."""
_MESSAGES = Decoder(MESSAGE_HANDLERS)
_RPCS = Decoder(RPC_HANDLERS)
_BATCH_MESSAGES = knobs.waits(1000, tiny=2)
"""The limit on inbox messages per iteration, so that the unix streams get their turn."""
_FORK_WARNING_S = 10.0
_READY_S = 1.0
_JOIN_S = 8.0
"""The longest that a joining node waits for the cluster before it reports that it is ready."""


class Node:
    """A node's components and its event loop.

    Args:
        directory: this node's private directory (mode 0700).
        settings: ``labels``; ``cluster`` if there may be other nodes; and ``embedded`` if the node
            ends with its first driver.
        io: the node's sockets, memory, files and clocks.
    """

    def __init__(self, directory: str, settings: dict[str, Any], io: NodeIO) -> None:
        self.directory = directory
        self.journal_directory = io.journal_store.directory if io.journal_store else directory
        labels = {**(settings.get("labels") or {}), NODE_ID_LABEL: io.node_id.hex()}
        self.settings: dict[str, Any] = {**settings, "labels": labels}
        self._may_spin: bool = self.settings.get("spin", True) and has_spare_cpus()
        self.embedded = bool(settings.get("embedded"))
        self.node_id, self.secret = io.node_id, io.secret
        self.random_bytes, self.clock = io.random_bytes, io.clock
        self.started_at = self.clock()
        self.will_restart = False
        """Whether this process restarts the node after the loop has ended."""
        self.loop, self.output_log = io.loop, io.output_log
        self.role = Role((settings.get("cluster") or {}).get("role", Role.NODE))
        self.local_tables: LocalTables = io.local_tables
        self.cluster: Cluster | None = None
        """Set by join(); None on a standalone node."""
        self.on_ready: Callable[[], None] | None = None
        """Called once, when the first worker is ready or after a timeout of one second."""
        self._ready_by = self.loop.now + _READY_S
        self._join_by = self.loop.now + _JOIN_S
        self._next_tick = 0.0
        self._deferred_forks: list[Fork] = []
        """The forks that have failed. The next sweep retries them."""
        self._fork_error: OSError | None = None
        self._fork_warned_at = float("-inf")
        self.no_room_at = float("-inf")
        """When a fork has last failed for lack of descriptors."""
        self._malformed = 0
        self.deferred_calls = DeferredRpcs(lambda process, packed: self.handle_rpc(process, packed))
        self.releases: list[tuple[bytes, list[Any], list[bytes]]] = []
        """The REMOVE_REF calls to apply after the streams have been read once more."""
        self._unread_streams = UnreadStreams()
        self.loop.call_every(SWEEP_S, self._sweep)  # The timers of all components follow this one.

        # Local processes and their output. The layers follow from the lowest up, as in Cluster.
        self.context, self.inbox, self.peers = io.context, io.inbox, io.peers
        self.processes = Processes()
        self.sender = ProcessSender(
            self.node_id, self.loop, self.processes, self.peers, self._on_own_states
        )
        self.log_forwarder = LogForwarder(
            self.node_id,
            self.sender,
            self.processes.drivers,
            job_of=self._job_of_worker,
            log=self.output_log,
        )
        self.driver_exits = DriverExits(self.loop)
        self.workers = io.open_workers(
            on_lines=self.log_forwarder.add,
            on_partial_line=self.log_forwarder.on_partial_line,
            on_forked=partial(preloading.worker_forked, self),
            on_preloaded=partial(preloading.imports_ended, self),
        )
        self.handshakes = Handshakes(
            self.node_id,
            self.directory,
            self._joined,
            loop=self.loop,
            listener=io.listener,
            processes=self.processes,
            workers=self.workers,
        )
        self.loop.register(self.inbox.descriptor, READABLE)

        # Objects.
        self.objects: ObjectDirectory = ObjectDirectory(
            b"" if settings.get("cluster") is None else self.node_id,
            replica_node=lambda: (
                self.cluster.actor_failover.replica_node() if self.cluster else None
            ),
            lost_error=object_recovery.lost_object_outcome,
        )
        self.objects.owner_died_outcome = error_outcome(
            errors.OwnerDiedError(
                "the process that was to make this object died before it had a value"
            )
        )
        self.objects.lost_outcome = error_outcome(
            errors.ObjectLostError(
                "the node does not have this object: its last reference was given up"
            )
        )
        self.store = Store(
            io.segment,
            io.spill,
            io.spill_thread,
            directory=self.objects,
            request_reclaim=self._reclaim_from_clients,
            unpin=self._unpin,
            wake=self.loop.wakeup.set,
        )
        self.restart_pins = RestartPins(self.objects)

        # Tasks and actors.
        self.resources = ResourcePools(io.resources.total, io.resources.gpu_ids)
        self.device_variables = io.resources.device_variables
        cpus = max(1, io.resources.total.get("CPU", 0) // 10000)
        self.scheduler: Scheduler = Scheduler(
            self.resources,
            pool_size=min(cpus, 64) if self.role is Role.NODE else 0,
            node=self.node_id,
            labels=labels,
            runs_work=self.role is Role.NODE,
            awaits_object=self.objects.is_waiting,
            awaits_memory=self.store.is_waiting_for_space,
            has_processes=self._has_processes,
            has_subprocesses=self._has_subprocesses,
            is_partitioned=lambda node: (
                self.cluster is not None and self.cluster.membership.is_partitioned(node)
            ),
            round_trip_s=lambda node: (
                self.cluster.members.round_trip_s(node) if self.cluster else 0
            ),
            store_usage=lambda: (self.store.allocator.used_bytes, io.segment.capacity_bytes),
        )
        self.actor_manager: ActorManager = ActorManager(
            shared_workers_max=cpus,
            is_referenced=lambda actor: actor in self.objects.entries,
            clock=lambda: self.loop.now,
            boot_clock=self.loop.boot_clock,
            is_ephemeral=self.is_ephemeral,
            untried_node=self.scheduler.feasibility.untried_node,
            is_node_available=lambda node: self.cluster is None or self.cluster.is_available(node),
        )
        self.actor_terminations = ActorTerminations(self.actor_manager)
        self.planned_stops = PlannedStops(
            *(self.node_id, self.loop, self.sender, self.scheduler.remote_grants),
            self.actor_manager,
            raise_watermarks=lambda: self.revival.raise_watermarks(),
        )

        # Names and journals.
        self.shared_tables: SharedTables = StandaloneTables(
            self.loop, self.local_tables, self.actor_manager, self.actor_terminations
        )
        """join() replaces these tables with those of the GCS."""
        self.replica_syncs = DiskJobs(self.loop)
        self.backup_marks = BackupMarks(
            *(self.loop, self.journal_directory, io.journal_store),
            replicated=lambda: self.cluster.journals.replica_nodes() if self.cluster else (),
        )

        # The top layer, which knows the whole node.
        self.version = VersionFollower(self)
        self.memory_monitor = MemoryMonitor(
            self.scheduler,
            self.workers,
            io.segment.available_memory,
            limit_bytes=self.settings.get("worker_memory") or 0,
            drivers=self.processes.drivers.values,
        )
        self.fate_sharing = FateSharing(self)
        self.handovers = Handovers(self)
        self.placement_groups = PlacementGroupManager(self)
        self.revival: Revival = Revival(self, io.journal_store)
        self.journaled_names: JournaledNames = JournaledNames(self)
        self.lost_jobs = LostJobs(self, io.restart_jobs)
        self.code_holders = CodeHolders(self)

        # The state API.
        self.process_queries = ProcessQueries(self.processes, self.sender, self.loop)
        self.queries = PeerQueries(self)
        self.autoscaler = AutoscalerStatus()
        self.device_usage = DeviceUsage(self.loop, io.resources.nvidia_uuids)
        self.recent_events = RecentCounts(partial(event_totals, self))
        self.loop.call_every(SAMPLE_S, self.recent_events.sample)
        self.deadlock_detector = DeadlockMonitor(self)
        self.stall_warnings = StallWarnings(self)

        preloading.start_for_node(self, self.settings.get("preload"))
        self.scheduler.start_pool()
        perform_all(self)

    def join(self, cluster: Cluster) -> None:
        """Complete a cluster node, before its event loop runs."""
        self.cluster = cluster
        self.shared_tables = cluster.gcs_tables
        self.sender.join(
            cluster.remote_workers, cluster.to_process, cluster.relays.flush_deliveries
        )
        self.scheduler.spillback.in_cluster = True
        self.version.join(cluster)
        self.placement_groups.join(cluster)
        self.revival.join(cluster)
        self.code_holders.join(cluster)
        self.handovers.join(cluster)
        self.queries.join(cluster)
        self.stall_warnings.join(cluster)
        self.log_forwarder.join(cluster.local)
        object_recovery.join(cluster)

    # -- polling ---------------------------------------------------------------------------------

    def run(self) -> None:
        """Run the event loop until the node is stopped, then shut down."""
        self.handovers.report_earlier_loss()
        inbox_fd = self.inbox.descriptor
        more, due_at = True, 0.0
        while self.loop.stopping is None or self._is_handing_over():
            wake_at = due_at
            if self.cluster is not None:
                wake_at = min(due_at, self.cluster.links.flush(self.loop.now))
            ready = self.loop.poll(max(0.0, wake_at - time.monotonic()))
            self.loop.now = time.monotonic()
            if self.loop.now < due_at and self._try_relay_only(ready):
                continue
            received: list[node_sockets.Message] = []
            if more or inbox_fd in dict(ready):
                # The descriptor is edge-triggered: it fires again only after the inbox has been
                # found empty. Nothing is ever sent on this socket, which could consume the edge.
                received, more = self._drain_inbox()
            if received:
                # Data that was written to a stream before one of these messages was sent is
                # readable now, although it may not have been when the first poll returned.
                ready = self.loop.poll(0)
            self._run_iteration(ready, received)
            now = time.monotonic()
            due_at = 0.0 if more else now + self._timeout_s(now)
        self._shut_down()

    def check(self) -> None:
        """Assert the invariants of every state machine."""
        self.scheduler.check()
        self.actor_manager.check()
        self.actor_terminations.check()
        self.objects.check()
        self.store.allocator.check()
        self.resources.check()
        self.placement_groups.reservations.check()
        if self.placement_groups.election.coordinator is not None:
            self.placement_groups.election.coordinator.check()
        if self.cluster is not None:
            self.cluster.check()

    def _is_handing_over(self) -> bool:
        """Return whether a stopping node must keep running to hand over its part in the GCS."""
        cluster = self.cluster
        return cluster is not None and cluster.gcs_service.is_handing_over(
            permanently=cluster.draining.is_draining and not cluster.draining.is_terminating
        )

    def _run_iteration(
        self, ready: list[tuple[int, int]], received: list[node_sockets.Message]
    ) -> None:
        """Run steps 2 to 8 of an iteration (see the module docstring)."""
        self.loop.run_callbacks(ready)
        if self.cluster is not None and self.cluster.relays.paused:
            self._read_resumed(self.cluster.relays.resume())
        if self.deferred_calls.waiting or self.releases:
            self._handle_deferred()
        self.scheduler.begin_batch()
        if self.cluster is not None:
            self.cluster.serve()
        paused = self._paused() if received else {}
        for sender, header, payloads in received:
            if paused and sender[:PROCESS_ID_BYTES] in paused:
                handle = partial(self._handle_message, sender, header, payloads)
                self._unread_streams.hold({sender[:PROCESS_ID_BYTES]}, handle)
            else:
                self._handle_message(sender, header, payloads)
        self.scheduler.end_batch()
        self._run_timers()
        if self.cluster is not None:
            self.cluster.after_iteration()
        perform_all(self)

    def _try_relay_only(self, ready: list[tuple[int, int]]) -> bool:
        """Try the fast path for an iteration that only relays messages.

        Returns False if a full iteration is needed, and leaves the unhandled events in `ready`.
        """
        if self.cluster is None:
            return False
        for descriptor, _events in ready:
            if descriptor not in self.loop.relay_descriptors:
                return False
        self.loop.is_dirty = False
        self.loop.run_callbacks(ready)
        ready.clear()
        if self.cluster.has_more and not self.loop.is_dirty:
            self.cluster.relay_only()
        return not self.loop.is_dirty

    def _handle_deferred(self) -> None:
        """Read all streams again, then handle the deferred RPCs and the released references."""
        releases, self.releases = self.releases, []
        # An RPC does not wait for the link of another process. A release may.
        paused = self._paused() if self.deferred_calls.waiting else {}

        def read() -> None:
            self.loop.run_callbacks(self.loop.poll(0))
            for process in paused.values():
                self._read_rpc_stream(process)

        def release() -> None:
            for process_id, deltas, results in releases:
                self.objects.release(process_id, deltas, results)

        self.deferred_calls.retry(read)
        if releases and (unread := self._paused()):
            self._unread_streams.hold(set(unread), release)
        else:
            release()

    def _paused(self) -> dict[bytes, Process]:
        """Return the processes whose streams are not being read, by id."""
        if self.cluster is None or not self.cluster.relays.paused:
            return {}
        return {process.process_id: process for process, _node in self.cluster.relays.paused}

    def _read_resumed(self, processes: list[Process]) -> None:
        """Read the streams that were paused, and then do what has waited for them."""
        if not (resumed := {process.process_id: process for process in processes}):
            return
        for process in resumed.values():
            self._read_rpc_stream(process)
        for action in self._unread_streams.on_read(set(resumed)):
            action()

    def defer_rpc(self, process: Process, rpc: messages.Rpc) -> bool:
        """Defer an RPC whose object or actor is unknown. Return False if it was deferred before."""
        return self.deferred_calls.defer(process, encode(rpc))

    def _timeout_s(self, now: float) -> float:
        if self.deferred_calls.waiting or self.releases:
            return 0.0  # They were deferred during the second read of the streams.
        due = min(self.loop.next_timer_at, self.memory_monitor.due, self.actor_manager.due) - now
        if self.scheduler.needs_tick() or self.store.waiting:
            due = min(due, _TICK_S)
        if self.cluster is not None:
            due = min(due, self.cluster.due_s)
        due = min(due, self.placement_groups.due_s)
        return max(0.0, due)

    def _drain_inbox(self) -> tuple[list[node_sockets.Message], bool]:
        """Return a batch of inbox messages, and whether there may be more."""
        received: list[node_sockets.Message] = []
        while (message := self.inbox.receive()) is not None:
            received.append(message)
            if len(received) >= _BATCH_MESSAGES:
                knobs.reached("_BATCH_MESSAGES")
                return received, True
        return received, False

    def _handle_message(self, sender: bytes, header: bytes, payloads: list[bytes]) -> None:
        process = self.processes.by_routing_id.get(sender)
        if process is None:
            if not self.processes.died_recently(sender[:PROCESS_ID_BYTES]):
                self._malformed += 1  # The sender never completed a handshake.
            return
        try:
            message = _MESSAGES.decode(header)
            cluster = self.cluster
            if cluster is not None and cluster.spillback_handlers.forward_message(
                process, message, header
            ):
                if isinstance(message, messages.ActorStarted):
                    # The actor's references are counted on this node.
                    self.restart_pins.on_actors_started(message)
                return
            MESSAGE_HANDLERS[type(message)](self, process, payloads, message)
        except Exception as error:  # A broken client must not take the node down.
            self.refuse(process, error)
            refusals.answer(self, process, _MESSAGES.type_of(header), header, error)

    def refuse(self, process: Process, error: Exception) -> None:
        """Count and log an invalid message from a process."""
        self._malformed += 1
        if self._malformed < 100:
            bug = None if isinstance(error, errors.ZrayError) else error
            _log.warning(f"refused a message of {process}: {error!r}", exc_info=bug)

    def _run_timers(self) -> None:
        now = self.loop.now
        if self.on_ready is not None and self._is_ready(now):
            on_ready, self.on_ready = self.on_ready, None
            on_ready()
        while self.workers.exited:
            worker = self.workers.exited.popleft()
            if worker.process in self.processes.starting:
                # The worker died before its HELLO, so no control channel reports the death.
                self.process_died(worker.process, "")
        if self.scheduler.exiting_workers.held:
            self.scheduler.release_devices()
        self.placement_groups.serve()
        self.store.apply_completed()
        if self.store.waiting:
            self.store.serve_waiting(now)
        if now >= self._next_tick and self.scheduler.needs_tick():
            # A tick visits every busy worker, so it is rarer if there are many.
            pause_s = _TICK_MIN_S * max(1, len(self.scheduler.state.pipelined) / 4)
            self._next_tick = now + min(pause_s, _TICK_S)
            self.scheduler.tick(now)
        if self.log_forwarder.unsent:
            self.log_forwarder.flush()
        if now >= self.actor_manager.due:
            self.actor_manager.tick()
        if now >= self.memory_monitor.due:
            self.memory_monitor.sample(now)
        self.loop.run_timers()

    def _has_processes(self, worker: bytes) -> bool:
        return self.workers.has_processes(worker)

    def _has_subprocesses(self, worker: bytes) -> bool:
        return self.workers.has_subprocesses(worker)

    def _is_stopped(self, process_id: bytes) -> bool:
        process = self.processes.by_id.get(process_id)
        return process is not None and self.workers.is_stopped(process_id, process.pid)

    def _sweep(self) -> None:
        now = self.loop.now
        self.scheduler.sweep(now, WORKER_IDLE_S)
        self.scheduler.leases.release_stopped(self._is_stopped)
        self.memory_monitor.sample(now)
        self.local_tables.flush(self.clock())
        object_recovery.maintain_lineage(self)
        self._sweep_starting(now)
        if self._deferred_forks:
            forks, self._deferred_forks = self._deferred_forks, []
            self.scheduler.commands.extend(forks)
        self.handshakes.tick(now)
        self._sweep_jobs()
        self.actor_terminations.tick(now)
        self.actor_manager.forget_old_deaths()
        self.log_forwarder.flush_repeats()
        if self.workers.zygote_died and self.loop.stopping is None:
            self.loop.stop("the zygote died")
        if os.getppid() != self.settings.get("parent", os.getppid()):
            # The parent died before it connected, or its child keeps its control channel open.
            self.loop.stop("the process that started it has died")

    def _is_ready(self, now: float) -> bool:
        """Return whether the node has a worker and has joined its cluster, or has timed out."""
        if self.role is not Role.NODE:
            return True  # No worker will start, and the driver checks the join itself.
        if self.cluster is not None and not self.cluster.is_settled and now < self._join_by:
            return False
        return bool(self.scheduler.idle) or now > self._ready_by

    def _sweep_jobs(self) -> None:
        if self.output_log is not None:
            rotate_log(os.path.join(self.directory, "node.log"))
        if self.actor_manager.shared_workers.kinds:
            self.actor_manager.retire_shared_workers(
                {process_id.hex() for process_id in self.processes.drivers}
            )
        if len(self.processes.jobs) > len(self.processes.drivers):
            living = {job_of(worker.env) for worker in self.scheduler.workers.values()}
            living.update(job_of(claim.env) for claim in self.scheduler.worker_requests)
            living.update(
                actor.spec.env_vars[JOB_VARIABLE] for actor in self.actor_manager.actors.values()
            )
            self.processes.forget_jobs(living)

    def job_of(self, process: Process) -> str:
        """Return a process's job in hex: a driver's own id, or the job that a worker serves."""
        if process.role == "driver":
            # The driver that downloads a worker's packages acts for that worker's job.
            return str(process.details.get("for_job") or process.process_id.hex())
        return self._job_of_worker(process.process_id)

    def _job_of_worker(self, process_id: bytes) -> str:
        worker = self.scheduler.workers.get(process_id)
        return job_of(worker.env) if worker is not None else ""

    def is_ephemeral(self, node: bytes) -> bool:
        """Return whether this node or a linked one deletes its files when it stops."""
        if node == self.node_id:
            return EPHEMERAL_LABEL in (self.settings.get("labels") or ())
        member = None if self.cluster is None else self.cluster.members.get(node)
        return member is not None and EPHEMERAL_LABEL in member.details.labels

    def malformed(self) -> int:
        """Return the number of rejected messages and connections."""
        return self._malformed + self.handshakes.refused

    def routing_id(self, process_id: bytes) -> bytes:
        """Return the unforgeable routing id that identifies a process's messages in the inbox."""
        return tokens.routing_id(self.secret, process_id)

    def _sweep_starting(self, now: float) -> None:
        for process in self.processes.starting_before(now - WORKER_START_TIMEOUT_S):
            self.workers.kill(process)
            self.process_died(process, "it did not start in time")

    # -- processes -------------------------------------------------------------------------------

    def _joined(self, stream: unix_stream.Channel, hello: messages.Hello) -> None:
        """Register a connection with a valid HELLO as a process's control channel or RPC stream.

        Raises OSError, without any effect, if no descriptor is available.
        """
        process_id, role, pid = hello.process, hello.role, hello.pid
        details = hello.details
        if role == "calls":
            process = self.processes.by_id[process_id]
            process.rpc_stream = stream
            self.loop.watch(
                stream.fileno(), partial(self._read_rpc_stream, process), may_only_relay=True
            )
            return
        if role != "observer":
            # First, because it may fail.
            self.peers.connect(process_id, details["endpoint"] + LISTENER_SUFFIX)
        process = self.processes.join(process_id, role, pid, stream, details)
        welcome: dict[str, Any] = {"node": self.node_id, "cluster_version": self.version.current}
        if role == "observer":
            stream.queue(encode(messages.Welcome(welcome)))
            self.loop.watch(stream.fileno(), lambda: self._read_control_channel(process))
            return
        self.processes.by_routing_id[self.routing_id(process_id)] = process
        self.objects.process_joined(process_id)
        if role == "driver" and self.role is not Role.NODE and self.cluster is not None:
            welcome["member"] = details["member"] = self.cluster.key_list_sharing.own_member
            details["cwd_inode"] = inode_of(details.get("cwd"))
        descriptors = self.store.segment.fds()
        welcome |= {
            "secret": self.secret,
            "endpoint": self.inbox.endpoint,
            "capacity": self.store.segment.capacity_bytes,
            "disk_extents": self.store.segment.disk.path,
            "resources": self.resources.total,
            "device_variables": self.device_variables,
            "directory": self.directory,
            "journal_directory": self.journal_directory,
            "role": self.role,
            "spin": self._may_spin,
            "in_cluster": bool(self.objects.node_id),
            "direct_links": self.cluster is not None and self.cluster.direct_links.port is not None,
            "has_plain_port": bool(
                self.cluster and self.cluster.remote_objects.bulk_port.plain_port
            ),
            "is_ephemeral": self.is_ephemeral(self.node_id),
        }
        stream.queue(encode(messages.Welcome(welcome)), descriptors)
        self.loop.watch(stream.fileno(), lambda: self._read_control_channel(process))
        if role == "driver":
            now = self.clock()
            self.local_tables.job_started(process_id, pid, details, now)
            self.processes.driver_joined(process)
            self.shared_tables.job_started(process_id, pid, details, now)
        else:
            self.workers.failed_starts.started()
            self.scheduler.worker_ready(process_id)

    def _read_control_channel(self, process: Process) -> None:
        if process.control_channel.outbound_bytes and process.control_channel.flush():
            self.loop.modify(process.control_channel.fileno(), READABLE)
        try:
            _received, alive = process.control_channel.drain()
        except errors.RemoteProtocolError as error:
            self.refuse(process, error)
            alive = False
        if not alive:
            self.process_died(process.process_id, "")

    def _read_rpc_stream(self, process: Process) -> None:
        calls = process.rpc_stream
        if calls is None:
            return
        if calls.outbound_bytes and calls.flush():
            self.loop.modify(calls.fileno(), READABLE)
        try:
            received, alive = calls.drain_buffers()
        except errors.RemoteProtocolError as error:
            self.refuse(process, error)
            received, alive = [], False
        for packed in self.filter_forwards(process, received):
            self.handle_rpc(process, packed)
            if calls.outbound_bytes > REPLY_BACKLOG_BYTES_MAX:
                knobs.reached("REPLY_BACKLOG_BYTES_MAX")
                fault = errors.RemoteProtocolError("it asks and does not read the answers")
                self.refuse(process, fault)
                alive = False
                break
        if not alive:
            self.process_died(process.process_id, "")

    def filter_forwards(self, process: Process, received: Sequence[Buffer]) -> Iterable[bytes]:
        """Relay a process's messages for other nodes, and return its remaining RPCs in order."""
        if self.cluster is None:
            return map(bytes, received)
        if self.log_forwarder.unsent:
            self.log_forwarder.flush()  # The printed lines of a call precede its result.
        return self.cluster.relays.filter_forwards(process, received)

    def handle_rpc(self, process: Process, packed: bytes) -> None:
        """Handle one RPC of a process. A malformed RPC is counted and is never fatal."""
        try:
            rpc = _RPCS.decode(packed)
            self.loop.is_dirty |= type(rpc) is not messages.Finished  # Its handler decides.
            cluster = self.cluster
            if cluster is not None and cluster.spillback_handlers.forward_rpc(process, rpc, packed):
                return
            RPC_HANDLERS[type(rpc)](self, process, rpc)
        except Exception as error:  # A broken client must not take the node down.
            self.refuse(process, error)
            refusals.answer(self, process, _RPCS.type_of(packed), packed, error)

    def defer_fork(self, command: Fork, error: OSError) -> None:
        """Retry a fork later that has failed for lack of descriptors or memory."""
        if self.loop.now > self._fork_warned_at + _FORK_WARNING_S:
            self._fork_warned_at = self.loop.now
            _log.warning(f"a worker can't be started now: {error}")
        self._deferred_forks.append(command)
        self._fork_error = error
        if error.errno == errno.EMFILE:
            self.no_room_at = self.loop.now

    @property
    def fork_error(self) -> OSError | None:
        """The reason why this node cannot start the workers that it needs, if any."""
        return self._fork_error if self._deferred_forks else None

    def process_died(self, process_id: bytes, reason: str) -> None:
        """Handle the death of a driver or worker. All cleanup starts here."""
        self.loop.is_dirty = True
        process_died(self, process_id, reason)

    # -- sending ---------------------------------------------------------------------------------

    def _on_own_states(self, message: messages.ActorState) -> None:
        self.restart_pins.on_states(message.states)
        self.handovers.on_states(message.states)

    def _reclaim_from_clients(self) -> None:
        for process_id in self.processes.by_id:
            self.sender.notify_best_effort(process_id, messages.ReclaimStore())

    def _unpin(self, objects_by_process: dict[bytes, list[bytes]]) -> None:
        for process_id, objects in objects_by_process.items():
            self.sender.notify_best_effort(process_id, messages.Unpin(objects))

    # -- shutdown --------------------------------------------------------------------------------

    def _shut_down(self) -> None:
        self.scheduler.stop_forking()  # Otherwise every exiting worker would be replaced.
        self.lost_jobs.close()
        self.device_usage.close()
        if self.cluster is not None and self.role is Role.NODE and self.loop.is_stop_requested:
            self.cluster.draining.announce_stop()
        if self.cluster is not None:
            self.cluster.links.flush()
        for process_id in list(self.processes.by_id):
            self.sender.notify(process_id, messages.Exit(f"{NODE_STOPS}: {self.loop.stopping}"))
        self._await_workers()
        self.handovers.close()
        all_ended = self.workers.close()
        self.handshakes.close()
        self.log_forwarder.close()
        if self.output_log is not None:
            self.output_log.close()
        self.driver_exits.close()
        self.replica_syncs.close()
        self.queries.disk_jobs.close()
        self.backup_marks.close()
        self.revival.close()
        self.local_tables.close(self.clock())
        if self.cluster is not None:
            self.cluster.close(all_ended=all_ended)
        self.store.close()
        for process in self.processes.by_id.values():
            process.control_channel.close()
            if process.rpc_stream is not None:
                process.rpc_stream.close()
        self.peers.close()
        self.inbox.close()
        self.context.destroy(0)
        self.loop.close()
        directories = {self.directory, self.journal_directory}
        for path in [path for each in directories for path in node_directory.stale_files(each)]:
            # A driver that is still alive may remove its own files at the same time.
            with contextlib.suppress(FileNotFoundError):
                os.unlink(path)

    def _await_workers(self) -> None:
        leases = self.scheduler.remote_grants.leases
        granted = {worker for worker, lease in leases.items() if lease.for_actor}
        deadline = time.monotonic() + SHUTDOWN_GRACE_S
        grace = min(deadline, time.monotonic() + 0.2)
        while self.workers.by_process and time.monotonic() < grace:
            self.loop.run_callbacks(self.loop.poll(0.02))
        # A reported death tells an owner node which calls have not started, unlike a lost node.
        for worker in sorted(granted):
            self.workers.kill(worker)
        while granted & self.workers.by_process.keys() and time.monotonic() < deadline:
            self.loop.run_callbacks(self.loop.poll(0.02))
        if granted:
            perform_all(self)
