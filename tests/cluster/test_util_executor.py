"""Tests zray.util.executor.Executor against the concurrent.futures contract."""

import asyncio
import concurrent.futures
import functools
import itertools
import multiprocessing
import operator
import os
import sys
import threading
import time
import weakref
from concurrent.futures.process import BrokenProcessPool

import pytest

import zray
from tests.cluster.nodes import Place
from tests.cluster.programs import PAUSE_S
from tests.waiting import wait_until
from zray.util.executor import Executor

pytestmark = pytest.mark.usefixtures("node")


@pytest.fixture
def executor():
    with Executor() as made:
        yield made


def capture(*args, **kwargs):
    return args, kwargs


def wait_for(path):
    while not os.path.exists(path):
        time.sleep(PAUSE_S)
    return path


def touch_and_wait(folder, number):
    (folder / f"began-{number}").touch()
    wait_for(folder / "go")
    return number


class Thing:
    def method(self):
        return os.getpid()


def fail_with_notes(value):
    error = KeyError(value)
    error.add_note("seen here")
    raise error


# -- calls ---------------------------------------------------------------------------------------


def test_submit_takes_any_function_and_any_names(executor):
    assert executor.submit(pow, 2, 8).result() == 256
    assert executor.submit(capture, 1, self=2, fn=3).result() == ((1,), {"self": 2, "fn": 3})
    assert executor.submit(lambda x: x + 1, 1).result() == 2
    assert executor.submit(functools.partial(operator.sub, 5), 3).result() == 2
    assert executor.submit(Thing().method).result() != os.getpid()
    with pytest.raises(TypeError):
        executor.submit(fn=capture)


def test_a_ref_among_the_arguments_arrives_as_its_value(executor):
    assert executor.submit(sum, zray.put([1, 2, 3])).result() == 6
    refs = [zray.put([number]) for number in range(5)]
    assert list(executor.map(sum, refs, range(5), chunksize=3)) == [0, 2, 4, 6, 8]


def test_map_results_are_available_after_shutdown():
    with Executor() as executor:
        results = executor.map(operator.neg, range(3), buffersize=8)
        in_chunks = executor.map(operator.neg, range(3), buffersize=8, chunksize=2)
    assert list(results) == list(in_chunks) == [0, -1, -2]
    assert list(executor.map(abs, [])) == []


def test_map_keeps_the_order_for_any_chunksize(executor):
    expected = list(map(pow, range(50), range(50)))
    for chunksize in (1, 3, 100):
        assert list(executor.map(pow, range(50), range(60), chunksize=chunksize)) == expected
    assert list(executor.map(abs, [])) == []
    with pytest.raises(ValueError, match="chunksize"):
        executor.map(abs, [1], chunksize=0)


def test_map_raises_at_the_position_of_the_failed_call(executor):
    results = executor.map(divmod, [1, 1, 1, 1], [2, 3, 0, 5])
    assert [next(results), next(results)] == [(0, 1), (0, 1)]
    with pytest.raises(ZeroDivisionError):
        next(results)


def test_map_times_out(executor, tmp_path):
    results = executor.map(wait_for, [tmp_path, tmp_path / "go"], timeout=0.5)
    assert next(results) == tmp_path
    with pytest.raises(TimeoutError):
        next(results)
    (tmp_path / "go").touch()


def test_map_reads_an_infinite_iterable_only_up_to_buffersize(executor):
    read = []
    items = map(lambda i: read.append(i) or i, itertools.count())
    results = executor.map(operator.neg, items, buffersize=4)
    assert len(read) == 4
    assert [next(results) for _ in range(10)] == [-i for i in range(10)]
    assert len(read) == 14
    results.close()
    with pytest.raises(ValueError, match="buffersize"):
        executor.map(abs, [1], buffersize=0)


def test_finished_calls_release_their_arguments_and_results(executor):
    thing = Thing()
    gone = weakref.ref(thing)
    executor.submit(thing.method)
    del thing
    wait_until(lambda: gone() is None)
    for made in executor.map(lambda _: Thing(), range(4)):
        last = weakref.ref(made)
        del made
        assert last() is None


# -- errors --------------------------------------------------------------------------------------


def test_an_error_has_its_type_its_notes_and_the_remote_traceback(executor):
    error = executor.submit(fail_with_notes, "x").exception()
    assert isinstance(error, KeyError)
    assert error.args == ("x",)
    assert "seen here" in error.__notes__
    assert "in fail_with_notes" in str(error.task_error.traceback_text)


def test_a_serialization_error_fails_only_its_future(executor):
    refused = executor.submit(capture, threading.Lock())
    returned = executor.submit(threading.Lock)
    assert executor.submit(abs, -1).result() == 1
    for future in (refused, returned):
        assert isinstance(future.exception(), zray.exceptions.SerializationError)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"initializer": print}, "Pool, which has its own workers"),
        ({"mp_context": None}, "in its own way"),
        ({"num_returns": 2}, "one result"),
        ({"no_such_option": 1}, "no_such_option"),
    ],
)
def test_unsupported_options_are_rejected_by_name(options, message):
    with pytest.raises(zray.exceptions.OptionError, match=message):
        Executor(**options)


def test_max_workers_must_be_positive():
    for count in (0, -1, True):
        with pytest.raises(ValueError, match="max_workers must be greater than 0"):
            Executor(count)


# -- several futures -------------------------------------------------------------------------------


def test_concurrent_futures_wait_and_as_completed_accept_its_futures(executor, tmp_path):
    quick, slow = executor.submit(abs, -1), executor.submit(wait_for, tmp_path / "go")
    done, waiting = concurrent.futures.wait([quick, slow], return_when="FIRST_COMPLETED")
    assert (done, waiting) == ({quick}, {slow})
    failed = executor.submit(divmod, 1, 0)
    done, waiting = concurrent.futures.wait([failed, slow], return_when="FIRST_EXCEPTION")
    assert (done, waiting) == ({failed}, {slow})
    with pytest.raises(TimeoutError):
        list(concurrent.futures.as_completed([slow], timeout=0))
    (tmp_path / "go").touch()
    assert set(concurrent.futures.as_completed([quick, slow, failed])) == {quick, slow, failed}


def test_max_workers_limits_concurrency(tmp_path):
    with Executor(1) as executor:
        futures = [executor.submit(touch_and_wait, tmp_path, number) for number in range(3)]
        wait_until(lambda: (tmp_path / "began-0").exists())
        assert [future.running() for future in futures] == [True, False, False]
        assert not futures[0].cancel()
        assert futures[1].cancel()
        (tmp_path / "go").touch()
        assert futures[2].result() == 2
    assert not (tmp_path / "began-1").exists()


# -- shutdown ------------------------------------------------------------------------------------


def test_shutdown_waits_and_rejects_new_calls():
    executor = Executor()
    futures = [executor.submit(time.sleep, 0.001 * n) for n in range(20)]
    executor.shutdown()
    assert all(future.done() for future in futures)
    with pytest.raises(RuntimeError, match="after shutdown"):
        executor.submit(abs, 1)
    executor.shutdown()


def test_shutdown_cancels_calls_not_yet_sent_to_the_node(tmp_path):
    executor = Executor()
    futures = [executor.submit(wait_for, tmp_path / "go") for _ in range(50)]
    executor.shutdown(wait=False, cancel_futures=True)
    done, _waiting = concurrent.futures.wait(futures, timeout=0)
    assert len(done) > 40
    assert all(future.cancelled() for future in done)
    (tmp_path / "go").touch()
    assert concurrent.futures.wait(futures).not_done == set()
    assert all(future.result() for future in futures if not future.cancelled())


def test_the_executor_works_with_run_in_executor(executor):
    async def main():
        loop = asyncio.get_running_loop()
        return await asyncio.gather(
            *(loop.run_in_executor(executor, operator.neg, i) for i in range(20))
        )

    assert asyncio.run(main()) == [-i for i in range(20)]


def test_a_task_may_have_an_executor_of_its_own():
    @zray.remote
    def outer():
        with Executor() as executor:
            return sum(executor.map(operator.neg, range(10)))

    assert zray.get(outer.remote()) == -45


PROGRAM = """
import concurrent.futures, multiprocessing, time, zray
from zray.util.executor import Executor

def late(text):
    time.sleep(0.2)
    print(text, flush=True)
    return len(text)

def calls_here():
    try:
        executor.submit(abs, -1)
    except RuntimeError as error:
        return type(error).__name__

if __name__ == "__main__":
    zray.init(num_cpus=1, address="local")
    broken = Executor()
    under_way = [broken.submit(time.sleep, 60) for _ in range(5)]
    zray.shutdown()
    print({type(future.exception()).__name__ for future in under_way})
    try:
        broken.submit(abs, -1)
    except concurrent.futures.BrokenExecutor as error:
        print(error)

    zray.init(num_cpus=1, address="local")
    executor = Executor()
    print(executor.submit(late, "apple").result())
    with concurrent.futures.ProcessPoolExecutor(
        1, mp_context=multiprocessing.get_context("fork")
    ) as pool:
        print(pool.submit(abs, -1).result())
        print(pool.submit(calls_here).result())
    executor.submit(late, "pear")
"""


def test_a_program_waits_for_its_calls_at_exit_and_can_use_a_forked_pool(place: Place):
    printed = place.drive(PROGRAM)
    assert "{'NotInitializedError'}\nzray.shutdown() was called" in printed
    own = "".join(line for line in printed.splitlines(True) if not line.startswith("(late "))
    assert "5\n1\nBrokenExecutor\n" in own
    assert printed.count("apple") == 1
    assert printed.count("pear") == 1


def count_and_end(path, end, argument):
    with open(path, "a") as file:
        file.write("x")
    end(argument)


@pytest.mark.parametrize(
    ("end", "argument"), [(sys.exit, 2), (sys.exit, "usage"), (os._exit, 1), (int, "no number")]
)
def test_a_call_runs_once_and_fails_as_in_a_process_pool(executor, tmp_path, end, argument):
    spawn = multiprocessing.get_context("spawn")
    with concurrent.futures.ProcessPoolExecutor(1, spawn) as reference:
        expected = reference.submit(end, argument).exception(50)
    error = executor.submit(count_and_end, tmp_path / "runs", end, argument).exception(50)
    assert isinstance(error, type(expected))
    assert getattr(error, "code", None) == getattr(expected, "code", None)
    assert (tmp_path / "runs").read_text() == "x"


def test_a_crash_fails_only_its_own_call_and_retries_are_opt_in(executor, tmp_path):
    futures = [executor.submit(os._exit if i == 50 else abs, i) for i in range(100)]
    crash = futures.pop(50).exception(50)
    assert isinstance(crash, BrokenProcessPool)
    assert isinstance(crash, zray.exceptions.WorkerCrashedError)
    assert [future.result(50) for future in futures] == [i for i in range(100) if i != 50]
    with Executor(max_retries=1) as retrying:
        retrying.submit(count_and_end, tmp_path / "runs", os._exit, 1)
    assert (tmp_path / "runs").read_text() == "xx"
