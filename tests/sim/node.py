"""The simulated node: the real Node with simulated sockets, processes, memory and files.

SimNode inherits all message handlers and state machines. It replaces only the I/O objects, and
checks the invariants of the state machines as it runs.
"""

import math
import os
import signal
from collections import deque
from collections.abc import Callable
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Protocol

import msgpack

from tests.sim import kernel
from tests.sim.lineage import SimLineage, SimLineageLog
from tests.sim.memory import SimAllocator, SimSegment, SimSpill, SimSpillThread
from zray.actors.process.lease_fencing import LeaseFencing
from zray.brokers.io_ports import NodeIO
from zray.brokers.node import Node
from zray.brokers.processes.failed_starts import FailedStarts
from zray.brokers.processes.loop import Loop
from zray.brokers.telemetry.metrics import Metrics
from zray.brokers.telemetry.task_stats import Failures, FunctionStats
from zray.host.resources import NodeResources
from zray.journal.journal_store import JournalStore
from zray.net.tokens import SECRET_BYTES
from zray.protocol.at_most_once import AtMostOnceRecord
from zray.protocol.ids import node_id, node_of, process_id
from zray.protocol.rows import Batch
from zray.protocol.specs import ActorSpec
from zray.protocol.version import own_release
from zray.store.started_calls import StartedCalls

if TYPE_CHECKING:
    from tests.sim.world import Envelope, World

NODE = node_id(b"node")
CONTEXT: Any = SimpleNamespace(destroy=lambda _linger_ms: None)
"""Stands for a ZeroMQ context."""


class Stream:
    """The node's end of a unix stream. Written data stays readable after the writer dies."""

    def __init__(self, node: SimNode, number: int, receiver: Callable[[bytes], None]) -> None:
        self.node = node
        self.world = node.world
        self.number = number
        self.inbound: deque[bytes] = deque()
        self.closed = False
        self.is_paused = False
        """Whether the node has stopped polling the stream, for backpressure."""
        self.open = True
        self.outbound = ()
        self.outbound_bytes = 0
        self.peer_pid = 0
        self.message_bytes_max = 0
        self._receiver = receiver
        self._last = 0.0

    def fileno(self) -> int:
        return self.number

    def write(self, packed: bytes) -> None:
        """Write from the process's end. The node can read the data immediately."""
        if self.open:
            self.inbound.append(packed)
            self.node.wake_soon()

    def hang_up(self) -> None:
        """Close the process's end. The node reads EOF after the remaining data."""
        self.open = False
        self.node.wake_soon()

    @property
    def readable(self) -> bool:
        return (bool(self.inbound) and not self.is_paused) or not self.open

    def drain(self, messages_max: int | None = None) -> tuple[list[bytes], bool]:
        count = len(self.inbound) if messages_max is None else messages_max
        received = [self.inbound.popleft() for _ in range(min(count, len(self.inbound)))]
        return received, self.open or bool(self.inbound)

    drain_buffers = drain

    def queue(self, packed: bytes, _descriptors: tuple[int, ...] = ()) -> None:
        """Write from the node's end. The process receives the data after a delay, in order."""
        arrival = max(self._last, self.world.now + self.world.rng.expovariate(1 / 0.0001))
        self._last = arrival
        self.world.at(arrival, "stream", lambda: self._arrive(packed))

    def _arrive(self, packed: bytes) -> None:
        if self.open:
            self._receiver(packed)

    def close(self) -> None:
        self.closed = True


class SimPeers:
    """A process's direct channels. Like ZeroMQ, it drops messages to unconnected peers."""

    backlog_bytes, unsent_bytes = 0, ()
    """A message is in the simulated network as soon as it is sent."""

    def __init__(
        self,
        world: World,
        own: bytes,
        forward: Callable[[bytes, list[bytes]], None] | None = None,
    ) -> None:
        self.world = world
        self.own = own
        self.known: set[bytes] = set()
        self._forward = forward
        """Passes a message for a remote process to the local node."""

    def backlogs(self, _stalled_s: float = 0.0) -> dict[bytes, int]:
        return {}

    def _is_foreign(self, peer: bytes) -> bool:
        return self._forward is not None and node_of(peer) != node_of(self.own)

    def connect(self, peer: bytes, _endpoint: str) -> None:
        """Connect to a peer. A channel between two processes is bidirectional."""
        if self._is_foreign(peer):
            return
        other = self.world.processes.get(peer)
        if other is not None and self.own in self.world.processes:
            if other.dead:
                return
            other.peers.known.add(self.own)
        self.known.add(peer)

    def knows(self, peer: bytes) -> bool:
        return peer in self.known or self._is_foreign(peer)

    def drop(self, peer: bytes) -> None:
        self.known.discard(peer)

    def close(self) -> None:
        self.known.clear()

    def send(self, peer: bytes, header: bytes, payloads: tuple[bytes, ...] = ()) -> bool:
        world = self.world
        if self._forward is not None and self._is_foreign(peer):
            self._forward(peer, [header, *payloads])
            return True
        if peer not in self.known:
            world.log_message(
                f"{world.name(self.own)} -| {world.name(peer)} (not connected)", header
            )
            return False
        world.log_message(f"{world.name(self.own)} -> {world.name(peer)}", header)
        world.post(self.own, peer, header, tuple(payloads))
        return True


SPECULATION_SHARE = 10.0
"""A large budget for speculative attempts. With the real 5%, these short programs would have none.
"""


class SimWorkerProcess:
    """The node's record of a forked worker."""

    def __init__(self, process: bytes, pid: int, env: tuple[tuple[str, str], ...]) -> None:
        self.process = process
        self.env = env
        self.label = ""
        self.status = None
        self.exec_error = self.fork_error = self.last_line = ""
        self.region = 0
        self.pid = pid
        self.killed = False


class SimZygote:
    """The zygote's lease fencing, which keeps running while the node is paused.

    Args:
        node: the node whose workers the zygote has forked.
        table: the node's lease table.
    """

    def __init__(self, node: SimNode, table: Any) -> None:
        self.node = node
        self.world = node.world
        self._guards = LeaseFencing(table, self._signal)
        self._due = -1.0

    def add(self, pid: int, slot: int) -> None:
        """Handle a GUARD request."""
        self._guards.add(pid, slot)
        self._enforce()

    def _enforce(self) -> None:
        if self.node.dead:
            return
        due_s = self._guards.enforce(self.world.now)
        if due_s is not None:
            self.world.after(due_s, "zygote", self._enforce)

    def _signal(self, pid: int, signum: int) -> None:
        identity = process_id(self.node.node_id, b"w" + pid.to_bytes(3, "big"))
        process = self.world.processes.get(identity)
        if process is None or process.dead:
            return
        self.world.log(f"{process.name} gets {signal.Signals(signum).name}")
        if signum == signal.SIGCONT:
            process.resume()
        else:
            process.stopped = True


class SimWorkers:
    """Forks simulated workers."""

    def __init__(self, node: SimNode, start: Callable[[bytes], None]) -> None:
        self.node = node
        self.world = node.world
        self.by_process: dict[bytes, SimWorkerProcess] = {}
        self.failed_starts = FailedStarts()
        self.zygote_died = False
        self.exited: list[Any] = []
        self._start = start
        self._count = 0
        self._zygote: SimZygote | None = None

    def fork(self, env: tuple[tuple[str, str], ...], *, starting: int = 0) -> SimWorkerProcess:
        self._count += 1
        process = process_id(self.node.node_id, b"w" + self._count.to_bytes(3, "big"))
        self.world.names[process] = f"{self.node.prefix}w{self._count}"
        self.by_process[process] = SimWorkerProcess(process, self._count, env)
        delay = self.world.rng.uniform(0.001, 0.004)
        self.world.after(delay, "fork", lambda: self._start(process))
        return self.by_process[process]

    def is_stopped(self, process: bytes, _pid: int = 0) -> bool:
        """Return whether the zygote has stopped a worker."""
        result = self.world.processes.get(process)
        return result is not None and result.stopped

    def cpu_s(self, process: bytes) -> float:
        """Return a worker's CPU time. A simulated worker is either always busy or always idle."""
        result = self.world.processes.get(process)
        return self.world.now if result is None or result.uses_cpu else 0.0

    def guard(self, process: bytes, slot: int, table: Any) -> None:
        """Ask the zygote to stop a worker while the lease in the given slot is expired."""
        self._zygote = self._zygote or SimZygote(self.node, table)
        zygote, pid = self._zygote, self.by_process[process].pid
        self.world.after(
            self.world.rng.uniform(0.0, 0.001), "zygote", lambda: zygote.add(pid, slot)
        )

    def kill(self, process: bytes, _signum: int = 9) -> None:
        self.world.log(f"{self.node.name} kills {self.world.name(process)}")
        self.world.after(0.0001, "kill", lambda: self._kill(process))

    def expect_kill(self, _process: bytes) -> None:
        return None

    def _kill(self, process: bytes) -> None:
        victim = self.world.processes.get(process)
        if victim is not None:
            victim.crash("killed by the node")

    def has_subprocesses(self, _process: bytes) -> bool:
        return False

    def has_processes(self, process: bytes) -> bool:
        return process in self.by_process

    def read_output(self) -> None:
        return None

    def stop_templates(self, _job: str) -> None:
        return None

    def count_open_calls(self, worker: SimWorkerProcess) -> int:
        return 0

    def started_calls(self, worker: SimWorkerProcess) -> StartedCalls | None:
        result = self.world.processes.get(worker.process)
        assert result is not None
        assert result.dead, "the task log of a live worker is incomplete"
        return result.begun

    def task_log(self, worker: SimWorkerProcess) -> AtMostOnceRecord | None:
        result = self.world.processes.get(worker.process)
        assert result is not None
        assert result.dead, "the task log of a live worker is incomplete"
        return result.task_log()

    def close(self) -> bool:
        for process in list(self.by_process):
            self._kill(process)
        return True

    def forget(self, process: bytes) -> SimWorkerProcess | None:
        return self.by_process.pop(process, None)


class SimLocalTables:
    """A stub of the local tables that keeps only actor names, code and lineage."""

    lineage_bytes_max = 1 << 30
    cluster_version = own_release().newest

    def __init__(self) -> None:
        self.names: dict[tuple[str, str], bytes] = {}
        self.functions: dict[bytes, bytes] = {}
        self.function_stats, self.failures, self.metrics = FunctionStats(), Failures(), Metrics()
        self.lineage = SimLineage()
        self.flushed_lineage: list[Any] = []

    def tasks_submitted(
        self, job: str, client: bytes, rows: list[Batch], payloads: list[bytes], **_how: bool
    ) -> int:
        pairs = zip(rows, payloads, strict=True)
        records = [
            msgpack.packb(("tasks", client, row.stored(), payload)) for row, payload in pairs
        ]
        return self.lineage.append(job, records)

    def class_declared(self, job: str, client: bytes, number: int, spec: list[Any]) -> None:
        self.lineage.append(job, [msgpack.packb(("class", client, number, spec))])

    def read_lineage_record(self, job: str, position: int) -> bytes | None:
        return self.lineage.record(job, position)

    def reappend_lineage(self, job: str, record: bytes) -> int:
        return self.lineage.append(job, [record])

    def open_replica_log(self, _path: Any, _bytes_max: int) -> SimLineageLog:
        return SimLineageLog()

    def value_shared(self, job: str, identity: bytes, result: bytes) -> None:
        self.lineage.append(job, [msgpack.packb(("value", identity, result))])

    def flush(self, _now: float) -> None:
        self.flush_lineage()

    def flush_lineage(self) -> None:
        self.flushed_lineage = self.lineage.flush()

    def lineage_eviction_positions(self) -> dict[str, int]:
        return {}

    def drop_lineage(self, job: str) -> None:
        self.lineage.drop(job)

    def actor_created(
        self, actor: bytes, _class_id: bytes, _owner: bytes, spec: ActorSpec
    ) -> bytes | None:
        if spec.name is None:
            return None
        key = (spec.namespace, spec.name)
        if key in self.names:
            return self.names[key]
        self.names[key] = actor
        return None

    def actor_named(self, name: str, namespace: str) -> bytes | None:
        return self.names.get((namespace, name))

    def actor_died(self, actor: bytes) -> None:
        for key in [key for key, value in self.names.items() if value == actor]:
            del self.names[key]

    def store_function(self, function: bytes, code: bytes) -> None:
        self.functions[function] = code

    def function(self, function: bytes) -> bytes | None:
        return self.functions.get(function)

    code_of = function

    def __getattr__(self, _name: str) -> Callable[..., None]:
        return lambda *_arguments, **_named: None


class Readable(Protocol):
    """A descriptor that the poller can check."""

    @property
    def readable(self) -> bool: ...


class _Inbox:
    """A stub of the node's ZeroMQ socket, whose messages arrive in SimNode._mail."""

    endpoint = "node"
    descriptor = -1

    def close(self) -> None:
        return


class _Wake:
    """Replaces the descriptor through which other threads wake the event loop."""

    readable = False

    def __init__(self, node: SimNode) -> None:
        self.set = node.wake_soon
        self._descriptor = node.add_descriptor(self)

    def fileno(self) -> int:
        return self._descriptor

    def clear(self) -> None:
        return


class SimListener:
    """Connections that the node has not accepted yet."""

    descriptor = 0

    def __init__(self) -> None:
        self.pending: deque[Stream] = deque()
        self.refused = 0

    def fileno(self) -> int:
        return self.descriptor

    @property
    def readable(self) -> bool:
        return bool(self.pending)

    def accept(self) -> Stream | None:
        return self.pending.popleft() if self.pending else None

    def close(self) -> None:
        self.pending.clear()


class SimPoller:
    """Reports the readable descriptors in random order."""

    def __init__(self, node: SimNode) -> None:
        self.node = node

    def register(self, _descriptor: int, _events: int) -> None:
        return

    def modify(self, descriptor: int, events: int) -> None:
        self.node.streams[descriptor].is_paused = not events
        self.node.world.coverage["sender paused for a full link"] += not events

    def unregister(self, _descriptor: int) -> None:
        return

    def close(self) -> None:
        return

    def poll(self, timeout_s: float) -> list[tuple[int, int]]:
        if timeout_s:  # Only a node that stops waits here.
            kernel.sleep(timeout_s / 10)
        node = self.node
        ready = [(number, 1) for number in node.loop.callbacks if node.streams[number].readable]
        node.world.rng.shuffle(ready)
        return ready


class SimNode(Node):
    """The real Node over simulated I/O. Each iteration of its event loop is one event.

    Args:
        world: the simulated world.
        start_worker: called with the process id of each forked worker.
        total: the node's resources, in fixed-point units.
        capacity_bytes: the size of the object store.
        process: the node id.
        name: the name in the trace. In a cluster, it also prefixes the workers' names.
        settings: the Node's settings: "labels", and "cluster" for a cluster member.
        folder: the name of its directory, which may have the journals of an earlier node.
    """

    check_every = 1
    """The number of loop iterations between invariant checks."""

    def __init__(
        self,
        world: World,
        start_worker: Callable[[bytes], None],
        *,
        total: dict[str, int],
        capacity_bytes: int,
        process: bytes = NODE,
        name: str = "node",
        settings: dict[str, Any] | None = None,
        folder: str = "node",
    ) -> None:
        self.world = world
        self.name = name
        self.prefix = "" if process == NODE else f"{name}."
        self.dead = False
        self.stopped_until = 0.0
        """The time until which the node is paused, as with SIGSTOP."""
        self.slowness = 1.0
        self.on_death: list[Callable[[], None]] = []
        self.memory: dict[int, bytes] = {}
        """The contents of the segment by offset. A freed extent has no entry."""
        self.streams: dict[int, Readable] = {}
        self._waking = False
        self._due_at = world.now
        """The node's next timer deadline."""
        self._flush_at = math.inf
        """The time at which the next corked batch must leave."""
        self._wakes = 0
        self._due = -1.0
        self._mail: list[Envelope] = []
        self.listener = SimListener()
        self.spill = SimSpill(self.memory)
        world.names[process] = name
        world.nodes[process] = self
        outside = self._open_io(process, total, capacity_bytes, start_worker)
        directory = os.path.join(world.directory, folder)
        if os.path.isdir(world.directory):
            os.makedirs(directory, exist_ok=True)
            outside.journal_store = store = JournalStore(directory)
            store.holder = store.holder._replace(boot_id=world.boot_id, location=folder)
        super().__init__(directory, settings or {}, outside)
        self.store.allocator = SimAllocator(self.memory, capacity_bytes)
        self.scheduler.state.now = self.loop.now
        self.scheduler.speculation.share_max = SPECULATION_SHARE
        self._tick_later()

    def _open_io(
        self,
        process: bytes,
        total: dict[str, int],
        capacity_bytes: int,
        start_worker: Callable[[bytes], None],
    ) -> NodeIO:
        """Return the simulated sockets, processes, memory, files and clock."""
        world = self.world
        self.listener.descriptor = self.add_descriptor(self.listener)
        poller: Any = SimPoller(self)
        wake: Any = _Wake(self)
        shells: dict[str, Any] = {
            "context": CONTEXT,
            "inbox": _Inbox(),
            "peers": SimPeers(world, process),
            "listener": self.listener,
            "open_workers": lambda **_callbacks: SimWorkers(self, start_worker),
            "segment": SimSegment(self, capacity_bytes),
            "spill": self.spill,
            "spill_thread": SimSpillThread(world),
            "local_tables": SimLocalTables(),
            "output_log": None,
        }
        return NodeIO(
            node_id=process,
            secret=process.ljust(SECRET_BYTES, b"\0"),
            random_bytes=world.rng.randbytes,
            clock=lambda: world.now,
            resources=NodeResources(total, ()),
            loop=Loop(poller, wake, world.now),
            **shells,
        )

    # -- input -----------------------------------------------------------------------------------

    def connect(self, receiver: Callable[[bytes], None]) -> Stream:
        """Connect a process. The node reads its HELLO in the next loop iteration."""
        stream = Stream(self, len(self.streams), receiver)
        self.streams[stream.number] = stream
        self.listener.pending.append(stream)
        self.wake_soon()
        return stream

    def on_envelope(self, envelope: Envelope) -> None:
        """Queue a message on the node's socket."""
        self._mail.append(envelope)
        self.wake_soon()

    def add_descriptor(self, readable: Readable) -> int:
        """Register a readable object with the poller, and return its descriptor."""
        number = len(self.streams)
        self.streams[number] = readable
        return number

    def wake_soon(self) -> None:
        """Schedule an iteration of the event loop."""
        if not self._waking and not self.dead:
            self._waking = True
            delay_s = self.world.rng.expovariate(1 / 0.0001) * self.slowness
            self.world.at(max(self.stopped_until, self.world.now + delay_s), "wake", self._wake)

    @property
    def is_stalled(self) -> bool:
        return self.world.now < self.stopped_until

    def resume(self) -> None:
        """End a stall early."""
        if self.is_stalled:
            self.stopped_until = 0.0
            self._waking = False
            self.wake_soon()

    def _wake(self) -> None:
        if self.dead:
            return
        if self.is_stalled:  # The node was paused after this was scheduled.
            self.world.at(self.stopped_until, "wake", self._wake)
            return
        self._waking = False
        self.loop.now = self.world.now
        mail, self._mail = self._mail, []
        received = [(each.sender, each.header, list(each.payloads)) for each in mail]
        ready = self.loop.poll(0)
        if received or self.loop.now >= self._due_at or not (ready and self._try_relay_only(ready)):
            self._run_iteration(self.loop.poll(0), received)
            self._due_at = self.loop.now + self._timeout_s(self.loop.now)
        self._flush_at = math.inf
        if self.cluster is not None:
            self._flush_at = self.cluster.links.flush(self.loop.now)
        self._wakes += 1
        if self._wakes % self.check_every == 0:
            self.check()
        if self.loop.stopping is not None:
            self.end()
            return
        self._tick_later()
        if any(self.streams[number].readable for number in self.loop.callbacks):
            self.wake_soon()

    def _tick_later(self) -> None:
        due = min(self._due_at, self._flush_at)
        if due <= self.world.now:
            self.wake_soon()
            return
        if self._due <= self.world.now or due < self._due:
            self._due = due
            self.world.at(due, "tick", self.wake_soon)

    def end(self) -> None:
        """Handle the node's own decision to stop, which a single node must never make."""
        raise AssertionError(f"the node stops: {self.loop.stopping}")

    def handle_rpc(self, process: Any, packed: bytes) -> None:
        self.world.log_message(f"{self.world.name(process.process_id)} => {self.name}", packed)
        super().handle_rpc(process, packed)

    def routing_id(self, identity: bytes) -> bytes:
        return identity  # The simulation has no spoofed senders.

    def refuse(self, process: Any, error: Exception) -> None:
        raise AssertionError(f"{self.name} rejected a message from {process}: {error!r}") from error

    def process_died(self, identity: bytes, reason: str) -> None:
        self.world.log(f"{self.name} detects the death of {self.world.name(identity)}")
        super().process_died(identity, reason)

    def state(self) -> str:
        """Describe the scheduler's state, for the report of a hang."""
        scheduler = self.scheduler
        queues = list(scheduler.queues.all_ranges())
        workers = [
            f"{self.world.name(worker.process)} {worker.state}"
            f"{' blocked' if worker.blocked else ''}"
            f"{' reclaiming' if worker.is_being_stolen_from else ''} {list(worker.outstanding)}"
            f" {worker.grant.amounts if worker.grant else ''}"
            for worker in scheduler.workers.values()
        ]
        return (
            f"queues {queues}; workers {workers}; claims {list(scheduler.worker_requests)}; forking"
            f" {scheduler.forking}; {self.resources!r}; {self.actor_manager.statistics()}"
        )

    def leaks(self) -> list[str]:
        """List the resources that remain after all references have been dropped."""
        left = []
        for identity, entry in self.objects.entries.items():
            holders = {self.world.name(holder): units for holder, units in entry.holders.items()}
            left.append(
                f"object {self.world.name(identity)}: held by {holders}, waited for by"
                f" {[self.world.name(w) for w in entry.waiters]}"
            )
        for actor in self.actor_manager.actors.values():
            left.append(f"actor {self.world.name(actor.actor)}: {actor.state}")
        if self.store.allocator.used_bytes:
            left.append(
                f"{self.store.allocator.used_bytes} bytes of the store, leased: {self.store.leased}"
            )
        if self.spill.files:
            left.append(f"spill files {self.spill.files}")
        if self.scheduler.queues.task_count or self.scheduler.worker_requests:
            left.append(
                f"queued {self.scheduler.queues.by_key}, claims {self.scheduler.worker_requests}"
            )
        hosts = [
            self.scheduler.workers[host].grant for host in self.actor_manager.shared_workers.kinds
        ]
        if self.resources.available != self.resources.total and not all(
            grant is None or not grant.amounts for grant in hosts
        ):
            left.append(f"a shared host holds {hosts}")
        for name, total in self.resources.total.items():
            if self.resources.available[name] != total:
                left.append(
                    f"{name}: {self.resources.available[name]} of {total} free; {self.state()}"
                )
        return left
