"""zray.embed(): what a program may do in its loop, and what it is told where it may not.

What    a session of this process, driven by select(); tasks of its node call what lives here.
Never   has a thread of zray's.
"""

from __future__ import annotations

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
    """Be the program's loop until is_over()."""
    end = time.monotonic() + WAIT_S
    while not is_over():
        assert time.monotonic() < end, "the loop has waited in vain"
        if select.select([embedded], [], [], TURN_S)[0]:
            embedded.process()


def outcome_of(embedded: Any, ref: Any) -> Any:
    """Return what a ref has brought; an error as a value."""
    drive(embedded, ref.done)
    error = ref.exception()
    return ref.result() if error is None else error


def test_what_callbacks_raise_is_logged_and_the_others_are_called(embedded, caplog):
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


def test_a_callback_that_waits_for_ever_is_told_at_once(embedded, tmp_path):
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


def test_a_method_that_waits_for_a_call_of_its_own_actor_is_told_at_once(embedded):
    embedded.serve("prices", Prices())
    began = time.monotonic()
    error = outcome_of(embedded, ask.remote("prices", "asks_itself"))
    assert isinstance(error, errors.LoopWaitError)
    assert "Prices.asks_itself waits" in str(error)
    assert time.monotonic() - began < WAIT_S / 2
    assert outcome_of(embedded, ask.remote("prices", "waits_a_moment")) == 8


def test_async_methods_run_on_the_loop_that_is_there(no_leaks):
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


def test_async_methods_without_asyncio_are_refused_with_what_to_do(embedded):
    with pytest.raises(errors.OptionError, match=r"serve\(\) in a coroutine"):
        embedded.serve("prices", AsyncPrices())


def test_a_future_needs_neither_a_thread_nor_a_turn_of_the_loop(embedded):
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


def test_threads_of_the_program_call_zray_beside_its_loop(embedded):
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


def test_a_generator_whose_caller_does_not_read_holds_up_nobody_else(embedded):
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


def test_ctrl_c_in_a_method_ends_the_program_and_not_only_the_call(embedded):
    embedded.serve("prices", Prices())
    ref = ask.remote("prices", "interrupt")
    with pytest.raises(KeyboardInterrupt):
        drive(embedded, ref.done)
    assert outcome_of(embedded, ask.remote("prices", "quote", "tea")) == 3.5


def test_kill_takes_an_object_out_of_service_and_leaves_the_program_alone(embedded):
    prices = embedded.serve("prices", Prices())
    assert outcome_of(embedded, ask.remote("prices", "quote", "tea")) == 3.5
    killed = threading.Thread(target=zray.kill, args=(prices,))  # It waits for process().
    killed.start()
    drive(embedded, lambda: not killed.is_alive())
    assert isinstance(outcome_of(embedded, prices.quote.remote("tea")), errors.ActorDiedError)
    embedded.serve("prices", Prices())
    assert outcome_of(embedded, ask.remote("prices", "quote", "tea")) == 3.5


def test_the_death_of_the_node_is_raised_once_and_told_to_all_who_wait(embedded):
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


def test_a_method_may_close_and_its_caller_gets_the_answer(place):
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


def test_an_exception_between_any_two_lines_of_a_turn_costs_no_other_turn(embedded):
    """A handler that raises comes wherever the interpreter pleases."""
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


def test_shutdown_is_as_good_as_close(no_leaks):
    embedded = zray.embed("local", num_cpus=1)
    embedded.serve("prices", Prices())
    zray.shutdown()
    assert embedded.fileno() == -1
    embedded.process()
    embedded.close()


def test_a_forked_child_is_told_that_the_session_is_not_its_own(embedded):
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
def test_there_is_one_session_a_process(embedded, options):
    """It has its loop, and a second one would drive it as well."""
    with pytest.raises(errors.OptionError, match="has a session already"):
        zray.embed("local", **options)
