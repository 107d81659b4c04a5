"""The tests of tests/cluster/test_api_session.py that need zray's internals."""

import threading
from functools import partial

import numpy as np
import pytest

import zray
from tests.cluster.programs import Counter, double, wait_for
from tests.cluster.test_api_session import nothing_before_or_after
from tests.waiting import wait_until
from zray import errors
from zray.client import global_state

pytestmark = pytest.mark.slow

__all__ = ["nothing_before_or_after"]  # Fixtures.


def test_refs_and_handles_of_an_ended_session_raise_a_typed_error(tmp_path):
    zray.init(num_cpus=3)
    ready, late = double.remote(1), wait_for.remote("/nowhere")
    large = zray.put(np.ones(100_000))
    mapped = double.map(range(10))
    counter = Counter.remote()
    by_number = {ref.key: ref for ref in [zray.put(0) for _ in range(200)]}
    zray.get([ready, counter.add.remote()])
    zray.get(mapped)
    zray.shutdown()
    with pytest.raises(errors.NotInitializedError):
        mapped[3]
    for old in (ready, large, late, [ready, late], mapped):
        with pytest.raises(errors.NotInitializedError, match="shutdown"):
            zray.get(old)
    with pytest.raises(errors.NotInitializedError):
        counter.add.remote()
    with pytest.raises(errors.NotInitializedError):
        zray.wait([late], timeout=1)
    with pytest.raises(errors.NotInitializedError):
        zray.cancel(late)
    with pytest.raises(errors.NotInitializedError):
        zray.kill(counter)
    zray.init(num_cpus=1)
    with pytest.raises(errors.NotInitializedError):
        zray.get(ready)
    with pytest.raises(errors.NotInitializedError):
        double.remote(ready)
    with pytest.raises(errors.NotInitializedError):
        double.remote([ready])
    with pytest.raises(errors.NotInitializedError):
        zray.put({"old": ready})
    with pytest.raises(errors.NotInitializedError):
        double.remote(counter)
    with pytest.raises(errors.NotInitializedError):
        counter.add.remote()
    with pytest.raises(errors.NotInitializedError):
        zray.get([double.remote(1), ready])
    _, left = zray.wait([zray.put(0) for _ in range(200)])
    left[100] = by_number[left[100].key]
    with pytest.raises(errors.NotInitializedError):
        zray.wait(left)
    assert zray.get(double.remote(1)) == 2


def test_shutdown_ends_the_waits_of_other_threads_with_a_typed_error():
    zray.init(num_cpus=1)
    ref = wait_for.remote("/nowhere")
    future = ref.future()
    caught = []

    def wait():
        try:
            zray.get(ref)
        except BaseException as error:
            caught.append(error)

    threads = [threading.Thread(target=wait) for _ in range(3)]
    for thread in threads:
        thread.start()
    wait_until(lambda: ref.client.connection.read_lock.locked())
    zray.shutdown()
    for thread in threads:
        thread.join(10)
    assert [type(error) for error in caught] == [errors.NotInitializedError] * 3
    with pytest.raises(errors.NotInitializedError):
        future.result(timeout=10)


def test_shutdown_runs_deferred_calls_in_the_session_that_they_were_made_in(monkeypatch):
    """An example is a finalizer's call that the I/O thread has not run yet."""
    zray.init(num_cpus=1)
    assert zray.get(double.remote(1)) == 2
    runtime, started = global_state.runtime(), []
    monkeypatch.setattr(runtime.deferred, "begin", lambda: None)
    monkeypatch.setattr("zray.launch.nodes.OwnNode", lambda *given: started.append(given))
    begun = []
    for call in (partial(double.remote, 2), partial(zray.put, 3)):
        runtime.deferred.add(lambda call=call: begun.append(call()) or begun[-1])
    zray.shutdown()
    assert [ref.client for ref in begun] == [runtime] * 2
    assert not started


@zray.remote
class Toucher:
    def touch(self, path):
        path.touch()


def test_a_call_to_a_new_named_actor_wakes_the_idle_io_thread(own_node, tmp_path):
    timers = zray.client.global_state.runtime().timers
    for name in ("exports the class", "has nothing to flush"):
        wait_until(lambda: timers.sleeps_forever and timers.report_at is None)
        actor = Toucher.options(name=name).remote()
        ref = actor.touch.remote(tmp_path / name)
        wait_until((tmp_path / name).exists, 10)
        zray.get(ref)
        del actor, ref


@pytest.mark.reaches("HELLO_BYTES_MAX")
def test_init_names_the_data_that_exceeds_the_first_message(own_nodes, no_leaks):
    with pytest.raises(zray.exceptions.OptionError, match="the data sent by init"):
        zray.init(num_cpus=1, namespace="x" * (1 << 20))
    assert not zray.is_initialized()
