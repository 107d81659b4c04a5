"""The tests of tests/multinode/test_keys.py that need zray's internals."""

import os

import zray
from tests.multinode.test_keys import Counter, as_class, change_keys, log_of
from tests.waiting import wait_until
from zray.net.curve import ClusterKeys, Role
from zray.state import ask
from zray.testing import Cluster, TestNode


def _version(node: TestNode) -> int:
    return int(ask("cluster", address=node.directory)["security"]["roster_version"])


def _await_version(cluster: Cluster, head: ClusterKeys) -> None:
    head.reload()
    wait_until(
        lambda: all(_version(node) == head.acl.version for node in cluster.nodes),
        20,
        what="all nodes to know the keys",
    )


def test_rotating_all_keys_does_not_disturb_running_work(cluster: Cluster) -> None:
    cluster.add_node()
    other = cluster.add_node(resources={"far": 1})
    folder = str(cluster.keys)
    head = ClusterKeys.load(folder)
    first = head.pair(Role.NODE).public
    with zray.init(cluster.address):
        counter = as_class(Counter).options(resources={"far": 1}).remote()
        large = zray.put(bytes(3 << 20))
        calls = 0

        def call() -> None:
            nonlocal calls
            calls += 1
            assert zray.get(counter.add.remote(large), timeout=30) == (calls, 3 << 20)

        call()
        for command in (["add"], ["activate"], ["retire", "head"]):
            change_keys(*command, "--dir", folder)
            _await_version(cluster, head)
            call()
        # The other node's new key is issued on the head and copied over its key file.
        made = change_keys("issue", "node-1", "--out", f"{folder}/again", "--dir", folder)
        own = cluster._issued_keys[0]
        os.replace(f"{made['directory']}/keys.json", f"{own}/keys.json")
        assert change_keys("retire", "node-1", "--dir", folder)["retired"]
        _await_version(cluster, head)
        call()
        # A new node can join only if both ports of both nodes use the new keys.
        cluster.add_node(resources={"new": 1})
        square = zray.remote(lambda number: number * number)
        assert zray.get(square.options(resources={"new": 1}).remote(5), timeout=30) == 25
        call()
        assert head.role_of(first) is None
        for node in cluster.nodes:
            assert "is gone" not in log_of(node), log_of(node)
            assert "is shut out" not in log_of(node), log_of(node)
    assert {key["state"] for key in change_keys("list", "--dir", own)["keys"]} == {
        "valid",
        "retired",
    }
    assert other in cluster.nodes
