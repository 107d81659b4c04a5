"""What callers cannot see of a worker's dispatch: started calls, time slices and pool threads."""

import pickle
import queue
import threading
from unittest.mock import Mock

import pytest

from tests.actors.fakes import CALLER, NODE, OTHER, FakeRuntime, workplace_of
from tests.waiting import wait_until
from zray.actors.actor_call import ActorCall, Stamp
from zray.actors.lifecycle.actor_executor import ActorExecutor
from zray.actors.methods import dispatcher, thread_pool
from zray.actors.methods.instance import Instance
from zray.actors.recovery.recovery import Recovery
from zray.actors.recovery.reply_log import ReplyLog
from zray.actors.telemetry import stack_dump
from zray.actors.work_queue import ActorEnd
from zray.errors import ActorUnavailableError
from zray.protocol import outcome
from zray.protocol.rows import ActorStart, QueueWait
from zray.protocol.specs import ActorSpec
from zray.serialization.exceptions import report_or_error_of

ACTOR = b"a" * 16


class Log:
    """An actor that records its calls, together with its worker."""

    def __init__(self, concurrency):
        runtime = FakeRuntime()
        runtime.transport.knows, runtime.node = lambda _peer: True, NODE[:4] + bytes(4)
        runtime.wake_reader = lambda: None
        self.context = workplace_of(runtime)
        self.actors = actors = ActorExecutor(self.context)
        spec = ActorSpec(class_name="Log", max_concurrency=concurrency)
        start = ActorStart(ACTOR, 0, b"class", spec, b"", (CALLER, ""))
        self.instance = Instance(start, actors.dispatcher.callers, actors.plain)
        self.instance.value = self
        actors._choose_runner(self.instance)
        actors.incarnations.register(self.instance)
        self.started, self.threads, self.now, self.gate = [], [], 0.0, threading.Event()

    def last_started(self):
        return self.context.started_calls.numbers[self.instance.slots[CALLER]]

    def note(self):
        self.started.append(self.last_started())
        self.threads.append(threading.current_thread())

    def take_long(self):
        self.now = float("inf")

    def leave(self):
        self.context.request_exit("the test asks")

    def cancel_itself(self):
        self.actors.dispatcher.cancel(CALLER, 1, recursive=False)

    def block(self):
        assert self.gate.wait(30)

    def send(self, *methods, client=CALLER):
        first = self.instance.mailbox.last_numbers.get(client, 0) + 1
        calls = [
            ActorCall(client, 0, ACTOR, number, method, 1, pickle.dumps((), 5))
            for number, method in enumerate(methods, first)
        ]
        self.actors.dispatcher.dispatch(self.actors.dispatcher.deliver(calls))

    def note_and_become_idle(self):
        self.send("note")
        pool = self.actors.threads._pools[self.instance.mailbox.default]
        wait_until(lambda: len(pool.idle) == pool.size)


@pytest.fixture
def serial(monkeypatch):
    log = Log(1)
    monkeypatch.setattr(dispatcher, "_now", lambda: log.now)
    return log


@pytest.fixture
def threaded(monkeypatch):
    monkeypatch.setattr(thread_pool, "_IDLE_S", 0.01)
    before, log = set(threading.enumerate()), Log(2)
    yield log
    log.gate.set()
    log.actors.threads.abandon(log.instance)
    wait_until(lambda: set(threading.enumerate()) <= before, what="the end of idle threads")


def test_each_call_is_recorded_as_started_before_it_runs(serial):
    serial.send("note", "note", "note")
    assert serial.started == [1, 2, 3]


@pytest.mark.parametrize("method", ["take_long", "leave"])
def test_a_time_slice_ends_when_results_are_due_or_the_worker_exits(serial, method):
    serial.send("note", method, "note")
    assert serial.started == [1]
    assert serial.context.queue.items[0] is serial.instance


def test_a_cancellation_spares_another_callers_call_with_the_same_number(serial):
    serial.send("cancel_itself")
    serial.send("note", client=OTHER)
    results = [result[0] for _client, _number, result, _special in serial.context.outbound.unsent]
    assert results == [outcome.ERROR, outcome.PICKLE]


def test_a_call_is_recorded_as_started_only_when_it_gets_a_slot(threaded):
    threaded.send("block", "block", "note")
    assert threaded.last_started() == 2
    threaded.gate.set()
    wait_until(lambda: threaded.started == [3])


def test_calls_rotate_over_the_threads_of_their_group(threaded):
    for _ in range(6):
        threaded.note_and_become_idle()
    assert len(set(threaded.threads)) == 2
    assert threaded.threads[:2] * 3 == threaded.threads


def test_a_group_gets_no_extra_thread_while_its_own_are_becoming_idle(threaded, monkeypatch):
    wait = threaded.actors.threads._wait
    monkeypatch.setattr(threaded.actors.threads, "_wait", lambda *a: threaded.block() or wait(*a))
    for _ in range(2):
        threaded.send("note")
        wait_until(lambda: not threaded.instance.running_calls())
    threaded.send("note")
    threaded.gate.set()
    wait_until(lambda: len(threaded.threads) == 3)
    assert len(set(threaded.threads)) == 2


def test_an_idle_thread_is_reused_if_no_new_thread_can_start(threaded, monkeypatch):
    def refuse(_thread):
        raise RuntimeError("can't start new thread")

    threaded.note_and_become_idle()
    monkeypatch.setattr(threading.Thread, "start", refuse)
    threaded.note_and_become_idle()
    assert threaded.threads[0] is threaded.threads[1]


def test_idle_threads_exit_in_a_shared_worker_and_later_calls_get_new_ones(threaded):
    threaded.context.shared = True
    threaded.note_and_become_idle()
    wait_until(lambda: not threaded.threads[0].is_alive())
    threaded.note_and_become_idle()
    assert threaded.started == [1, 2]


def test_a_call_handed_to_a_thread_that_is_about_to_exit_still_runs(threaded, monkeypatch):
    class Late(queue.SimpleQueue):
        def get(self, block=True, timeout=None):
            if timeout is not None and threaded.started == [1]:
                threaded.send("note")  # Before the thread checks whether it is still idle.
                raise queue.Empty
            return super().get(block, timeout)

    monkeypatch.setattr(thread_pool, "_Handoff", Late)
    threaded.context.shared = True
    threaded.send("note")
    wait_until(lambda: len(threaded.threads) == 2)
    assert threaded.threads[0] is threaded.threads[1]


@pytest.mark.reaches("actors.methods.instance.METHOD_CACHE_MAX", 1)
def test_a_method_is_resolved_again_after_it_has_left_the_cache(serial):
    serial.send("note", "note@", "note", "note@")
    assert serial.started == [1, 2, 3, 4]
    assert len(serial.instance.methods) == 1


@pytest.mark.reaches("actors.methods.instance._PRINTED_NAME_LEN_MAX", 5)
def test_a_long_repr_is_truncated_in_the_prefix_of_output(serial):
    serial.instance.value = ["a long value"]
    serial.instance.set_printed_name()
    assert serial.instance.info.printed_name == "['a …"


@pytest.mark.reaches("actors.recovery.reply_log._RECOVERED_S", -1.0)
def test_a_caller_that_asks_too_late_for_a_recovered_reply_gets_an_error(serial):
    """Regression: the call was dropped as a duplicate, and its caller waited for ever."""
    serial.send("note")
    unsent, commits = serial.context.outbound.unsent, Mock(unconfirmed=[])
    replies = ReplyLog(serial.context, commits, None, is_replayed=False)
    replies.restore([unsent.pop()])
    replies.trim()
    call = ActorCall(CALLER, 0, ACTOR, 1, "note", 1, pickle.dumps((), 5))
    assert not replies.recovered_for(call)
    serial.instance.recovery = Recovery.__new__(Recovery)
    serial.instance.recovery.parts = Mock(replies=replies)
    serial.context.outbound.reply_cache.running.clear()  # The caller is on this node.
    serial.actors.dispatcher._answer_duplicate(serial.instance, call)
    ((_client, number, result, _special),) = unsent
    assert (number, type(report_or_error_of(result[1:]))) == (1, ActorUnavailableError)


def test_the_stamps_of_a_shared_actor_end_with_it(serial):
    callers, serial.context.shared = serial.actors.dispatcher.callers, True
    callers.stamps[ACTOR].admit(CALLER, Stamp(b"key", 1.0), 0.0)
    assert callers.stamps
    serial.actors.kill(ActorEnd(ACTOR, 0, killed=True))
    assert not callers.stamps


@pytest.mark.reaches("DIRECT_BACKLOG_BYTES_MAX", 100)
def test_a_worker_starts_no_work_until_its_callers_have_read_their_results(serial):
    runtime, backlogs = serial.context.runtime, [100, 101]
    runtime.transport.backlog_bytes = 200
    runtime.drain_outbound = lambda *_: setattr(runtime.transport, "backlog_bytes", backlogs.pop())
    serial.context.wait_for_readers()
    assert runtime.transport.backlog_bytes == 100


@pytest.mark.reaches("actors.telemetry.stack_dump._WAITS_MAX", 2)
def test_a_worker_reports_its_longest_waits_and_counts_the_others(serial, monkeypatch):
    waits = [QueueWait("id", "", "C", "", "m", 1, "call", seconds) for seconds in (2, 5, 1, 4, 3)]
    monkeypatch.setattr(stack_dump, "queue_waits", lambda _actors, _now: waits)
    monkeypatch.setattr(serial.context, "runtime", Mock())
    rows = stack_dump.WorkerInspector(serial.context, serial.actors).details({}, None)
    assert [(row.stalled_s, row.unlisted) for row in rows["queue_waits"]] == [(5, 0), (4, 3)]
