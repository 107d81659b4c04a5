"""Tests threaded actors: concurrency limits, call order, cancellation and kills."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from tests.actors.fakes import CALLER, OTHER
from tests.waiting import wait_until
from zray.actors import current_task
from zray.actors.methods import thread_pool
from zray.actors.methods.instance import Instance
from zray.actors.methods.thread_pool import ThreadPools
from zray.actors.work_queue import ActorCall, ActorStart
from zray.client.task_context import Execution

DETAILS = {
    **{
        "concurrency": 2,
        "groups": {"narrow": 1, "wide": 2},
        "resources": {},
        "gpus": [],
        "name": None,
    },
    **{"class": "Actor", "isolation": "process", "methods": {}, "pending": -1},
}


class Methods:
    """The actor class. The fake executor runs its methods."""

    def work(self) -> None: ...


class Runner:
    """A fake executor that blocks each call until the test releases it."""

    def __init__(self) -> None:
        self.noted: list[int] = []
        self.began: list[int] = []
        self.gates: dict[int, threading.Event] = {}
        self.executed_in: dict[int, int] = {}
        self.seen: dict[int, Execution | None] = {}
        self.errors: list[BaseException] = []
        self.ended = 0
        self.cancelled: dict[int, bool] = {}
        self.flushed = self.lingered = 0
        self.after: list[Execution | None] = []
        outbound = SimpleNamespace(unsent=False)
        self.context = SimpleNamespace(
            outbound=outbound,
            runtime=SimpleNamespace(sender=SimpleNamespace(flush=self._flush)),
            flush_if_due=self._linger,
            shared=False,
        )

    def _flush(self) -> None:
        self.flushed += 1
        self.after.append(current_task.current())

    def _linger(self, *, more: bool) -> None:
        assert more, "the group has queued calls, so no other thread would flush the reply"
        self.lingered += 1
        self.after.append(current_task.current())

    def record_start(self, _instance: Instance, call: ActorCall) -> None:
        self.noted.append(call.number)

    def must_skip(self, call: ActorCall) -> bool:
        return self.cancelled.pop(call.number, False)

    def execute(self, _instance: Instance, call: ActorCall, execution: Execution) -> None:
        number = call.number
        assert number in self.noted, "the caller would resend the call after this worker's death"
        self.executed_in[number] = threading.get_ident()
        self.seen[number] = current_task.current()
        assert (execution.submitter, execution.number) == (call.client, number)
        self.began.append(number)
        assert self.gates.setdefault(number, threading.Event()).wait(20)

    def handle_error(
        self, _instance: Instance, _call: ActorCall, _running: Any, _label: str, error: Any
    ) -> None:
        self.errors.append(error)

    def call_ended(self, _instance: Instance) -> None:
        self.ended += 1

    def let_go(self, *numbers: int) -> None:
        for number in numbers:
            self.gates.setdefault(number, threading.Event()).set()

    def await_begun(self, *numbers: int) -> None:
        wait_until(lambda: sorted(self.began) == sorted(numbers), what=f"{numbers} to run")

    def await_ended(self, count: int) -> None:
        wait_until(lambda: self.ended == count, what=f"the end of {count} calls")


@pytest.fixture
def runner() -> Iterator[Any]:
    made = Runner()
    yield made
    made.let_go(*range(20))


@pytest.fixture
def instance() -> Instance:
    made = Instance(ActorStart([b"actor", 0, b"class", DETAILS, b"", (CALLER, "")]))
    made.value = Methods()
    return made


@pytest.fixture
def pool(runner, instance, monkeypatch) -> Iterator[Any]:
    monkeypatch.setattr(thread_pool, "_IDLE_S", 0.2)
    before = set(threading.enumerate())
    made = ThreadPools(runner, runner.call_ended)
    yield made
    runner.let_go(*range(20))
    made.abandon(instance)
    wait_until(lambda: set(threading.enumerate()) <= before, what="the end of idle threads")


@pytest.fixture
def submit(pool, instance) -> Callable[..., ActorCall]:
    def submit(number: int, method: str = "work", client: bytes = CALLER) -> ActorCall:
        call = ActorCall(client, [b"actor", number, method, 1, b""], 0)
        pool.submit(instance, call)
        return call

    return submit


def test_calls_run_up_to_the_concurrency_limit_and_the_rest_wait_in_order(runner, pool, submit):
    for number in range(1, 6):
        submit(number)
    runner.await_begun(1, 2)
    assert pool.busy == 2
    for number in range(1, 5):
        assert sorted(runner.began) == list(range(1, min(number + 1, 5) + 1))
        runner.let_go(number)
        runner.await_begun(*range(1, min(number + 2, 5) + 1))
    runner.let_go(5)
    runner.await_ended(5)
    assert pool.busy == 0


def test_a_full_group_does_not_block_another(runner, submit):
    submit(1, "work@narrow")
    submit(2, "work@narrow")
    submit(3)
    submit(4)
    runner.await_begun(1, 3, 4)
    runner.let_go(1)
    runner.await_begun(1, 2, 3, 4)


def test_a_call_is_recorded_as_started_only_when_it_gets_a_slot(runner, submit):
    for number in (1, 2, 3):
        submit(number, "work@narrow")
    runner.await_begun(1)
    assert runner.noted == [1], "queued calls can still be resent"
    runner.let_go(1)
    runner.await_begun(1, 2)
    assert runner.noted == [1, 2]


def test_a_group_frees_its_slot_when_a_call_ends(runner, submit):
    for round_ in range(3):
        submit(round_, "work@narrow")
        runner.let_go(round_)
        runner.await_ended(round_ + 1)
    assert runner.began == [0, 1, 2]


def test_calls_rotate_over_the_threads_of_their_group(runner, submit):
    for number in range(1, 7):
        submit(number, "work@wide")
        runner.let_go(number)
        runner.await_ended(number)
    threads_of = [runner.executed_in[number] for number in range(1, 7)]
    assert len(set(threads_of)) == 2
    assert threads_of[:2] * 3 == threads_of


def test_an_idle_thread_is_reused_if_no_new_thread_can_start(
    runner, pool, instance, submit, monkeypatch
):
    submit(1, "work@wide")
    runner.let_go(1)
    wait_until(lambda: pool._pools[instance.groups["wide"]].idle, what="an idle thread")

    def refuse(_thread):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    submit(2, "work@wide")
    runner.await_begun(1, 2)
    assert runner.executed_in[1] == runner.executed_in[2]


def test_a_group_with_concurrency_one_keeps_a_dedicated_thread(runner, pool, submit):
    for number in (1, 2):
        submit(number, "work@narrow")
        runner.let_go(number)
        runner.await_ended(number)
    assert runner.executed_in[1] == runner.executed_in[2]
    submit(3)
    runner.await_begun(1, 2, 3)
    assert runner.executed_in[3] != runner.executed_in[1]


def test_idle_threads_exit_in_a_shared_worker_and_later_calls_get_new_ones(runner, submit):
    runner.context.shared = True
    submit(1)
    runner.let_go(1)
    runner.await_ended(1)
    wait_until(lambda: not any(each.name == "zray-method" for each in threading.enumerate()))
    submit(2)
    runner.await_begun(1, 2)


def test_a_call_handed_to_a_thread_that_is_about_to_exit_still_runs(
    runner, pool, submit, monkeypatch
):
    """The thread's idle timeout expires just as the pool picks it."""

    class Late(thread_pool.queue.SimpleQueue):
        def get(self, block=True, timeout=None):
            if timeout is not None and not runner.gates.get(2):
                submit(2)  # Before the thread checks whether it is still idle.
                raise thread_pool.queue.Empty
            return super().get(block, timeout)

    monkeypatch.setattr(thread_pool.queue, "SimpleQueue", Late)
    runner.context.shared = True
    runner.let_go(1)
    submit(1)
    wait_until(lambda: 2 in runner.began)
    assert runner.executed_in[1] == runner.executed_in[2]
    runner.let_go(2)
    runner.await_ended(2)


def test_each_thread_sees_its_own_call_as_the_current_task(runner, submit):
    submit(1)
    submit(2, client=OTHER)
    runner.await_begun(1, 2)
    found = {number: (run.submitter, run.number) for number, run in runner.seen.items()}
    assert found == {1: (CALLER, 1), 2: (OTHER, 2)}
    assert current_task.current() is None
    runner.let_go(1, 2)
    runner.await_ended(2)
    assert runner.after == [None, None], "an idle thread keeps no reference to its last call"


def test_a_missing_method_fails_its_call_and_uses_no_slot(runner, pool, submit):
    for number in range(3):
        submit(number, "no_such_method")
    assert [type(error) for error in runner.errors] == [AttributeError] * 3
    assert runner.ended == 3
    submit(4)
    submit(5)
    runner.await_begun(4, 5)


def test_results_are_flushed_immediately_if_the_group_has_no_waiting_calls(runner, submit):
    runner.context.outbound.unsent = True
    for number in (1, 2):
        submit(number, "work@narrow")
    runner.await_begun(1)
    runner.let_go(1)
    runner.await_begun(1, 2)
    assert (runner.flushed, runner.lingered) == (0, 1)
    runner.let_go(2)
    runner.await_ended(2)
    assert (runner.flushed, runner.lingered) == (1, 1)


# -- cancel, kill ----------------------------------------------------------------------------------


def test_a_cancel_marks_the_running_call(runner, pool, submit):
    submit(1)
    submit(1, client=OTHER)
    runner.await_begun(1, 1)
    execution = pool.cancel(OTHER, 1)
    assert execution.is_cancelled
    assert execution.submitter == OTHER
    assert pool.cancel(CALLER, 2) is None
    runner.let_go(1)
    runner.await_ended(2)
    assert pool.cancel(OTHER, 1) is None, "the call has finished"


def test_a_call_is_found_as_long_as_it_waits(runner, pool, submit):
    submit(1, "work@narrow")
    waiting = submit(2, "work@narrow")
    assert pool.find_waiting(CALLER, 2) is waiting
    assert pool.find_waiting(OTHER, 2) is None
    assert pool.find_waiting(CALLER, 1) is None, "the call is running"
    runner.let_go(1)
    runner.await_begun(1, 2)
    assert pool.find_waiting(CALLER, 2) is None


def test_a_cancelled_call_does_not_start_and_frees_its_slot(runner, submit):
    submit(1, "work@narrow")
    submit(2, "work@narrow")
    submit(3, "work@narrow")
    runner.cancelled[2] = True
    runner.let_go(1)
    runner.await_begun(1, 3)
    assert runner.ended == 2


def test_calls_of_a_finished_actor_do_not_start(runner, instance, submit):
    submit(1, "work@narrow")
    submit(2, "work@narrow")
    runner.await_begun(1)
    instance.ended = True
    runner.let_go(1)
    runner.await_ended(2)
    assert runner.began == [1]


def test_a_killed_actor_leaves_no_call_waiting(runner, pool, instance, submit):
    for number in (1, 2, 3):
        submit(number, "work@narrow")
    runner.await_begun(1)
    pool.abandon(instance)
    assert pool.find_waiting(CALLER, 2) is None
    runner.let_go(1)
    runner.await_ended(1)
    submit(4, "work@narrow")
    runner.await_begun(1, 4)
