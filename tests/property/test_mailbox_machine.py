"""Checks that each call leaves a Mailbox once, in order, and starts only if it may."""

import pickle
from types import SimpleNamespace

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from zray.actors.actor_call import ActorCall
from zray.actors.methods.batches import members_of
from zray.actors.methods.mailbox import Callers, Mailbox, Reason, Skip

NODE, LOCAL, REMOTE = b"node", b"local", b"remote"
BATCH_SIZE = 3


class MailboxMachine(RuleBasedStateMachine):
    @initialize(
        kind=st.sampled_from(["serial", "journaled", "concurrent"]), has_batches=st.booleans()
    )
    def create(self, kind, has_batches):
        limits = {"": 2, "side": 1} if kind == "concurrent" else {"": 1}
        self.callers = Callers(NODE, {REMOTE: {}})
        self.mailbox = Mailbox(self.callers, limits, is_serial=kind != "concurrent")
        methods = (
            ("plain", "", 0),
            ("batched", "", BATCH_SIZE * has_batches),
            ("side", max(limits), 0),
        )
        self.policies = {
            name: SimpleNamespace(wire_name=name, group=group, batch_size=size, batch_wait_s=1.0)
            for name, group, size in methods
        }
        if has_batches or len(limits) > 1:
            self.mailbox.policy_of = lambda call: self.policies[call.method]
        if kind == "journaled":
            self.mailbox.is_repeat = lambda _call, _keys: False
        self.now, self.timers, self.has_parked = 1.0, [], False
        self.sent, self.waiting, self.running = [], [], []
        self.duplicates, self.cancelled = set(), set()

    def _put(self, client, number, method, deadline):
        row = (b"actor", number, method, 1, pickle.dumps((), 5), None, deadline)
        self.mailbox.put([call := ActorCall(client, 0, *row, self.now)])
        return call

    @rule(
        client=st.sampled_from([LOCAL, REMOTE]),
        method=st.sampled_from(["plain", "batched", "side"]),
        fates=st.lists(st.sampled_from(["run", "run", "expire", "cancel"]), min_size=1, max_size=4),
    )
    def send(self, client, method, fates):
        for fate in fates:
            deadline = (NODE, self.now + 1, 1.0) if fate == "expire" else None
            call = self._put(client, len(self.sent) + 1, method, deadline)
            self.sent.append(call)
            self.waiting.append(call)
            if fate == "cancel":
                self.callers.cancel_early(client, call.number, 0.0)
                self.cancelled.add(call)

    @precondition(lambda self: self.sent)
    @rule(at=st.integers(0))
    def resend(self, at):
        call = self.sent[at % len(self.sent)]
        self.duplicates.add(self._put(call.client, call.number, call.method, call.deadline))

    @precondition(lambda self: self.sent)
    @rule(at=st.integers(0))
    def cancel(self, at):
        call = self.sent[at % len(self.sent)]
        is_running = any(call in members_of(each) for _group, each in self.running)
        is_found = is_running or (call in self.waiting and not call.is_answered)
        assert self.mailbox.cancel(call.client, call.number) is (call if is_found else None)
        if is_found:
            assert call.is_answered != is_running
            self.cancelled.add(call)

    @rule(clients=st.frozensets(st.sampled_from([LOCAL, REMOTE])))
    def fall_behind(self, clients):
        self.callers.behind = clients
        self.has_parked |= bool(clients)

    @rule()
    def pass_time(self):
        self.now += 1
        while self.timers:
            self.mailbox.batch_due(self.timers.pop().first)

    @precondition(lambda self: self.running)
    @rule(at=st.integers(0))
    def finish(self, at):
        self.mailbox.finish(*self.running.pop(at % len(self.running)))

    @rule(name=st.sampled_from(["", "", "side", None]))
    def take(self, name):
        group = self.mailbox.groups.get(name)
        self._handle(group, self.mailbox.take(group, self.now))

    @precondition(lambda self: self.mailbox.is_serial)
    @rule(count=st.integers(1, 8))
    def advance(self, count):
        for _ in range(count):
            self.running.clear()
            self._handle(self.mailbox.default, self.mailbox.advance(self.now))

    def _handle(self, group, taken):
        mailbox = self.mailbox
        if mailbox.timer is not None:
            self.timers.append(mailbox.timer)
            mailbox.timer = None
        if isinstance(taken, Skip):
            assert taken.reason is self._reason_to_skip(taken.call)
            (self.duplicates if taken.reason is Reason.DUPLICATE else self.waiting).remove(
                taken.call
            )
        elif taken is not None:
            self._started(group, taken)
        elif group and len(group.running) < group.limit:
            assert not group.waiting
            assert len(mailbox.inbox) < BATCH_SIZE
            assert all(call.method == "batched" for call in mailbox.inbox)

    def _reason_to_skip(self, call):
        if call in self.duplicates:
            return Reason.DUPLICATE
        if call.deadline and self.now > call.since:
            return Reason.EXPIRED
        return Reason.CANCELLED if call in self.cancelled else None

    def _started(self, group, taken):
        members = members_of(taken)
        assert (taken.members is not None) == bool(self.policies[taken.method].batch_size)
        assert 0 < len(members) <= BATCH_SIZE
        ahead = [each for each in self.waiting if self.policies[each.method].group == group.name]
        assert self.has_parked or members == ahead[: len(members)]
        if not self.policies["batched"].batch_size:
            assert taken.client not in self.callers.behind
        for call in members:
            assert call is next(each for each in ahead if each.client == call.client)
            ahead.remove(call)
            assert call.method == taken.method
            assert self._reason_to_skip(call) is None
            assert (call.number in self.callers.unanswered[REMOTE]) == (call.client == REMOTE)
            self.waiting.remove(call)
        self.running.append((group, taken))

    @invariant()
    def agrees_with_the_model(self):
        mailbox = self.mailbox
        mailbox.check()
        assert set(mailbox.waiting()) == {*self.waiting, *self.duplicates}
        if mailbox.is_repeat:  # A checkpoint may follow any event.
            assert all(c.number > mailbox.last_numbers.get(c.client, 0) for c in self.waiting)

    def teardown(self):
        if not hasattr(self, "mailbox"):
            return
        self.fall_behind(frozenset())
        for _ in range(2 * len(self.mailbox.waiting()) + 1):
            self.pass_time()
            for name in self.mailbox.groups:
                self.take(name)
            while self.running:
                self.finish(0)
        self.mailbox.drain()
        assert self.mailbox.is_drained
        assert not self.waiting


TestMailbox = MailboxMachine.TestCase
TestMailbox.settings = settings(max_examples=150, stateful_step_count=40, deadline=None)


def test_a_barrier_holds_all_but_the_own_calls_that_a_call_ahead_may_need():
    mailbox = Mailbox(Callers(NODE, {}, LOCAL), {"": 9}, is_serial=False)
    mailbox.barrier_method = "upgrade"

    def send(client, number, method="plain"):
        mailbox.put([ActorCall(client, 0, b"actor", number, method, 1, b"")])
        return mailbox.take(mailbox.default, 0.0)

    ahead = send(REMOTE, 1)
    assert send(REMOTE, 2, "upgrade").reason is Reason.BARRIER
    assert send(REMOTE, 3) is None
    own = send(LOCAL, 4)
    assert mailbox.settle() == 2
    mailbox.finish(mailbox.default, ahead)
    assert send(LOCAL, 5) is None
    assert mailbox.settle() == 1
    mailbox.finish(mailbox.default, own)
    mailbox.drain()
    assert (mailbox.settle(), mailbox.is_drained) == (0, False)
    mailbox.lift_barrier()
    assert [mailbox.take(mailbox.default, 0.0).number for _ in range(2)] == [3, 5]
    mailbox.check()
