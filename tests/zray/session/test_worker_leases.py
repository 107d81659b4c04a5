"""Tests the lease policy by feeding events to Tasks and reading its outbox."""

from functools import partial

import pytest

from tests.lease_cluster import LeaseCluster
from tests.outbox import taken
from tests.task_client import ERROR, ONE, TWO, WORKER, Client
from tests.tiers import sweep
from tests.whitebox.cluster.interrupting import interrupted_at, places_of
from zray.protocol import messages
from zray.protocol.limits import BATCH_TASKS, LEASED_BACKLOG_US, LEASED_TASK_US
from zray.protocol.specs import TaskSpec
from zray.session.batches import Inputs

OTHER = b"worker-2"
TASK_US = 1000


class Submitter(Client):
    """A driver on a node with two CPUs, whose tasks are known to take a millisecond."""

    def __init__(self):
        super().__init__()
        self.leases = self.tasks.leases
        self.leases.capacity = {"CPU": 20_000}
        self.plain = self.function(TASK_US)

    def function(self, each_us, *, retries=1, **options):
        spec = TaskSpec(b"f", "f", {"CPU": 10_000}, 1, retries)._replace(**options)
        task_class = self.tasks.register_class(spec)
        task_class.estimate_us = each_us
        task_class.record_duration(each_us, 1)
        return task_class

    def grant(self, worker, *, is_revoked=False):
        self.leases.on_leased(self.plain.scheduling_key, worker, is_revoked=is_revoked)

    def request(self):
        """Run tasks one at a time until one waits for a lease, and return that one."""
        while (batch := self.submit()).first not in self.leases.waiting:
            self.arrive(batch, 0, ONE)
        assert self.sent(messages.Lease) == [[self.plain.number]]
        return batch

    def lease(self, *workers):
        batch = self.request()
        for worker in workers:
            self.grant(worker)
        self.arrive(batch, 0, ONE)
        taken(self.outbox)

    def singles(self, count, task_class=None):
        """Submit tasks one by one while the node refuses further leases."""
        batches = []
        for _ in range(count):
            batches.append(self.submit(1, task_class))
            if self.leases.requested:
                self.grant(None)
        return batches

    def queued_at_node(self):
        """Return the numbers of the tasks that went to the node since the last call."""
        rows = [row for (rows,) in self.sent(messages.Submit) for row in rows]
        return [first + item for _, first, _, low, high, *_ in rows for item in range(low, high)]


@pytest.fixture
def client():
    made = Submitter()
    yield made
    made.tasks.check()
    made.references.check()


def targets(batches):
    return [batch.target for batch in batches]


# -- admission -----------------------------------------------------------------------------------


def test_a_synchronous_caller_bypasses_the_node(client):
    client.lease(WORKER)
    client.submit()
    assert [peer for peer, _header, _payloads in client.outbox.messages] == [WORKER]
    assert client.tasks.unfinished() == []


def test_a_batch_is_split_among_the_leases(client):
    client.lease(WORKER, OTHER)
    first = client.submit(5).first
    assert [run[3:5] for run in client.sent(messages.Run)] == [[first, 3], [first + 3, 2]]
    assert targets(client.tasks.batches.values()) == [WORKER, OTHER]


def test_tiny_tasks_stay_in_one_batch(client):
    client.lease(WORKER, OTHER)
    batch = client.submit(8, client.function(10))
    assert (batch.count, batch.target) == (8, WORKER)


@pytest.mark.parametrize(("count", "each_us"), [(BATCH_TASKS, 10), (41, TASK_US), (2, 50_000)])
def test_a_large_backlog_goes_to_the_node_and_returns_the_leases(client, count, each_us):
    client.lease(WORKER, OTHER)
    batch = client.submit(count, client.function(each_us))
    assert (batch.count, batch.target, batch.sent) == (count, None, True)
    assert client.sent(messages.ReturnLease) == [[WORKER], [OTHER]]


def test_long_tasks_use_idle_leases_but_are_not_pipelined(client):
    client.lease(WORKER, OTHER)
    long = client.function(LEASED_TASK_US + 1)
    assert targets(client.singles(3, long)) == [WORKER, OTHER, None]


def test_no_task_queues_behind_a_task_without_retries(client):
    client.lease(WORKER, OTHER)
    once = client.function(TASK_US, retries=0)
    assert client.submit(1, once).target == WORKER
    assert targets(client.singles(3)) == [OTHER] * 3
    assert targets(client.singles(1, once)) == [None]


@pytest.mark.parametrize(
    "options", [{"max_calls": 1}, {"speculate": True}, {"env_vars": {"A": "1"}}], ids=str
)
def test_a_lease_takes_no_task_that_needs_the_node_or_another_worker(client, options):
    client.lease(WORKER)
    assert targets(client.singles(1, client.function(TASK_US, **options))) == [None]


def test_a_task_with_remote_inputs_goes_to_the_node(client):
    client.lease(WORKER)
    number = client.tasks.submit(client.plain, b"arguments", None, Inputs([bytes(16)]))
    client.tasks.close_open()
    assert client.queued_at_node() == [number]


def test_a_submitter_without_capacity_does_not_pipeline(client):
    client.leases.capacity = {}
    client.lease(WORKER)
    assert targets(client.singles(2)) == [WORKER, None]


def test_one_outlier_does_not_make_a_function_seem_long(client):
    client.plain.record_duration(15_000, 1)
    assert client.plain.estimate_us < 2000
    client.plain.record_duration(50_000, 1)
    assert client.plain.estimate_us > 10_000


# -- least queued time and the bound -------------------------------------------------------------


def test_each_task_goes_to_the_lease_with_the_least_queued_time(client):
    client.lease(WORKER, OTHER)
    assert client.submit(1, client.function(3500)).target == WORKER
    batches = client.singles(5)
    assert targets(batches) == [OTHER] * 4 + [WORKER]
    client.arrive(batches[0], 0, ONE)
    assert targets(client.singles(2)) == [OTHER, OTHER]


def test_tasks_beyond_the_bound_go_to_the_node(client):
    client.lease(WORKER)
    batches, fit = client.singles(30), LEASED_BACKLOG_US // TASK_US + 1
    assert targets(batches) == [WORKER] * fit + [None] * (30 - fit)
    assert all(batch.sent for batch in batches)


def test_admission_counts_all_pending_tasks_of_a_function(client):
    client.lease(WORKER, OTHER)
    client.leases.backlog_us = 2 * TASK_US
    assert targets(client.singles(6)) == [WORKER, OTHER] * 2 + [None] * 2


# -- acquisition ---------------------------------------------------------------------------------


def test_batches_wait_for_one_request_and_run_in_order(client):
    waiting = [client.request(), client.submit(), client.submit()]
    assert taken(client.outbox) == []
    assert client.tasks.unfinished() == []
    client.grant(WORKER)
    client.grant(None)
    assert [run[3] for run in client.sent(messages.Run)] == [each.first for each in waiting]


def test_a_waiting_batch_takes_a_lease_that_becomes_idle(client):
    client.lease(WORKER)
    running, waiting = client.submit(), client.submit()
    assert not waiting.sent
    client.arrive(running, 0, ONE)
    assert waiting.target == WORKER


def test_a_refusal_sends_the_waiting_batches_to_the_node(client):
    waiting = [client.request(), client.submit()]
    client.grant(None)
    assert client.queued_at_node() == [batch.first for batch in waiting]


def test_refusals_back_off_exponentially_until_a_grant(client):
    def tasks_until_a_request():
        before = len(client.results)
        batch = client.request()
        count = len(client.results) - before
        client.grant(None)
        client.arrive(batch, 0, ONE)
        return count

    assert [tasks_until_a_request() for _ in range(10)] == [2, 2, 4, 8, 16, 32, 64, 128, 256, 256]
    client.lease(WORKER)
    client.leases.on_revoked(WORKER, busy=False)
    assert [tasks_until_a_request() for _ in range(3)] == [0, 2, 4]


def test_no_more_leases_are_requested_than_the_node_has_workers(client):
    client.lease(WORKER, OTHER)
    client.singles(10)
    assert client.sent(messages.Lease) == []


# -- revocation and turns ------------------------------------------------------------------------


def test_an_idle_lease_is_returned_when_it_is_revoked(client):
    client.lease(WORKER)
    client.leases.on_revoked(WORKER, busy=False)
    assert client.sent(messages.ReturnLease) == [[WORKER]]


def test_a_busy_submitter_keeps_a_revoked_lease_for_a_turn(client):
    client.lease(WORKER)
    client.leases.on_revoked(WORKER, busy=True)
    assert client.leases.is_turn_running
    for _ in range(10):
        batch = client.submit()
        assert batch.target == WORKER
        client.arrive(batch, 0, ONE)
    assert client.sent(messages.ReturnLease) == []
    client.leases.end_turn()
    assert client.sent(messages.ReturnLease) == [[WORKER]]
    client.submit()
    assert client.sent(messages.Lease) == [[client.plain.number]]


def test_a_submitter_with_tasks_at_the_node_gets_no_turn(client):
    client.lease(WORKER)
    client.submit(1, client.function(TASK_US, max_calls=1))
    client.leases.on_revoked(WORKER, busy=True)
    assert client.sent(messages.ReturnLease) == [[WORKER]]


def test_a_lease_drains_after_its_turn(client):
    client.lease(WORKER, OTHER)
    first, _other, second = client.singles(3)
    client.leases.on_revoked(WORKER, busy=True)
    client.leases.end_turn()
    client.arrive(first, 0, ONE)
    assert client.sent(messages.ReturnLease) == []
    assert targets(client.singles(1)) == [OTHER]
    client.arrive(second, 0, ONE)
    assert client.sent(messages.ReturnLease) == [[WORKER]]


def test_a_revoked_lease_takes_a_short_queue_only(client):
    client.lease(WORKER)
    client.leases.on_revoked(WORKER, busy=True)
    assert targets(client.singles(10)).count(WORKER) == LEASED_TASK_US // TASK_US + 1


@pytest.mark.parametrize("overtakes", [False, True])
def test_a_lease_that_is_revoked_from_the_start_runs_the_waiting_task(client, overtakes):
    batch = client.request()
    if overtakes:
        client.leases.on_revoked(WORKER, busy=False)
    client.grant(WORKER, is_revoked=not overtakes)
    assert batch.target == WORKER
    assert client.leases.is_turn_running
    client.leases.end_turn()
    assert client.sent(messages.ReturnLease) == []
    client.arrive(batch, 0, ONE)
    assert client.sent(messages.ReturnLease) == [[WORKER]]


def test_an_early_revocation_applies_to_one_lease_of_that_worker(client):
    client.leases.requested["another key"] = None
    client.leases.on_revoked(OTHER, busy=False)
    client.lease(WORKER)
    assert not client.leases.is_turn_running
    for is_returned in (True, False):
        client.leases.requested[client.plain.scheduling_key] = None
        client.grant(OTHER)
        assert client.sent(messages.ReturnLease) == [[OTHER]] * is_returned


def test_a_revocation_that_has_crossed_a_return_is_forgotten(client):
    client.leases.on_revoked(OTHER, busy=False)
    client.lease(WORKER)
    client.leases.requested[client.plain.scheduling_key] = None
    client.grant(OTHER)
    assert client.sent(messages.ReturnLease) == []


def test_a_repeated_grant_does_not_revive_a_returned_lease(client):
    client.tasks.cancel(client.request().first, ERROR)
    for _ in range(2):  # The client handles an interrupted message again.
        client.grant(WORKER, is_revoked=True)
    assert client.sent(messages.ReturnLease) == [[WORKER]]


def test_the_second_sweep_returns_an_unused_lease(client):
    client.lease(WORKER)
    client.leases.release_idle()
    assert client.sent(messages.ReturnLease) == []
    client.leases.release_idle()
    assert client.sent(messages.ReturnLease) == [[WORKER]]


# -- stalls --------------------------------------------------------------------------------------


def test_a_stalled_worker_gets_no_tasks_until_its_long_task_finishes(client):
    client.lease(WORKER, OTHER)
    long, _other, behind = client.singles(3)
    for _ in range(2):  # The client handles an interrupted message again.
        client.tasks.on_tasks_returned(WORKER, behind.first, 0, 1)
    assert client.queued_at_node() == [behind.first]
    assert targets(client.singles(2)) == [OTHER, OTHER]
    client.arrive(long, 0, ONE)
    assert targets(client.singles(2)) == [WORKER, WORKER]


def test_a_stall_returns_the_idle_leases(client):
    client.lease(WORKER, OTHER)
    _long, other, behind = client.singles(3)
    client.arrive(other, 0, ONE)
    client.tasks.on_tasks_returned(WORKER, behind.first, 0, 1)
    assert client.sent(messages.ReturnLease) == [[OTHER]]


def test_a_requeued_tail_becomes_a_batch_that_keeps_its_references(client):
    client.lease(WORKER)
    batch, weights = client.submit(4, client.function(10)), object()
    batch.keepalive = [[weights]]
    for _ in range(2):
        client.tasks.on_tasks_returned(WORKER, batch.first, 2, 4)
    assert client.queued_at_node() == [batch.first + 2, batch.first + 3]
    client.arrive(batch, 0, ONE, TWO)
    (tail,) = client.tasks.batches.values()
    assert tail.keepalive == [[weights]]
    assert not client.leases.held[WORKER].batches


# -- cancellation --------------------------------------------------------------------------------


def test_a_task_that_waits_for_a_grant_is_cancelled_locally(client):
    batch = client.request()
    assert client.tasks.cancel(batch.first, ERROR)
    client.grant(WORKER)
    assert client.results[batch.first] == ERROR
    assert client.sent(messages.Run) == []


def test_a_waiting_batch_goes_to_the_node_when_one_of_its_tasks_is_cancelled(client):
    client.request()
    batch = client.submit(3, client.function(10))
    assert not client.tasks.cancel(batch.first + 1, ERROR)
    assert client.queued_at_node() == [batch.first + item for item in range(3)]


@pytest.mark.parametrize("worker_has_replied", [False, True])
@pytest.mark.parametrize("low", [0, 1], ids=["whole batch", "tail"])
def test_a_cancelled_task_is_not_requeued(client, low, worker_has_replied):
    client.lease(WORKER)
    batch = client.submit(3, client.function(10))
    first = batch.first
    assert not client.tasks.cancel(first + 1, ERROR)
    if worker_has_replied:
        client.arrive(batch, 1, ERROR, special=True)
    client.tasks.on_tasks_returned(WORKER, first, low, 3)
    assert client.results[first + 1] == ERROR
    assert client.queued_at_node() == [first, first + 2][low:]
    assert client.tasks.cancelled == {}


@pytest.mark.usefixtures("no_collector")
@pytest.mark.parametrize("by_profiler", [False, True])
@pytest.mark.parametrize("low", [0, 1], ids=["whole batch", "tail"])
def test_an_interrupted_requeue_sends_each_uncancelled_task_once(low, by_profiler):
    def prepare():
        client = Submitter()
        client.lease(WORKER)
        first = client.submit(4, client.function(10)).first
        client.tasks.cancel(first + 2, ERROR)
        return client, first, partial(client.tasks.on_tasks_returned, WORKER, first, low, 4)

    for place, count in places_of(prepare()[-1], by_profiler=by_profiler).items():
        for occurrence in range(1, count + 1):
            client, first, event = prepare()
            interrupted_at(place, occurrence, event, by_profiler=by_profiler)
            client.tasks.repair_after_interrupt()
            event()
            assert client.queued_at_node() == [first, first + 1, first + 3][low:], place
            assert client.results[first + 2] == ERROR
            client.tasks.check()


# -- worker death --------------------------------------------------------------------------------


def test_the_unfinished_tasks_of_a_dead_worker_go_to_the_node(client):
    client.lease(WORKER)
    batch = client.submit(3, client.function(10))
    (behind,) = client.singles(1)
    client.arrive(batch, 0, ONE)
    assert client.tasks.worker_died(WORKER, "killed") == []
    assert client.queued_at_node() == [batch.first + 1, batch.first + 2, behind.first]
    assert not client.leases.held


def test_a_task_without_retries_dies_with_its_worker(client):
    client.lease(WORKER)
    batch = client.submit(1, client.function(TASK_US, retries=0))
    assert client.tasks.worker_died(WORKER, "killed") == [batch]
    assert client.queued_at_node() == []


# -- random runs ---------------------------------------------------------------------------------


@pytest.mark.slow
def test_each_task_gets_exactly_one_outcome_in_random_runs():
    for seed in range(100):
        LeaseCluster(seed).run(150)


@pytest.mark.usefixtures("no_collector")
@pytest.mark.parametrize("hook", sweep(["tracer", "profiler"], in_ci=1))
@pytest.mark.slow
def test_an_asynchronous_exception_at_any_point_loses_and_repeats_no_task(hook):
    """Interrupts each kind of event at the first and last visit of each code location."""
    interruptions = {}
    for seed in range(24):
        recorded = LeaseCluster(seed, records_places=hook)
        recorded.run(80)
        for step, event, places in recorded.places:
            for place, count in places.items():
                for occurrence in {1, count}:
                    found = seed, (step, place, occurrence, hook == "profiler")
                    interruptions.setdefault((event, place, occurrence > 1), found)
    assert len(interruptions) > 300
    failures = {}
    for (event, place, _is_last), (seed, interruption) in interruptions.items():
        try:
            LeaseCluster(seed, interruption).run(80)
        except Exception as error:
            failures[event, place] = seed, interruption[0], repr(error)
    assert not failures, "\n".join(map(str, failures.items()))
