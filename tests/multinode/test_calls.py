"""Tests the delivery and order of calls to remote actors under load."""

from typing import Any

import pytest

import zray
from zray.testing import Cluster
from zray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

pytestmark = pytest.mark.slow

LARGE = b"x" * 60_000
"""An argument near the limit for inlining in a call."""


@zray.remote(num_cpus=0)
class Recorder(zray.Actor):
    def __init__(self) -> None:
        self.seen: list[tuple[str, int]] = []

    def note(self, who: str, number: int, _ballast: bytes = b"") -> int:
        self.seen.append((who, number))
        return number

    def of(self, who: str) -> list[int]:
        return [number for each, number in self.seen if each == who]

    def ballast(self, nbytes: int) -> bytes:
        return bytes(nbytes)

    def relay(self, recorder: Any, who: str, count: int) -> list[int]:
        return list(zray.get([recorder.note.remote(who, number) for number in range(count)]))


def recorder(**resources: float) -> Any:
    """Create a Recorder on a node with these resources."""
    return Recorder.options(resources=resources).remote()


def test_queued_calls_are_delivered_when_their_total_exceeds_the_message_size_limit(
    two_nodes: Cluster,
) -> None:
    blockers = [recorder(far=1) for _ in range(2)]
    zray.get([blocker.of.remote("") for blocker in blockers])
    late = recorder(far=1)
    count = 1500  # 90 MB in total; a link's message limit is 64 MiB.
    refs = [late.note.remote("driver", number, LARGE) for number in range(count)]
    for blocker in blockers:
        zray.kill(blocker)
    assert zray.get(refs, timeout=60) == list(range(count))
    assert zray.get(late.of.remote("driver")) == list(range(count))
    zray.kill(late)


def test_each_callers_order_is_kept_when_callers_on_both_nodes_share_an_actor(
    two_nodes: Cluster,
) -> None:
    target = recorder(far=1)
    callers = {f"near {number}": recorder() for number in range(3)}
    callers |= {"far": recorder(far=1)}
    count = 400
    refs = [caller.relay.remote(target, who, count) for who, caller in callers.items()]
    for number in range(count):
        target.note.remote("driver", number)
    for result in zray.get(refs, timeout=60):
        assert result == list(range(count))
    for who in (*callers, "driver"):
        assert zray.get(target.of.remote(who)) == list(range(count)), who
    for each in (target, *callers.values()):
        zray.kill(each)


def test_concurrent_replies_from_many_remote_actors_all_arrive(two_nodes: Cluster) -> None:
    actors = [recorder(far=0.1) for _ in range(10)]
    refs = [actor.ballast.remote(50_000) for actor in actors for _ in range(50)]
    assert {len(reply) for reply in zray.get(refs, timeout=60)} == {50_000}
    for actor in actors:
        zray.kill(actor)


@zray.remote
class Delegate:
    def ask(self, other: Any, cpus: float, node: str) -> int:
        return zray.get(other.run_task.remote(cpus, node))

    def run_task(self, cpus: float, node: str) -> int:
        task = zray.remote(num_cpus=cpus, scheduling_strategy=on_node(node))(lambda: 7)
        return zray.get(task.remote())


def on_node(node: str) -> NodeAffinitySchedulingStrategy:
    return NodeAffinitySchedulingStrategy(node, soft=False)


def test_an_actor_that_waits_for_a_remote_actor_releases_its_cpu(two_nodes: Cluster) -> None:
    (far,) = [each for each in zray.nodes() if "far" in each["Resources"]]
    node, cpus = far["NodeID"], far["Resources"]["CPU"]
    here = on_node(zray.get_runtime_context().get_node_id())
    near = Delegate.options(num_cpus=0, scheduling_strategy=here).remote()
    caller = Delegate.options(num_cpus=cpus, scheduling_strategy=on_node(node)).remote()
    for _ in range(2):  # The second call knows the actor's node from the start.
        assert zray.get(caller.ask.remote(near, cpus, node), timeout=30) == 7
    for each in (near, caller):
        zray.kill(each)
