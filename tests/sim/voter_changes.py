"""Membership changes and staggered starts in the Raft simulation.

ChurnWorld removes and adds voters during the usual faults. The scripted scenarios power machines
off permanently, and then require the remaining voters to commit a write.
"""

import heapq
from collections.abc import Callable
from typing import Any

from tests.sim.voters import SimVoter, VotersWorld, run_world
from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs.commands import Command
from zray.errors import GcsError


class ChurnWorld(VotersWorld):
    """The usual faults, and an operator who removes voters and adds them again."""

    def _inject_fault(self) -> None:
        if self.now < self._ends_at and self.rng.random() < 0.4:
            one = self.rng.choice(list(self.voters.values()))
            self.log(f"remove {one.address}")

            def done(was_member: Any, _error: GcsError | None) -> None:
                self.coverage["removed voters"] += bool(was_member)
                self.after(self.rng.uniform(0.0, 1.0), lambda: self._add(one))

            session = next(iter(self.nodes.values())).session
            session.request(gcs_commands.VoterRemove(one.voter_id), done)
        super()._inject_fault()


class ScriptedWorld(VotersWorld):
    """A reliable network on which only the scenario causes faults."""

    limit_s = 20.0

    def __init__(self, seed: int, voters: int, scenario: Callable[[ScriptedWorld], None]) -> None:
        super().__init__(seed, voters, check_every=32)
        self.loss, self.faults_ended = 0.0, True
        self._scenario = scenario

    def _inject_fault(self) -> None:
        """Cause no random fault."""

    def run(self) -> None:
        """Wait until every voter is promoted, run the scenario, and require a write to commit."""
        self.until(lambda: self.votes() == len(self.voters), "all voters to vote")
        self.run_for(0.5)
        self._scenario(self)
        assert self.request(gcs_commands.KvPut("n", b"last", b"v", True)) is None

    def until(self, condition: Callable[[], object], what: str) -> None:
        """Run until a condition holds."""
        limit = self.now + self.limit_s
        while not condition():
            assert self.now < limit, f"timed out waiting for {what}"
            self.now, _number, event = heapq.heappop(self._events)
            event()

    def run_for(self, seconds: float) -> None:
        """Run for a while."""
        end = self.now + seconds
        self.until(lambda: self.now >= end, "the clock")

    def request(self, command: Command) -> GcsError | None:
        """Send a command, wait for its reply, and return its error."""
        errors: list[GcsError | None] = []
        session = next(iter(self.nodes.values())).session
        session.request(command, lambda _result, error: errors.append(error))
        self.until(lambda: errors, f"the reply to {command}")
        return errors[0]

    def leader(self) -> SimVoter | None:
        """Return a voter that is serving as the leader."""
        return next((one for one in self.voters.values() if one.is_leader), None)

    def votes(self) -> int:
        """Return the size of the leader's committed configuration."""
        one = self.leader()
        return len(one.voter.raft.committed_config.voters) if one and one.voter else 0

    def power_off(self, one: SimVoter) -> None:
        """Power off a machine until its start() is called."""
        self.log(f"{one.address} is powered off")
        one.voter = one.store = None
        one.directory.lose_power()


def removal_with_dead_voters(world: ScriptedWorld) -> None:
    """A removal is refused exactly if it would leave no live quorum."""
    voters = list(world.voters.values())
    dead = world.rng.sample(voters, world.rng.randint(0, len(voters) // 2))
    for one in dead:
        world.power_off(one)
    world.run_for(1.0)
    world.until(world.leader, "a leader")
    world.run_for(0.3)
    removed = world.rng.choice(voters)
    live = len([one for one in voters if one not in dead and one is not removed])
    error = world.request(gcs_commands.VoterRemove(removed.voter_id))
    assert (error is None) == (live > (len(voters) - 1) // 2), error


def leader_dies_during_a_demotion(world: ScriptedWorld) -> None:
    """Five voters shrink to four, then three. Only the demoted one receives the second change."""
    leader = world.leader()
    assert leader is not None
    assert leader.voter is not None
    raft = leader.voter.raft
    removed = world.rng.choice([one for one in world.voters.values() if one is not leader])
    world.power_off(removed)
    send = world.send

    def only_to_the_demoted(sender: str, to: str, arrives: Callable[[], None]) -> None:
        group = raft.config
        is_demoting = sender == leader.address and len(group.voters) == 3
        if not (is_demoting and to in world.voters and world.voters[to].voter_id in group.voters):
            send(sender, to, arrives)

    world.send = only_to_the_demoted  # type: ignore[method-assign]
    assert world.request(gcs_commands.VoterRemove(removed.voter_id)) is None
    world.until(lambda: len(raft.config.voters) == 3, "the demotion")
    world.run_for(0.2)
    world.power_off(leader)


def voters_start_one_after_another(world: ScriptedWorld) -> None:
    """After a power loss any majority elects a leader, however long its first voters waited."""
    voters = list(world.voters.values())
    assert world.request(gcs_commands.KvPut("n", b"before", b"v", True)) is None
    for one in voters:
        world.power_off(one)
    for one in world.rng.sample(voters, len(voters) // 2 + 1):
        world.run_for(world.rng.choice((0.0, 1.0, 15.0)))
        assert world.leader() is None
        one.start()
    world.until(world.leader, "a leader")
    leader = world.leader()
    assert leader is not None
    assert leader.store is not None
    assert leader.store.get("kv", b"n\0before") is not None


def simulate_scenario(seed: int, voters: int, scenario: Callable[[ScriptedWorld], None]) -> None:
    """Run one seed of a scenario. Raises AssertionError with the trace."""
    run_world(ScriptedWorld(seed, voters, scenario), seed)
