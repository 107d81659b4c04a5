"""Slow syncs in the Raft simulation.

A voter's step runs in a greenlet, which a slow sync suspends. The voter meanwhile does what the
heartbeat thread of a GCS process does, and defers all other messages.
"""

from collections.abc import Callable
from functools import partial

from greenlet import getcurrent, greenlet

from tests.sim.disk import PowerLoss
from tests.sim.voter_changes import ChurnWorld, ScriptedWorld
from tests.sim.voters import SimVoter, VotersWorld, run_world
from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs.heartbeat_thread import _POLL_S, _STALL_S


class SlowVoter(SimVoter):
    """A voter whose syncs each take about `sync_s`."""

    sync_s = 0.0
    _step: greenlet | None = None
    """The step that waits for a sync."""

    def start(self) -> None:
        self._step = None
        self._deferred: list[Callable[[], None]] = []
        super().start()
        assert self.store is not None
        self.store.around_commit = self

    def __enter__(self) -> None:
        step, world = getcurrent(), self.world
        if self.sync_s and step is self._running:
            world.coverage["slow syncs"] += 1
            self._step, self._began_at = step, world.now
            self._ends_at = world.now + self.sync_s * self.rng.uniform(0.9, 1.1)
            world.after(_STALL_S, partial(self._answer_heartbeats, step))
            step.parent.switch()

    def __exit__(self, *_error: object) -> None:
        return

    def _run(self) -> None:
        if self._step is None:
            self._running = greenlet(super()._run)
            self._running.switch()

    def crash(self) -> None:
        step, self._step = self._step, None
        if step is None:
            self._running = None
            sync_s, self.sync_s = self.sync_s, 0.0
            super().crash()
            self.sync_s = sync_s
        elif self.voter is not None:
            self._try(partial(step.throw, PowerLoss))
            self._die()

    def _answer_heartbeats(self, step: greenlet) -> None:
        world = self.world
        if step is not self._step or self.voter is None:
            return
        if world.now >= self.paused_until:
            inbox, self._inbox = self._inbox, []
            for what in inbox:
                what()
            self.voter.run_during_sync(world.now, world.now - self._began_at, self._send_to_node)
            if world.now >= self._ends_at:
                self._step, self._inbox, self._deferred = None, self._deferred, []
                step.switch()
                self._wake_at(world.now)
                return
        world.after(_POLL_S, partial(self._answer_heartbeats, step))

    def on_raft_frame(self, frame: bytes) -> None:
        now = self.world.now
        if self._step is None or self.voter is None:
            super().on_raft_frame(frame)
        elif not self.voter.on_message_during_sync(frame, now, now - self._began_at):
            self._deferred.append(partial(self.on_raft_frame, frame))

    def on_client_frame(self, node: bytes, frame: bytes) -> None:
        leader = self.voter and self.voter.leader
        if self._step is None:
            super().on_client_frame(node, frame)
        elif not (leader and leader.on_message_during_commit(node, frame, self.world.now)):
            self._deferred.append(partial(self.on_client_frame, node, frame))


class SlowChurnWorld(ChurnWorld):
    """All other faults and membership changes, on disks that become slow and recover."""

    voter_class = SlowVoter

    def _inject_fault(self) -> None:
        for one in self.voters.values():
            if self.now >= self._ends_at:
                one.sync_s = 0.0
            elif self.rng.random() < 0.2:
                one.sync_s = self.rng.choice((0.0, 0.0, 0.15, 0.5, 1.5, 3.0))
        super()._inject_fault()


class SlowWorld(ScriptedWorld):
    voter_class = SlowVoter
    limit_s = 60.0

    def slow_down(self, voters: list[SimVoter], sync_s: float) -> None:
        for one in voters:
            one.sync_s = sync_s

    def write(self) -> float:
        """Commit a write, and return how long that took."""
        began_at = self.now
        key = repr(began_at).encode()
        assert self.request(gcs_commands.KvPut("n", key, b"v", True)) is None
        return self.now - began_at

    def require_leases(self) -> None:
        """From now on, fail as soon as a node's lease lapses."""
        for node in self.nodes.values():
            assert node.session.lease_expires_at > self.now, f"{node.name} has lost its lease"
        self.after(0.05, self.require_leases)

    def followers(self) -> list[SimVoter]:
        return [one for one in self.voters.values() if not one.is_leader]


def all_disks_are_slow(world: SlowWorld) -> None:
    world.require_leases()
    world.slow_down(list(world.voters.values()), 8.0)
    terms = len(world.leaders)
    assert all(7.0 < world.write() < 20.0 for _ in range(3))
    assert len(world.leaders) == terms


def the_followers_are_slow(world: SlowWorld) -> None:
    world.require_leases()
    world.slow_down(world.followers(), 8.0)
    terms = len(world.leaders)
    assert all(world.write() < 20.0 for _ in range(3))
    assert len(world.leaders) == terms


def a_slow_leader_hands_over(world: SlowWorld) -> None:
    world.slow_down([world.leader()], 1000.0)
    assert world.write() < 3.0
    assert not any(world.ended.values())


def the_leader_dies_while_all_disks_are_slow(world: SlowWorld) -> None:
    world.slow_down(list(world.voters.values()), 8.0)
    world.write()
    world.power_off(world.leader())
    world.until(world.leader, "a leader")
    world.write()
    assert not any(world.ended.values())


def a_node_dies_while_all_disks_are_slow(world: SlowWorld) -> None:
    world.slow_down(list(world.voters.values()), 3.0)
    *_others, node = world.nodes.values()
    world.cut |= {(node.name, voter) for voter in world.voters}
    for _ in range(4):
        world.write()
    assert world.leader().voter.leader.state_machine.alive.keys() == world.nodes.keys() - {
        node.node
    }


def simulate_slow(seed: int, voters: int, scenario: Callable[[SlowWorld], None]) -> VotersWorld:
    return run_world(SlowWorld(seed, voters, scenario), seed)
