"""Tests where tasks go if a node has another Python, or cannot load them."""

from tests.brokers.scheduling.test_spillback import CLIENT, LENT, ONE, OTHER, THIRD, Home
from zray.brokers.resources.load_table import NodeLoad
from zray.brokers.scheduling import types
from zray.protocol import messages

LOCAL = b"NODE0000"


def of(kind, home):
    return [each for each in home.take() if isinstance(each, kind)]


def refuse(home, worker, *, is_code=True):
    """Return a worker's first range, and return the items that have failed to load."""
    work = home.scheduler.workers[worker].outstanding[0]
    failed = range(work.low, work.high if is_code else work.low + 1)
    items = CLIENT, work.first, work.low, work.high
    home.scheduler.load_failed(
        worker, messages.LoadFailed(*items, failed.stop, is_code, "no module", b"error")
    )
    return list(failed)


def give_other_python(home, node):
    total = {"CPU": 64 * ONE, "GPU": ONE}
    home.borrowing.on_load_report(NodeLoad(node, 1, 99, total, total, python="3.1"))


def test_a_node_that_cannot_load_a_function_gets_no_more_of_its_tasks():
    home = Home()
    home.submit(1000)
    home.take()
    while home.scheduler.workers[LOCAL].outstanding:
        refuse(home, LOCAL)
        assert not of(types.Run | types.Fail, home)
    assert home.scheduler.queues.task_count == 1000
    assert {each.retries for each in home.scheduler.queues.all_ranges()} == {3}
    assert {each.node for each in home.seek()} == {OTHER}


def test_a_task_fails_with_the_workers_error_after_the_last_node():
    home = Home(others=2)
    give_other_python(home, THIRD)
    home.submit(1)
    refuse(home, LOCAL)
    (asked,) = home.seek()
    home.borrowing.on_grant(OTHER, asked.request, LENT, (), home.now)
    refuse(home, LENT)
    assert [(each.items, each.load_error) for each in of(types.Fail, home)] == [([0], b"error")]


def test_a_task_does_not_wait_for_ever_if_the_last_untried_node_is_lost():
    home = Home()
    home.submit(1)
    refuse(home, LOCAL)
    home.borrowing.node_lost(OTHER)
    home.scheduler.schedule()
    refuse(home, LOCAL)
    assert of(types.Fail, home)


def test_bad_arguments_fail_only_their_own_task():
    home = Home(others=0)
    home.submit(3)
    refuse(home, LOCAL, is_code=False)
    assert [each.items for each in of(types.Fail, home)] == [[0]]
    assert home.scheduler.workers[LOCAL].outstanding[0].low == 1


def test_a_return_may_overtake_the_reply_to_a_steal():
    home = Home(others=0)
    first = home.submit(1)
    worker = home.scheduler.workers[LOCAL]
    worker.outstanding[0].count = worker.outstanding[0].high = 6
    home.scheduler.load_failed(
        LOCAL, messages.LoadFailed(CLIENT, first, 2, 4, 4, False, "no module", b"error")
    )
    assert [each.items for each in of(types.Fail, home)] == [[2, 3]]
    assert [(each.low, each.high) for each in worker.outstanding] == [(0, 2), (4, 6)]


def test_a_node_with_another_python_gets_only_what_no_other_node_can_run():
    home = Home(others=2)
    give_other_python(home, THIRD)
    assert {each.node for each in home.waits(10_000)} == {OTHER}
    home.submit(1, GPU=ONE)
    assert {each.node for each in home.seek()} == {THIRD}
