"""Tests zray.embed() in this process, driven by select() and without any zray thread."""

import asyncio
import contextlib
import logging
import os
import select
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import psutil
import pytest

import zray
from tests.cluster.programs import count_to, double, wait_for
from tests.leaks import Snapshot
from zray import ObjectRef, errors

pytestmark = pytest.mark.usefixtures("own_nodes")

TURN_S = 0.1
WAIT_S = 15.0


@zray.remote
def ask(name, method, *args):
    return zray.get(getattr(zray.get_actor(name), method).remote(*args))


@zray.remote
def fail_at_three(n):
    if n == 3:
        raise ValueError("3 is too many")


class Prices:
    def __init__(self):
        self.table = {"tea": 3.5}

    def quote(self, name):
        return self.table[name]

    def asks_itself(self):
        return zray.get(ask.remote("prices", "quote", "tea"))

    def waits_a_moment(self):
        return zray.get(double.remote(4), timeout=WAIT_S)

    def numbers(self, count):
        yield from range(count)

    def interrupt(self):
        os.kill(os.getpid(), signal.SIGINT)
        time.sleep(WAIT_S)


class AsyncPrices:
    async def quote(self, name):
        await asyncio.sleep(0)
        return name, await double.remote(2)

    async def numbers(self, count):
        for n in range(count):
            yield n

    async def blocks(self):
        return zray.get(double.remote(4))


@pytest.fixture
def embedded(no_leaks: Snapshot) -> Iterator[Any]:
    with zray.embed("local", num_cpus=2, namespace="default") as made:
        yield made


def drive(embedded: Any, is_over: Callable[[], Any]) -> None:
    """Run the event loop until the condition is true."""
    end = time.monotonic() + WAIT_S
    while not is_over():
        assert time.monotonic() < end, "the event loop timed out"
        if select.select([embedded], [], [], TURN_S)[0]:
            embedded.process()


def outcome_of(embedded: Any, ref: Any) -> Any:
    """Run the loop until the ref is ready, and return its value or error."""
    drive(embedded, ref.done)
    error = ref.exception()
    return ref.result() if error is None else error


def test_a_callback_exception_is_logged_and_other_callbacks_still_run(embedded, caplog):
    got: list[Any] = []

    def breaks(_ref):
        raise RuntimeError("a mistake of the program")

    ref = double.remote(3)
    ref.add_done_callback(breaks)
    ref.add_done_callback(lambda ref: got.append(zray.get(ref)))
    drive(embedded, lambda: got)
    assert got == [6]
    assert [record.levelno for record in caplog.records] == [logging.ERROR]
    assert "a mistake of the program" in caplog.text


def test_an_unbounded_wait_in_a_callback_raises_immediately(embedded, tmp_path):
    raised: list[errors.LoopWaitError] = []

    def unwaited(ref):
        return ref.future().result()

    def waits(_ref):
        for wait in (zray.get, lambda ref: zray.wait([ref]), unwaited, ObjectRef.exception):
            with pytest.raises(errors.LoopWaitError, match=r"waits.*`await ref`") as caught:
                wait(late)
            raised.append(caught.value)

    late = wait_for.remote(str(tmp_path / "file"))
    double.remote(1).add_done_callback(waits)
    drive(embedded, lambda: len(raised) == 4)
    (tmp_path / "file").touch()
    assert outcome_of(embedded, late) == str(tmp_path / "file")


def test_a_method_that_waits_for_its_own_actor_raises_immediately(embedded):
    embedded.serve("prices", Prices())
    error = outcome_of(embedded, ask.remote("prices", "asks_itself"))
    assert isinstance(error, errors.LoopWaitError)
    assert "Prices.asks_itself waits" in str(error)
    assert outcome_of(embedded, ask.remote("prices", "waits_a_moment")) == 8


@pytest.mark.quick
def test_async_methods_run_on_the_existing_loop(no_leaks):
    async def main() -> None:
        async with zray.embed("local", num_cpus=2, namespace="default") as embedded:
            embedded.serve("prices", AsyncPrices())
            assert await ask.remote("prices", "quote", "tea") == ("tea", 4)
            assert await asyncio.gather(*(double.remote(n) for n in range(9))) == list(
                range(0, 18, 2)
            )
            assert [await ref async for ref in count_to.remote(3)] == [0, 1, 2]
            prices = zray.get_actor("prices")
            assert [await ref async for ref in prices.numbers.remote(3)] == [0, 1, 2]
            assert await double.map(range(5000)) == list(range(0, 10000, 2))
            with pytest.raises(errors.LoopWaitError, match=r"AsyncPrices\.blocks waits"):
                await ask.remote("prices", "blocks")
            with pytest.raises(ValueError, match="3 is too many"):
                await fail_at_three.map(range(5000))
            assert threading.active_count() == threads

    threads = threading.active_count()
    asyncio.run(main())


def test_serving_async_methods_without_asyncio_fails_with_advice(embedded):
    with pytest.raises(errors.OptionError, match=r"serve\(\) in a coroutine"):
        embedded.serve("prices", AsyncPrices())


def test_a_future_needs_neither_a_thread_nor_a_loop_iteration(embedded):
    threads = threading.active_count()
    assert double.remote(2).future().result(WAIT_S) == 4
    done: list[Any] = []
    future = double.remote(3).future()
    future.add_done_callback(lambda future: done.append(future.result()))
    drive(embedded, lambda: done)
    assert done == [6]
    with pytest.raises(TimeoutError):
        wait_for.remote("/nowhere/to/be/found").future().result(0.01)
    assert threading.active_count() == threads


def test_other_threads_can_call_zray_while_the_loop_runs(embedded):
    got: list[int] = []

    def work():
        for n in range(20):
            got.append(zray.get(double.remote(n)))
        got.append(double.remote(1).future().result())

    threads = [threading.Thread(target=work) for _ in range(4)]
    for thread in threads:
        thread.start()
    embedded.serve("prices", Prices())
    while any(thread.is_alive() for thread in threads):
        assert outcome_of(embedded, ask.remote("prices", "quote", "tea")) == 3.5
    assert len(got) == 4 * 21


def test_an_unread_generator_does_not_block_other_served_objects(embedded):
    embedded.serve("prices", Prices())
    embedded.serve("others", Prices())
    numbers = zray.get_actor("prices").numbers.remote(5000)
    drive(embedded, numbers.next_ready)
    assert outcome_of(embedded, ask.remote("others", "quote", "tea")) == 3.5
    values = []
    for _ in range(5000):
        drive(embedded, numbers.next_ready)
        values.append(next(numbers).result())
    assert values == list(range(5000))
    assert outcome_of(embedded, ask.remote("prices", "quote", "tea")) == 3.5


def test_a_generator_that_waits_for_its_caller_can_be_cancelled(embedded):
    embedded.serve("prices", Prices())
    numbers = zray.get_actor("prices").numbers.remote(5000)
    drive(embedded, numbers.next_ready)
    behind = ask.remote("prices", "quote", "tea")
    zray.cancel(numbers.completed())
    assert outcome_of(embedded, behind) == 3.5
    assert isinstance(outcome_of(embedded, numbers.completed()), errors.TaskCancelledError)


def test_ctrl_c_in_a_method_propagates_to_the_loop(embedded):
    embedded.serve("prices", Prices())
    ref = ask.remote("prices", "interrupt")
    with pytest.raises(KeyboardInterrupt):
        drive(embedded, ref.done)
    assert outcome_of(embedded, ask.remote("prices", "quote", "tea")) == 3.5


def test_kill_stops_serving_an_object_without_stopping_the_program(embedded):
    prices = embedded.serve("prices", Prices())
    assert outcome_of(embedded, ask.remote("prices", "quote", "tea")) == 3.5
    killed = threading.Thread(target=zray.kill, args=(prices,))  # kill() waits for process().
    killed.start()
    drive(embedded, lambda: not killed.is_alive())
    assert isinstance(outcome_of(embedded, prices.quote.remote("tea")), errors.ActorDiedError)
    embedded.serve("prices", Prices())
    assert outcome_of(embedded, ask.remote("prices", "quote", "tea")) == 3.5


def test_node_death_is_raised_once_and_reported_to_all_waiters(embedded):
    told: list[Any] = []
    late = wait_for.remote("/nowhere/to/be/found")
    late.add_done_callback(lambda ref: told.append(ref.exception()))
    future = late.future()
    drive(embedded, lambda: True)
    (node,) = (each for each in psutil.Process().children() if "zray" in " ".join(each.cmdline()))
    node.kill()
    with pytest.raises(errors.NodeDiedError):
        drive(embedded, lambda: False)
    drive(embedded, lambda: told)
    assert isinstance(told[0], errors.NodeDiedError)
    assert isinstance(future.exception(), errors.NodeDiedError)
    drive(embedded, lambda: not select.select([embedded], [], [], 0)[0])
    embedded.close()


def test_a_method_can_close_the_session_and_still_reply(place):
    program = """
        import select, zray

        class Service:
            def close(self):
                embedded.close()
                return "closed"

        embedded = zray.embed(namespace="default")
        embedded.serve("service", Service())
        print("serves", flush=True)
        while embedded.fileno() >= 0:
            select.select([embedded], [], [])
            embedded.process()
        print("over", flush=True)
    """
    place.start()
    service = place.launch(program)
    assert service.stdout.readline() == "serves\n"
    answer = """
        import zray
        zray.init(namespace="default")
        service = zray.get_actor("service")
        print(zray.get(service.close.remote()))
        try:
            zray.get(service.close.remote())
        except zray.exceptions.ActorDiedError as error:
            print(error.reason)
    """
    closed, reason = place.drive(answer).splitlines()
    assert closed == "closed"
    assert reason == "the program that served it has closed its session"
    assert service.communicate(timeout=WAIT_S) == ("over\n", "")


def test_an_exception_at_any_line_of_process_does_not_break_later_iterations(embedded):
    """A signal handler can raise at any point."""
    embedded.serve("prices", Prices())
    lines = iter(range(0))
    raised = 0

    def interrupts(frame, event, _argument):
        nonlocal raised
        if not frame.f_code.co_filename.endswith("embedded.py"):
            return None
        if event == "line" and next(lines, None) == 0:
            raised += 1
            raise TimeoutError("a time limit of the program")
        return interrupts

    for at in range(60):
        lines = iter(range(at, -1, -1))
        ref = ask.remote("prices", "quote", "tea")
        select.select([embedded], [], [], WAIT_S)
        sys.settrace(interrupts)
        try:
            with contextlib.suppress(TimeoutError):
                embedded.process()
        finally:
            sys.settrace(None)
        assert outcome_of(embedded, ref) == 3.5
    assert raised > 30


def test_shutdown_is_equivalent_to_close(no_leaks):
    embedded = zray.embed("local", num_cpus=1)
    embedded.serve("prices", Prices())
    zray.shutdown()
    assert embedded.fileno() == -1
    embedded.process()
    embedded.close()


def test_a_forked_child_cannot_use_the_parents_session(embedded):
    child = os.fork()
    if child == 0:
        try:
            embedded.process()
        except errors.ForkedProcessError:
            os._exit(7)
        os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
    assert outcome_of(embedded, double.remote(1)) == 2


@pytest.mark.parametrize("options", [{}, {"ignore_reinit_error": True}])
def test_a_process_has_only_one_session(embedded, options):
    """Otherwise a second loop would drive the same session."""
    with pytest.raises(errors.OptionError, match=r"session already.*use the result of the first"):
        zray.embed("local", **options)


def test_embed_after_init_says_that_it_replaces_that_call(place):
    program = "import zray; zray.init(ignore_reinit_error=True); zray.embed()"
    said = place.launch(program, embedded=True).communicate(timeout=90)[1].splitlines()[-1]
    assert "zray.embed() takes the place of zray.init(), and accepts its arguments" in said
    assert "ignore_reinit_error" not in said
