"""Injects an asynchronous exception or a re-entrant finalizer at each line of the public calls.

After each injection, all earlier work must complete and new work must run.
"""

import signal
import threading
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

import zray
from tests.tiers import sweep
from tests.waiting import wait_until
from tests.whitebox.cluster.interrupting import calling_everywhere, interrupted_at, places_of
from zray.client import global_state
from zray.util import kv

pytestmark = [
    pytest.mark.usefixtures("node"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
    pytest.mark.slow,
]

LARGE = np.arange(100_000)
TIMEOUT_S = 30


@zray.remote
def same(value):
    return value


@zray.remote
def size(value):
    return len(value)


@zray.remote(num_cpus=0)
class Echo:
    def same(self, value):
        return value

    def each(self, count):
        yield from range(count)


@pytest.fixture(scope="module")
def echo(node) -> Any:
    actor = Echo.remote()
    assert zray.get(actor.same.remote(1)) == 1
    return actor


def drop_large() -> None:
    refs = [same.remote(zray.put(LARGE)) for _ in range(2)]
    zray.get(refs)
    del refs
    same.remote(0)


def share_middle(echo: Any) -> list[Any]:
    weights = zray.put(bytes(60_000))
    return [call.remote(weights) for call in (same, echo.same) for _ in range(8)]


def a_round(echo: Any, *, waits_for_weights: bool) -> Any:
    """Run a round of tasks that appear short, so that they are split among leased workers."""
    tasks = global_state.runtime().session.tasks
    wait_until(lambda: zray.get(same.remote(0)) == 0 and tasks.leases.held)
    for task_class in tasks.living_classes():
        task_class.estimate_us, task_class.may_pipeline = 2000, True
    weights = echo.same.remote(1) if waits_for_weights else 1
    return zray.get([same.remote(weights) for _ in range(6)])


def a_window() -> Any:
    """Pipeline several tasks to leased workers."""
    runtime = global_state.runtime()
    wait_until(lambda: zray.get(same.remote(0)) == 0 and runtime.session.tasks.leases.held)
    refs = []
    for number in range(5):
        for task_class in runtime.session.tasks.living_classes():
            task_class.estimate_us, task_class.may_pipeline = 1000, True
        refs.append(same.remote(number))
        zray.wait(refs[-1:], timeout=0)  # Flushes this task by itself.
    return zray.get(refs)


CALLS: dict[str, Callable[[Any], Any]] = {
    "submit": lambda _echo: [same.remote(number) for number in range(3)],
    "get": lambda _echo: zray.get(same.remote(1)),
    "get-many": lambda _echo: zray.get([same.remote(number) for number in range(150)]),
    "wait": lambda _echo: zray.wait([same.remote(1), same.remote(2)], num_returns=2)[0],
    "call": lambda echo: [echo.same.remote(number) for number in range(3)],
    "call-many": lambda echo: zray.get([echo.same.remote(number) for number in range(150)]),
    "call-and-get": lambda echo: zray.get(echo.same.remote(1)),
    "put": lambda _echo: [same.remote(zray.put(1))],
    "put-large": lambda echo: [echo.same.remote(zray.put(LARGE))],
    "drop": lambda _echo: drop_large(),
    "pass-on": lambda echo: [same.remote(same.remote(1)), echo.same.remote(same.remote(2))],
    "share": share_middle,
    "pass-many": lambda _echo: [size.remote(zray.put(bytes(60_000))) for _ in range(24)],
    "slab": lambda _echo: [size.remote(bytes(200_000)) for _ in range(24)],
    "map-of-lists": lambda _echo: [*same.map([[1], same.remote(2), [3]])],
    "nested": lambda _echo: zray.get(same.remote([same.remote(1)])),
    "round": lambda echo: a_round(echo, waits_for_weights=False),
    "round-behind": lambda echo: a_round(echo, waits_for_weights=True),
    "window": lambda _echo: a_window(),
    "map": lambda _echo: [*same.map(range(20))][:2],
    "generator": lambda echo: list(echo.each.remote(3)),
    "actor": lambda _echo: [Echo.remote().same.remote(1)],
}


def works(echo: Any, before: list[Any], made: Any) -> None:
    """Check that the earlier work completes, and that new work runs."""
    assert zray.get(before, timeout=TIMEOUT_S) == [0, 1, 2, 0, 1, 2]
    if isinstance(made, list):
        zray.get([each for each in made if isinstance(each, zray.ObjectRef)], timeout=TIMEOUT_S)
    assert zray.get([same.remote(1), echo.same.remote(2)], timeout=TIMEOUT_S) == [1, 2]
    assert zray.get(same.remote(3), timeout=TIMEOUT_S) == 3
    runtime = global_state.runtime()
    with runtime.lock:
        runtime.session.check()


def submitted(echo: Any) -> list[Any]:
    return [each.remote(number) for each in (same, echo.same) for number in range(3)]


MANY_LINES = ("pass-many", "get-many", "call-many", "slab")
"""These take as long as all others together."""


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "name", sweep(sorted(CALLS, key=MANY_LINES.__contains__), in_ci=len(CALLS) - len(MANY_LINES))
)
def test_an_interrupt_at_any_line_of_a_call_loses_nothing(echo, name):
    def call() -> Any:
        return CALLS[name](echo)

    for number, (place, times) in enumerate(places_of(call).items()):
        before = submitted(echo)
        # Vary the visit, because a line that runs often sees a different state each time.
        made = interrupted_at(place, 1 + number % min(times, 3), call)
        try:
            works(echo, before, made)
        except BaseException as error:
            error.add_note(f"after an interrupt at {place}")
            raise


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", ["submit", "call-and-get", "put-large"])
def test_an_interrupt_at_any_profiler_event_loses_nothing(echo, name):
    """One such event lies between a C function's return and the use of its result."""

    def call() -> Any:
        return CALLS[name](echo)

    for place in places_of(call, by_profiler=True):
        before = submitted(echo)
        made = interrupted_at(place, 1, call, by_profiler=True)
        try:
            works(echo, before, made)
        except BaseException as error:
            error.add_note(f"after an interrupt at {place}")
            raise


@pytest.mark.parametrize("name", CALLS)
def test_a_finalizer_can_call_zray_at_any_line(echo, name):
    refs: list[Any] = []

    def finalizer() -> None:
        number = len(refs)
        refs.append((echo.same if number % 2 else same).remote(number))

    before = submitted(echo)
    made = calling_everywhere(lambda: CALLS[name](echo), finalizer)
    works(echo, before, made)
    assert len(refs) > 30
    assert zray.get(refs, timeout=TIMEOUT_S) == list(range(len(refs)))


@pytest.mark.parametrize("name", ["put", "task", "actor"])
def test_a_finalizer_can_allocate_store_memory_while_its_thread_is_in_an_rpc(echo, name):
    send = {"put": zray.put, "task": same.remote, "actor": echo.same.remote}[name]
    sent: list[Any] = []

    def fresh(number: int) -> bytes:
        return bytes([number % 251]) * (300_000 + 4096 * number)  # No cached extent has this size.

    def finalizer() -> None:
        if (
            zray.client.global_state.runtime().connection.rpc_stream.unsent
            or zray.client.global_state.runtime().connection.rpc_lock.is_owned
        ):
            sent.append(send(fresh(len(sent))))

    def call() -> Any:
        kv.put("key", b"value")
        return kv.get("key")

    assert call() == calling_everywhere(call, finalizer) == b"value"
    assert len(sent) > 30
    for number, ref in enumerate(sent):
        assert zray.get(ref, timeout=TIMEOUT_S) == fresh(number)


NEEDED: dict[str, Callable[[], object]] = {
    "map": lambda: zray.get(same.map(range(3)), timeout=TIMEOUT_S) == [0, 1, 2],
    "actor": lambda: zray.get(Echo.remote().same.remote(1), timeout=TIMEOUT_S) == 1,
    "get_actor": lambda: zray.get(zray.get_actor("known").same.remote(1), timeout=TIMEOUT_S) == 1,
    "kv": lambda: [kv.put("key", b"value"), kv.get("key")][1] == b"value",
}


@pytest.mark.parametrize("name", NEEDED)
def test_a_blocking_call_in_a_finalizer_succeeds_or_raises_reentrant_wait_error(echo, name):
    known = Echo.options(name="known", get_if_exists=True).remote()
    assert zray.get(known.same.remote(1)) == 1
    found: list[object] = []

    def finalizer() -> None:
        try:
            found.append(NEEDED[name]())
        except zray.exceptions.ReentrantWaitError:
            found.append(None)

    def call() -> Any:
        return zray.get([*submitted(echo), *same.map(range(2))])

    before = submitted(echo)
    assert calling_everywhere(call, finalizer) == [0, 1, 2, 0, 1, 2, 0, 1]
    works(echo, before, None)
    assert set(found) == {True, None}


# -- signals ---------------------------------------------------------------------------------------


class TooLate(Exception):
    """The exception that the alarm handler raises."""


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_function_works_after_its_first_call_was_interrupted_at_any_line(echo):
    def fresh(number: int) -> Any:
        def add(value):
            return value + number

        return zray.remote(add)

    for number, place in enumerate(places_of(lambda: fresh(-1).remote(1))):
        function = fresh(number)
        interrupted_at(place, 1, lambda function=function: function.remote(1))
        try:
            assert zray.get(function.remote(1), timeout=TIMEOUT_S) == number + 1
        except BaseException as error:
            error.add_note(f"after an interrupt at {place}")
            raise


def test_an_exception_from_an_alarm_handler_interrupts_get_without_losing_the_value(echo):
    is_over = False

    def limit(_number, _frame):
        nonlocal is_over
        is_over = True
        raise TooLate

    before = signal.signal(signal.SIGALRM, limit)
    ref = echo.same.remote(LARGE)
    try:
        for microseconds in range(50, 3000, 50):
            is_over = False
            try:
                signal.setitimer(signal.ITIMER_REAL, microseconds / 1e6)
                while not is_over:  # Python discards an exception raised in a finalizer.
                    zray.get([echo.same.remote(1), same.remote(2)])
            except TooLate:
                pass
    finally:
        signal.signal(signal.SIGALRM, before)
    assert (zray.get(ref, timeout=TIMEOUT_S) == LARGE).all()
    works(echo, submitted(echo), None)


def test_a_signal_handler_can_call_get_while_the_program_is_blocked_in_get(echo):
    """An example is a handler that saves an actor's state before the program exits."""
    found: list[int] = []

    @zray.remote(num_cpus=0)
    class Gate:
        def __init__(self):
            self.open = threading.Event()

        def wait(self):
            return self.open.wait(TIMEOUT_S)

        def pass_on(self):
            self.open.set()

    gate = Gate.options(max_concurrency=2).remote()

    def handler(_number, _frame):
        found.append(zray.get(echo.same.remote(7), timeout=TIMEOUT_S))
        gate.pass_on.remote()

    def send() -> None:
        # Signal only once get() blocks. Earlier, the handler would get ReentrantWaitError.
        wait_until(global_state.runtime().connection.read_lock.locked)
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)

    before = signal.signal(signal.SIGUSR1, handler)
    sender = threading.Thread(target=send)
    try:
        ref = gate.wait.remote()
        sender.start()
        assert zray.get(ref, timeout=TIMEOUT_S)
    finally:
        signal.signal(signal.SIGUSR1, before)
        sender.join()
    assert found == [7]
