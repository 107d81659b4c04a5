"""The autoscaling policy, on a virtual clock."""

from collections import Counter
from itertools import count, pairwise

import pytest

from zray.autoscaler.packing import NodeType
from zray.autoscaler.policy import BACKOFF_MAX_S, DRAIN_TIMEOUT_S, Drain, Policy, Start, Stop
from zray.protocol.autoscaling import (
    LAUNCH_LABEL,
    NODE_TYPE_LABEL,
    Backlog,
    Demand,
    NodeReport,
    Shape,
)
from zray.protocol.labels import parse_selector

IDLE_S, DELAY_S = 30, 10


def kind(name="small", labels=(), least=0, most=10, external=False, **resources):
    labels = {**dict(labels), NODE_TYPE_LABEL: name}
    resources = resources or {"CPU": 4}
    return NodeType(name, resources, labels, least, most, IDLE_S, DELAY_S, 100, external)


def shape(selector=(), **amounts):
    return Shape.of(amounts, parse_selector(dict(selector)))


def actors(copies, selector=(), **amounts):
    return Demand((shape(selector, **amounts),), copies)


class World:
    """A head without resources, and nodes that join only when the test says so."""

    def __init__(self, *kinds):
        self.kinds = {each.name: each for each in kinds or [kind()]}
        self.policy = Policy(self.kinds.values(), map("node-{}".format, count()).__next__)
        self.now, self.nodes = 0, {}

    def run(self, seconds=1, floor=(), silent=(), **load):
        commands = []
        for _ in range(seconds):
            self.now += 1
            reports = [NodeReport(b"head", {}, {}, {}, **load), *self.nodes.values()]
            for each in self.policy.decide(reports, self.now, floor=floor, silent=silent):
                commands.append(each)
                if isinstance(each, Drain):
                    self.change(each.launch, accepts_work=False)
        return commands

    def started(self, *args, **load):
        return Counter(each.node_type for each in self.run(*args, **load))

    def join(self, name, node_type="small"):
        resources, labels = self.kinds[node_type].resources, self.kinds[node_type].labels
        labels = {**labels, LAUNCH_LABEL: name}
        self.nodes[name] = NodeReport(name.encode(), labels, resources, resources)

    def grow(self, nodes):
        for each in self.run(demands=[actors(nodes, CPU=4)]):
            self.join(*each)
        return self

    def change(self, name, **fields):
        self.nodes[name] = self.nodes[name]._replace(**fields)


def test_starting_nodes_count_and_the_maximum_holds():
    world = World()
    assert world.started(20, demands=[actors(9, CPU=1)]) == {"small": 3}
    assert world.started(20, demands=[actors(999, CPU=1)]) == {"small": 7}


@pytest.mark.parametrize(
    ("demands", "expected"),
    [
        ([actors(1, CPU=1)], {"small": 1}),
        ([actors(1, CPU=5)], {"large": 1}),
        ([actors(1, GPU=1)], {"gpu": 1}),
        ([actors(3, CPU=1), actors(1, CPU=1, GPU=1)], {"gpu": 1}),
        ([actors(1, {"disk": "ssd"}, CPU=1)], {"large": 1}),
        ([actors(1, CPU=64), actors(1, TPU=1), actors(1, {"disk": "tape"})], {}),
        ([Demand((shape(CPU=1),) * 3, 1)], {"small": 1}),
        ([Demand((shape(CPU=1),) * 3, 2, ())], {"small": 3}),
        ([Demand((shape(GPU=1),) * 11, 1), actors(1, GPU=1)], {"gpu": 1}),
    ],
)
def test_demand_gets_the_types_that_suit_it(demands, expected):
    world = World(kind("gpu", CPU=4, GPU=1), kind("large", {"disk": "ssd"}, CPU=32), kind())
    assert world.started(3, demands=demands) == expected


def test_a_lost_bundle_of_a_spread_group_avoids_the_nodes_of_the_others():
    world = World().grow(1)
    world.change("node-0", pinned_by="a placement group")
    assert world.started(3, demands=[Demand((shape(CPU=1),), 1, (b"node-0",))]) == {"small": 1}


def test_a_backlog_that_ends_before_a_node_arrives_starts_none():
    world = World()
    for queued in range(360, 0, -40):
        assert not world.run(backlogs=[Backlog(shape(CPU=1), queued, 4, 0.1)])
    assert world.started(backlogs=[Backlog(shape(CPU=1), 1200, 4, 0.1)]) == {"small": 2}


def test_launches_are_cancelled_only_once_the_tasks_have_proved_short():
    world = World()
    assert world.started(backlogs=[Backlog(shape(CPU=1), 12, 0, 0, False)]) == {"small": 3}
    young = Backlog(shape(CPU=1), 11, 1, 0.1, False)
    assert not world.run(2 * IDLE_S, backlogs=[young])
    assert len(world.run(2 * IDLE_S, backlogs=[young._replace(is_measured=True)])) == 2


def test_a_short_queue_that_is_always_refilled_doubles_the_workers():
    backlog = Backlog(shape(CPU=1), 50, 8, 0.5)
    assert World().started(4 * DELAY_S, backlogs=[backlog]) == {"small": 2}


def test_an_idle_node_is_drained_after_the_window_and_stopped_after_it_has_left():
    world = World().grow(1)
    assert not world.run(IDLE_S)
    assert world.run(20) == [Drain("node-0", b"node-0")]
    del world.nodes["node-0"]
    assert [type(each) for each in world.run(20)] == [Stop]
    world.policy.on_stopped("node-0", "quota", world.now)
    assert "quota" in world.policy.status()[0].error
    assert [type(each) for each in world.run(20)] == [Stop]
    world.policy.on_stopped("node-0", "", world.now)
    assert not world.policy.launches


def test_pinned_nodes_and_long_tasks_stay_and_short_tasks_are_consolidated():
    world = World().grow(4)
    world.change("node-3", pinned_by="a voter")
    for name in ("node-0", "node-1", "node-2"):
        world.change(name, available={"CPU": 3})
    drained = world.run(2 * IDLE_S, needed_nodes=[b"node-2"])
    assert {each.launch for each in drained} == {"node-0", "node-1"}


def test_tasks_between_two_polls_keep_a_node():
    world = World().grow(1)
    for grants in range(10):
        world.change("node-0", grant_count=grants)
        assert not world.run(IDLE_S - 1)


def test_a_node_whose_drain_was_cancelled_is_left_alone_for_a_while():
    world = World().grow(1)
    assert world.run(IDLE_S + 1)
    world.change("node-0", accepts_work=True)
    assert not world.run(int(DRAIN_TIMEOUT_S))
    assert world.run(int(DRAIN_TIMEOUT_S))


def test_nothing_is_removed_while_a_node_is_silent():
    world = World().grow(2)
    world.run()
    del world.nodes["node-0"]
    assert not world.run(10 * IDLE_S, silent={b"node-0"})


def test_the_floor_and_the_minimum_count_busy_nodes_too():
    world = World(kind(least=1)).grow(1)
    world.change("node-0", available={"CPU": 0})
    assert world.run(2 * IDLE_S, floor=[actors(8, CPU=1)]) == [Start("node-1", "small")]
    world.change("node-0", available={"CPU": 4})
    assert world.run(2 * IDLE_S) == [Stop("node-1", "it is not needed any more")]


def test_failed_launches_back_off_and_then_probe_with_one_node():
    world, attempts = World(), Counter()
    for _ in range(1500):
        for each in world.run(demands=[actors(5, CPU=4)]):
            if isinstance(each, Start):
                attempts[world.now] += 1
                world.policy.on_failed(each.launch, "invalid partition")
            else:
                world.policy.on_stopped(each.launch, "", world.now)
        assert world.now < 2 or "invalid partition" in world.policy.status()[0].error
    pauses = [later - earlier - 1 for earlier, later in pairwise(attempts)]
    assert pauses[:9] == [2, 4, 8, 16, 32, 64, 128, 256, BACKOFF_MAX_S]
    assert [*attempts.values()][:4] == [5, 5, 1, 1]
    world.run(int(BACKOFF_MAX_S) + 2 * IDLE_S)
    assert not world.policy.status()[0].error


def test_a_queued_launch_has_no_timeout_and_a_joined_one_cannot_fail():
    world = World()
    world.run(demands=[actors(2, CPU=4)])
    world.policy.on_queued("node-0", "Priority", 150)
    assert world.policy.overdue(200) == [("node-1", 100)]
    world.policy.on_failed("node-1", "timeout")
    world.join("node-1")
    assert not world.run()


def test_adopted_nodes_get_a_full_window_unless_their_type_is_gone():
    world = World()
    for name, node_type in (("kept", "small"), ("old", "removed")):
        world.policy.adopt(name, node_type, 0)
        world.join(name)
    world.join("started by hand")
    assert world.run(IDLE_S) == [Drain("old", b"old")]
    assert world.run(5 * IDLE_S) == [Drain("kept", b"kept")]


def test_a_request_for_more_memory_than_real_nodes_have_starts_only_one():
    world, demands = World(kind(CPU=4, memory=1 << 62)), [actors(1, memory=100)]
    (start,) = world.run(demands=demands)
    world.join(*start)
    world.change(start.launch, total={"memory": 50}, available={"memory": 50})
    assert not world.run(5, demands=demands)


def test_an_external_type_only_reports_its_size_which_covers_the_last_pinned_pod():
    world = World(kind(external=True))
    assert not world.run(3, demands=[actors(5, CPU=4)])
    assert world.policy.status()[0].wanted == 5
    for ordinal in range(5):
        world.join(f"pod-{ordinal}")
    world.change("pod-2", pinned_by="actors")
    assert not world.run(2 * IDLE_S)
    assert world.policy.status()[0].wanted == 3


def test_no_more_nodes_start_for_work_that_exceeds_their_real_allocation():
    world, demands = World(), [actors(1, CPU=4)]
    (start,) = world.run(demands=demands)
    world.join(*start)
    world.change(start.launch, total={"CPU": 2}, available={"CPU": 2})
    assert not world.run(5, demands=demands)
