"""A program may define a closure, a class or options for each call, and nothing piles up."""

import gc
import linecache
import os
import weakref

import pytest

import zray
from zray.client import global_state


def make_function(size):
    payload = os.urandom(size)
    return zray.remote(lambda: payload[:4]), payload[:4]


@zray.remote
def count_closures():
    gc.collect()
    functions = (each for each in gc.get_objects() if type(each) is type(make_function))
    return sum(each.__qualname__ == "make_function.<locals>.<lambda>" for each in functions)


@pytest.fixture
def one_worker(own_nodes, no_leaks):
    with zray.init("local", num_cpus=1):
        yield


@pytest.mark.reaches("actors.tasks.loaded_functions._FUNCTION_BYTES_MAX", 100_000)
@pytest.mark.reaches("protocol.known_classes.KNOWN_CLASSES_MAX", 4)
def test_a_worker_unloads_the_closures_that_their_owner_has_dropped(one_worker):
    kept = [make_function(20_000) for _ in range(30)]
    assert zray.get([function.remote() for function, _ in kept]) == [e for _, e in kept]
    assert zray.get(count_closures.remote()) == 30
    for _ in range(200):
        function, expected = make_function(20_000)
        assert zray.get(function.remote()) == expected
    assert zray.get(count_closures.remote()) <= 100


@pytest.mark.reaches("actors.tasks.loaded_functions._FUNCTIONS_MAX", 8)
def test_a_function_in_use_keeps_its_state_while_others_come_and_go(one_worker):
    calls = []
    counter = zray.remote(lambda: calls.append(0) or len(calls))
    for count in range(1, 30):
        assert zray.get(counter.remote()) == count
        zray.get(make_function(3000)[0].remote())


def test_a_dropped_function_releases_its_task_class(one_worker):
    function, _expected = make_function(3000)
    zray.get(function.remote())
    task_class = weakref.ref(function._task[0])
    del function
    zray.get(count_closures.remote())
    assert task_class() is None


def instance_of_new_class(number):
    return type("Note", (), {"__module__": "__main__", "number": number})()


def echo_new_classes():
    echo = zray.remote(lambda value, function: (value, function()))
    for number in range(200):
        value, result = zray.get(echo.remote(instance_of_new_class(number), lambda n=number: n))
        assert value.number == result == number


@pytest.mark.reaches("client.function_table._PINS_MAX", 8)
def test_classes_beyond_the_count_of_a_process_travel_in_their_values(one_worker):
    echo_new_classes()


@pytest.mark.reaches("client.function_table._PINNED_BYTES_MAX", 20_000)
def test_classes_beyond_the_bytes_of_a_process_travel_in_their_values(one_worker):
    echo_new_classes()


@pytest.mark.reaches("brokers.handlers.code_holders._JOB_PINS_MAX", 8)
def test_a_job_that_keeps_starting_workers_stops_pinning_their_classes(one_worker):
    @zray.remote(max_calls=1)
    def count_pins(number):
        value = instance_of_new_class(number)
        assert [zray.get(zray.put(value)).number for _ in range(3)] == [number] * 3
        return len(global_state.runtime().functions._pinned), value

    counts, values = zip(*(zray.get(count_pins.remote(each)) for each in range(12)), strict=True)
    assert [each.number for each in values] == [*range(12)]
    assert counts[0] > counts[-1] == 0


@pytest.mark.reaches("serialization.sources._FILES_MAX", 4)
def test_a_worker_keeps_the_texts_of_few_files_and_fetches_the_others_again(one_worker, tmp_path):
    def load(number):
        path = tmp_path / f"script{number}.py"
        path.write_text(
            f"def show():\n    import inspect  # {number}\n    return inspect.getsource(show)\n"
        )
        exec(compile(path.read_text(), str(path), "exec"), namespace := {"__name__": "__main__"})
        return namespace["show"]

    def cached():
        sent = [name for name, entry in linecache.cache.items() if entry[1:2] == (None,)]
        return [name for name in sent if name.startswith(str(tmp_path))]

    for number in [*range(10)] * 2:
        assert f"# {number}" in zray.get(zray.remote(load(number)).remote())
    assert len(zray.get(zray.remote(cached).remote())) <= 4
