"""Tasks, actors and objects while nodes die, stall or are drained."""

import itertools

import pytest

import zray
from tests.sim import programs
from tests.sim.programs import ON_SLOT, SLOT, Log, call, here, near
from tests.sim.scenario import scenario
from zray import errors

pytestmark = pytest.mark.sim

FAR = {"far": 2}
MB = 1 << 20


@zray.remote
def waits(item):
    """Note the start of the task, and return its node after the note "go"."""
    programs.note((item, programs.getpid()))
    programs.await_note("go")
    return here()


def three_nodes(cluster):
    return cluster.start(), cluster.start(2, FAR), cluster.start(2, FAR)


# -- tasks ---------------------------------------------------------------------------------------


@scenario
def test_a_task_without_retries_fails_when_its_node_dies(cluster):
    head, victim, _other = three_nodes(cluster)
    with cluster.driver(head):
        refs = [waits.options(resources={"far": 1}, max_retries=0).remote(n) for n in range(4)]
        cluster.run_until(lambda: len(cluster.notes) == 4)
        doomed = {item for item, pid in cluster.notes if cluster.worker(pid).node is victim}
        cluster.kill(victim)
        programs.note("go")
        assert len(doomed) == 2
        for item in doomed:
            with pytest.raises(errors.WorkerCrashedError):
                zray.get(refs[item])
        assert len(zray.get([ref for item, ref in enumerate(refs) if item not in doomed])) == 2


@scenario
def test_a_task_is_retried_when_its_remote_worker_is_killed(cluster):
    head, *_others = three_nodes(cluster)
    with cluster.driver(head):
        ref = waits.options(resources={"far": 1}).remote(0)
        ((_item, pid),) = cluster.run_until(lambda: cluster.notes)
        cluster.kill(cluster.worker(pid))
        cluster.run_until(lambda: len(cluster.notes) == 2)
        programs.note("go")
        assert zray.get(ref) != head.id


@scenario
def test_remote_workers_are_released_when_the_node_that_leased_them_dies(cluster):
    head, borrower, lender = cluster.start(), cluster.start(0), cluster.start(2, FAR)

    def borrow():
        refs = [waits.options(resources={"far": 1}).remote(item) for item in range(2)]
        log = Log.remote()
        zray.get(log.add.remote())
        programs.note("created")
        zray.get(refs)

    driver = cluster.run(borrower, borrow)
    cluster.run_until(lambda: len(cluster.notes) == 3)
    assert not lender.is_idle
    cluster.kill(borrower)
    cluster.run_until(lambda: lender.is_idle)
    with pytest.raises(errors.ClusterError):
        cluster.result(driver)
    with cluster.driver(head):
        refs = [call.options(resources={"far": 1}).remote(here) for _ in range(4)]
        assert set(zray.get(refs)) == {lender.id}


@scenario
def test_a_paused_node_does_not_block_work_that_other_nodes_can_run(cluster):
    head, _other, paused = three_nodes(cluster)
    with cluster.driver(head):
        refs = [waits.remote(item) for item in range(5)]
        cluster.run_until(lambda: len(cluster.notes) == 5)
        cluster.stall(paused)
        programs.note("go")
        assert len(zray.get(refs, timeout=15)) == 5
        assert paused.id not in zray.get([call.options(num_cpus=1).remote(here) for _ in range(20)])


@scenario
def test_remote_children_of_a_task_end_when_the_parents_node_dies(cluster):
    head, second, third = three_nodes(cluster)
    with cluster.driver(head):
        there = near(third, soft=False)
        parent = call.options(max_retries=0, **near(second, soft=False))
        ref = parent.remote(lambda: zray.get(waits.options(**there).remote(0)))
        cluster.run_until(lambda: cluster.notes)
        cluster.kill(second)
        with pytest.raises(errors.WorkerCrashedError):
            zray.get(ref)
        cluster.run_until(lambda: third.is_idle)


# -- actors --------------------------------------------------------------------------------------


@scenario
def test_an_actor_restarts_on_another_node_when_its_node_dies(cluster):
    head, first, second = cluster.start(), cluster.start(1, SLOT), cluster.start(1, SLOT)
    with cluster.driver(head):
        log = Log.options(max_restarts=2, max_task_retries=5, **ON_SLOT, **near(first)).remote()
        assert zray.get(log.node.remote()) == first.id
        cluster.kill(first)
        assert zray.get(log.node.remote()) == second.id


@scenario
def test_an_actor_without_restarts_dies_with_its_node(cluster):
    head, first, _second = cluster.start(), cluster.start(1, SLOT), cluster.start(1, SLOT)
    with cluster.driver(head):
        log = Log.options(**ON_SLOT, **near(first)).remote()
        assert zray.get(log.node.remote()) == first.id
        cluster.kill(first)
        with pytest.raises(errors.ActorDiedError, match="node"):
            zray.get(log.node.remote())


@pytest.mark.parametrize("fault", ["stall", "partition"])
@scenario
def test_a_node_that_is_paused_for_a_second_continues_unaffected(cluster, fault):
    head, host = cluster.start(), cluster.start(1, SLOT)
    with cluster.driver(head):
        log = Log.options(**ON_SLOT).remote()
        assert zray.get(log.add.remote()) == 0
        getattr(cluster, fault)(host)
        pending = [log.add.remote() for _ in range(100)]
        cluster.sleep(1.0)
        cluster.heal()
        assert zray.get(pending) == list(range(1, 101))
        cluster.sleep(3.0)
        assert [each["NodeID"] for each in zray.nodes() if each["Alive"]].count(host.id) == 1


@zray.remote(num_cpus=0, max_restarts=3, **ON_SLOT)
class Writer:
    def write(self, caller, number):
        programs.note((programs.getpid(), caller, number))
        programs.sleep(0.001)
        return number


def write_in_bursts(writer, caller):
    """Call until the note "over". Return the number of calls, and the results that came."""
    results, count, is_last = [], 0, False
    while not is_last:
        is_last = programs.is_noted("over")
        refs = [writer.write.remote(caller, count + number) for number in range(25)]
        count += len(refs)
        for ref in refs:
            try:
                results.append(zray.get(ref))
            except errors.ActorError:
                continue
    return count, results


@pytest.mark.parametrize("retries", [0, -1])
@pytest.mark.parametrize("removal", ["kill", "drain"])
@scenario
def test_each_incarnation_runs_each_callers_calls_in_order(cluster, retries, removal):
    head, first, far = cluster.start(), cluster.start(1, SLOT), cluster.start()
    with cluster.driver(head):
        writer = Writer.options(max_task_retries=retries).remote()
        zray.get(writer.__ray_ready__.remote())
        second = cluster.start(1, SLOT)
        callers = {each.name: call.options(**near(each)) for each in (head, far, second)}
        refs = [task.remote(write_in_bursts, writer, name) for name, task in callers.items()]
        cluster.run_until(lambda: {name for _pid, name, _number in cluster.notes} == {*callers})
        getattr(cluster, removal)(first)
        cluster.run_until(lambda: len({pid for pid, _name, _number in cluster.notes}) == 2, 5)
        programs.note("over")
        for name, (count, results) in zip(callers, zray.get(refs), strict=True):
            own = [each for each in cluster.notes if each[1] == name]
            lives = [[n for *_, n in life] for _, life in itertools.groupby(own, lambda e: e[0])]
            assert all(life == list(range(life[0], life[-1] + 1)) for life in lives)
            assert results == (list(range(count)) if retries else sorted(results))
            # The next incarnation continues without a gap, and may repeat unfinished calls.
            assert not retries or lives[-1][0] <= lives[0][-1] + 1


@pytest.mark.parametrize("isolation", ["process", "shared"])
@scenario
def test_no_call_after_a_kill_from_another_node_is_lost(cluster, isolation):
    def kill_and_call(log):
        for _ in range(4):
            zray.kill(log, no_restart=False)
            assert zray.get(log.add.remote()) == 0

    head, far = cluster.start(), cluster.start()
    with cluster.driver(head):
        for _ in range(3):
            log = Log.options(isolation=isolation, max_restarts=-1).remote()
            zray.get(call.options(**near(far)).remote(kill_and_call, log))


# -- objects -------------------------------------------------------------------------------------


def put_two(value):
    return [zray.put(bytes([value]) * MB), zray.put(value)]


@scenario
def test_a_reference_returned_just_before_its_owner_node_dies_is_valid(cluster):
    """The test waits for neither a successor nor the replication of lineage."""

    def hand_out(number):
        return [call.remote(abs, number), call.remote(bytes, 100_000 + number), zray.put(number)]

    with cluster.driver(cluster.start()):
        victim = cluster.start()
        refs = [zray.get(call.options(**near(victim)).remote(hand_out, n)) for n in range(8)]
        cluster.kill(victim)
        for number, three in enumerate(refs):
            assert zray.get(three) == [number, bytes(100_000 + number), number]


@scenario
def test_a_copy_of_a_put_value_outlives_its_owner_node(cluster):
    head, victim, third = (cluster.start() for _ in range(3))
    with cluster.driver(head):
        cluster.successor_of(victim)
        large, small = zray.get(call.options(**near(victim)).remote(put_two, 7))
        keeper = Log.options(**near(third)).remote()
        zray.get([keeper.add.remote([large]), keeper.add.remote(large)])
        cluster.kill(victim)
        assert zray.get([large, small]) == [b"\7" * MB, 7]


@scenario
def test_the_error_for_an_unrecoverable_object_gives_the_reason(cluster):
    head, victim = cluster.start(), cluster.start()
    with cluster.driver(head):
        cluster.successor_of(victim)
        large, small = zray.get(call.options(**near(victim)).remote(put_two, 7))
        cluster.kill(victim)
        with pytest.raises(errors.OwnerDiedError, match="second copy"):
            zray.get(large)
        assert zray.get(small) == 7


@scenario
def test_a_drained_node_hands_over_its_objects(cluster):
    """The large value is a put, so it cannot be reconstructed."""
    head, leaving = cluster.start(), cluster.start()
    with cluster.driver(head):
        cluster.successor_of(leaving)
        refs = zray.get(call.options(**near(leaving)).remote(put_two, 7))
        cluster.drain(leaving)
        assert zray.get(refs) == [b"\7" * MB, 7]


@pytest.mark.parametrize("together", [False, True])
@scenario
def test_objects_survive_the_drain_of_their_owner_and_then_of_their_holder(cluster, together):
    def own_objects(holder):
        stored_there = call.options(max_retries=0, **holder).remote(bytes, MB)
        zray.wait([stored_there], fetch_local=False)
        return [stored_there, zray.put(bytes(MB))]

    head, *leaving = (cluster.start() for _ in range(4))
    with cluster.driver(head):
        places = [near(each, soft=False) for each in leaving]
        tasks = [call.options(max_retries=0, **each) for each in places]
        made = [task.remote(own_objects, places[at - 1]) for at, task in enumerate(tasks)]
        refs = [ref for pair in zray.get(made) for ref in pair]
        for node in leaving:
            cluster.terminate(node)
            cluster.run_until(lambda node=node: together or node.dead)
        cluster.run_until(lambda: all(node.dead for node in leaving))
        assert zray.get(refs) == [bytes(MB)] * 6
