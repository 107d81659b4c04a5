"""The node router: sockets around the scheduler, the dispatcher, the directory and the store.

What    One poll loop. Each wake drains the inbox, then every unix stream, and handles the streams
        first: whatever a process told its node before it sent a message is known when the message
        is handled. Machines answer with commands, which are performed at the end of the wake.
Never   decides: the machines do. Never unpickles. Never blocks on one peer.
Spec    docs/reference/protocol.md; docs/explanation/architecture.md.
"""

from __future__ import annotations

import contextlib
import os
import time
import traceback
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.host import node_directory
from zray.net import node_sockets, tokens, unix_stream
from zray.net.endpoints import EDGE_SUFFIX
from zray.net.poller import READABLE
from zray.protocol import frames, messages
from zray.protocol.ids import PROCESS_ID_BYTES, ProcessId
from zray.protocol.labels import NODE_ID_LABEL
from zray.protocol.limits import (
    ANSWERS_BYTES_MAX,
    SHUTDOWN_GRACE_S,
    WORKER_IDLE_S,
    WORKER_START_TIMEOUT_S,
)
from zray.protocol.roles import Role

from .actor_manager.manager import Dispatcher
from .actor_manager.termination import ActorEnds
from .failover.object_recovery import keep_lineage, why_lost
from .gcs_client.shared_tables import OwnTables, SharedTables
from .handlers.commands import perform_all
from .handlers.fate_sharing import Owners
from .handlers.process_death import owner_left, process_gone
from .handlers.process_messages import MAIL_RULES
from .handlers.process_rpc import call_rules, told_rules
from .memory_monitor import WorkersMemory
from .objects.directory import ObjectDirectory
from .objects.restart_pins import Estates
from .objects.store import Store
from .placement_groups.manager import PlacementGroups
from .processes.deferred_calls import EarlyCalls
from .processes.exit_status import Exits
from .processes.handshake import Reception
from .processes.jobs import JOB_VARIABLE, job_of
from .processes.log_forwarding import PrintedLines
from .processes.log_rotation import bound_log
from .processes.outcomes import error_outcome
from .processes.registry import Process, Processes
from .processes.sender import Post
from .processes.validation import check_fields
from .processes.worker_pool import describe_exit
from .resources.bundles import Accounts
from .scheduling.scheduler import Scheduler
from .scheduling.types import Fork
from .state_api.deadlock_monitor import EndlessWaits
from .state_api.interfaces import Others, Parts
from .state_api.peer_queries import Answer, Queries
from .state_api.process_queries import ProcessQuestions

if TYPE_CHECKING:
    from .cluster import Cluster
    from .io_ports import Outside

_TICK_S = 0.01
_TICKS_APART_S = 0.002
"""A tick looks for what takes longer than that. In each wake it would be a sixth of the wake."""
_SWEEP_S = 0.5
_BATCH_MESSAGES = 1000
"""Messages handled in one wake: the unix streams get their turn in between."""
_TELL_S = 10.0
_READY_S = 1.0
_JOIN_S = 8.0
"""A node that is to join others waits for them so long before it says that it is there."""


class Node:
    """One node: see the module's docstring.

    Args:
        directory: this node's private directory (0700).
        settings: ``labels``, ``cluster`` where there may be other nodes, and ``embedded`` (the node
            ends with its first driver).
        outside: what of it reaches out of this process.
    """

    def __init__(self, directory: str, settings: dict[str, Any], outside: Outside) -> None:
        self.directory = directory
        labels = {**(settings.get("labels") or {}), NODE_ID_LABEL: outside.process.hex()}
        self.settings = {**settings, "labels": labels}
        self.embedded = bool(settings.get("embedded"))
        self.process, self.secret = outside.process, outside.secret
        self.random_bytes, self.clock = outside.random_bytes, outside.clock
        self.started_at = self.clock()
        self.begins_anew = False
        """Whether this process is to start the node again when this life is over."""
        self.loop, self.output_log = outside.loop, outside.output_log
        self._set_up_tables(outside)
        self._set_up_processes(outside)
        self._malformed = 0
        self.early = EarlyCalls(lambda process, packed: self.handle_call(process, packed))
        self.releases: list[tuple[bytes, list[Any], list[bytes]]] = []
        """Calls RELEASE, to be heeded when the streams have been read once more."""
        self.process_questions = ProcessQuestions(self.processes, self.post, self.loop)
        self.queries = Queries(self.process, self.loop, self._answer_to)
        self.own_tables = OwnTables(
            self.catalog,
            self.loop,
            actors=self.dispatcher.actors,
            is_ending=self.dispatcher.is_ending,
            when_settled=self.actor_ends.when_settled,
            name_is_free=self.actor_ends.name_is_free,
        )
        self.shared_tables: SharedTables = self.own_tables
        """Those of the cluster, where it has a GCS process."""
        self.owners = Owners(
            self.process, self.scheduler, self.dispatcher, partial(owner_left, self)
        )
        self.placement_groups = PlacementGroups(
            self.process,
            self.resources,
            loop=self.loop,
            post=self.post,
            processes=self.processes,
            scheduler=self.scheduler,
            dispatcher=self.dispatcher,
            printed=self.printed,
            job_of=self.job_of,
            owner_of=self.owners.of,
            watch_owner=self.owners.watch,
            random_bytes=self.random_bytes,
        )
        self.parts = self._name_parts()
        self.endless_waits = EndlessWaits(self.parts)
        self.told_rules = told_rules(self)
        self.call_rules = call_rules(self)
        self.cluster: Cluster | None = None
        """Set by join() where there may be other nodes."""
        self.on_ready: Callable[[], None] | None = None
        """Called once, when the first worker is there (or has not come for a second)."""
        self._ready_by = self.loop.now + _READY_S
        self._join_by = self.loop.now + _JOIN_S
        self._next_sweep = self.loop.now + _SWEEP_S
        self._next_tick = 0.0
        self._put_off: list[Fork] = []
        """Workers that could not be forked: for the next sweep."""
        self._told_of_forks = float("-inf")
        self.scheduler.start_pool()
        perform_all(self)

    def _set_up_tables(self, outside: Outside) -> None:
        settings, found = self.settings, outside.resources
        self.resources = Accounts(found.total, found.gpu_ids)
        self.role = Role((settings.get("cluster") or {}).get("role", Role.NODE))
        cpus = max(1, found.total.get("CPU", 0) // 10000)
        self.scheduler = Scheduler(
            self.resources,
            pool_size=min(cpus, 64) if self.role is Role.NODE else 0,
            node=self.process,
            labels=settings.get("labels"),
            runs_work=self.role is Role.NODE,
        )
        self.objects = ObjectDirectory(b"" if settings.get("cluster") is None else self.process)
        self.scheduler.places.room.awaits_object = self.objects.is_awaited_by
        self.estates = Estates(self.objects)
        self.dispatcher = Dispatcher(
            shared_hosts=cpus, is_held=lambda actor: actor in self.objects.entries
        )
        self.actor_ends = ActorEnds(self.dispatcher)
        self.objects.owner_died_outcome = error_outcome(
            errors.OwnerDiedError(
                "the process that was to make this object died before it had a value"
            )
        )
        self.objects.reconstruction.explain = why_lost
        self.objects.lost_outcome = error_outcome(
            errors.ObjectLostError(
                "the node does not have this object: its last reference was given up"
            )
        )
        self.store = Store(
            outside.segment,
            outside.spill,
            outside.spill_thread,
            directory=self.objects,
            ask_clients=self._ask_clients,
            unpin=self._unpin,
            wake=self.loop.wake.set,
        )
        self.scheduler.places.room.awaits_memory = self.store.is_awaited_by
        self.catalog = outside.catalog

    def _set_up_processes(self, outside: Outside) -> None:
        self.context, self.inbox, self.peers = outside.context, outside.inbox, outside.peers
        self.processes = Processes()
        self.post = Post(
            self.process,
            self.loop,
            self.peers,
            self.processes,
            read_lifeline=self._read_lifeline,
            read_calls=self._read_calls,
        )
        self.printed = PrintedLines(
            self.process,
            self.post,
            self.processes.drivers,
            job_of=self._job_of_worker,
            log=self.output_log,
        )
        self.exits = Exits(self.loop)
        self.workers = outside.workers
        self.workers.on_lines = self.printed.add
        self.workers_memory = WorkersMemory(
            self.scheduler,
            self.workers,
            outside.segment.room,
            limit_bytes=self.settings.get("worker_memory") or 0,
        )
        self.reception = Reception(
            self.process,
            self.directory,
            self._joined,
            loop=self.loop,
            listener=outside.listener,
            processes=self.processes,
            workers=self.workers,
        )
        self.loop.register(self.inbox.descriptor, READABLE)

    def _name_parts(self) -> Parts:
        return Parts(
            process=self.process,
            directory=self.directory,
            role=self.role,
            settings=self.settings,
            started_at=self.started_at,
            embedded=self.embedded,
            loop=self.loop,
            post=self.post,
            processes=self.processes,
            workers=self.workers,
            printed=self.printed,
            scheduler=self.scheduler,
            dispatcher=self.dispatcher,
            objects=self.objects,
            store=self.store,
            catalog=self.catalog,
            resources=self.resources,
            placement_groups=self.placement_groups,
            process_questions=self.process_questions,
            queries=self.queries,
            job_of=self.job_of,
            malformed=self.malformed,
        )

    def _answer_to(self, question: str) -> Answer | None:
        # Who starts a node waits for all that is imported before it is asked anything.
        from .state_api.local_handlers import ANSWERS

        rule = ANSWERS.get(question)
        return None if rule is None else partial(rule, self.parts)

    def join(self, cluster: Cluster) -> None:
        """There may be other nodes from now on."""
        self.cluster = cluster
        self.queries.members = cluster.members
        self.owners.watchers = cluster.watchers
        self.placement_groups.join(cluster.members, cluster.membership)
        self.parts.others = Others(
            members=cluster.members,
            lost_nodes=cluster.lost_nodes,
            membership=cluster.membership,
            inbox=cluster.inbox,
            keys=cluster.keys,
            roster=cluster.roster,
            refusals=cluster.refusals,
            objects_elsewhere=cluster.objects_elsewhere,
            lineage=cluster.lineage,
            journals=cluster.journals,
            gcs=lambda: cluster.gcs,
            key_list=lambda: cluster.cluster_gcs.key_list,
            gcs_relay=lambda: cluster.gcs_relay,
            is_settled=lambda: cluster.is_settled,
            refused=lambda: cluster.refused,
            waits_for=lambda: cluster.draining.waits_for,
            leaving=cluster.draining.others,
        )

    # -- polling ---------------------------------------------------------------------------------

    def run(self) -> None:
        """Serve until stopped."""
        inbox_fd = self.inbox.descriptor
        more, due_at = True, 0.0
        while self.loop.stopping is None or self._hands_over():
            ready = self.loop.poll(max(0.0, due_at - time.monotonic()))
            self.loop.now = time.monotonic()
            if self.loop.now < due_at and self._only_carries(ready):
                continue
            received: list[node_sockets.Message] = []
            if more or any(descriptor == inbox_fd for descriptor, _events in ready):
                # The descriptor is edge-triggered: it speaks again only after the inbox has
                # been found empty (nothing is ever sent on this socket that could swallow it).
                received, more = self._drain_inbox()
            if received:
                # What was written to a stream before one of these messages was sent is readable
                # by now, though it may not have been when poll returned.
                ready = self.loop.poll(0)
            self._serve(ready, received)
            now = time.monotonic()
            due_at = 0.0 if more else now + self._timeout_s(now)
        self._shut_down()

    def _hands_over(self) -> bool:
        """Return whether this node stays for a moment, so that others need not miss its GCS."""
        cluster = self.cluster
        return cluster is not None and cluster.cluster_gcs.hands_over(
            for_good=cluster.draining.is_under_way
        )

    def _serve(self, ready: list[tuple[int, int]], received: list[node_sockets.Message]) -> None:
        """Handle what one wake has brought, in the order that the module's docstring promises."""
        self.loop.call_back(ready)
        if self.early.waiting or self.releases:
            self._second_look()
        if self.cluster is not None:
            self.cluster.serve()
        for sender, header, payloads in received:
            self._handle_message(sender, header, payloads)
        self._duties()
        if self.cluster is not None:
            self.cluster.after_wake()
        perform_all(self)

    def _only_carries(self, ready: list[tuple[int, int]]) -> bool:
        """Serve a wake in which others' messages pass through and nothing of ours changes.

        To look at all else cost four times as much as to pass one on. False: there is more.
        """
        if self.cluster is None or not ready:
            return False
        for descriptor, _events in ready:
            if descriptor not in self.loop.carriers:
                return False
        self.loop.stirred = False
        self.loop.call_back(ready)
        if self.cluster.has_more and not self.loop.stirred:
            self.cluster.carry()
        return not self.loop.stirred

    def _second_look(self) -> None:
        """Handle what must come after all that was written before it, to whichever stream.

        Calls that named something nobody had told of: a process may have learnt of it from
        another one, whose own stream was read before it wrote of it: that is readable by now.
        And releases: who gives up a reference may have passed it on before.
        """
        releases, self.releases = self.releases, []
        self.early.look_again(lambda: self.loop.call_back(self.loop.poll(0)))
        for process_id, deltas, results in releases:
            self.objects.release(process_id, deltas, results)

    def not_yet(self, process: Process, kind: int, *fields: Any) -> bool:
        """Put off a call whose object or actor is unknown; False where it was put off before."""
        return self.early.put_off(process, frames.pack(kind, *fields))

    def _timeout_s(self, now: float) -> float:
        if self.early.waiting or self.releases:
            return 0.0  # Found when the streams were read for the second time.
        if self.queries.slices:
            return 0.0
        due = min(self._next_sweep, self.workers_memory.due) - now
        if self.scheduler.needs_tick() or self.store.waiting or self._is_asked:
            due = min(due, _TICK_S)
        if self.cluster is not None:
            due = min(due, self.cluster.due_s)
        due = min(due, self.placement_groups.due_s)
        return max(0.0, due)

    def _drain_inbox(self) -> tuple[list[node_sockets.Message], bool]:
        """Return what has arrived, and whether there may be more."""
        received: list[node_sockets.Message] = []
        while (message := self.inbox.receive()) is not None:
            received.append(message)
            if len(received) >= _BATCH_MESSAGES:
                return received, True
        return received, False

    def _handle_message(self, sender: bytes, header: bytes, payloads: list[bytes]) -> None:
        process = self.processes.by_routing_id.get(sender)
        if process is None:
            if not self.processes.has_left(sender[:PROCESS_ID_BYTES]):
                self._malformed += 1  # Nobody who said HELLO.
            return
        try:
            message = frames.unpack(header)
            _version, kind, payload_count, *fields = message
            rule = MAIL_RULES.get(kind)
            if rule is None or payload_count != len(payloads):
                raise errors.RemoteProtocolError("not a message for a node")
            check_fields(message)
            cluster = self.cluster
            if cluster is not None and cluster.loans.take_mail(process, kind, header):
                if kind == messages.ACTOR_STARTED:
                    self.estates.started(*fields)  # The actor's references are counted here.
                return
            rule(self, process, payloads, *fields)
        except Exception as error:  # A broken client must not end the node that serves others.
            self.refuse(process, error)

    def refuse(self, process: Process, error: Exception) -> None:
        """Count and show what a process should not have sent."""
        self._malformed += 1
        if self._malformed < 100:
            print(f"refused a message of {process}: {error!r}", flush=True)
            if not isinstance(error, errors.ZrayError):
                traceback.print_exception(error)  # Our own fault, unless the sender is hostile.

    def _duties(self) -> None:
        now = self.loop.now
        if self.on_ready is not None and self._is_ready(now):
            on_ready, self.on_ready = self.on_ready, None
            on_ready()
        while self.workers.exited:
            worker = self.workers.exited.popleft()
            if worker.process in self.processes.starting:
                # It died before its HELLO: no lifeline tells of it.
                self.process_gone(worker.process, describe_exit(worker.status))
        self.placement_groups.serve()
        self.store.settle()
        if self.store.waiting:
            self.store.serve(now)
        if now >= self._next_tick and self.scheduler.needs_tick():
            self._next_tick = now + _TICKS_APART_S
            self.scheduler.tick(now)
        if self.printed.gathered:
            self.printed.send()
        if self._is_asked:
            self.process_questions.settle(now)
            self.queries.settle(now)
        if now >= self.workers_memory.due:
            self.workers_memory.look(now)
        if now >= self._next_sweep:
            self._next_sweep = now + _SWEEP_S
            self.scheduler.retire(now, WORKER_IDLE_S)
            self.workers_memory.look(now)
            self.catalog.flush(self.clock())
            keep_lineage(self)
            self._sweep_starting(now)
            if self._put_off:
                put_off, self._put_off = self._put_off, []
                self.scheduler.commands.extend(put_off)
            self.reception.sweep(now)
            self.owners.sweep()
            self._sweep_jobs()
            self.actor_ends.sweep(now)
            self.endless_waits.look()
            self.printed.count()
            if self.cluster is not None:
                self.cluster.sweep()
            if self.workers.zygote_gone and self.loop.stopping is None:
                self.loop.stop("the zygote died")
            if os.getppid() != self.settings.get("parent", os.getppid()):
                # It died before it connected, or a child of its holds its lifeline open.
                self.loop.stop("who started it has died")

    @property
    def _is_asked(self) -> bool:
        """Whether somebody waits for an answer that is gathered."""
        return bool(self.queries or self.process_questions)

    def _is_ready(self, now: float) -> bool:
        """Whether a driver finds a worker here, and what the cluster shares."""
        if self.role is not Role.NODE:
            return True  # No worker is to come, and who waits asks whether it has joined.
        if self.cluster is not None and not self.cluster.is_settled and now < self._join_by:
            return False
        return bool(self.scheduler.idle) or now > self._ready_by

    def _sweep_jobs(self) -> None:
        if self.output_log is not None:
            bound_log(os.path.join(self.directory, "node.log"))
        if self.dispatcher.hosts.kinds:
            self.dispatcher.retire_hosts({identity.hex() for identity in self.processes.drivers})
        if len(self.processes.jobs) > len(self.processes.drivers):
            living = {job_of(worker.env) for worker in self.scheduler.workers.values()}
            living.update(job_of(claim.env) for claim in self.scheduler.claims)
            living.update(
                actor.details["env"][JOB_VARIABLE] for actor in self.dispatcher.actors.values()
            )
            self.processes.forget_jobs(living)
        # In a cluster, work of other nodes fetches deleted code again from its home or the GCS.
        has_other_copy = self.cluster is None or self.cluster.gcs is not None
        if has_other_copy and not (self.processes.drivers or self.dispatcher.actors):
            self.catalog.collect_code()

    def job_of(self, process: Process) -> str:
        """Return the job a process belongs to, in hex: a driver is one, a worker serves one."""
        if process.role == "driver":
            # The driver that downloads a worker's packages acts for that worker's job.
            return str(process.details.get("for_job") or process.identity.hex())
        return self._job_of_worker(process.identity)

    def _job_of_worker(self, identity: bytes) -> str:
        worker = self.scheduler.workers.get(identity)
        return job_of(worker.env) if worker is not None else ""

    def malformed(self) -> int:
        """Return how many messages and connections were refused."""
        return self._malformed + self.reception.refused

    def routing_id(self, identity: bytes) -> bytes:
        """Return what a process's messages show of their sender, and nobody else's can."""
        return tokens.routing_id(self.secret, identity)

    def _sweep_starting(self, now: float) -> None:
        for process in self.processes.starting_before(now - WORKER_START_TIMEOUT_S):
            self.workers.kill(process)
            self.process_gone(process, "it did not start in time")

    # -- processes -------------------------------------------------------------------------------

    def _joined(
        self,
        stream: unix_stream.Channel,
        role: str,
        identity: bytes,
        pid: int,
        details: dict[str, Any],
    ) -> None:
        """HELLO was in order: this connection is a process's lifeline, or its calls.

        Raises OSError, and has done nothing, where there is no descriptor for it.
        """
        if role == "calls":
            process = self.processes.by_id[identity]
            process.calls = stream
            self.loop.watch(stream.fileno(), partial(self._read_calls, process), carries=True)
            return
        if role != "observer":
            self.peers.connect(identity, details["endpoint"] + EDGE_SUFFIX)  # First: it may fail.
        process = self.processes.join(identity, role, pid, stream, details)
        if role == "observer":
            stream.queue(frames.pack(messages.WELCOME, {"node": self.process}))
            self.loop.watch(stream.fileno(), lambda: self._read_lifeline(process))
            return
        self.processes.by_routing_id[self.routing_id(identity)] = process
        self.objects.process_joined(identity)
        descriptors = self.store.segment.fds()
        welcome = {
            "node": self.process,
            "secret": self.secret,
            "endpoint": self.inbox.endpoint,
            "capacity": self.store.segment.capacity_bytes,
            "disk_extents": self.store.segment.disk.path,
            "resources": self.resources.total,
            "directory": self.directory,
            "role": self.role,
            "in_cluster": bool(self.objects.home),
        }
        stream.queue(frames.pack(messages.WELCOME, welcome), descriptors)
        self.loop.watch(stream.fileno(), lambda: self._read_lifeline(process))
        if role == "driver":
            now = self.clock()
            self.catalog.job_started(identity, pid, details, now)
            self.processes.driver_joined(process)
            self.shared_tables.job_started(identity, pid, str(details.get("entrypoint", "")), now)
        else:
            self.scheduler.worker_ready(identity)

    def _read_lifeline(self, process: Process) -> None:
        try:
            _received, alive = process.lifeline.drain()
        except errors.RemoteProtocolError as error:
            self.refuse(process, error)
            alive = False
        if not alive:
            self.process_gone(process.identity, "")

    def _read_calls(self, process: Process) -> None:
        calls = process.calls
        if calls is None:
            return
        try:
            received, alive = calls.drain()
        except errors.RemoteProtocolError as error:
            self.refuse(process, error)
            received, alive = [], False
        for packed in self.own_calls(process, received):
            self.loop.stirred = True
            self.handle_call(process, packed)
            if calls.outbound_bytes > ANSWERS_BYTES_MAX:
                fault = errors.RemoteProtocolError("it asks and does not read the answers")
                self.refuse(process, fault)
                alive = False
                break
        if not alive:
            self.process_gone(process.identity, "")

    def own_calls(self, process: Process, received: list[bytes]) -> Iterable[bytes]:
        """Pass on what a process says to those of other nodes, and return the rest, in order."""
        return received if self.cluster is None else self.cluster.relays.passed(process, received)

    def handle_call(self, process: Process, packed: bytes) -> None:
        """Obey one message of a process's calls; what is malformed is counted, never fatal."""
        try:
            message = frames.unpack(packed)
            kind = message[frames.KIND]
            who: ProcessId | Process = process.identity
            rule = self.told_rules.get(kind)
            if rule is None:
                who = process
                rule = self.call_rules.get(kind)
                if rule is None:
                    raise errors.RemoteProtocolError("not a call to a node")
            check_fields(message)
            cluster = self.cluster
            if cluster is not None and cluster.loans.take_call(process, kind, packed):
                return
            rule(who, *message[frames.FIELDS])
        except Exception as error:  # A broken client must not end the node that serves others.
            self.refuse(process, error)
            if frames.packed_kind(packed) in messages.REQUESTS:
                self.post.answer(process, None, error)

    def put_off(self, command: Fork, error: OSError) -> None:
        """A worker could not be forked, for want of descriptors or memory: try again soon."""
        if self.loop.now > self._told_of_forks + _TELL_S:
            self._told_of_forks = self.loop.now
            print(f"a worker can't be started now: {error}", flush=True)
        self._put_off.append(command)

    def process_gone(self, identity: bytes, reason: str) -> None:
        """A driver or worker is dead: everything derives from this one fact."""
        self.loop.stirred = True
        process_gone(self, identity, reason)

    # -- sending ---------------------------------------------------------------------------------

    def _ask_clients(self) -> None:
        for identity in self.processes.by_id:
            self.post.remind(identity, messages.RECLAIM_STORE)

    def _unpin(self, wanted: dict[bytes, list[bytes]]) -> None:
        for identity, objects in wanted.items():
            self.post.remind(identity, messages.UNPIN, objects)

    # -- the end -----------------------------------------------------------------------------------

    def _shut_down(self) -> None:
        self.scheduler.stop_forking()  # Or every worker that ends now would be replaced.
        for identity in list(self.processes.by_id):
            self.post.tell(identity, messages.EXIT, f"the node stops: {self.loop.stopping}")
        self._await_workers()
        all_ended = self.workers.close()
        self.reception.close()
        if self.printed.gathered:
            self.printed.send()
        if self.output_log is not None:
            self.output_log.close()
        self.exits.close()
        self.catalog.close(self.clock())
        if self.cluster is not None:
            self.cluster.close(all_ended=all_ended)
        self.store.close()
        for process in self.processes.by_id.values():
            process.lifeline.close()
            if process.calls is not None:
                process.calls.close()
        self.peers.close()
        self.inbox.close()
        self.context.destroy(0)
        self.loop.close()
        for path in node_directory.dead_files(self.directory):
            # A driver that is still there may remove its own at the same time.
            with contextlib.suppress(FileNotFoundError):
                os.unlink(path)

    def _await_workers(self) -> None:
        deadline = time.monotonic() + SHUTDOWN_GRACE_S
        grace = min(deadline, time.monotonic() + 0.2)
        while self.workers.by_process and time.monotonic() < grace:
            self.loop.call_back(self.loop.poll(0.02))
