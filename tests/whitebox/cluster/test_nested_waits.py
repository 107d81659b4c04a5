"""The tests of tests/cluster/test_nested_waits.py that need zray's internals."""

import pytest

import zray
from tests.waiting import wait_until

pytestmark = pytest.mark.node(num_cpus=1)


@zray.remote(num_cpus=0)
class Counter:
    def add(self):
        return 1


@zray.remote(max_calls=1000)  # Such tasks are never leased.
def at_sign(sign):
    wait_until(sign.exists)


@zray.remote
def patiences(counter, signs):
    """Return what was known of each wait: of calls of an actor, then of queued tasks."""
    runtime, known = zray._global_state.runtime(), []
    patience = runtime.hooks.blocked_after_s

    def noted(queued):
        known.append(queued)
        (signs / str(len(known))).touch()  # No task ends before it is waited for.
        return patience(queued)

    runtime.hooks.blocked_after_s = noted
    try:
        for _ in range(5):
            zray.get(counter.add.remote())
        zray.get([at_sign.remote(signs / str(len(known) + 1)) for _ in range(3)])
        zray.get(at_sign.options(num_cpus=0).remote(signs / str(len(known) + 1)))
        return known
    finally:
        runtime.hooks.blocked_after_s = patience


@pytest.mark.node(num_cpus=2)
def test_only_who_waits_for_a_queued_task_lends_its_cpu_at_once(node, tmp_path):
    """A call of an actor takes 0.1 ms: two more messages would double it."""
    counter = Counter.remote()
    zray.get(counter.add.remote())
    known = zray.get(patiences.remote(counter, tmp_path), timeout=20)
    assert set(known[:-2]) == {False}
    assert known[-2:] == [True, True]


@zray.remote(num_cpus=0)
class Caller:
    def patience(self, queued):
        return zray._global_state.runtime().hooks.blocked_after_s(queued)


def test_an_actor_without_a_cpu_never_reports_that_it_waits(node):
    """It would wake in the middle of each longer call, for nothing."""
    caller = Caller.remote()
    assert zray.get([caller.patience.remote(True), caller.patience.remote(False)]) == [None, None]
