"""Tests that a subscriber gets each message once through restarts, or that its loss is counted."""

import os
import signal

import pytest

import zray
from tests.cluster.nodes import Place, line_of
from tests.cluster.test_topic_conflation import new_display
from tests.tiers import sweep
from tests.waiting import wait_until
from zray.util import kv

SERVICE = """
import select, signal, sys, zray

class Orders:
    seen = []
    def on_order(self, key, number):
        self.seen.append(number)
    def read(self):
        return self.seen

stopping = []
signal.signal(signal.SIGTERM, lambda *_: stopping.append(True))
embedded = zray.embed(sys.argv[1], reconnect=True)
handle = embedded.serve("orders", Orders(), replica=sys.argv[2] == "replica")
zray.topic("orders").subscribe(handle.on_order.options(max_task_retries=1))
print("ready", flush=True)
while not stopping:
    if select.select([embedded], [], [], 0.05)[0]:
        embedded.process()
embedded.close()
"""
PUBLISHER = """
import sys, zray

zray.init(sys.argv[1], namespace="default")
orders = zray.topic("orders")
for number in range(int(sys.argv[2]), int(sys.argv[3])):
    orders.publish("", number)
assert orders.flush(60)
print(orders.dropped)
"""


def get(refs):
    return zray.get(refs, timeout=60)


def serve(place: Place, *arguments: str):
    service = place.launch(SERVICE, str(place.node), *arguments)
    assert line_of(service) == "ready"
    return service


def serve_and_restart(place: Place) -> None:
    first = serve(place, "single")
    first.terminate()
    first.communicate(timeout=30)
    serve(place, "single")


def publish_anew(place: Place, first: int, end: int) -> None:
    assert place.drive(PUBLISHER, str(place.node), str(first), str(end)) == "0\n"


def seen() -> list[int]:
    return get(zray.get_actor("orders").read.remote())


def restart_node(place: Place) -> None:
    node = place.node_process(str(place.node))
    node.kill()
    children = {each.pid for each in place.children}
    wait_until(lambda: {each.pid for each in place.processes()} <= children, 30)
    place.start()


@pytest.mark.long
@pytest.mark.slow
def test_a_served_object_gets_each_message_once_after_its_restart_and_the_nodes(place: Place):
    place.start()
    serve_and_restart(place)
    publish_anew(place, 0, 100)
    with zray.init(str(place.node), namespace="default"):
        assert seen() == [*range(100)]
        rows = set(kv.keys(namespace="zray-topics"))
    restart_node(place)
    with zray.init(str(place.node), namespace="default"):
        # Counting the subscribers would delete the stale row.
        wait_until(lambda: set(kv.keys(namespace="zray-topics")) - rows, 30)
        publish_anew(place, 100, 200)
        assert seen() == [*range(200)]


@pytest.mark.slow
def test_the_messages_of_a_replica_that_ends_are_counted_and_reach_no_other(place: Place):
    place.start()
    old = serve(place, "replica")
    serve(place, "replica")
    with zray.init(str(place.node), namespace="default"):
        orders = zray.topic("orders")
        before = orders.dropped
        wait_until(lambda: orders.subscriber_count() == 2, 30)
        orders.publish("", 0)
        assert orders.flush(60)
        old.send_signal(signal.SIGSTOP)
        for number in range(1, 101):
            orders.publish("", number)
        assert not orders.flush(0.2)
        old.kill()
        assert orders.flush(60)
        assert (seen(), orders.dropped - before) == ([*range(101)], 100)


@zray.remote(num_cpus=0)
class Subscriber:
    def __init__(self, topic):
        self.topic, self.seen = topic, []

    def __zray_start__(self):
        self.topic.subscribe(zray.get_runtime_context().current_actor.on_message)

    def on_message(self, key, value):
        if key == "crash":
            os.kill(os.getpid(), signal.SIGKILL)
        self.seen.append(value)

    def read(self):
        return self.seen


def test_a_message_that_crashes_its_subscriber_is_counted_without_a_further_call(own_node, caplog):
    ticks = zray.topic("crashes")
    subscriber = Subscriber.options(max_restarts=1).remote(ticks)
    get(subscriber.read.remote())
    for key, value in (("crash", 0), ("", 1), ("", 2)):
        ticks.publish(key, value)
    wait_until(lambda: "drops messages of topic 'crashes' (1 so far)" in caplog.text, 30)
    assert (get(subscriber.read.remote()), ticks.dropped) == ([1, 2], 1)


@pytest.mark.slow
@pytest.mark.parametrize("recovery", sweep(["state", "replay"], in_ci=1))
def test_a_durable_actor_that_subscribes_at_each_start_gets_each_message_once(place, recovery):
    options = {"name": "orders", "lifetime": "detached", "get_if_exists": True}
    durable = Subscriber.options(recovery=recovery, durable=place.folder / "state", **options)
    place.start()
    for run in range(2):
        with zray.init(str(place.node), namespace="default"):
            subscriber = durable.remote(orders := zray.topic("orders"))
            get(subscriber.read.remote())
            orders.subscribe(subscriber.on_message)
            publish_anew(place, 50 * run, 50 * run + 50)
            assert seen() == [*range(50 * run + 50)]
        if not run:
            restart_node(place)


CONFLATED = """
import select, sys, numpy, zray

session = getattr(zray, sys.argv[2])(sys.argv[1], namespace="default")
ticks = zray.topic("ticks")
for value in range(50):
    ticks.publish(sys.argv[2], value)
    ticks.publish(sys.argv[2] + " array", numpy.full(100_000, value))
if sys.argv[2] == "embed":
    session.close()
"""


@pytest.mark.slow
def test_a_publisher_that_exits_sends_the_values_that_it_holds(place: Place):
    gate = place.folder / "gate"
    place.start()
    with zray.init(str(place.node), namespace="default"):
        display = new_display(gate)
        zray.topic("ticks").subscribe(display.show, conflate=True)
        for mode in ("init", "embed"):
            place.drive(CONFLATED, str(place.node), mode)
        gate.touch()
        newest = dict.fromkeys(("init", "init array", "embed", "embed array"), 49)
        wait_until(lambda: dict(get(display.read.remote())) == newest, 30)
        assert len(get(display.read.remote())) <= 8


@pytest.mark.long
@pytest.mark.slow
def test_a_publisher_that_exits_at_once_reports_no_loss_for_a_stale_subscription(place: Place):
    place.start()
    serve_and_restart(place)
    program = PUBLISHER.partition("assert")[0]
    publisher = place.launch(program, str(place.node), "0", "3")
    assert publisher.communicate(timeout=30) == ("", "")
    with zray.init(str(place.node), namespace="default"):
        wait_until(lambda: seen() == [0, 1, 2], 30)
