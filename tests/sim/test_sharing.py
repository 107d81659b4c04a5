"""Jobs share a cluster by dominant resource fairness, wherever their drivers run."""

import functools
import itertools
import random

import pytest

import zray
from tests.sim import programs
from tests.sim.scenario import scenario as seeded_scenario
from tests.tiers import sweep
from zray.brokers.scheduling.claims import Claims
from zray.brokers.scheduling.remote_grants import RemoteGrants
from zray.brokers.scheduling.types import GrantWorker
from zray.util import placement_group, remove_placement_group
from zray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

pytestmark = pytest.mark.sim

PLACES = ["head", "other", "laptop"]
scenario = functools.partial(seeded_scenario, long_seeds=2)


def combinations(names, first, *others):
    """Without --long, each value of the first parameter runs once, and the others vary with it."""
    rows = [
        (value, *(each[(at + shift + 1) % len(each)] for shift, each in enumerate(others)))
        for at, value in enumerate(first)
    ]
    rows += [row for row in itertools.product(first, *others) if row not in rows]
    return pytest.mark.parametrize(names, sweep(rows, in_ci=len(first), rows=True))


@zray.remote
def trial(name, seconds):
    programs.sleep(seconds)
    programs.note(name)


def submit(name, seconds=0.2, count=1000, **options):
    task = trial.options(**options)
    return [task.remote(name, seconds * (0.6 + each * 0.618 % 0.8)) for each in range(count)]


def start_sweep(cluster, node, name="sweep", seconds=0.2, **options):
    cluster.run(node, lambda: zray.get(submit(name, seconds, **options)))
    advance(cluster, name, 8)


def advance(cluster, name, count):
    goal = cluster.notes.count(name) + count
    cluster.run_until(lambda: cluster.notes.count(name) >= goal, what=f"{name} does not advance")


def two_nodes(cluster, *places, cpus=4):
    nodes = {"head": cluster.start(cpus), "other": cluster.start(cpus)}
    return [nodes.get(each) or cluster.remote(*nodes.values()) for each in places]


ONE_OF = {
    "CPU": {"num_cpus": 1},
    "GPU": {"num_cpus": 0, "num_gpus": 1},
    "slot": {"num_cpus": 0, "resources": {"slot": 1}},
}


def driver_of_one_worker_node(cluster, place):
    """Start a node with two of each resource, and return the node for a driver."""
    head = cluster.start(2, {"GPU": 2, "slot": 2, "worker node": 1})
    return (
        head if place == "head" else cluster.start(0) if place == "other" else cluster.remote(head)
    )


def completions_until(cluster, request):
    before = len(cluster.notes)
    kept = request()
    return len(cluster.notes) - before, kept


def task(cpus):
    zray.get(programs.call.options(num_cpus=cpus).remote(int), timeout=40)


@zray.remote
class Service:
    def pid(self):
        return programs.getpid()


@zray.remote(num_cpus=0)
class Caller:
    def call(self, function, *arguments):
        return function(*arguments)


def actor(cpus=None, **options):
    handle = Service.options(**{"num_cpus": cpus, **options}).remote()
    zray.get(handle.pid.remote(), timeout=40)
    return handle


def pass_a_waiting_claim(cluster):
    """Start a whole node's worth of tasks, after which a claim for both CPUs reserves them."""
    cluster.sleep(0.1)
    for _ in range(2):
        task(1)


def group(*cpus, strategy="PACK"):
    made = placement_group([{"CPU": each} for each in cpus], strategy)
    assert made.wait(120)
    return made


REQUESTS = {
    "task": lambda: task(1),
    "large task": lambda: task(4),
    "default actor": actor,
    "large actor": lambda: actor(3),
    "group": lambda: group(1),
    "wide group": lambda: group(2, 1, 3),
}


@combinations("kind, sweeper, asker", REQUESTS, PLACES, PLACES)
@scenario
def test_a_request_passes_the_backlog_of_another_job(cluster, kind, sweeper, asker):
    first, second = two_nodes(cluster, sweeper, asker)
    start_sweep(cluster, first, seconds=0.5)
    with cluster.driver(second):
        count, _kept = completions_until(cluster, REQUESTS[kind])
        assert count <= 24
        advance(cluster, "sweep", 4)


@combinations("kind, place", [*REQUESTS][1:-1], ["head", "laptop"])
@scenario
def test_a_request_passes_the_backlog_of_its_own_job(cluster, kind, place):
    with cluster.driver(*two_nodes(cluster, place)):
        _refs = submit("sweep", 1.0)
        advance(cluster, "sweep", 8)
        assert completions_until(cluster, REQUESTS[kind])[0] <= 280


@combinations("first, second, seconds", PLACES, PLACES, [0.4, 2.0])
@scenario
def test_two_jobs_get_equal_time_whatever_their_tasks_take(cluster, first, second, seconds):
    nodes = two_nodes(cluster, first, second)
    start_sweep(cluster, nodes[0], "first", 0.8)
    start_sweep(cluster, nodes[1], "second", seconds)
    cluster.notes.clear()
    cluster.sleep(10)
    cpus = cluster.notes.count("first") * 0.8 / 10, cluster.notes.count("second") * seconds / 10
    assert min(cpus) > 3.3, cpus


@pytest.mark.parametrize("seed", sweep(range(1, 20), in_ci=1))
@scenario
def test_every_feasible_request_starts_within_a_bounded_number_of_completions(cluster, seed):
    draw = random.Random(seed)
    *sweepers, asker = two_nodes(cluster, *draw.choices(PLACES, k=3))
    for name, node in enumerate(sweepers):
        start_sweep(cluster, node, name, draw.uniform(0.5, 1), num_cpus=draw.choice([0.5, 1, 2]))
    with cluster.driver(asker):
        nodes = cluster.nodes[:2]
        held = draw.randrange(3)  # The job's share may be the largest.
        _actors = [actor(held, **programs.near(node, soft=False)) for node in nodes]
        for _ in range(4):
            request, cpus = draw.choice([task, actor, group]), draw.randint(1, 4 - held)
            count, kept = completions_until(cluster, lambda: request(cpus))  # noqa: B023
            assert count <= 200, (request, cpus)
            if kept is not None:
                (zray.kill if request is actor else remove_placement_group)(kept)
        for name in range(2):
            advance(cluster, name, 2)


@combinations("kind, place", ["actors", "group", "detached", "nested"], ["head", "laptop"])
@scenario
def test_a_job_does_not_shut_out_its_own_earlier_tasks(cluster, kind, place):
    head = cluster.start(2)
    with cluster.driver(head if place == "head" else cluster.remote(head)):
        if kind == "nested":
            nested = zray.remote(lambda: zray.get(submit("sweep", 0.5, count=2)))
            refs = [nested.remote() for _ in range(40)]
        else:
            refs = submit("sweep", 0.5, count=80)
        advance(cluster, "sweep", 1)
        if kind != "actors":
            made = placement_group([{"CPU": 2}], lifetime=kind if kind == "detached" else None)
            zray.get(refs, timeout=60)
            assert made.wait(5)
            remove_placement_group(made)
        else:
            actors = [Service.options(num_cpus=1).remote() for _ in range(2)]
            zray.get(refs + [each.pid.remote() for each in actors], timeout=60)


@pytest.mark.parametrize("kind", ["task", "actor", "group"])
@scenario
def test_nothing_is_reserved_for_what_cannot_fit_beside_the_actors(cluster, kind):
    head = cluster.start(4)
    with cluster.driver(head):
        _kept = actor(1)
        start_sweep(cluster, head)
        cluster.run(head, {"task": task, "actor": actor, "group": group}[kind], 4)
        cluster.notes.clear()
        cluster.sleep(4)
        assert len(cluster.notes) > 0.9 * 3 * 4 / 0.2


def parent(how):
    programs.sleep(1)
    child = trial.remote("child", 0.1)
    zray.get(child) if how == "blocks" else programs.await_note("child")


@pytest.mark.parametrize("how", ["blocks", "polls"])
@scenario
def test_a_reservation_lets_the_children_of_a_task_in_its_way_run(cluster, how):
    head = cluster.start(2, programs.SLOT)
    large = programs.call.options(num_cpus=2, resources=programs.SLOT)
    with cluster.driver(head):
        slot = programs.SLOT if how == "blocks" else {}
        ref = programs.call.options(num_cpus=1, resources=slot).remote(parent, how)
        cluster.sleep(0.2)
        other = cluster.run(head, lambda: zray.get(large.remote(int)))
        pass_a_waiting_claim(cluster)
        zray.get(ref, timeout=2)
        assert cluster.result(other) == 0


@combinations("kind, place", ["task", "group"], ["head", "laptop"])
@scenario
def test_a_reservation_gives_up_on_a_task_that_awaits_the_work_held_back(cluster, kind, place):
    head = cluster.start(2)
    with cluster.driver(head if place == "head" else cluster.remote(head)):
        ref = programs.call.options(num_cpus=1).remote(programs.await_note, "late")
        cluster.sleep(0.2)
        other = cluster.run(head, lambda: {"task": task, "group": group}[kind](2) and None)
        pass_a_waiting_claim(cluster)
        cluster.sleep(1)
        zray.get([ref, trial.remote("late", 0)], timeout=10)
        cluster.result(other)


@combinations("kind, place", ["large task", "wide group"], ["head", "laptop"])
@scenario
def test_a_reservation_outlasts_long_tasks(cluster, kind, place):
    sweeper, asker = two_nodes(cluster, place, "other")
    cluster.run(sweeper, lambda: zray.get(submit("sweep", 12, count=100)))
    cluster.sleep(1)
    with cluster.driver(asker):
        # A lease shows only the rest of each task, so a group may need several attempts.
        assert completions_until(cluster, REQUESTS[kind])[0] <= (60 if "group" in kind else 24)


@combinations("kind, place", ["large", "default", "bundle"], PLACES)
@scenario
def test_a_restarting_actor_keeps_its_resources(cluster, kind, place):
    sweeper, owner = two_nodes(cluster, "head", place, cpus=2)
    with cluster.driver(owner):
        options = {}
        if kind == "bundle":
            options["scheduling_strategy"] = PlacementGroupSchedulingStrategy(group(2))
        policy = zray.RestartPolicy(backoff=1)
        service = actor(
            None if kind == "default" else 2, restart_policy=policy, max_task_retries=-1, **options
        )
        cluster.run(sweeper, lambda: zray.get(submit("sweep", 1000, count=20)))
        _rivals = submit("rival", 1000, count=2, **options)
        cluster.sleep(1)
        for _ in range(3):
            cluster.kill(cluster.worker(zray.get(service.pid.remote(), timeout=3)))
        cluster.sleep(0.5)  # The job ends during a backoff, and must leak nothing.


@scenario
def test_an_actor_in_a_shared_worker_keeps_its_resources(cluster):
    with cluster.driver(cluster.start(2)):
        service = actor(1, isolation="shared", max_restarts=1, max_task_retries=-1)
        _rivals = submit("rival", 1000, count=4)
        cluster.kill(cluster.worker(pid := zray.get(service.pid.remote())))
        assert zray.get(service.pid.remote(), timeout=3) != pid


@scenario
def test_a_group_passes_the_queued_groups_of_another_job(cluster):
    def trials():
        for each in [placement_group([{"CPU": 1}]) for _ in range(60)]:
            each.wait(60)
            programs.sleep(0.2)
            remove_placement_group(each)
            programs.note("sweep")

    head = cluster.start(2)
    cluster.run(head, trials)
    advance(cluster, "sweep", 2)
    with cluster.driver(head):
        assert completions_until(cluster, lambda: group(1))[0] <= 3


@pytest.mark.parametrize("place", PLACES)
@scenario
def test_two_groups_that_each_need_all_nodes_do_not_deadlock(cluster, place):
    sweeper, *askers = two_nodes(cluster, place, "head", "other")
    start_sweep(cluster, sweeper)
    jobs = [cluster.run(node, lambda: remove_placement_group(group(3, 3))) for node in askers]
    assert completions_until(cluster, lambda: [*map(cluster.result, jobs)])[0] <= 160


@scenario
def test_a_pool_of_actors_does_not_shut_out_the_second_stage_of_earlier_tasks(cluster):
    with cluster.driver(cluster.start(2)):
        refs = [trial.remote(each, 0.5) for each in submit("first", 0.5, count=10)]
        advance(cluster, "first", 2)
        actors = [Service.options(num_cpus=1).remote() for _ in range(2)]
        zray.get(refs + [each.pid.remote() for each in actors], timeout=30)


@combinations("slow, kind", [0, 1], ["task", "group"])
@scenario
def test_a_request_does_not_stay_at_a_node_with_long_tasks(cluster, slow, kind):
    *nodes, laptop = two_nodes(cluster, *PLACES, cpus=2)
    start_sweep(cluster, nodes[1 - slow], seconds=0.5, **programs.near(nodes[1 - slow], soft=False))
    long = trial.options(num_cpus=2, **programs.near(nodes[slow], soft=False))
    cluster.run(nodes[slow], lambda: zray.get([long.remote("long", each) for each in (8, 99)]))
    advance(cluster, "long", 1)
    with cluster.driver(laptop):
        assert completions_until(cluster, lambda: {"task": task, "group": group}[kind](2))[0] < 20


@scenario
def test_a_task_that_polls_for_its_own_pool_of_actors_gets_it(cluster):
    def train():
        task(1)
        actors = [Service.options(num_cpus=1).remote() for _ in range(2)]
        refs = [each.pid.remote() for each in actors]
        while zray.wait(refs, num_returns=2, timeout=0.1)[1]:
            pass

    with cluster.driver(cluster.start(2)):
        zray.get(programs.call.options(num_cpus=1).remote(train), timeout=10)


@scenario
def test_a_waiting_prepare_that_makes_no_claim_is_answered_at_once(cluster):
    """No correct coordinator sends these, but they must not break the scheduling pass."""
    head = cluster.start(1)
    laptop = cluster.remote(head)
    for node, bundle in (head, {}), (laptop, {"CPU": 1}):
        groups = node.placement_groups
        groups.on_coordinator_request(node.node_id, "PREPARE", bytes(16), 1, {0: bundle}, "", True)
        assert not groups.reservations.waiting
    with cluster.driver(laptop):
        task(1)


@combinations("later, resource, place", [6, 100], ["CPU", "GPU", "slot"], PLACES)
@scenario
def test_tasks_before_and_after_a_pool_of_actors_all_finish(cluster, later, resource, place):
    with cluster.driver(driver_of_one_worker_node(cluster, place)):
        options = ONE_OF[resource]
        refs = submit("earlier", 0.2, count=6, **options)
        advance(cluster, "earlier", 1)
        _pool = [Service.options(**options).remote() for _ in range(2)]
        zray.get(refs + submit("later", 0.1, count=later, **options), timeout=30)


@combinations("resource, place", ["CPU", "GPU", "slot"], PLACES)
@scenario
def test_actors_wait_for_chains_of_earlier_tasks(cluster, resource, place):
    with cluster.driver(driver_of_one_worker_node(cluster, place)):
        options = ONE_OF[resource]
        refs = submit("earlier", 0.3, count=6, **options)
        for _ in range(8):
            refs = [trial.options(**options).remote(each, 0.3) for each in refs]
        advance(cluster, "earlier", 1)
        pool = [Service.options(**options).remote() for _ in range(2)]
        zray.get(refs + [each.pid.remote() for each in pool], timeout=30)


@combinations("resource, place", ["GPU", "slot"], PLACES)
@scenario
def test_a_long_task_does_not_use_up_the_wait_of_an_actor(cluster, resource, place):
    with cluster.driver(driver_of_one_worker_node(cluster, place)):
        options = ONE_OF[resource]
        _first = actor(**options)
        refs = [trial.options(**options).remote("long", 4)]
        cluster.sleep(0.5)
        second = Service.options(**options).remote()
        _call = second.pid.remote()  # Without a call, the wait has no bound.
        cluster.sleep(2.5)
        zray.get(refs + submit("later", 0.3, count=20, **options), timeout=30)


@pytest.mark.parametrize("kind", ["actor", "group"])
@pytest.mark.parametrize("resource", ["GPU", "slot"])
@scenario
def test_remote_tasks_keep_their_turn_between_two_requests(cluster, monkeypatch, resource, kind):
    expire, receive, gap_ends = Claims.request_expired, RemoteGrants.on_request, [0.0]

    def expire_and_end_the_task(claims, request):
        expire(claims, request)
        if request.is_for_tasks and not gap_ends[0]:
            gap_ends[0] = cluster.world.now + 0.15
            cluster.notes.append("expired")

    def receive_late(grants, requester, number, *arguments, **options):
        if cluster.world.now < gap_ends[0] and not options["for_actor"]:
            grants._state.commands.append(GrantWorker(requester, number, None))
        else:
            receive(grants, requester, number, *arguments, **options)

    monkeypatch.setattr(Claims, "request_expired", expire_and_end_the_task)
    monkeypatch.setattr(RemoteGrants, "on_request", receive_late)
    cluster.world.slow = 0.0
    with cluster.driver(driver_of_one_worker_node(cluster, "other")):
        options = ONE_OF[resource]
        _first = actor(**options)
        refs = [programs.call.options(**options).remote(programs.await_note, "expired")]
        cluster.sleep(0.5)
        if kind == "actor":
            refs.append((second := Service.options(**options).remote()).pid.remote())
        else:
            refs.append((second := placement_group([{resource: 1}])).ready())
        cluster.sleep(2.5)  # The node revokes the task's lease meanwhile.
        zray.get(refs + submit("later", 0.3, count=5, **options), timeout=30)
        del second


def ask_for_pool(resource):
    pool = [Service.options(**ONE_OF[resource]).remote() for _ in range(2)]
    return [each.pid.remote() for each in pool], lambda: [*map(zray.kill, pool)]


def ask_for_group(resource):
    made = placement_group([{resource: 2}])
    return [made.ready()], lambda: remove_placement_group(made)


def evaluate(resource):
    refs, release = ask_for_pool(resource)
    zray.get(refs)
    release()


def ask_in_task(resource, **options):
    return [programs.call.options(**options).remote(evaluate, resource)], int


ASKERS = {
    "itself": ask_for_pool,
    "group": ask_for_group,
    "task": ask_in_task,
    "task beside the resources": functools.partial(ask_in_task, resources={"worker node": 1}),
    "actor": lambda resource: ([Caller.remote().call.remote(evaluate, resource)], int),
}


def keep_in_flight(window, resource, asker):
    """Replace each finished task until the asker has been served, and return their number."""
    task = trial.options(**ONE_OF[resource])
    pending = [task.remote("stream", 0.1) for _ in range(window)]
    count, refs = -10, None
    while count < 300 and (refs is None or zray.wait(refs, num_returns=len(refs), timeout=0)[1]):
        done, pending = zray.wait(pending, timeout=0.1)
        pending += [task.remote("stream", 0.1) for _ in done]
        count += len(done)
        if refs is None and count >= 0:
            refs, release = ASKERS[asker](resource)
    release()
    zray.get(pending + refs, timeout=10)
    return count


@combinations("place, resource, window", PLACES, ["GPU", "slot"], [2, 8])
@pytest.mark.parametrize("asker", ASKERS)
@scenario
def test_actors_do_not_starve_behind_later_tasks(cluster, asker, place, resource, window):
    # After its epochs, a bundle of two units must become overdue before it reserves them.
    passed_max = 150 if asker == "group" else 100
    with cluster.driver(driver_of_one_worker_node(cluster, place)):
        assert keep_in_flight(window, resource, asker) <= passed_max


@pytest.mark.parametrize("asker", sweep(ASKERS, in_ci=2))
@scenario
def test_actors_do_not_starve_behind_the_later_tasks_of_a_task(cluster, asker):
    with cluster.driver(driver_of_one_worker_node(cluster, "head")):
        assert zray.get(programs.call.remote(keep_in_flight, 8, "GPU", asker)) <= 100


@pytest.mark.parametrize("depth", [0, 1])
@scenario
def test_actors_do_not_wait_for_the_task_that_has_created_them(cluster, depth):
    def train(depth):
        if depth:
            return zray.get(programs.call.options(num_cpus=1).remote(train, depth - 1))
        task(1)
        began = programs.now()
        evaluate("CPU")
        return programs.now() - began

    with cluster.driver(cluster.start(2)):
        one_round = programs.call.options(num_cpus=1)
        waits_s = [zray.get(one_round.remote(train, depth)) for _ in range(5)]
        assert sorted(waits_s)[2] < 0.2, waits_s


def rank(round_number, number, count):
    programs.note((round_number, number))
    for each in range(count):
        programs.await_note((round_number, each))
    programs.sleep(0.1)


@combinations("ranks, cpus, place", [2, 4], [1, 0.5], ["head", "laptop"])
@scenario
def test_a_reservation_does_not_stall_tasks_that_wait_for_each_other(cluster, ranks, cpus, place):
    head, count = cluster.start(4), int(ranks / cpus)
    start_sweep(cluster, head, seconds=0.3, num_cpus=4)
    with cluster.driver(head if place == "head" else cluster.remote(head)):
        for round_number in range(5):
            began, refs = cluster.now, []
            for number in range(count):
                refs += [
                    programs.call.options(num_cpus=cpus).remote(rank, round_number, number, count)
                ]
                programs.await_note((round_number, number))
            zray.get(refs)
            assert cluster.now - began < 4
            advance(cluster, "sweep", 1)


@scenario
def test_the_stalls_of_a_reservation_do_not_double(cluster):
    head = cluster.start(2)
    start_sweep(cluster, head, seconds=0.3, num_cpus=2)
    with cluster.driver(head):
        small = programs.call.options(num_cpus=1)
        stalls_s = []
        for round_number in range(3):
            first = small.remote(rank, round_number, 0, 2)
            programs.await_note((round_number, 0))
            began = cluster.now
            for _ in range(3):  # The large task has been passed, so it reserves.
                zray.get(trial.remote("other", 0.1))
            zray.get([first, small.remote(rank, round_number, 1, 2)])
            stalls_s.append(cluster.now - began)
            advance(cluster, "sweep", 1)
        assert 4 < min(stalls_s) <= max(stalls_s) < 9, stalls_s


@scenario
def test_a_large_task_passes_a_job_that_never_has_a_backlog(cluster):
    def overlap():
        pending = [trial.remote("sweep", 0.2)]
        while True:
            pending.append(trial.remote("sweep", 0.4))
            pending = zray.wait(pending)[1]

    head = cluster.start(2)
    cluster.run(head, overlap)
    advance(cluster, "sweep", 4)
    with cluster.driver(head):
        assert completions_until(cluster, lambda: task(2))[0] <= 8


@scenario
def test_actors_wait_for_the_chains_of_the_task_that_has_created_them(cluster):
    def train():
        step = trial.options(num_cpus=1)
        last = step.remote(step.remote(step.remote("first", 0.1), 0.1), 0.1)
        pool = [Service.options(num_cpus=1).remote() for _ in range(2)]
        return len(zray.get([last, *(each.pid.remote() for each in pool)], timeout=30))

    with cluster.driver(cluster.start(2)):
        assert zray.get(programs.call.options(num_cpus=1).remote(train)) == 3


@combinations("resource, place", ["GPU", "slot"], PLACES)
@scenario
def test_actors_wait_for_a_window_of_tasks_that_ends_before_their_use(cluster, resource, place):
    with cluster.driver(driver_of_one_worker_node(cluster, place)):
        step = trial.options(**ONE_OF[resource])
        pending = [step.remote("window", 0.3) for _ in range(4)]
        advance(cluster, "window", 1)
        pool = [Service.options(**ONE_OF[resource]).remote() for _ in range(2)]
        for _ in range(40):
            zray.get(pending.pop(0), timeout=30)
            pending.append(step.remote("window", 0.3))
        zray.get(pending + [each.pid.remote() for each in pool], timeout=30)
