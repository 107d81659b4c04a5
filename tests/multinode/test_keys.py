"""Tests revoking a node's key while the cluster runs."""

from functools import partial
from pathlib import Path
from typing import Any

import pytest

import zray
from tests.multinode.commands import printed
from tests.waiting import wait_until
from zray.state import ask
from zray.testing import Cluster, TestNode


@zray.remote
class Counter:
    """Counts calls, which reveals a restart."""

    def __init__(self) -> None:
        self.count = 0

    def add(self, data: bytes) -> tuple[int, int]:
        """Return the call count and the size of the argument."""
        self.count += 1
        return self.count, len(data)


def change_keys(*arguments: str) -> Any:
    """Run `zray-node keys`, and return its output."""
    return printed("keys", *arguments)


def log_of(node: TestNode) -> str:
    return Path(node.directory, "node.log").read_text()


def as_class(decorated: Any) -> Any:
    return decorated


def says(node: Any, text: str) -> bool:
    return text in log_of(node)


@pytest.mark.quick
def test_revoking_a_key_disconnects_one_node_and_the_others_continue(cluster: Cluster) -> None:
    cluster.add_node()
    lost = cluster.add_node(resources={"lost": 1})
    cluster.add_node(resources={"kept": 1})
    folder = str(cluster.keys)
    with zray.init(cluster.address):
        counter = as_class(Counter).options(resources={"kept": 1}).remote()
        gone = as_class(Counter).options(resources={"lost": 1}).remote()
        large = zray.put(bytes(2 << 20))
        assert zray.get([each.add.remote(large) for each in (counter, gone)], timeout=30)
        shut_out = change_keys("revoke", "node-1", "--dir", folder)["revoked"]
        assert len(shut_out) == 1
        others = [node for node in cluster.nodes if node is not lost]
        for node in others:
            wait_until(
                partial(says, node, f"node {lost.node_id} is gone"),
                20,
                what="the node to be cut off",
            )
        assert zray.get(counter.add.remote(large), timeout=30) == (2, 2 << 20)
        refused = ("refused_connections", "refused_bulk_connections")

        def is_kept_out() -> bool:
            found = ask("cluster", address=others[0].directory)["security"]
            return any(found[each].get("key that counts no more", 0) for each in refused)

        wait_until(is_kept_out, 30, what="its attempts to come back")
        wait_until(
            lambda: sum(each["Alive"] for each in zray.nodes()) == 2, 30, what="two living nodes"
        )


def test_keys_can_be_written_into_the_directory_of_a_running_node(place) -> None:
    place.start("--head", "--keys", "keys")
    issued = place.run("keys", "issue", "guest", "--dir", "keys", "--out", str(place.node))
    assert issued.returncode == 0, issued.stderr
    # The node takes that lock too for a moment, when it writes the list that the GCS has agreed.
    wait_until(lambda: not [*place.folder.rglob("keys.json.lock")])
