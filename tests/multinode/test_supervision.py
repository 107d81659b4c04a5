"""Tests watches, restart policies and `zray-node kill` on three nodes."""

import subprocess
from typing import Any

import pytest

import zray
from tests.cluster.nodes import COMMAND
from tests.waiting import wait_until
from zray.testing import Cluster
from zray.util import state


@zray.remote(num_cpus=0)
class _Ledger:
    def __init__(self) -> None:
        self.rows = 0

    def book(self) -> int:
        self.rows += 1
        return self.rows

    def fail(self) -> None:
        self.rows += 100
        raise ConnectionError("it is down")

    def run(self, function: Any, *args: Any) -> Any:
        return function(*args)


Ledger: Any = _Ledger
POLICY = zray.RestartPolicy(max_restarts=3, window=600, backoff=0.01, on=ConnectionError)


def get(refs: Any) -> Any:
    return zray.get(refs, timeout=60)


def on(resource: str, **options: Any) -> Any:
    return Ledger.options(resources={resource: 0.01}, **options)


@pytest.mark.long
def test_watches_and_policies_work_across_nodes_and_their_loss(cluster: Cluster) -> None:
    head = cluster.add_node(resources={"a": 1})
    second = cluster.add_node(resources={"b": 1})
    third = cluster.add_node(resources={"c": 1})
    with zray.init(cluster.address):
        # The owner node, the executing node and the caller's node all differ.
        creator = on("b").remote()
        remote_class = on("c", restart_policy=POLICY, recovery="replay", survives="node", name="x")
        ledger = get(creator.run.remote(lambda: remote_class.options(lifetime="detached").remote()))
        ended = zray.watch(ledger)
        assert get(ledger.book.remote()) == 1
        with pytest.raises(ConnectionError, match="it is down"):
            get(ledger.fail.remote())
        assert get(ledger.book.remote()) == 2

        def row() -> Any:
            filters = [("name", "=", "x"), ("state", "=", "ALIVE")]
            rows = state.list_actors(filters=filters, detail=True, raise_on_missing_output=False)
            return rows[0] if rows else None

        wait_until(lambda: row() and len(row().journal["copies"]) == 2)
        assert [each["reason"] for each in row().restarts] == ["crashed"]

        orphan = get(creator.run.remote(lambda: on("c").remote()))
        get(orphan.book.remote())
        lost = [zray.watch(creator), zray.watch(orphan)]
        cluster.kill_node(second)
        assert [each.reason for each in get(lost)] == ["node lost"] * 2
        assert get(zray.watch(orphan)).reason == "node lost"

        wait_until(lambda: row() and row().home_id != second.node_id, 60)
        with pytest.raises(ConnectionError, match="it is down"):
            get(ledger.fail.remote())
        assert get(ledger.book.remote()) == 3
        assert zray.wait([ended], timeout=0)[0] == [], "a failover does not resolve a watch"

        command = [*COMMAND, "kill", "x", "--dir", head.directory]
        subprocess.run(command, check=True, timeout=60, capture_output=True)
        assert get(ended).reason == "killed"

        stopped = [on("c").remote() for _ in range(3)]
        get([each.book.remote() for each in stopped])
        cluster.stop_node(third)
        assert {get(zray.watch(each)).reason for each in stopped} == {"node lost"}
