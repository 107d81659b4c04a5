"""An actor keeps the calls of a task until the task's submitter has its result."""

import pytest

import zray
from tests.sim.programs import await_note, call, getpid, is_noted, near, note, note_once
from tests.sim.scenario import scenario
from zray.client import global_state
from zray.errors import CallRecoveryError

pytestmark = [pytest.mark.sim, pytest.mark.slow]


class Ledger:
    def __init__(self):
        self.rows = []

    def book(self, row):
        self.rows.append(row)
        return self.rows

    @zray.method(deduplicate=False)
    def count(self):
        return len(self.rows)

    def parents(self):
        (instance,) = global_state.runtime().hooks.worker.actors.instances.values()
        return len(instance.recovery.parts.deduplicator.table.parents)


def book(ledger):
    rows = zray.get(ledger.book.remote("a"))
    note("booked" if note_once("first") else "retried")
    await_note("return")
    return rows


@pytest.mark.parametrize("fault", ["link ends", "node dies"])
@scenario
def test_a_task_whose_result_is_lost_in_flight_books_once(cluster, fault):
    host, home, away = (cluster.start(2) for _ in range(3))
    with cluster.driver(home):
        ledger = zray.remote(Ledger).options(recovery="state", **near(host)).remote()
        rows = call.options(**near(away)).remote(book, ledger)
        await_note("booked")
        cluster.partition(away, home)
        note("return")
        cluster.sleep(1.2)  # The worker is idle, and can reach the actor.
        if fault == "link ends":
            cluster.end_link(away, home)
            cluster.end_link(home, away)
        else:
            cluster.kill(away)
            cluster.run_until(lambda: is_noted("retried"))
        cluster.heal()
        assert zray.get(rows) == ["a"]
        assert is_noted("retried")
        cluster.run_until(lambda: not zray.get(ledger.parents.remote()))


@pytest.mark.parametrize("options", [{}, {"max_calls": 1}])
@scenario
def test_an_actor_forgets_the_tasks_of_a_remote_submitter(cluster, options):
    home, away = cluster.start(), cluster.start()
    note("return")
    with cluster.driver(home):
        ledger = zray.remote(Ledger).options(recovery="state").remote()
        task = zray.remote(**options, **near(away, soft=False))(book)
        zray.get([task.remote(ledger) for _ in range(20)])
        cluster.sleep(5)
        cluster.run_until(lambda: not zray.get(ledger.parents.remote()), 10)


def book_in_child(ledger):
    return zray.get(call.remote(book, ledger))


def count(ledger):
    zray.get(ledger.__ray_ready__.remote())
    return zray.get(ledger.count.remote())


@pytest.mark.parametrize("work", [book, book_in_child, count])
@scenario
def test_a_reconstruction_calls_only_methods_without_deduplication(cluster, work):
    home, away = cluster.start(2), cluster.start(2)
    note("return")
    with cluster.driver(home):
        ledger = zray.remote(Ledger).options(recovery="state", **near(home)).remote()
        large = call.options(**near(away)).remote(lambda: (work(ledger), bytes(8 << 20)))
        zray.wait([large], fetch_local=False)
        cluster.sleep(3)
        cluster.kill(away)
        if work is count:
            assert zray.get(large)[0] == 0
            return
        with pytest.raises(CallRecoveryError, match="because a result was lost"):
            zray.get(large)
        assert zray.get(ledger.count.remote()) == 1


@pytest.mark.parametrize("is_remote", [False, True])
@scenario
def test_an_actor_keeps_the_calls_of_a_child_until_its_ancestors_have_finished(cluster, is_remote):
    def parent(ledger):
        zray.get(call.options(**placement).remote(lambda: zray.get(ledger.book.remote("a"))))
        note("child has finished")
        while not is_noted("return"):  # A busy worker would answer no question for a receipt.
            zray.get(ledger.count.options(after=0.1).remote())

    home = cluster.start(3)
    away = cluster.start(2) if is_remote else home
    placement = near(away, soft=False)
    with cluster.driver(home):
        ledger = zray.remote(Ledger).options(recovery="state", num_cpus=0).remote()
        ref = call.options(**near(home)).remote(lambda: zray.get(call.remote(parent, ledger)))
        await_note("child has finished")
        cluster.sleep(2)
        assert zray.get(ledger.parents.remote()) == 1
        note("return")
        zray.get(ref)
        cluster.run_until(lambda: not zray.get(ledger.parents.remote()), 20)


@pytest.mark.parametrize("recovery", ["state", "replay"])
@scenario
def test_a_restart_after_skipped_calls_does_not_look_like_an_old_disk(cluster, recovery):
    head = cluster.start(2)
    options = {"name": "ledger", "recovery": recovery, "durable": True, "lifetime": "detached"}
    note("return")
    with cluster.driver(head):
        ledger = zray.remote(Ledger).options(**options).remote()
        pid = zray.get(ledger.__ray_call__.remote(lambda _self: getpid()))
        zray.get(call.remote(book, ledger))
        cluster.sleep(5)  # The report of the task's end is a call that does not run.
        cluster.kill(cluster.worker(pid))
        cluster.sleep(5)
        cluster.kill(head)
    with cluster.driver(cluster.restart(head)):
        ledger = zray.remote(Ledger).options(**options, get_if_exists=True).remote()
        assert zray.get(ledger.book.remote("b")) == ["a", "b"]
