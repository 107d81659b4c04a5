"""Shards spread over nodes that join, and timers keep their pace on those nodes' clocks."""

import os
import time
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

import zray
from tests.leases import DEFAULT_LEASE_S
from tests.waiting import wait_until
from zray.testing import Cluster
from zray.util import state

pytestmark = pytest.mark.usefixtures("own_nodes")


def session_class() -> type:
    class Session:
        def __init__(self, _key: Any = None) -> None:
            self.calls = self.ticks = 0
            self.has_expired = False
            me = zray.get_runtime_context().current_actor
            me.tick.options(every=0.5).remote()
            me.expire.options(after=200).remote()

        def tick(self) -> None:
            self.ticks += 1

        def expire(self) -> None:
            self.has_expired = True

        def call(self) -> tuple[int, int, bool]:
            self.calls += 1
            return self.calls, self.ticks, self.has_expired

    return Session


def add_node(cluster: Cluster, folder: Path, skew_s: int, **options: Any) -> Any:
    """Add a node on which time.time() differs by `skew_s`."""
    (site := folder / str(skew_s)).mkdir(exist_ok=True)
    text = f"import time; time.time = lambda real=time.time: real() + {skew_s}"
    (site / "sitecustomize.py").write_text(text)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(site), prepend=os.pathsep)
        return cluster.add_node(num_cpus=1, **options)


def assert_on_time(handles: list[Any]) -> None:
    def read() -> list[Any]:
        return zray.get([each.call.remote() for each in handles], timeout=60)

    before = read()
    wait_until(lambda: all(b[1] >= a[1] + 2 for a, b in zip(before, read(), strict=True)))
    assert not any(has_expired for _calls, _ticks, has_expired in read())


def test_shards_spread_over_new_nodes_without_a_failed_call_or_a_restart(tmp_path: Path) -> None:
    with Cluster(lease_s=DEFAULT_LEASE_S) as cluster:
        cluster.add_node(num_cpus=1, resources={"fit": 3})
        cluster.add_node(num_cpus=1)
        zray.init(cluster.address)
        try:
            options = {
                "survives": "node",
                "max_restarts": 1,
                "num_cpus": 0,
                "resources": {"fit": 1},
            }
            sessions = zray.KeyedActors(session_class(), name="s", shards=3, **options)
            keys, rounds = [sessions[each] for each in range(12)], Counter[str]()

            def is_spread() -> bool:
                rounds["calls"] += 1
                replies = zray.get([each.call.remote() for each in keys], timeout=60)
                assert {calls for calls, *_timers in replies} == {rounds["calls"]}
                rows = state.list_actors(detail=True)
                assert [row["restarts_left"] for row in rows] == [1, 1, 1]
                time.sleep(0.1)
                return len({row["node_id"] for row in rows if row["state"] == "ALIVE"}) == 3

            assert not is_spread()
            for skew_s in (-300, 300):
                add_node(cluster, tmp_path, skew_s, resources={"fit": 3})
            wait_until(is_spread, timeout_s=90)
            assert_on_time(keys)
        finally:
            zray.shutdown()


@pytest.mark.long
@pytest.mark.parametrize(("recovery", "skew_s"), [("replay", 300), ("state", -300)])
def test_timers_keep_their_pace_after_a_failover(
    tmp_path: Path, recovery: str, skew_s: int
) -> None:
    with Cluster(lease_s=DEFAULT_LEASE_S) as cluster:
        cluster.add_node(num_cpus=0)
        owner = cluster.add_node(num_cpus=1, resources={"fit": 1, "owner": 1})
        zray.init(cluster.address)
        try:
            session = zray.remote(
                recovery=recovery, survives="node", lifetime="detached", resources={"fit": 1}
            )(session_class())
            create = zray.remote(resources={"owner": 1}, num_cpus=0)(lambda: session.remote())
            actor = zray.get(create.remote())
            add_node(cluster, tmp_path, skew_s, resources={"fit": 1})
            assert_on_time([actor])
            cluster.remove_node(owner)
            assert_on_time([actor])
        finally:
            zray.shutdown()
