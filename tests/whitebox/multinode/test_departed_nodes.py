"""The GCS keeps the rows of few dead nodes, and always those that an actor's id still needs."""

import pytest

import zray
from tests.knobs import shrunk
from tests.waiting import wait_until
from zray.brokers.gcs.backup import rows_from_parts
from zray.brokers.gcs.records import NodeRecord
from zray.launch.admin_client import AdminClient
from zray.util.scheduling_strategies import NodeAffinitySchedulingStrategy


@zray.remote(num_cpus=0, recovery="state", survives="node", lifetime="detached", max_restarts=1)
class Counter:
    count = 0

    def add(self):
        self.count += 1
        return self.count


@zray.remote(num_cpus=0)
def create():
    return Counter.remote()


@zray.remote(num_cpus=0)
def add(counter):
    return zray.get(counter.add.remote())


def on(node):
    return {"scheduling_strategy": NodeAffinitySchedulingStrategy(node.node_id, soft=False)}


def successors(node):
    with AdminClient(node.directory) as admin:
        cursor, part = admin.backup(b"")
        parts = [part]
        while cursor:
            cursor, part = admin.backup(cursor)
            parts.append(part)
    rows = (row.entry.value for row in rows_from_parts(parts) if row.table == "nodes")
    records = (each for each in map(NodeRecord.unpack, rows) if each.state == "dead")
    return {each.node_id.hex(): each.successor for each in records}


@pytest.fixture
def few_rows():
    limits = {"brokers.gcs.gc.ENDED_ROWS_MAX": 0, "brokers.gcs.leader._PRUNE_CHANGES": 1}
    with shrunk(limits | {"brokers.failover.inheritance._NEW_NODES_MIN": 1}):
        yield


def test_a_late_node_reaches_a_nameless_actor_whose_first_node_is_long_gone(few_rows, cluster):
    head, first = cluster.add_node(), cluster.add_node()
    with zray.init(head.directory):
        counter = zray.get(create.options(**on(first)).remote())
        assert zray.get(counter.add.remote()) == 1
        cluster.remove_node(first)
        cluster.remove_node(cluster.add_node())
        wait_until(lambda: successors(head).keys() == {first.node_id}, 60)
        assert zray.get(add.options(**on(cluster.add_node())).remote(counter), timeout=30) == 2


def test_the_stop_of_its_node_costs_an_actor_one_restart(cluster):
    head, first = cluster.add_node(), cluster.add_node()
    with zray.init(head.directory):
        counter = zray.get(create.options(**on(first)).remote())
        assert zray.get(counter.add.remote()) == 1
        cluster.stop_node(first)
        assert zray.get(counter.add.remote(), timeout=30) == 2
