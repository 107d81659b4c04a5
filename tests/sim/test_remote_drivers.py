"""Scenarios in which two remote drivers use each other's actors, objects, names and topics."""

import pytest

import zray
from tests.sim import programs
from tests.sim.scenario import scenario
from zray import errors

LARGE = 3 << 20


@zray.remote(num_cpus=0)
class Log:
    def __init__(self):
        self.items = []

    def add(self, item):
        self.items.append(item)
        return len(self.items)

    def on_message(self, _key, value):
        self.items.append(value)

    def all(self):
        return self.items

    def count(self, end):
        yield from range(end)

    def pid(self):
        return programs.getpid()


def own():
    """Own a named subscriber and some objects, until the note "exit" exists."""
    log = Log.options(name="log", max_restarts=1, max_task_retries=1).remote()
    zray.topic("news").subscribe(log.on_message)
    refs = [zray.put("small"), zray.put(bytes(LARGE)), zray.put([zray.put(b"x" * LARGE)])]
    box = Log.options(name="box").remote()
    zray.get([box.add.remote(refs), log.all.remote()])
    del refs
    programs.note("ready")
    while not programs.is_noted("exit"):
        programs.sleep(0.5)


def start_owner(cluster, node):
    process = cluster.run(node, own)
    cluster.run_until(lambda: cluster.notes or (process.is_done and process.result()))
    return process


def borrow():
    return zray.get(zray.get_actor("box").all.remote())[0]


def two_drivers(cluster, layout):
    head, other = cluster.start(), cluster.start()
    if layout == "apart":
        return cluster.remote(head), cluster.remote(other)
    return [cluster.remote(head, other, has_ports=layout == "ports") for _ in range(2)]


layouts = pytest.mark.parametrize("layout", ["together", "apart", "ports"])


@layouts
@scenario
def test_a_driver_uses_the_actors_objects_names_and_topics_of_another(cluster, layout):
    owner, user = two_drivers(cluster, layout)
    start_owner(cluster, owner)
    with cluster.driver(user):
        cluster.sleep(2)
        assert owner.node_id not in user.cluster.members
        began, news = cluster.now, zray.topic("news")
        for number in range(10):
            news.publish("key", number)
        news.flush()
        log = zray.get_actor("log")
        assert zray.get(log.all.remote()) == [*range(10)]
        assert [zray.get(each) for each in log.count.remote(3)] == [0, 1, 2]
        with pytest.raises(errors.NameTakenError):
            Log.options(name="log").remote()
        assert cluster.now < began + 5
        small, large, nested = borrow()
        zray.kill(zray.get_actor("box"))
        cluster.sleep(15)  # The idle link must last, and only this driver holds the objects.
        assert zray.get([small, large]) == ["small", bytes(LARGE)]
        assert zray.get(zray.get(nested)) == [b"x" * LARGE]
        cluster.kill(cluster.worker(zray.get(log.pid.remote())))
        assert zray.get(log.all.remote()) == []


@scenario
def test_a_subscriber_is_not_taken_for_dead_while_the_node_table_lags(cluster):
    owner, user = two_drivers(cluster, "together")
    start_owner(cluster, owner)
    with cluster.driver(user):
        user.cluster.membership.row_pruned(owner.node_id)  # As if the row were still to come.
        zray.topic("news").publish("key", 1)
        zray.topic("news").flush()
        assert zray.get(zray.get_actor("log").all.remote()) == [1]


@scenario
def test_two_drivers_may_dial_each_other_at_once(cluster):
    one, two = two_drivers(cluster, "apart")

    def exchange(mine, theirs, at):
        log = Log.options(name=mine).remote()
        programs.sleep(at - cluster.now)
        zray.get(zray.get_actor(theirs).add.remote(mine))
        programs.sleep(5)
        return zray.get(log.all.remote())

    at = cluster.now + 3
    runs = cluster.run(one, exchange, "a", "b", at), cluster.run(two, exchange, "b", "a", at)
    assert [*map(cluster.result, runs)] == [["b"], ["a"]]


@pytest.mark.parametrize("fault", ["kill", "stall", "cut owner", "cut user", "reset"])
@scenario
def test_the_link_survives_the_loss_of_its_forwarding_node(cluster, fault):
    head, first, second = cluster.start(lease_s=10.0), cluster.start(0), cluster.start(0)
    owner, user = cluster.remote(first, second), cluster.remote(first, second)
    start_owner(cluster, owner)
    with cluster.driver(user):
        _small, large, _nested = borrow()
        zray.wait([large], timeout=0.002)
        {
            "kill": lambda: cluster.kill(first),
            "stall": lambda: cluster.stall(first),
            "cut owner": lambda: cluster.partition(first, owner),
            "cut user": lambda: cluster.partition(first, user),
            "reset": lambda: cluster.reset(owner, first),
        }[fault]()
        assert zray.get(large, timeout=9) == bytes(LARGE)
        cluster.sleep(15)
        assert owner.node_id not in user.cluster.members.losses
        assert head.node_id in user.cluster.members


@scenario
def test_a_driver_leaves_a_forwarding_node_that_cannot_reach_the_other_driver(cluster):
    head, other = cluster.start(), cluster.start(0)
    owner, user = cluster.remote(head, other, has_ports=True), cluster.remote(other, head)
    start_owner(cluster, owner)
    with cluster.driver(user):
        _small, large, _nested = borrow()
        cluster.sleep(3)
        cluster.partition(other, owner)  # The owner's keepalives still arrive through the head.
        assert zray.get(large, timeout=9) == bytes(LARGE)


@pytest.mark.parametrize("side", [1, -1])
@scenario
def test_a_link_that_has_ended_opens_again(cluster, side):
    owner, user = drivers = two_drivers(cluster, "apart")
    start_owner(cluster, owner)
    with cluster.driver(user):
        log, (_small, large, _nested) = zray.get_actor("log"), borrow()
        cluster.end_link(*drivers[::side])
        assert zray.get([large, log.add.remote(1)]) == [bytes(LARGE), 1]


@pytest.mark.parametrize("end", ["exit", "process", "node", "partition"])
@layouts
@scenario
def test_the_end_of_the_owner_raises_the_usual_errors_within_a_lease(cluster, layout, end):
    owner, user = two_drivers(cluster, layout)
    process = start_owner(cluster, owner)
    with cluster.driver(user):
        log, (_small, large, _nested) = zray.get_actor("log"), borrow()
        ended = zray.watch(log)
        if end == "exit":
            programs.note("exit")
        elif end == "partition":
            cluster.partition(owner)
        else:
            cluster.kill(*([process] if end == "process" else [owner, process]))
        zray.get(ended, timeout=4)
        with pytest.raises(errors.ActorDiedError):
            zray.get(log.all.remote(), timeout=1)
        cluster.run_until(lambda: owner.node_id not in user.cluster.members, 2)
        with pytest.raises(errors.OwnerDiedError):
            zray.get(large, timeout=3)
        assert zray.get(Log.options(name="log").remote().all.remote()) == []


@scenario
def test_a_driver_stops_dialling_one_that_has_died_before_their_first_link(cluster):
    owner, user = two_drivers(cluster, "apart")
    process = start_owner(cluster, owner)
    with cluster.driver(user):
        cluster.kill(owner, process)
        with pytest.raises(ValueError, match="log"):
            zray.get_actor("log")
        assert not user.cluster.members.joining


@scenario
def test_the_owner_frees_the_objects_of_a_dead_borrower(cluster):
    owner, user = two_drivers(cluster, "apart")
    start_owner(cluster, owner)

    def hold():
        _small, large, _nested = borrow()
        zray.kill(zray.get_actor("box"))
        programs.note(large.id)
        programs.sleep(100)

    process = cluster.run(user, hold)
    (held,) = cluster.run_until(lambda: cluster.notes[1:])
    cluster.sleep(2)
    assert held in owner.objects.entries
    cluster.kill(user, process)
    cluster.run_until(lambda: held not in owner.objects.entries, 5)


class Account:
    def __init__(self, _key):
        self.total = 0

    def add(self, amount):
        self.total += amount
        return self.total

    def pid(self):
        return programs.getpid()


@scenario
def test_a_driver_uses_the_keys_and_pending_result_of_another(cluster):
    owner, user = two_drivers(cluster, "apart")

    def late():
        programs.await_note("go")
        return bytes(LARGE)

    def share():
        keys = zray.KeyedActors(Account, name="accounts", shards=2, num_cpus=0)
        box = Log.options(name="box").remote()
        zray.get(box.add.remote([keys, zray.remote(late).remote()]))
        programs.note("ready")
        programs.sleep(100)

    process = cluster.run(owner, share)
    cluster.run_until(lambda: cluster.notes or (process.is_done and process.result()))
    with cluster.driver(user):
        keys, result = borrow()
        assert zray.get(keys["ann"].add.remote(2)) == 2
        cluster.kill(cluster.worker(zray.get(keys["ann"].pid.remote())))
        assert zray.get(keys["ann"].add.remote(3)) == 5
        assert not zray.wait([result], timeout=1)[0]
        programs.note("go")
        assert zray.get(result) == bytes(LARGE)
