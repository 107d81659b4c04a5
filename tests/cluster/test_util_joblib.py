"""Tests zray.util.joblib, the backend that runs joblib's calls as tasks."""

import multiprocessing
import os
import socket
import tempfile
import threading
from types import SimpleNamespace
from typing import NamedTuple

import joblib
import numpy as np
import pytest
from joblib import Parallel, delayed, parallel_config
from joblib.externals.loky.process_executor import TerminatedWorkerError

import zray
from zray.util.joblib import register, register_ray

pytestmark = pytest.mark.usefixtures("node")


@pytest.fixture(autouse=True)
def backend():
    register()
    with parallel_config(backend="zray", n_jobs=2):
        yield


def pid_and(value):
    return os.getpid(), value


def total(array, scale, *, more=None):
    return float(array.sum() * scale + (0 if more is None else more.sum()))


def inner(count, n_jobs=None):
    """Make nested joblib calls, and return the outer pid, the inner pids and the thread count."""
    found = Parallel(n_jobs=n_jobs)(delayed(where)(i) for i in range(count))
    return os.getpid(), [pid for pid, _thread in found], len({thread for _pid, thread in found})


def where(_number):
    return os.getpid(), threading.get_ident()


def variable(name):
    return os.environ.get(name)


def fail_at(number, bad):
    if number == bad:
        raise LookupError(number)
    return number


def test_calls_run_in_other_processes_in_batches_and_in_order():
    found = Parallel()(delayed(pid_and)(i) for i in range(500))
    assert [value for _pid, value in found] == list(range(500))
    assert os.getpid() not in {pid for pid, _value in found}
    assert Parallel()(delayed(lambda x: x + 1)(i) for i in range(3)) == [1, 2, 3]


def test_results_can_be_returned_as_a_generator():
    assert list(Parallel(return_as="generator")(delayed(abs)(-i) for i in range(50))) == list(
        range(50)
    )
    unordered = Parallel(return_as="generator_unordered")(delayed(abs)(-i) for i in range(50))
    assert sorted(unordered) == list(range(50))


def test_an_exception_aborts_the_run_and_later_runs_work():
    with pytest.raises(LookupError), Parallel() as parallel:
        parallel(delayed(fail_at)(i, 7) for i in range(1000))
    with Parallel() as parallel:
        for _ in range(2):
            assert parallel(delayed(fail_at)(i, -1) for i in range(20)) == list(range(20))


def test_an_array_that_was_changed_between_two_calls_is_sent_again():
    large = np.ones(100_000)
    with Parallel() as parallel:
        for value in (1.0, 2.0):
            large[:] = value
            assert parallel(delayed(total)(large, 1) for _ in range(2)) == [100_000 * value] * 2


def test_nested_calls_use_the_cpus_of_their_task():
    for outer, pids, threads in Parallel()(delayed(inner)(4, -1) for _ in range(2)):
        assert set(pids) == {outer}
        assert threads == 1
    with parallel_config(backend="zray", n_jobs=2, num_cpus=2):
        for outer, pids, threads in Parallel()(delayed(inner)(40, -1) for _ in range(2)):
            assert set(pids) == {outer}
            assert 1 <= threads <= 2


@pytest.mark.slow
def test_inner_max_num_threads_limits_library_threads():
    with parallel_config(backend="zray", n_jobs=2, inner_max_num_threads=3):
        found = Parallel()(delayed(variable)("OMP_NUM_THREADS") for _ in range(4))
    assert found == ["3"] * 4


VIEWS = {
    "whole": lambda array: array,
    "strided": lambda array: array[::-2, 1::3],
    "transposed": lambda array: array.T[1:],
    "ndarray": lambda array: np.asarray(array)[2],
    "other dtype": lambda array: array.view("i4")[:, 3],
}


@pytest.mark.parametrize("width", [6, 6000])
@pytest.mark.parametrize("view", VIEWS.values(), ids=VIEWS)
def test_writes_to_a_memmap_arrive_from_any_depth(tmp_path, view, width):
    def fill(direct, nested, enclosed):
        direct += 1
        nested[0].array += 2
        enclosed()[...] += 4
        return type(direct)

    array = np.memmap(tmp_path / "array", "f8", "w+", offset=16, shape=(4, width))
    part, expected = view(array), np.zeros(array.shape)
    call = delayed(fill)(part, [SimpleNamespace(array=part)], lambda: part)
    assert Parallel()([call]) == [type(part)]
    view(expected)[...] = 7
    assert array.tobytes() == expected.tobytes()


@pytest.mark.parametrize("reason", ["another host", "no name"])
def test_an_unreachable_memmap_becomes_a_read_only_copy(tmp_path, monkeypatch, reason):
    with tempfile.TemporaryFile() as nameless:
        file = nameless if reason == "no name" else tmp_path / "array"
        array = np.memmap(file, "f8", "w+", shape=100_000)
    array[:] = 1
    if reason == "another host":
        monkeypatch.setattr(socket, "gethostname", lambda: "elsewhere")
    assert Parallel()(delayed(total)(part, 1) for part in (array, array[:3])) == [100_000, 3]
    with pytest.raises(ValueError, match="read-only copy of that numpy"):
        Parallel()([delayed(array.fill)(2)])


class Sample(NamedTuple):
    data: np.ndarray


class Report:
    def memory_usage(self, deep):
        return 0


def test_a_value_that_only_resembles_an_array_is_an_ordinary_argument():
    values = [Sample(np.ones(100_000)), Report(), np.bytes_(b"x" * 100_000)]
    assert Parallel()(delayed(type)(value) for value in values) == list(map(type, values))


def test_calls_can_contain_refs():
    assert Parallel()(delayed(zray.get)([zray.put(i)]) for i in range(4)) == [[0], [1], [2], [3]]


def test_an_unpicklable_call_raises_even_late_in_the_input():
    with pytest.raises(zray.errors.SerializationError):
        Parallel(batch_size=1)(delayed(id)(value) for value in [*range(20), threading.Lock()])


def test_an_initializer_runs_once_in_workers_that_run_nothing_else():
    def mark(letter):
        os.environ["MARKS"] = os.environ.get("MARKS", "") + letter

    calls = [delayed(variable)("MARKS")] * 8
    assert Parallel(initializer=mark, initargs=("a",), batch_size=1)(calls) == ["a"] * 8
    with parallel_config(backend="zray", n_jobs=2, initializer=mark, initargs=("b",)):
        assert Parallel()(calls) == ["b"] * 8
    assert Parallel()(calls) == [None] * 8


def test_calls_reach_a_multiprocessing_manager():
    with multiprocessing.get_context("spawn").Manager() as manager:
        seen = manager.list()
        Parallel()(delayed(seen.append)(i) for i in range(4))
        assert sorted(seen) == [0, 1, 2, 3]


def test_a_dead_worker_raises_the_same_error_as_loky():
    with pytest.raises(TerminatedWorkerError) as caught:
        Parallel()([delayed(os._exit)(1)])
    assert isinstance(caught.value, zray.errors.WorkerCrashedError)


def test_the_backend_is_also_registered_as_ray():
    register_ray()
    with parallel_config(backend="ray", ray_remote_args={"num_cpus": 1}):
        assert Parallel()(delayed(abs)(-i) for i in range(3)) == [0, 1, 2]
        assert joblib.effective_n_jobs(-1) == 2
        with pytest.raises(ValueError, match="n_jobs"):
            Parallel(n_jobs=0)(delayed(abs)(-i) for i in range(3))


def test_a_grid_search_matches_the_sequential_backend():
    pytest.importorskip("sklearn", reason="scikit-learn is not installed")
    from sklearn.datasets import make_classification
    from sklearn.model_selection import GridSearchCV
    from sklearn.tree import DecisionTreeClassifier

    x, y = make_classification(2000, 20, random_state=0)
    searches = []
    for name in ("zray", "sequential"):
        search = GridSearchCV(
            DecisionTreeClassifier(random_state=0), {"max_depth": [2, 4, 8]}, cv=3
        )
        with parallel_config(backend=name, n_jobs=2):
            searches.append(search.fit(x, y))
    there, here = searches
    assert there.best_params_ == here.best_params_
    scores = "mean_test_score"
    assert there.cv_results_[scores].tolist() == here.cv_results_[scores].tolist()
