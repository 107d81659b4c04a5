"""Checks KeptCalls against a model of an actor's worker, with restarts and lost messages."""

from collections import Counter, deque

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from zray.brokers.actor_manager import kept_calls
from zray.brokers.actor_manager.kept_calls import KeptCalls
from zray.brokers.actor_manager.manager import ALIVE, DEAD
from zray.errors import PendingCallsLimitError
from zray.protocol.rows import UNSENT, ActorStatus, CallsToKeep, KeptCall, MethodCall

ACTOR, CALLERS = b"a" * 16, (b"caller-1", b"caller-2")


def batch_of(caller, numbers, retries=0, sent_to=UNSENT):
    calls = [
        KeptCall(
            MethodCall(ACTOR, each, "take", 1, b"x"), retries, sent_to, [caller + bytes([each])]
        )
        for each in numbers
    ]
    return CallsToKeep(ACTOR, "Receiver", calls)


class Keeper(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.kept = KeptCalls()
        self.incarnation, self.is_dead, self.previous = 0, False, {}
        self.to_worker, self.to_keeper = deque(), deque()
        self.mailbox, self.accepted, self.answered = deque(), {}, set()
        self.started = {}
        self.retries = {}
        """By caller and number: every call that was handed over."""
        self.runs = []
        self.held, self.lost = Counter(), 0

    def status(self):
        if self.is_dead:
            return ActorStatus(ACTOR, DEAD, None, None, self.incarnation, b"", reason="killed")
        worker = b"worker-%d" % (self.incarnation % 10)
        return ActorStatus(ACTOR, ALIVE, worker, "ipc", self.incarnation, b"", self.previous)

    def perform(self):
        while commands := self.kept.commands.take():
            for command in commands:
                if isinstance(command, kept_calls.Watch):
                    self.kept.on_status(self.status())
                elif isinstance(command, kept_calls.Hold):
                    self.held.update(command.objects)
                elif isinstance(command, kept_calls.Release):
                    self.held.subtract(command.objects)
                elif isinstance(command, kept_calls.ReportLoss):
                    self.lost += command.count
                elif command.calls:
                    self.to_worker.append(command)

    @precondition(lambda self: len(self.retries) < 200)
    @rule(caller=st.sampled_from(CALLERS), count=st.integers(1, 4), retries=st.integers(0, 1))
    def hand_over(self, caller, count, retries):
        first = 1 + sum(each == caller for each, _number in self.retries)
        numbers = range(first, first + count)
        try:
            self.kept.add(caller, batch_of(caller, numbers, retries))
        except PendingCallsLimitError:
            assert self.kept.nbytes > kept_calls.KEPT_CALLS_BYTES_MAX
        else:
            self.retries |= {(caller, each): retries for each in numbers}
        self.perform()

    @precondition(lambda self: self.to_worker)
    @rule()
    def worker_reads(self):
        message = self.to_worker.popleft()
        if self.is_dead or message.incarnation != self.incarnation:
            return
        caller = message.caller
        repeated = [each.number for each in message.calls if (caller, each.number) in self.answered]
        for call in message.calls:
            if call.number > self.accepted.get(caller, 0):
                self.accepted[caller] = call.number
                self.mailbox.append((caller, call.number))
        self.to_keeper.append((caller, repeated, ACTOR))

    @precondition(lambda self: self.mailbox)
    @rule()
    def worker_runs(self):
        caller, number = call = self.mailbox.popleft()
        self.started[caller] = number
        self.answered.add(call)
        self.runs.append((self.incarnation, caller, number))
        self.to_keeper.append((caller, [number], None))

    @precondition(lambda self: self.to_keeper)
    @rule()
    def keeper_reads(self):
        self.kept.on_answered(*self.to_keeper.popleft())
        self.perform()

    @rule()
    def link_ends(self):
        self.to_worker.clear()
        self.to_keeper.clear()
        self.kept.on_status(self.status())
        self.perform()

    @precondition(lambda self: not self.is_dead)
    @rule(is_final=st.sampled_from([False] * 5 + [True]))
    def worker_dies(self, is_final):
        self.previous, self.started = self.started, {}
        self.mailbox, self.accepted, self.answered = deque(), {}, set()
        self.incarnation, self.is_dead = self.incarnation + 1, is_final
        self.link_ends()

    @invariant()
    def calls_run_in_order_and_within_their_retries(self):
        self.kept.check()
        assert min(self.held.values(), default=0) >= 0
        assert self.held.total() == self.kept.count
        runs = Counter((caller, number) for _incarnation, caller, number in self.runs)
        assert all(count <= 1 + self.retries[call] for call, count in runs.items())
        for caller in CALLERS:
            own = [(at, number) for at, each, number in self.runs if each == caller]
            assert own == sorted(set(own))

    def teardown(self):
        while self.to_worker or self.mailbox or self.to_keeper:
            if self.to_worker:
                self.worker_reads()
            elif self.mailbox:
                self.worker_runs()
            else:
                self.keeper_reads()
        assert (self.kept.count, self.kept.nbytes, self.held.total()) == (0, 0, 0)
        never_run = self.retries.keys() - {(caller, number) for _at, caller, number in self.runs}
        assert len(never_run) <= self.lost
        assert self.is_dead or not never_run


TestKeeper = Keeper.TestCase


@pytest.mark.reaches("KEPT_CALLS_BYTES_MAX", 1000)
def test_a_full_keeper_refuses_calls_until_some_are_answered():
    kept = KeptCalls()
    kept.add(CALLERS[0], batch_of(CALLERS[0], range(1, 4)))
    with pytest.raises(PendingCallsLimitError):
        kept.add(CALLERS[1], batch_of(CALLERS[1], [1]))
    kept.on_answered(CALLERS[0], [1, 2], None)
    kept.add(CALLERS[1], batch_of(CALLERS[1], [1]))
    assert kept.count == 2
