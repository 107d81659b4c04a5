"""A simulated process: the real Session with a model of the client's I/O layer.

SimProcess reads its inbox only when a real client would, which is while the program waits or the
session needs service. It handles its control channel at any time, flushes RPCs before direct
messages, and reconciles after the grace period. There are no threads: the main program is a
generator that yields Wait objects.
"""

from collections import deque
from collections.abc import Callable, Generator, Iterable
from typing import TYPE_CHECKING, Any

from msgspec.structs import astuple

from tests.sim.losses import LOST_KINDS
from tests.sim.node import SimPeers
from tests.sim.values import PLAIN, error_kind, error_outcome, pack, unpack
from tests.wire import decode
from zray.protocol import messages, outcome, relay
from zray.protocol.codec import Message, encode
from zray.protocol.ids import ObjectId, object_id
from zray.protocol.limits import (
    BLOCKED_AFTER_S,
    DRAIN_INTERVAL_S,
    FLUSH_DELAY_US,
    LEASE_IDLE_S,
    LEASE_TURN_S,
    LEASED_IN_CLUSTER_US,
    RECONCILE_GRACE_S,
    TICK_S,
)
from zray.protocol.purposes import Purpose
from zray.serialization.exceptions import decode_exception
from zray.session.outbox import RPC_STREAM
from zray.session.reference_counter import RefKey
from zray.session.session import Session
from zray.store.started_calls import StartedCalls

if TYPE_CHECKING:
    from tests.sim.world import Envelope, World

Program = Generator["Wait", Any, Any]
STORED_BYTES = 4096


class SimError(Exception):
    """An error from a simulated get(). ``kind`` names it, and ``lost`` is the lost object."""

    def __init__(self, kind: str, lost: bytes = b"") -> None:
        super().__init__(kind)
        self.kind = kind
        self.lost = lost


class ProcessExitError(BaseException):
    """Unwinds the program of a process that crashes itself. User code cannot catch it."""


class Wait:
    """Suspends a program until a condition holds or a timeout expires."""

    __slots__ = ("reads", "ready", "seconds")

    def __init__(
        self, ready: Callable[[], bool] | None, seconds: float | None, *, reads: bool = True
    ) -> None:
        self.ready = ready
        self.seconds = seconds
        self.reads = reads


class SimRef:
    """A simulated ObjectRef."""

    __slots__ = ("__weakref__", "key", "process")

    def __init__(self, process: SimProcess, key: RefKey) -> None:
        self.process = process
        self.key = key

    def __del__(self) -> None:
        self.process.session.references.garbage.append(self.key)

    @property
    def id(self) -> ObjectId:
        return self.process.session.references.id_of(self.key)


class SimProcess:
    """The base of simulated drivers and workers."""

    role = "driver"
    uses_cpu = True

    def __init__(self, world: World, identity: bytes) -> None:
        self.world = world
        self.identity = identity
        self.name = world.name(identity)
        node = self.own_node = world.node_of(identity)
        self.node = node.node_id
        self.session = Session(identity, self.node, error_outcome)
        self.session.tasks.split_values = lambda values, item: pack(unpack(values)[item])
        if self.role == "driver":
            self.session.tasks.leases.capacity = dict(node.resources.total)
        if world.loss_oracle is not None:
            self.session.tasks.leases.backlog_us = LEASED_IN_CLUSTER_US
        references = self.session.references
        references.free_private = self._free_private
        references.register_private = self._register_private
        self.references = references
        self.results = self.session.results
        self.peers = SimPeers(world, identity, self._forward)
        self.inbox: deque[Envelope] = deque()
        self.dead = False
        self.begun: StartedCalls = {}
        """The calls that this worker has started, which its node reads after its death."""
        self.stopped = False
        """Whether the process is paused by SIGSTOP. Its events are deferred until SIGCONT."""
        self._deferred: deque[Callable[[], None]] = deque()
        self.done = False
        self.in_user_code = False
        self.abandoned: deque[Callable[[], None]] = deque()
        self.before_flush: Callable[[], None] | None = None
        self.forwarded: list[bytes] = getattr(self, "forwarded", [])
        self._private: dict[int, int] = {}
        self._cache: list[int] = []
        self._waiting: Wait | None = None
        self._wait_id = 0
        self._replies: deque[Message] = deque()
        self._reconcile_at: float | None = None
        self._reading = False
        self._drain_scheduled = False
        self._armed_timers: set[float] = set()
        self._armed = False
        self._interrupt: str | None = None
        self._interruptible = True
        self.main: Program = self.program()
        world.processes[identity] = self
        self.control_channel = node.connect(self._on_control_frame)
        self.calls = self.control_channel
        hello = encode(messages.Hello(identity, self.role, 1, {"endpoint": self.name}))
        self.control_channel.write(hello)

    def program(self) -> Program:
        """Return the generator that models the main thread."""
        raise AssertionError("a subclass must define the program")

    # -- I/O layer: sending ----------------------------------------------------------------------

    def flush(self) -> None:
        """Send all buffered output: connections first, then RPCs, then direct messages."""
        if self.dead:
            return
        if self.before_flush is not None:
            self.before_flush()
        while self.abandoned:
            self.abandoned.popleft()()
        session = self.session
        session.flush()
        outbox = session.outbox
        # Empty the lists in place, because the session holds references to them.
        calls = _taken(outbox.calls)
        connections = _taken(outbox.connections)
        queued = _taken(outbox.messages)
        for peer, endpoint in connections:
            if endpoint is None:
                self.peers.drop(peer)
            else:
                self.peers.connect(peer, endpoint)
        for call in calls:
            self.calls.write(call)
        for peer, header, payloads in queued:
            if peer == RPC_STREAM:
                self.forwarded.append(header)
            else:
                self.peers.send(peer, header, payloads)
        self.send_forwarded()
        self._reschedule()

    def send_forwarded(self) -> None:
        """Pass the messages for remote processes to the node."""
        for packed in _taken(self.forwarded):
            self.calls.write(packed)

    def _forward(self, peer: bytes, parts: list[bytes]) -> None:
        self.world.log_message(f"{self.name} -> {self.world.name(peer)}", parts[0])
        for envelope in relay.seal(peer, self.identity, parts):
            self.forwarded.append(encode(messages.Forward(envelope)))

    def submitted(self) -> None:
        """Flush now or after the flush delay, at random."""
        if self.session.outbox.messages or self.world.rng.random() < 0.4:
            self.flush()
        elif not self._armed:
            self._armed = True
            self._later(FLUSH_DELAY_US / 1e6, self._on_flush_timer)

    def _on_flush_timer(self) -> None:
        self._armed = False
        self.flush()

    def call(self, rpc: messages.Rpc) -> None:
        """Send a one-way RPC to the node."""
        if not self.dead:
            self.session.outbox.call(rpc)
            self.flush()

    def request(self, rpc: messages.Rpc) -> Program:
        """Send an RPC and wait for its reply. Raises SimError if the reply is an error."""
        self.flush()
        self.calls.write(encode(rpc))
        yield Wait(lambda: bool(self._replies), None, reads=False)
        error, value = astuple(self._replies.popleft())
        if error is not None:
            raise SimError(type(decode_exception(error)).__name__)
        return value

    # -- I/O layer: receiving --------------------------------------------------------------------

    def on_envelope(self, envelope: Envelope) -> None:
        """Queue a message in the inbox."""
        self.inbox.append(envelope)
        if not self.stopped:
            self._reschedule()

    def _reads(self) -> bool:
        waits = self._waiting is not None and self._waiting.reads
        return not self.dead and (waits or any(self.session.needs_reader))

    def _reschedule(self) -> None:
        """After a state change, schedule reads, resume the program and arm the timers."""
        if self.dead:
            return
        if self.inbox and not self._reading and self._reads():
            self._reading = True
            self._later(self.world.rng.expovariate(1 / 0.00005), self._read)
        elif self.inbox and not self._drain_scheduled and self.session.expects_results:
            # The program is not waiting, so the I/O thread reads the message later.
            self._drain_scheduled = True
            self._later(DRAIN_INTERVAL_S, self._drain)
        wait = self._waiting
        if wait is not None and wait.ready is not None and wait.ready():
            self._resume_soon()
        if self.session.dead_workers and self._reconcile_at is None:
            self._reconcile_at = self.world.now + RECONCILE_GRACE_S
            self._later(RECONCILE_GRACE_S, self._reconcile)
        leases = self.session.tasks.leases
        self._arm_timer(LEASE_TURN_S, leases.end_turn, needed=leases.is_turn_running)
        self._arm_timer(TICK_S, self.session.resolver.tick, needed=self.session.needs_tick)
        self._arm_timer(LEASE_IDLE_S, leases.release_idle, needed=bool(leases.held))

    def _read(self) -> None:
        self._reading = False
        if self.inbox and self._reads():
            self.apply(self.inbox.popleft())
        self._reschedule()

    def _drain(self) -> None:
        self._drain_scheduled = False
        self.read_all()
        self._reschedule()

    def read_all(self) -> None:
        """Apply all messages in the inbox, unless the main thread is reading it."""
        if self._waiting is None or not self._waiting.reads:
            while self.inbox:
                self.apply(self.inbox.popleft())

    def apply(self, envelope: Envelope) -> None:
        """Handle one message."""
        message = decode(envelope.header)
        if self.worker_message(envelope.sender, message, list(envelope.payloads)):
            return
        session = self.session
        self._count(message)
        session.handle(envelope.sender, message, list(envelope.payloads))
        assert session.unhandled == 0, f"{self.name} got {message}"
        if session.references.arrivals:
            session.after_arrival(more_follow=True)
        if session.has_unsent:
            self.flush()
        self.check()

    def _count(self, message: Message) -> None:
        """Count the lease events that a message is about to cause."""
        seen, tasks = self.world.coverage, self.session.tasks
        if isinstance(message, messages.TasksReturned):
            _first, low, _high = astuple(message)
            seen["tail requeued" if low else "whole batch requeued"] += 1
        elif isinstance(message, messages.Leased):
            _class_number, worker, _endpoint, _revoked, _owner = astuple(message)
            seen["lease refused" if worker is None else "lease granted"] += 1
            seen["second lease granted"] += worker is not None and bool(tasks.leases.held)
            seen["batch waited for a grant"] += len(tasks.leases.waiting)

    def worker_message(self, _sender: bytes, _message: Message, _payloads: list[bytes]) -> bool:
        """Handle a message for a worker. Return False to pass it to the session."""
        return False

    def _reconcile(self) -> None:
        self._reconcile_at = None
        self.session.reconcile()
        self.flush()

    def _arm_timer(self, after_s: float, act: Callable[[], object], *, needed: bool) -> None:
        """Arm a timer, unless it is already armed."""
        if needed and after_s not in self._armed_timers:
            self._armed_timers.add(after_s)
            self._later(after_s, lambda: self._on_timer(after_s, act))

    def _on_timer(self, after_s: float, act: Callable[[], object]) -> None:
        self._armed_timers.discard(after_s)
        act()
        self.flush()

    # -- I/O layer: the control channel ----------------------------------------------------------

    def _on_control_frame(self, packed: bytes) -> None:
        self._act(lambda: self._handle_control_message(packed))

    def _handle_control_message(self, packed: bytes) -> None:
        message = decode(packed)
        self.world.log_message(f"{self.own_node.name} => {self.name}", packed)
        if isinstance(message, messages.Welcome):
            self._welcome()
        elif isinstance(message, messages.Unpin):
            self.references.collect()
            self.session.outbox.call(messages.Unpinned(self.references.unpin(message.objects)))
            self.flush()
        elif isinstance(message, messages.RevokeLease):
            leases = self.session.tasks.leases
            self.world.coverage[
                "lease revoked" if message.worker in leases.held else "early revoke"
            ] += 1
            leases.on_revoked(message.worker, busy=self.world.rng.random() < 0.5)
            self.flush()
        elif isinstance(message, messages.IncarnationsEnded):
            for actor, incarnation in message.incarnations:
                self.session.actors.incarnation_ended(actor, incarnation)
        elif isinstance(message, messages.ReclaimStore):
            self.release_memory()
        else:
            self.on_control_message(message)
        self._reschedule()

    def on_control_message(self, message: Message) -> None:
        """Handle a control message that only subclasses expect."""
        raise AssertionError(f"{self.name} got the unexpected message {message}")

    def _welcome(self) -> None:
        self.calls = self.own_node.connect(self._on_reply)
        self.calls.write(encode(messages.Hello(self.identity, "calls", 1, {})))
        self.peers.connect(self.node, "node")
        self._resume_soon()

    def _on_reply(self, packed: bytes) -> None:
        self._replies.append(decode(packed))
        if not self.stopped:
            self._reschedule()

    def release_memory(self) -> None:
        """Mirror StoreClient.release_memory()."""
        self.references.collect()
        cached, self._cache = self._cache, []
        if cached:
            self.session.outbox.call(messages.Free(cached))
        for number in list(self._private):
            self.references.share(number)
        self.session.outbox.call(messages.Free([]))
        self.flush()

    # -- the program -----------------------------------------------------------------------------

    def _later(self, delay_s: float, action: Callable[[], None]) -> None:
        self.world.after(delay_s, self.name, lambda: self._act(action))

    def _act(self, action: Callable[[], None]) -> None:
        if self.stopped:
            self._deferred.append(action)
        elif not self.dead:
            action()

    def resume(self) -> None:
        """Resume the process, as with SIGCONT."""
        self.stopped = False
        while self._deferred and not self.stopped:
            self._act(self._deferred.popleft())
        self._reschedule()

    def _resume_soon(self) -> None:
        self._wait_id += 1
        wait_id = self._wait_id
        self._waiting = None
        self._later(self.world.rng.expovariate(1 / 0.00002), lambda: self._resume(wait_id))

    def _resume(self, wait_id: int) -> None:
        if wait_id != self._wait_id or self.done:
            return
        try:
            if self._interrupt is not None and self.in_user_code and self._interruptible:
                kind, self._interrupt = self._interrupt, None
                wait = self.main.throw(SimError(kind))
            else:
                wait = next(self.main)
        except StopIteration:
            self.done = True
            self._waiting = None
            self.finished()
            return
        except ProcessExitError:
            self.done = True
            return
        self._waiting = wait
        # An interrupt must not abandon an RPC in progress.
        self._interruptible = wait.reads or wait.ready is None
        self._wait_id += 1
        own_wait_id = self._wait_id
        if wait.seconds is not None:
            self._later(wait.seconds, lambda: self._resume(own_wait_id))
        self.check()
        self._reschedule()

    def interrupt(self, kind: str) -> None:
        """Raise an error in the program's user code at its next wait."""
        self._interrupt = kind
        if self._waiting is not None and self._waiting.reads is True:
            self._resume_soon()

    def finished(self) -> None:
        """Hook that runs when the program has returned."""

    def crash(self, reason: str) -> None:
        """Kill the process, as with SIGKILL."""
        if self.dead:
            return
        self.world.log(f"{self.name} CRASHES: {reason}")
        self.world.had_faults = True
        self.dead = True
        if self.world.loss_oracle is not None:
            self.world.loss_oracle.dead.add(self.identity)
        self.world.lose_suffixes(self.identity)
        self.control_channel.hang_up()
        if self.calls is not self.control_channel:
            self.calls.hang_up()
        self.main.close()

    def node_died(self) -> None:
        self.crash("its node died")

    def leave(self) -> None:
        """Exit cleanly, so that all sent messages arrive."""
        if self.dead:
            return
        self.world.log(f"{self.name} exits")
        self.flush()
        self.call(messages.Goodbye(False, not self.session.is_needed, False))
        self.world.had_faults = True
        self.dead = True
        if self.world.loss_oracle is not None:
            self.world.loss_oracle.dead.add(self.identity)
        self.control_channel.hang_up()
        self.calls.hang_up()
        self.main.close()

    def check(self) -> None:
        """Assert the session's invariants."""
        self.session.check()

    # -- values -----------------------------------------------------------------------------------

    def _free_private(self, number: int) -> None:
        offset = self._private.pop(number, None)
        if offset is not None and len(self._cache) < 3:
            self._cache.append(offset)
        elif offset is not None:
            self.session.outbox.call(messages.Free([offset]))

    def _register_private(self, number: int, held: list[ObjectId]) -> None:
        offset = self._private.pop(number)
        self.session.outbox.call(
            messages.Register(
                self.references.id_of(number), offset, STORED_BYTES, held, self.identity
            )
        )

    def write(self, data: bytes) -> Program:
        """Write a value into an extent, and return its offset."""
        self.references.collect()
        if self._cache:
            offset = self._cache.pop()
            if not self._cache:
                warm, fresh = yield from self.request(messages.Spares(STORED_BYTES))
                self._cache.extend((*fresh, *warm))
        else:
            offset, _nbytes, _fresh, spares = yield from self.request(
                messages.Allocate(STORED_BYTES)
            )
            self._cache.extend(spares)
        self.own_node.memory[offset] = data
        return offset

    def put(self, value: dict[str, Any], refs: list[SimRef], *, stored: bool) -> Program:
        """Create a private object that contains references, and return its reference."""
        for ref in refs:
            self.references.share(ref.key)
        data = pack(
            {
                **value,
                "refs": [
                    [ref.id, expected] for ref, expected in zip(refs, value["wants"], strict=True)
                ],
            }
        )
        if stored:
            offset = yield from self.write(data)
            number = self.session.tasks.take_numbers()
            self.results[number] = outcome.stored(offset, STORED_BYTES)
            self._private[number] = offset
        else:
            number = self.session.tasks.take_numbers()
            self.results[number] = data
        if refs:
            self.references.contained[number] = list(refs)
        return SimRef(self, number)

    def ready(self, key: RefKey) -> bool:
        """Return whether the result is available locally."""
        result = self.results.get(key)
        return result is not None and result[0] != outcome.REMOTE

    def wait_until(self, ready: Callable[[], bool], timeout_s: float | None = None) -> Program:
        """Mirror Receiver.wait_until(), in which a worker reports that it is blocked."""
        if ready():
            return True
        self.flush()
        if not self.in_user_code:
            yield Wait(ready, timeout_s)
            return ready()
        yield Wait(ready, BLOCKED_AFTER_S)
        if ready():
            return True
        self.call(messages.Blocked())
        self.blocked()
        try:
            yield Wait(ready, timeout_s)
        finally:
            self.call(messages.Unblocked())
        return ready()

    def blocked(self) -> None:
        """Hook that runs after the process has reported that it is blocked."""

    def locate(self, keys: Iterable[RefKey], purpose: Purpose) -> None:
        """Request the locations of unavailable objects from the node."""
        for key in keys:
            if not self.ready(key):
                self.references.locate(key, purpose)

    def await_keys(
        self, keys: list[RefKey], timeout_s: float | None = None, purpose: Purpose = Purpose.GET
    ) -> Program:
        """Wait until every key has a result. Raises SimError("timeout") on timeout."""
        self.locate(keys, purpose)
        position = 0

        def ready() -> bool:
            nonlocal position
            while position < len(keys):
                result = self.results.get(keys[position])
                if result is None:
                    return False
                if result[0] == outcome.REMOTE:
                    self.locate(keys[position : position + 1], purpose)
                    if self.session.outbox:
                        self.flush()
                    return False
                position += 1
            return True

        if not (yield from self.wait_until(ready, timeout_s)):
            raise SimError("timeout")

    def get(self, ref: SimRef, timeout_s: float | None = None) -> Program:
        """Return the value of a ref (a dict), or raise SimError."""
        while not self.ready(ref.key):
            # The node may revoke the pin between the notification and the read.
            yield from self.await_keys([ref.key], timeout_s)
        return self.value(ref.id, ref.key, self.results[ref.key])

    def value(self, identity: ObjectId, key: RefKey, result: bytes) -> Any:
        """Decode a result, and turn its nested references into SimRefs."""
        if result[0] == outcome.ERROR:
            raise self.error(identity, result)
        if result[0] == outcome.WITH_REFS:
            return self.value(identity, key, outcome.split_refs(result)[1])
        if result[0] == outcome.STORED:
            return self.decode(self._read_extent(identity, key, result))
        assert result[0] == PLAIN[0], f"an outcome of kind {result[:1]!r} reached a reader"
        return self.decode(unpack(result))

    def error(self, identity: ObjectId, result: bytes) -> SimError:
        """Convert an error result to a SimError, and check any object loss with the oracle."""
        kind = error_kind(result)
        if result[1:5] == b"sim:":
            return SimError(kind, result[5:].partition(b"@")[2])
        if kind not in LOST_KINDS:
            return SimError(kind)
        loss_oracle = self.world.loss_oracle
        if loss_oracle is not None and not self.is_awaited():
            loss_oracle.orphaned(identity)
        assert loss_oracle is None or loss_oracle.is_explained(identity), (
            f"{self.name} got {kind} for {self.world.name(identity)}, but no fault explains the "
            "loss"
        )
        return SimError(kind, identity)

    def is_awaited(self) -> bool:
        """Return whether a caller still awaits the running task, which may be a duplicate."""
        return True

    def _read_extent(self, identity: ObjectId, key: RefKey, result: bytes) -> Any:
        """Read an extent, and assert that it stays unchanged until its view is closed."""
        offset, _nbytes = outcome.stored_location(result)
        memory = self.own_node.memory
        name = self.world.name(identity)
        assert offset in memory, f"{self.name} reads {name} from the freed extent at {offset}"
        data = memory[offset]
        value = unpack(data)
        assert value.get("me", identity) == identity, (
            f"{self.name} reads {name} and finds {self.world.name(value['me'])}"
        )
        gone = self.references.view_opened(key)

        def close() -> None:
            assert memory.get(offset) is data, f"{name} changed under a view of {self.name}"
            gone()

        self._later(self.world.rng.choice((0.0, 0.0001, 0.01)), close)
        return value

    def decode(self, value: Any) -> Any:
        """Replace the object ids in a value with references."""
        if isinstance(value, dict) and value.get("refs"):
            restored = []
            for identity, expected in value["refs"]:
                key = self.references.ref_key_of(identity)
                self.references.restore(key)
                restored.append((SimRef(self, key), expected))
            value = {**value, "refs": restored}
        return value

    def object_id(self, number: int) -> ObjectId:
        """Return the id of this process's object with the given index."""
        return object_id(self.identity, number)

    def describe_wait(self) -> str:
        """Describe what the program is waiting for, for the report of a hang."""
        pending = [
            f"{batch.first}: {batch.done!r}" for batch in self.session.tasks.batches.values()
        ]
        calls = {
            number: (route.state, route.process and self.world.name(route.process))
            for number, route in self.session.actors.by_number.items()
        }
        return (
            f"{'dead' if self.dead else 'done' if self.done else 'waits'}: batches {pending},"
            f" calls {calls}, held {list(self.session.resolver.waiting)}, located"
            f" {[self.world.name(self.references.id_of(k)) for k in self.references.locating]}"
        )

    def leaks(self) -> list[str]:
        """List the state that remains after the program has dropped all references."""
        session, references = self.session, self.references
        tables = {
            "results": self.results,
            "units": references.units,
            "extra": references.extra,
            "contained": references.contained,
            "views": references.views,
            "dropped": references.dropped_pending,
            "orphaned": references.orphaned,
            "publish": references.unpublished,
            "located": references.locating,
            "adopted": references.adopted,
            "private": self._private,
            "batches": session.tasks.batches,
            "open": session.tasks.open,
            "leases": session.tasks.leases.held,
            "calls": session.actors.by_number,
            "waiting for a lease": session.tasks.leases.waiting,
            "cancelled": session.tasks.cancelled,
            "ready": session.tasks.ready,
            "dependencies": session.resolver.waiting,
            "waiting tasks": session.resolver.tasks,
            "soft dependencies": session.resolver.soft,
            "streams": session.streams.open,
            "callbacks": session.callbacks,
        }
        left = [f"{self.name}: {name} {table}"[:300] for name, table in tables.items() if table]
        if session.actors.unlocated:
            left.append(f"{self.name}: calls of {len(session.actors.unlocated)} actors wait")
        return left


def _taken(rows: list[Any]) -> list[Any]:
    """Empty a list in place, and return its former contents."""
    result = list(rows)
    rows.clear()
    return result
