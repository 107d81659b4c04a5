"""Tests the task executor when results are flushed or tasks are stolen during a batch."""

import pickle
import sys
import threading
from collections.abc import Callable
from typing import Any, cast

import msgpack
import pytest

from tests.actors.fakes import CALLER, task_class, workplace_of
from tests.actors.test_values import PLACE, NodeThatGrants, ids
from tests.argument_records import stored_call
from zray.actors.tasks.blocked_detection import BlockedNotifier
from zray.actors.tasks.cancellation import TaskInterrupter
from zray.actors.tasks.task_executor import TaskExecutor
from zray.actors.work_queue import TaskRange
from zray.client.core_worker import CoreWorker
from zray.protocol import messages
from zray.serialization import blob
from zray.session.batches import MODE_CALLS, MODE_MAP


def runner_of(runtime: Any) -> TaskExecutor:
    """Return the task executor of a worker without sockets."""
    workplace = workplace_of(runtime)
    workplace.values.pin_thread = workplace.main_thread
    interrupts = TaskInterrupter(cast(CoreWorker, runtime), lambda: None)
    return TaskExecutor(workplace, interrupts, BlockedNotifier(lambda: False, lambda: None))


def elsewhere(call: Callable[[], object]) -> None:
    """Call a function in another thread, as the I/O thread would, and wait for it."""
    thread = threading.Thread(target=call)
    thread.start()
    thread.join()


def run_twenty(runner: TaskExecutor, mode: int, function: Callable[[int], object]) -> None:
    """Run a function on the items 0 to 19."""
    work_class = task_class()
    work_class.runs_once = False
    work_class.function = function
    if mode == MODE_MAP:
        payload = blob.to_bytes(blob.encode(tuple(range(20))))
    else:
        payload = msgpack.packb([pickle.dumps((item,), 5) for item in range(20)])
    runner.run(TaskRange(CALLER, work_class, 1, 20, 0, 20, mode, payload, [], direct=False))


def sent(runtime: NodeThatGrants, runner: TaskExecutor) -> int:
    """Return the number of task results sent since the last call."""
    runner.context.outbound.move_to_outbox()
    kinds = (messages.Results, messages.MapResults)
    return sum(fields[2] for _peer, kind, fields, _payloads in runtime.left() if kind in kinds)


@pytest.mark.parametrize("mode", [MODE_CALLS, MODE_MAP])
def test_earlier_results_are_sent_while_a_long_task_runs(mode: int) -> None:
    runtime = NodeThatGrants()
    runner = runner_of(runtime)
    heard: list[int] = []

    def run(item: int) -> int:
        if item == 15:  # It is claimed together with some earlier items.
            for _ in range(2):
                elsewhere(runner.on_long_task)
                heard.append(sent(runtime, runner))
        return item

    run_twenty(runner, mode, run)
    assert heard == [15, 0]
    assert sent(runtime, runner) == 5


@pytest.mark.parametrize("mode", [MODE_CALLS, MODE_MAP])
def test_tasks_claimed_with_a_long_task_can_be_stolen_while_it_runs(mode: int) -> None:
    runtime = NodeThatGrants()
    runner = runner_of(runtime)
    queue, ran, taken = runner.context.queue, list[int](), list[list[Any]]()

    def run(item: int) -> int:
        ran.append(item)
        if item == 7:
            elsewhere(runner.unclaim_rest)
            taken.extend(queue.steal(10))
        return item

    run_twenty(runner, mode, run)
    assert taken == [(CALLER, 1, 10, 20)]
    assert ran == list(range(10))
    assert sent(runtime, runner) == 10


@pytest.mark.parametrize("mode", [MODE_CALLS, MODE_MAP])
def test_each_task_runs_once_or_is_stolen_under_concurrent_stealing(mode: int) -> None:
    """Another thread unclaims and steals tasks at arbitrary points of the loop."""
    runtime = NodeThatGrants()
    runner = runner_of(runtime)
    queue, ran, taken, over = runner.context.queue, list[int](), list[int](), threading.Event()

    def interfere() -> None:
        while not over.is_set():
            runner.on_long_task()
            runner.unclaim_rest()
            with queue.lock:  # Keeps the main thread from counting between these steps.
                for _client, first, low, high in queue.steal(1):
                    taken.extend(range(first - 1 + low, first - 1 + high))

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    other = threading.Thread(target=interfere)
    other.start()
    try:
        for _ in range(300):
            run_twenty(runner, mode, ran.append)
            with queue.lock:
                assert sorted(ran + taken) == list(range(20))
            assert sent(runtime, runner) == len(ran)
            ran.clear()
            taken.clear()
    finally:
        over.set()
        other.join()
        sys.setswitchinterval(interval)


def test_arguments_of_stolen_tasks_are_released() -> None:
    """Regression: a worker that was never idle kept them in memory forever."""
    runtime = NodeThatGrants()
    runner = runner_of(runtime)
    runner.values.next_calls = lambda: runner.next_calls(64)
    ran: list[bytes] = []

    def take(identity: bytes) -> None:
        ran.append(identity)
        runner.context.queue.steal(None)

    work_class = task_class()
    work_class.runs_once = False
    work_class.function = take
    identities = ids(8)
    payload = msgpack.packb([stored_call(each, PLACE) for each in identities])
    runner.run(TaskRange(CALLER, work_class, 1, 8, 0, 8, 0, payload, [], direct=False))
    assert ran == identities[:1]
    assert runtime.asked == [identities]
    assert not runtime.held()
