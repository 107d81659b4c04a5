"""Tests actors and keys at the limits of their workers' tables and texts."""

import asyncio
import gc
import os
import signal
import threading

import pytest

import zray
from tests import probes
from tests.waiting import wait_until
from zray import errors
from zray.actors.recovery.reply_log import ReplyLog
from zray.client import global_state
from zray.protocol import messages
from zray.topics.publisher import Publisher

pytestmark = pytest.mark.usefixtures("own_node")


@zray.remote(num_cpus=0, recovery="state")
class Bank:
    def __init__(self):
        self.payments = []

    def pay(self, payer):
        self.payments.append(payer)
        return bytes(1000)

    def pay_all(self, payers):
        yield from map(self.pay, payers)

    def paid(self):
        return self.payments


@zray.remote(num_cpus=0, max_retries=1)
def checkout(bank, payer, path):
    """Pay, and in the first attempt wait for the test to kill this worker."""
    is_retry = os.path.exists(path)
    zray.get(bank.pay.remote(payer))
    if not is_retry:
        os.symlink(str(os.getpid()), path + ".pid")
        open(path, "w").close()
        threading.Event().wait()


def payments_after_retries(tmp_path):
    bank, paths = Bank.remote(), [str(tmp_path / payer) for payer in "abc"]
    refs = []
    for payer, path in zip("abc", paths, strict=True):
        refs.append(checkout.remote(bank, payer, path))
        wait_until(lambda path=path: os.path.exists(path))
    for path, ref in zip(paths, refs, strict=True):
        os.kill(int(os.readlink(path + ".pid")), signal.SIGKILL)
        zray.wait([ref])  # A typed error would be correct too.
    return zray.get(bank.paid.remote())


def test_a_retried_task_pays_once(tmp_path):
    assert payments_after_retries(tmp_path) == ["a", "b", "c"]


@pytest.mark.reaches("actors.recovery.dedup_table.BYTES_MAX", 2500)
def test_a_retried_task_pays_once_beside_more_results_than_the_table_holds(tmp_path):
    assert payments_after_retries(tmp_path) == ["a", "b", "c"]


@zray.remote(num_cpus=0, max_retries=1)
def pay_thrice(bank, path, method):
    if method == "pay":
        zray.get([bank.pay.remote(payer) for payer in "abc"])
    else:
        zray.get([*bank.pay_all.remote("abc")])
    if not os.path.exists(path):
        open(path, "w").close()
        os._exit(1)


@pytest.mark.reaches("actors.recovery.dedup_table.BYTES_MAX", 2500)
@pytest.mark.parametrize("method", ["pay", "pay_all"])
def test_a_repeat_whose_result_is_gone_fails_and_does_not_run(tmp_path, method):
    bank = Bank.remote()
    with pytest.raises(errors.CallRecoveryError, match="no longer has its result"):
        zray.get(pay_thrice.remote(bank, str(tmp_path / "first"), method))
    assert zray.get(bank.paid.remote()) == ["a", "b", "c"]


@zray.remote(num_cpus=0, recovery="state")
class Forgetful:
    def pid(self):
        return os.getpid()

    def expired(self):
        (replies,) = (each for each in gc.get_objects() if type(each) is ReplyLog)
        return dict(replies.expired)


@zray.remote(num_cpus=0)
class SilentCaller:
    def call(self, actor):
        self.actor = actor  # A caller that drops its handle makes one more call.
        return zray.get(actor.pid.remote())


@pytest.mark.reaches("actors.recovery.reply_log._RECOVERED_S", -1.0)
def test_the_marks_of_expired_replies_outlast_further_restarts():
    def marks_after_further_calls():
        for _ in range(100):  # Recovered replies expire when later ones are trimmed.
            zray.get(actor.pid.remote())
        return zray.get(actor.expired.remote())

    actor = Forgetful.remote()
    caller = SilentCaller.remote()
    os.kill(zray.get(caller.call.remote(actor)), signal.SIGKILL)
    marks = wait_until(marks_after_further_calls)
    os.kill(zray.get(actor.pid.remote()), signal.SIGKILL)
    assert zray.get(actor.expired.remote()) == marks


class Counter:
    def __init__(self, _key):
        self.count, self.ballast = 0, b""

    def add(self, ballast=b""):
        self.count, self.ballast = self.count + 1, ballast
        return self.count

    def add_later(self, times):
        me = zray.get_runtime_context().current_actor
        for index in range(times):
            me.add.options(after=0.001 * index).remote()

    def add_after(self, refs):
        zray.get(refs)
        return self.add()

    def read(self):
        return self.count


class AsyncCounter(Counter):
    async def add_soon(self):
        await asyncio.sleep(0)
        return self.add()


@zray.remote(num_cpus=0)
def opened(path):
    wait_until(lambda: os.path.exists(path))


@pytest.mark.reaches("actors.keyed.activations._ACTIVE_BYTES_MAX", 10_000)
@pytest.mark.reaches("actors.keyed.fibers._IDLE_MAX", 1)
@pytest.mark.reaches("actors.recovery.commits._METHODS_MAX", 1)
@pytest.mark.reaches("actors.keyed.run_queue.READY_MAX", 1)
@pytest.mark.reaches("actors.keyed.shard_executor._STARTING_MAX", 1)
@pytest.mark.reaches("actors.keyed.timers._WINDOW", 2)
@pytest.mark.reaches("actors.keyed.timers._FIRED_PER_RUN", 1)
def test_a_shard_with_tiny_tables_runs_each_call_and_timer_once(tmp_path):
    counters = zray.KeyedActors(AsyncCounter, name="counters", shards=1, interleave=True)
    keys, gate = [counters[key] for key in range(12)], tmp_path / "gate"
    assert [zray.get(key.add.remote(bytes(6000))) for key in keys] == [1] * 12
    assert zray.get([key.add_soon.remote() for key in keys]) == [2] * 12
    ref = opened.remote(str(gate))
    waiting = [key.add_after.remote([ref]) for key in keys]
    zray.get(counters["last"].read.remote())  # The other turns have started.
    gate.touch()
    assert zray.get(waiting) == [3] * 12
    zray.get([key.add_later.remote(5) for key in keys])
    wait_until(lambda: zray.get([key.read.remote() for key in keys]) == [8] * 12)


class Picky(Counter):
    def __setstate__(self, state):
        if state["count"] == 2:
            raise ValueError("no even counts " + "at all " * 20)
        vars(self).update(state)


@pytest.mark.reaches("actors.keyed.shard_store._CHECKED_MAX", 2)
@pytest.mark.reaches("actors.lifecycle.upgrade._FAILURE_LEN_MAX", 100)
def test_a_state_beyond_the_sample_of_an_upgrade_fails_the_calls_to_its_key():
    counters = zray.KeyedActors(Counter, name="counters", shards=1)
    zray.get([counters[key].add.remote() for key in "aabcc"])
    with pytest.raises(errors.UpgradeError, match="…"):
        zray.upgrade(counters, Picky)
    zray.get(counters["a"].add.remote())
    zray.upgrade(counters, Picky)
    assert zray.get(counters["a"].read.remote()) == 3
    with pytest.raises(errors.ZrayError, match="no even counts"):
        zray.get(counters["c"].read.remote())


@pytest.mark.reaches("actors.methods.crashes._SUMMARY_LEN_MAX")
@pytest.mark.reaches("actors.methods.crashes._TRACEBACK_LEN_MAX")
def test_the_texts_of_a_huge_crash_are_truncated():
    @zray.remote(restart_policy=zray.RestartPolicy(max_restarts=1, on=[ValueError]))
    class Loud:
        def fail(self):
            raise ValueError("x" * 100_000)

    with pytest.raises(errors.ZrayError, match="x…") as raised:
        zray.get(Loud.remote().fail.remote())
    assert len(str(raised.value)) < 20_000


@pytest.mark.reaches("actors.methods.stop_hook._NAMES_SHOWN", 1)
def test_a_refused_upgrade_counts_the_calls_that_it_does_not_name():
    @zray.remote
    class Blocked:
        async def first(self):
            await asyncio.Event().wait()

        async def second(self):
            await asyncio.Event().wait()

    actor = Blocked.remote()
    _refs = actor.first.remote(), actor.second.remote()
    with pytest.raises(errors.UpgradeError, match=r"\(first and 1 more\)"):
        zray.upgrade(actor, Blocked, drain_timeout=0.01)
    zray.kill(actor)


@pytest.mark.reaches("actors.recovery.checkpointer._CALLS_MAX", 5)
@pytest.mark.parametrize("recovery", ["state", "replay"])
def test_an_actor_ends_before_the_numbers_of_its_journal_overflow(recovery):
    bank = Bank.options(recovery=recovery, checkpoint_every=1, max_restarts=-1).remote()
    for payer in range(5):
        zray.get(bank.pay.remote(payer))
    with pytest.raises(errors.ActorDiedError, match="numbered 5 calls"):
        zray.get([bank.pay.remote(5), bank.paid.remote()])


@pytest.mark.reaches("brokers.scheduling.scheduler._FINISHED_MAX", 1)
def test_a_driver_tells_its_node_which_results_have_arrived(monkeypatch):
    session = global_state.runtime().session
    message, sent = type(session.outbox).message, []

    def record(outbox, to, each, *args, **kwargs):
        sent.append(each)
        return message(outbox, to, each, *args, **kwargs)

    monkeypatch.setattr(type(session.outbox), "message", record)
    negate = zray.remote(lambda value: -value)

    def has_answered():
        assert zray.get(negate.map(range(100))) == [-each for each in range(100)]
        return any(isinstance(each, messages.Received) for each in sent)

    wait_until(has_answered)
    assert has_answered()


@zray.remote(num_cpus=0)
class Inbox:
    def __init__(self, gate):
        self.gate, self.values = gate, []

    def take(self, _key, value):
        wait_until(self.gate.exists)
        self.values.append(zray.get(value[0]) if isinstance(value, list) else value)

    def read(self):
        return self.values


@pytest.mark.reaches("client.handover._REFS_MAX", 1)
def test_an_exiting_actor_hands_over_calls_with_many_references_in_order(tmp_path):
    @zray.remote(num_cpus=0)
    class Sender:
        def send_and_exit(self, inbox):
            for number in range(6):
                inbox.take.remote("", [zray.put(number)])
            zray.actor.exit_actor()

    inbox, sender = Inbox.remote(tmp_path / "gate"), Sender.remote()
    zray.get(inbox.read.remote())
    sender.send_and_exit.remote(inbox)
    zray.get(zray.watch(sender))
    (tmp_path / "gate").touch()
    wait_until(lambda: zray.get(inbox.read.remote()) == [*range(6)])


@pytest.mark.reaches("topics.publisher._OFFERED_MAX", 2)
def test_a_source_of_a_topic_waits_while_a_subscriber_is_behind(tmp_path):
    inbox, topic = Inbox.remote(tmp_path / "gate"), zray.topic("ticks")
    zray.get(inbox.read.remote())
    topic.subscribe(inbox.take)
    topic.publish("", 0)
    publisher = Publisher.of(global_state.runtime())
    (subscriptions,) = publisher._topics.values()

    def offer(value):
        return publisher.offer(subscriptions, "", value, received_at=0.0)

    assert [offer(1), offer(2)] == [True, False]
    (tmp_path / "gate").touch()
    wait_until(lambda: offer(2))
    assert (zray.get(inbox.read.remote()), topic.dropped) == ([0, 1, 2], 0)


@pytest.mark.reaches("TOPIC_CONFLATED_BYTES_MAX", 2500)
@pytest.mark.reaches("topics.conflation._UNANSWERED_MAX", 1)
def test_conflated_values_wait_for_their_subscriber_up_to_a_size(tmp_path):
    inbox, topic = Inbox.remote(tmp_path / "gate"), zray.topic("ticks")
    topic.subscribe(inbox.take, conflate=True)
    for key in "abcde":
        topic.publish(key, key * 1000)
    (tmp_path / "gate").touch()
    assert topic.flush(60)
    assert ([value[0] for value in zray.get(inbox.read.remote())], topic.dropped) == ([*"abc"], 2)


@pytest.mark.reaches("actor.upgrade._ATTEMPTS_MAX", 1)
def test_an_upgrade_that_kills_its_worker_in_each_attempt_fails():
    class Crashing:
        def __setstate__(self, _state):
            os.kill(os.getpid(), signal.SIGKILL)

    bank = Bank.remote()
    zray.get(bank.pay.remote("a"))
    with pytest.raises(errors.UpgradeError, match="its worker died"):
        zray.upgrade(bank, Crashing)
    assert zray.get(bank.paid.remote()) == ["a"]


def test_an_async_actor_cleans_up_although_it_exits_with_unread_calls(tmp_path):
    @zray.remote
    class Service:
        async def start(self):
            self.task = asyncio.create_task(self.background())

        async def background(self):
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(0.01)
                (tmp_path / "finally").touch()

        async def leave(self):
            (tmp_path / "busy").touch()
            while not (tmp_path / "sent").exists():
                pass
            zray.actor.exit_actor()

        async def nothing(self):
            pass

    service = Service.remote()
    zray.get(service.start.remote())
    service.leave.remote()
    wait_until((tmp_path / "busy").exists)
    for _ in range(50):
        service.nothing.remote()
        probes.flush()
    (tmp_path / "sent").touch()
    wait_until((tmp_path / "finally").exists, 10)
