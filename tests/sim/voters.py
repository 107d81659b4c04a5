"""The Raft simulation: real GCS voters, logs and tables on a virtual clock.

Disks lose power and fill up. The network drops, delays and reorders messages, and partitions in one
or both directions. Voters crash, pause and transfer the leadership. Client nodes write unique keys,
operate on shared keys (registers.py) and hold leases.

After each step, no term may have two leaders, committed entries must agree across voters, and no
node may be declared dead while its lease is valid. At the end, every acknowledged write must have
been applied exactly once, all tables must be equal, and the history must be linearizable.
"""

import contextlib
import heapq
import random
from collections import Counter
from collections.abc import Callable
from itertools import count
from math import inf
from operator import attrgetter
from pathlib import Path
from typing import Any
from unittest import mock

from tests.knobs import shrunk
from tests.sim.disk import DiskFaults, PowerLoss, SimDirectory, SimTables
from tests.sim.named_actors import SLICE_ROWS, check_dead_incarnations, register_actors
from tests.sim.registers import Registers
from tests.sim.tiny_limits import limits_of, run_with_limits
from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs.raft_node import RaftNode
from zray.brokers.gcs.records import LeaseSettings, NodeRecord
from zray.brokers.gcs_client.session import GcsSession
from zray.brokers.raft.log import ENTRY_CONF_CHANGE
from zray.brokers.storage.store import Change
from zray.brokers.storage.wal import WriteAheadLog
from zray.brokers.storage.wal_store import WalStore, changes_of
from zray.errors import GcsError, GcsUnavailableError

_LOG_FILE_BYTES = 20_000
_CHECKPOINT_S = 1.0
_READ_ONLY_BEFORE_S = 0.2
_READS_S = 2.0
_ALWAYS_TINY = {
    "brokers.gcs.apply_deaths.SLICE_ROWS": SLICE_ROWS,
    "brokers.storage.wal_store.REPLAYED_ENTRIES": 20,
}
_START_S = (0.01, 2.0)
_WAKES_S = (0.0003, 0.003, 0.01)
"""The mean delays until a voter handles a message. A slow voter handles several in one batch."""
_STEP_S = (0.02, 0.3)
"""The range of intervals between a client's steps, so that writes come in bursts and singly."""
_IN_FLIGHT_MAX = 20
_SHARED = (1, 1, 2, 3)
"""The choices for the number of operations on shared keys in one client step."""
_QUIET_S = 12.0
"""The quiet period after the last fault, in which the cluster must converge."""
_CONVERGENCE_POLL_S = 0.25
"""The interval of the convergence check. Most seeds converge within a second."""
_FULL_QUIET_SEEDS = 64
"""One seed in this many runs through the whole quiet period, to check that it stays stable."""
_CHECK_EVERY = 32
"""The number of a voter's steps between full invariant checks."""
_STEPS_MAX = 8
_FAULTS_S = 0.42
"""The mean time between faults."""
_NODE_SILENT_S = (1.8, 3.5)
"""The range of durations for isolating a client, from about one lease upwards."""
_HEARTBEAT_S = 0.5
"""The lease renewal interval. It is twice the real one, because each renewal costs a Raft round."""
_UNREACHABLE_S = 1.0
"""The shortened silence after which a spare replaces a voter. A group of four has one spare."""


class SimVoter:
    """One voter and its disk, across restarts."""

    def __init__(self, world: VotersWorld, number: int) -> None:
        self.world = world
        self.address = f"tcp://voter:{number}"
        self.voter_id = b"voter%03d" % number
        self.rng = random.Random(world.rng.random())
        self.wakes_s = self.rng.choice(_WAKES_S)
        self.disk_faults = DiskFaults()
        self.directory = SimDirectory(self.rng, self.disk_faults)
        self.tables = SimTables(self.disk_faults)
        self.bootstraps = number == 0
        self.incarnations = 0
        self.voter: RaftNode | None = None
        self.store: WalStore | None = None
        self.paused_until = 0.0
        self._inbox: list[Callable[[], None]] = []
        self._wakes_at = float("inf")
        self._checkpoint_at = 0.0
        self.checked_index = 0
        """The index of the last entry that the world has checked."""
        self.steps = 0

    def start(self) -> None:
        """Start the process, and recover from the disk."""
        self.incarnations += 1
        self._inbox.clear()
        log = WriteAheadLog(
            self.directory,
            Path("log"),
            file_bytes=_LOG_FILE_BYTES,
            new_salt=lambda: self.rng.randbytes(8),
        )
        self.store = WalStore(self.tables, log, has_voters=True, history_len_max=300)
        self.checked_index = self.store.applied_index
        now = self.world.now
        self.voter = RaftNode(
            self.store,
            voter_id=self.voter_id,
            address=self.address,
            bootstrap=self.bootstraps,
            send=self._send_to_voter,
            now=now,
            wall=now,
            random=self.rng.random,
        )
        self._checkpoint_at = now  # Checkpoint the recovered log at once.
        self._wake_at(now)

    @property
    def is_leader(self) -> bool:
        return self.voter is not None and self.voter.leader is not None

    def crash(self) -> None:
        """Kill the process in the middle of a step, possibly with a power loss."""
        if self.voter is None:
            return
        self.voter.check()  # The last check of this incarnation.
        self.disk_faults.steps = self.rng.randrange(_STEPS_MAX)
        self._try(self._run)
        self.disk_faults.steps = None
        self._die()

    def _die(self) -> None:
        self.world.log(f"{self.address} CRASHES")
        self.voter = self.store = None
        if self.rng.random() < 0.5:
            self.directory.lose_power()
            self.world.coverage["power losses"] += 1
        self.world.after(self.rng.uniform(*_START_S), self._start_again)

    def _start_again(self) -> None:
        if self.voter is None:
            self.start()

    def _try(self, what: Callable[[], None]) -> None:
        with contextlib.suppress(PowerLoss):
            what()

    def enqueue(self, what: Callable[[], None]) -> None:
        """Queue a received message."""
        if self.voter is not None:
            self._inbox.append(what)
            self._wake_at(self.world.now + self.rng.expovariate(1 / self.wakes_s))

    def _wake_at(self, at: float) -> None:
        at = max(at, self.paused_until, self.world.now)
        if at < self._wakes_at:
            self._wakes_at = at
            self.world.at(at, self._woken)

    def _woken(self) -> None:
        if self.world.now < self._wakes_at:
            return
        self._wakes_at = float("inf")
        if self.voter is None:
            return
        if self.world.now < self.paused_until:
            self._wake_at(self.paused_until)
            return
        self._run()

    def _run(self) -> None:
        voter, world = self.voter, self.world
        assert voter is not None
        assert self.store is not None
        inbox, self._inbox = self._inbox, []
        for what in inbox:
            what()
        voter.run(world.now, world.now, self._send_to_node)
        if world.now >= self._checkpoint_at:
            self._checkpoint_at = world.now + _CHECKPOINT_S
            with contextlib.suppress(GcsUnavailableError):
                self.store.checkpoint()
        world.check_step(self, voter, self.store)
        due = world.now + 0.0005 if voter.has_requests else voter.next_deadline()
        if due < float("inf"):
            self._wake_at(max(due, world.now + 0.0005))

    def on_raft_frame(self, frame: bytes) -> None:
        if self.voter is not None:
            self.voter.on_message(frame, self.world.now)

    def on_client_frame(self, node: bytes, frame: bytes) -> None:
        if self.voter is not None and self.voter.leader is not None:
            self.voter.leader.on_message(node, frame, self.world.now, node)

    # -- sending ---------------------------------------------------------------------------------

    def _send_to_voter(self, address: str, frame: bytes) -> None:
        world = self.world
        other = world.voters[address]
        world.send(self.address, address, lambda: other.enqueue(lambda: other.on_raft_frame(frame)))

    def _send_to_node(self, peer: bytes, frame: bytes) -> bool:
        node = self.world.nodes[peer]
        self.world.send(self.address, node.name, lambda: node.received(frame))
        return True


class SimClient:
    """A node whose GCS session writes unique keys, uses the shared keys and renews a lease."""

    def __init__(self, world: VotersWorld, number: int) -> None:
        self.world = world
        self.node = b"n%03dnode" % number
        self.name = self.node.decode()
        self.rng = random.Random(world.rng.random())
        self.target = world.first
        self.numbers = count()
        self.written: set[bytes] = set()
        self.in_flight: set[bytes] = set()
        self.reads_until = 0.0
        self.steps = 0
        self.joined = False
        self._outgoing: list[bytes] = []
        self.session = GcsSession(
            send=self._send,
            new_id=lambda: self.rng.randbytes(16),
            now=world.now,
            on_lost=self._lost,
        )
        self._join()

    def _join(self) -> None:
        self.session.join(self.node, self._has_joined, addresses={}, resources={}, labels={}, pid=1)

    def _has_joined(self, incarnation: Any, error: GcsError | None) -> None:
        self.joined = error is None
        if error is not None:
            self._join()
        else:
            register_actors(self.session, self.node, incarnation)

    def _lost(self, _error: GcsError) -> None:
        self.joined = False
        self._join()

    def _send(self, frame: bytes) -> bool:
        if not self._outgoing:
            self.world.after(0.0, self._flush)
        self._outgoing.append(frame)
        return True

    def _flush(self) -> None:
        """Send the frames of one loop iteration together and in order, as a stream would."""
        target, node, world = self.target, self.node, self.world
        frames, self._outgoing = self._outgoing, []

        def arrives() -> None:
            for frame in frames:
                target.on_client_frame(node, frame)

        world.send(self.name, target.address, lambda: target.enqueue(arrives))

    def received(self, frame: bytes) -> None:
        """Handle a frame from a voter."""
        self.session.on_frame(frame, self.world.now)

    def step(self) -> None:
        """Run one loop iteration: find the leader, and issue some operations."""
        leader = self.world.leader_for(self)
        if leader is not None and leader is not self.target:
            self.target = leader
            self.session.on_rerouted()
        if self.joined and not self.world.faults_ended and len(self.in_flight) < _IN_FLIGHT_MAX:
            reads_only = self.world.now < self.reads_until
            for _ in range(0 if reads_only else self.rng.choice((0, 1, 5, 20))):
                self._write()
            for _ in range(self.rng.choice(_SHARED)):
                self.world.registers.request(self.name, self.session, reads_only=reads_only)
        self.session.tick(self.world.now)
        self.steps += 1
        if self.steps % self.world.check_every == 0:
            self.session.check()
        self.world.after(self.rng.uniform(*_STEP_S), self.step)

    def _write(self) -> None:
        key = b"%s %d" % (self.node, next(self.numbers))
        self.in_flight.add(key)

        def done(is_new: Any, error: GcsError | None) -> None:
            self.in_flight.discard(key)
            if error is None:
                assert is_new is True, f"{key!r} was written twice"
                self.written.add(key)

        value = self.rng.randbytes(self.rng.choice((10, 10, 100, 2000)))
        self.session.request(gcs_commands.KvPut("n", key, value, False), done)


class VotersWorld:
    """The clock, network, fault injector and invariant checks of one run.

    Args:
        seed: determines the whole run.
        voters: the final number of voters, which join one by one.
        check_every: the number of a voter's steps between full invariant checks.
        faults_s: the length of the period with faults.
    """

    voter_class = SimVoter

    def __init__(
        self, seed: int, voters: int, *, check_every: int = 1, faults_s: float = 10.5
    ) -> None:
        self.rng = random.Random(seed)
        self.check_every = check_every
        self.now = 100.0
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = count()
        self.trace: list[str] = []
        self.cut: set[tuple[str, str]] = set()
        self.loss = self.rng.choice((0.0, 0.01, 0.2))
        self.delay_s = self.rng.choice((0.0002, 0.002, 0.02))
        self.faults_ended = False
        self.registers = Registers(self, random.Random(seed))
        self.leaders: dict[int, str] = {}
        self.committed: dict[int, tuple[int, bytes]] = {}
        self.ended: dict[bytes, int] = {}
        """The last incarnation of each node that was declared dead, or 0."""
        self.events = 0
        self.coverage: Counter[str] = Counter()
        """Coverage counters, which show whether the seeds reach the interesting events."""
        created = [self.voter_class(self, number) for number in range(voters)]
        self.first = created[0]
        self.voters = {one.address: one for one in created}
        for one in created:
            one.start()
        self.nodes = {one.node: one for one in (SimClient(self, number) for number in range(3))}
        for node in self.nodes.values():
            node.step()
        for number, one in enumerate(created[1:], 1):
            self.after(0.3 * number, lambda one=one: self._add(one))
        self._ends_at = self.now + faults_s
        self._runs_full_quiet_period = seed % _FULL_QUIET_SEEDS == 0
        self._has_converged = False
        self.after(2.0, self._inject_fault)

    # -- time ------------------------------------------------------------------------------------

    def at(self, when: float, what: Callable[[], None]) -> None:
        """Schedule an event at a given time."""
        heapq.heappush(self._events, (when, next(self._numbers), what))

    def after(self, delay_s: float, what: Callable[[], None]) -> None:
        """Schedule an event after a delay."""
        self.at(self.now + delay_s, what)

    def log(self, text: str) -> None:
        """Append a line to the trace."""
        self.trace.append(f"{self.now:9.3f}  {text}")

    def run(self) -> None:
        """Run until the cluster converges after the faults, and check the final state."""
        until, revisions = self._ends_at, []
        # This network reorders messages, so a follower catches up slowly if each has one entry.
        while revisions != (revisions := self._revisions()):
            until += _QUIET_S
            while self._events[0][0] < until and not self._has_converged:
                self.now, _number, what = heapq.heappop(self._events)
                self.events += 1
                what()
            if len(set(self._revisions())) == 1:
                break
        if not self._has_converged:
            self._check_final_state()
        for one in self.voters.values():
            assert one.voter is not None
            one.voter.check()
        self.registers.check()
        self._record_coverage()

    def _revisions(self) -> list[int | None]:
        return [one.store and one.store.revision for one in self.voters.values()]

    # -- network ---------------------------------------------------------------------------------

    def send(self, sender: str, to: str, arrives: Callable[[], None]) -> None:
        """Deliver a message after a random delay, unless it is lost or a partition blocks it."""
        if (sender, to) in self.cut or self.rng.random() < self.loss:
            return
        self.after(self.rng.expovariate(1 / self.delay_s), arrives)

    def leader_for(self, node: SimClient) -> SimVoter | None:
        """Return the latest leader according to the voters that a node can reach."""
        last: tuple[int, str, list[str]] = (0, "", [])
        for address, one in self.voters.items():
            if one.voter is None or one.paused_until > self.now:
                continue
            directions = (node.name, address), (address, node.name)
            if not self.cut or self.cut.isdisjoint(directions):
                info = one.voter.leader_info
                last = info if info > last else last
        return self.voters.get(last[1])

    # -- faults ----------------------------------------------------------------------------------

    def _add(self, one: SimVoter) -> None:
        """Add a voter, and retry until that succeeds, as a real node does."""
        node = next(iter(self.nodes.values()))

        def done(_result: Any, error: GcsError | None) -> None:
            if error is not None:
                self.after(0.1, lambda: self._add(one))

        fields = (one.voter_id, one.address)
        try:
            node.session.request(gcs_commands.VoterAdd(*fields), done)
        except GcsError as error:
            done(None, error)

    def _inject_fault(self) -> None:
        if self.now >= self._ends_at:
            self.log("the faults end")
            self.faults_ended = True
            self.cut.clear()
            self.loss, self.delay_s = 0.0, 0.0002
            for one in self.voters.values():
                one.disk_faults.is_full = False
            if not self._runs_full_quiet_period:
                self._poll_convergence()
            return
        leading = [one for one in self.voters.values() if one.is_leader]
        one = self.rng.choice([*self.voters.values(), *leading, *leading])
        kinds = ("crash", "crash", "pause", "cut", "cut", "one way", "heal", "lead", "full")
        kind = self.rng.choice((*kinds, *kinds, "node"))
        self.log(f"{kind} {one.address}")
        self.coverage[f"faults: {kind}"] += 1
        if kind == "crash":
            one.crash()
        elif kind == "pause":
            one.paused_until = self.now + self.rng.uniform(0.1, 3.0)
        elif kind == "heal":
            self.cut.clear()
        elif kind == "full":
            one.disk_faults.is_full = not one.disk_faults.is_full
        elif kind == "lead":
            for each in leading:
                self._transfer_leadership(each, one)
        elif kind == "node":
            self._isolate(self.rng.choice(list(self.nodes.values())))
        else:
            self._cut(one, is_symmetric=kind == "cut")
        self.after(self.rng.expovariate(1 / _FAULTS_S), self._inject_fault)

    def _transfer_leadership(self, leader: SimVoter, transferee: SimVoter) -> None:
        node = self.rng.choice(list(self.nodes.values()))
        if node.target is leader:
            node.session.request(gcs_commands.VoterLead(transferee.voter_id), lambda *_done: None)

    def _isolate(self, node: SimClient) -> None:
        """Isolate a client node for about the length of its lease."""
        self.log(f"{node.name} is isolated")
        directions = {
            direction
            for voter in self.voters
            for direction in ((node.name, voter), (voter, node.name))
        }
        self.cut |= directions
        self.after(
            self.rng.uniform(*_NODE_SILENT_S), lambda: self.cut.difference_update(directions)
        )

    def _cut(self, one: SimVoter, *, is_symmetric: bool) -> None:
        others = [*self.voters, *(node.name for node in self.nodes.values())]
        how = self.rng.choice(("all", "some", "island"))
        if how == "island":
            self._cut_with_readers(one)
            return
        if how == "some":
            others = self.rng.sample(others, self.rng.randint(1, len(others)))
        self._partition([one.address], others, is_symmetric=is_symmetric)

    def _cut_with_readers(self, one: SimVoter) -> None:
        """Isolate a voter together with some clients, to provoke stale reads.

        These clients only read. A leader answers nothing after a write that it cannot commit, so a
        write would hide a stale read.
        """
        near = self.rng.sample(list(self.nodes.values()), self.rng.randint(1, 2))
        for node in self.nodes.values():
            node.reads_until = self.now + _READ_ONLY_BEFORE_S
        for node in near:
            node.reads_until += _READS_S
        side = [one.address, *(node.name for node in near)]
        others = [each for each in self.voters if each not in side]
        others += [node.name for node in self.nodes.values() if node not in near]
        self.after(_READ_ONLY_BEFORE_S, lambda: self._partition(side, others, is_symmetric=True))

    def _partition(self, side: list[str], others: list[str], *, is_symmetric: bool) -> None:
        if self.faults_ended:
            return
        for each in side:
            for other in others:
                self.cut.add((each, other))
                if is_symmetric:
                    self.cut.add((other, each))

    # -- invariants ------------------------------------------------------------------------------

    def _poll_convergence(self) -> None:
        """End the run as soon as the final checks pass."""
        try:
            self._check_final_state()
        except AssertionError:
            self.after(_CONVERGENCE_POLL_S, self._poll_convergence)
        else:
            self._has_converged = True

    def check_step(self, one: SimVoter, voter: RaftNode, store: WalStore) -> None:
        """Check election safety, state machine safety and lease safety after a voter's step."""
        one.steps += 1
        if one.steps % self.check_every == 0:
            voter.check()
        raft = voter.raft
        if raft.role == "leader":
            leader = self.leaders.setdefault(raft.term, one.address)
            assert leader == one.address, f"term {raft.term} has two leaders"
        if one.checked_index == store.applied_index:
            return
        for entry in store.entries.entries_after(
            max(one.checked_index, store.entries.compacted_index)
        ):
            if entry.index > store.applied_index:
                break
            if entry.index not in self.committed:
                self.coverage["configuration changes"] += entry.kind == ENTRY_CONF_CHANGE
                if b"nodes" in entry.body:
                    self._note_deaths(changes_of(entry))
            known = self.committed.setdefault(entry.index, (entry.term, entry.body))
            assert known == (entry.term, entry.body), (
                f"voters committed different entries at index {entry.index}"
            )
        one.checked_index = store.applied_index
        self._check_leases()

    def _note_deaths(self, changes: list[Change]) -> None:
        for change in changes:
            if change.table == "nodes" and change.value is not None:
                record = NodeRecord.unpack(change.value)
                self.ended[change.key] = record.incarnation - (record.state != "dead")

    def _check_leases(self) -> None:
        for node in self.nodes.values():
            incarnation = node.session.incarnation
            if incarnation and incarnation <= self.ended.get(node.node, 0):
                left_s = node.session.lease_expires_at - self.now
                assert left_s <= 0, (
                    f"{node.name} was declared dead with {left_s} s of its lease left"
                )

    def _check_final_state(self) -> None:
        leading = [one for one in self.voters.values() if one.is_leader]
        assert len(leading) == 1, f"{len(leading)} voters are leaders"
        (leader,) = leading
        assert leader.store is not None
        assert leader.voter is not None
        for node in self.nodes.values():
            waits = node.session.unanswered
            assert not waits, f"{node.name} has unanswered commands: {waits}"
        votes = leader.voter.raft.config.voters
        odd = len(self.voters) - (len(self.voters) % 2 == 0)
        assert len(votes) == odd, f"{len(votes)} of {len(self.voters)} members are voters"
        self.coverage["dead node incarnations"] = check_dead_incarnations(leader.store)
        for one in self.voters.values():
            assert one.voter is not None, f"{one.address} is not running"
            assert one.store is not None
            assert one.store.revision == leader.store.revision, (
                f"{one.address} is behind the leader"
            )
        # A stored key is the namespace, a zero byte, and the client's key.
        kept = {
            stored_key.partition(b"\0")[2] for stored_key, _entry in leader.store.scan("kv").entries
        }
        written = {key for node in self.nodes.values() for key in node.written}
        assert written, "nothing was written"
        assert written <= kept, f"{len(written - kept)} acknowledged writes are lost"
        tables = [self._tables_of(one) for one in self.voters.values()]
        assert all(each == tables[0] for each in tables), "the tables differ"

    def _record_coverage(self) -> None:
        self.coverage["terms with a leader"] = len(self.leaders)
        self.coverage["installed snapshots"] = sum(
            one.tables.replaced for one in self.voters.values()
        )
        self.coverage["acknowledged writes"] = sum(
            len(node.written) for node in self.nodes.values()
        )
        self.coverage["replies on shared keys"] = sum(
            one.end < inf for one in self.registers.history
        )

    def _tables_of(self, one: SimVoter) -> dict[str, Any]:
        assert one.store is not None
        tables = {name: one.store.scan(name).entries for name in sorted(one.store.names())}
        # Ignore empty tables, which may exist on only some voters.
        return {
            name: [(key, *_fields(row)) for key, row in rows]
            for name, rows in tables.items()
            if rows
        }


_fields = attrgetter("value", "create_revision", "modify_revision")


def simulate_voters(seed: int, voters: int = 0) -> VotersWorld:
    """Run one seed. Raises AssertionError with the trace if an invariant is violated.

    Full invariant checks would double the run time, so they run only periodically. They do not
    affect the run, so a failing seed is repeated with a check after every step, and its trace ends
    at the first violation.
    """
    voters = voters or random.Random(seed).choice((3, 3, 5))
    return run_with_limits(
        limits_of(seed),
        lambda: run_world(VotersWorld(seed, voters, check_every=_CHECK_EVERY), seed),
        lambda: run_world(VotersWorld(seed, voters), seed),
    )


def run_world(world: VotersWorld, seed: int) -> VotersWorld:
    """Run a world with reduced limits, and attach the trace to any failure as a note."""
    try:
        with (
            shrunk(_ALWAYS_TINY),
            mock.patch("zray.brokers.gcs.apply._DEFAULT_LEASES", LeaseSettings(lease_s=2.0)),
            mock.patch("zray.brokers.gcs.raft_node.UNREACHABLE_S", _UNREACHABLE_S),
            mock.patch("zray.brokers.gcs_client.session.HEARTBEAT_INTERVAL_S", _HEARTBEAT_S),
        ):
            world.run()
    except BaseException as error:
        failed = f"seed {seed} of {len(world.voters)} voters fails"
        error.add_note("\n".join([*world.trace[-40:], f"{world.now:9.3f}  {failed}"]))
        raise
    return world
