"""The sweep of traffic: bursts of calls and objects between nodes, over links that fill up.

With tiny limits, messages wait for a link's window, a node stops reading a sender whose link is
full, and the callers of a slow actor are told to pause. Large arguments are pushed ahead of their
tasks, and the replies to a fan-out are corked. Connections are reset, and nodes are partitioned or
stalled for less than a lease. Calls in lockstep take direct links. None of that may lose, repeat,
reorder or change anything.
"""

import random
from functools import partial
from typing import Any
from zlib import crc32

import zray
from tests.sim import programs
from tests.sim.member import NodesWorld
from tests.sim.scenario import Cluster, simulate_script


@zray.remote(num_cpus=0)
class Sink:
    """Numbers the calls of each caller, and returns the checksum of each payload."""

    def __init__(self) -> None:
        self.counts: dict[str, int] = {}

    def take(self, caller: str, payload: bytes, seconds: float) -> tuple[int, int]:
        if seconds:
            programs.sleep(seconds)
        self.counts[caller] = self.counts.get(caller, 0) + 1
        return self.counts[caller], crc32(payload)


@zray.remote(num_cpus=0.1)
def mirror(payload: bytes, nested: list[Any]) -> tuple[bytes, list[Any]]:
    return payload[::-1], nested


def send_traffic(name: str, seed: float, sinks: list[Any], places: list[dict[str, Any]]) -> None:
    """Send random bursts, and check every reply."""
    rng = random.Random(seed)
    counts = [0] * len(sinks)

    def call(at: int, nbytes: int, seconds: float) -> tuple[Any, Any]:
        payload = rng.randbytes(nbytes)
        counts[at] += 1
        return sinks[at].take.remote(name, payload, seconds), (counts[at], crc32(payload))

    def burst() -> list[tuple[Any, Any]]:
        at, nbytes = rng.randrange(len(sinks)), rng.choice((100, 8_000, 40_000))
        return [call(at, nbytes, rng.choice((0.0, 0.0, 0.02))) for _ in range(rng.choice((5, 25)))]

    def fan_out() -> list[tuple[Any, Any]]:
        return [call(at, 10, rng.uniform(0.01, 0.015)) for at in range(len(sinks))]

    def lockstep() -> list[tuple[Any, Any]]:
        at, sent = rng.randrange(len(sinks)), []
        for _ in range(20):
            sent.append(call(at, rng.choice((10, 10, 300, 8_000)), 0.0))
            if rng.random() < 0.7:
                zray.wait([sent[-1][0]])
        return sent

    def large_values() -> list[tuple[Any, Any]]:
        task = mirror.options(**rng.choice(places))
        payloads = [rng.randbytes(rng.choice((70_000, 300_000, 1_200_000))) for _ in range(3)]
        nested = [zray.put(name)] * rng.randrange(2)
        return [(task.remote(each, nested), (each[::-1], nested)) for each in payloads]

    for _ in range(4):
        kinds = rng.choices((burst, fan_out, lockstep, large_values), k=2)
        sent = [each for kind in kinds for each in kind()]
        for at, (ref, expected) in enumerate(sent):
            is_right = zray.get(ref) == expected
            assert is_right, f"{name} got a wrong reply to its call {at}"


class TrafficRun:
    """One seed: three nodes, two senders, and faults that no node may notice as a loss."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.rng = random.Random(f"traffic {cluster.world.seed}")

    def run(self) -> None:
        cluster, rng = self.cluster, self.rng
        head, *others = (cluster.start() for _ in range(3))
        with cluster.driver(head):
            places = [programs.near(each, soft=False) for each in others]
            sinks = [Sink.options(**places[0]).remote() for _ in range(3)]
            zray.get([each.take.remote("", b"", 0.0) for each in sinks])
            for _ in range(rng.choice((0, 2, 6))):
                cluster.world.after(rng.uniform(0.0, 0.3), "fault", partial(self._disturb, others))
            remote = programs.call.options(**places[1]).remote(
                send_traffic, "task", rng.random(), sinks, places
            )
            send_traffic("driver", rng.random(), sinks, places)
            zray.get(remote)
        assert not any(each.cluster.members.losses for each in cluster.nodes), (
            "a node has lost another"
        )

    def _disturb(self, others: list[Any]) -> None:
        cluster, rng = self.cluster, self.rng
        one, other = rng.sample(cluster.nodes, 2)
        kind = rng.choice(("reset", "reset", "partition", "stall"))
        if kind == "reset":
            cluster.reset(one, other)
        elif kind == "partition":
            cluster.partition(one, other, one_way=rng.random() < 0.5)
            cluster.world.after(rng.uniform(0.01, 0.2), "fault", cluster.heal)
        else:
            cluster.stall(rng.choice(others), rng.uniform(0.01, 0.2))


def simulate_traffic(seed: int) -> NodesWorld:
    """Run one seed. Raises AssertionError with the trace if anything is lost or changed."""
    command = f"scripts/sim --traffic --seeds {seed}"
    return simulate_script(lambda cluster: TrafficRun(cluster).run(), seed, command)
