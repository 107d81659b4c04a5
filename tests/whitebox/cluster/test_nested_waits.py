"""The tests of tests/cluster/test_nested_waits.py that need zray's internals."""

import pytest

import zray
from tests.waiting import wait_until

pytestmark = pytest.mark.node(num_cpus=1)


@zray.remote(num_cpus=0)
class Counter:
    def add(self):
        return 1


@zray.remote(max_calls=1000)  # Such tasks never use a worker lease.
def at_sign(sign):
    wait_until(sign.exists)


@zray.remote
def patiences(counter, signs):
    """Wait for actor calls and then for tasks, and return the `queued` flag of each wait."""
    runtime, known = zray.client.global_state.runtime(), []
    patience = runtime.hooks.worker.blocked_after_s

    def noted(queued, is_remote_call):
        assert not is_remote_call
        known.append(queued)
        (signs / str(len(known))).touch()  # No task finishes before its wait has begun.
        return patience(queued, is_remote_call)

    runtime.hooks.worker.blocked_after_s = noted
    try:
        for _ in range(5):
            zray.get(counter.add.remote())
        zray.get([at_sign.remote(signs / str(len(known) + 1)) for _ in range(3)])
        zray.get(at_sign.options(num_cpus=0).remote(signs / str(len(known) + 1)))
        return known
    finally:
        runtime.hooks.worker.blocked_after_s = patience


@pytest.mark.node(num_cpus=2)
def test_a_task_releases_its_cpu_immediately_only_when_it_waits_for_a_queued_task(node, tmp_path):
    """An actor call takes 0.1 ms, which two more messages would double."""
    counter = Counter.remote()
    zray.get(counter.add.remote())
    known = zray.get(patiences.remote(counter, tmp_path), timeout=20)
    assert set(known[:-2]) == {False}
    assert known[-2:] == [True, True]


@zray.remote(num_cpus=0)
class Caller:
    def patience(self, queued):
        return zray.client.global_state.runtime().hooks.worker.blocked_after_s(queued)


def test_an_actor_without_a_cpu_never_reports_that_it_is_blocked(node):
    """It would wake up needlessly during each longer call."""
    caller = Caller.remote()
    assert zray.get([caller.patience.remote(True), caller.patience.remote(False)]) == [None, None]
