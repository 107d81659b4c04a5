"""Tasks, actors and helpers that the tests of object transfer share."""

from typing import Any

import numpy as np

import zray
from tests.waiting import wait_until
from zray.state import ask
from zray.testing import Cluster, TestNode

MB = 1 << 20
FREED_S = 1.0
"""The time within which all nodes must free an object after its last reference is dropped."""


@zray.remote(num_cpus=0.1)
def total(array: np.ndarray[Any, Any]) -> float:
    return float(array.sum())


@zray.remote(num_cpus=0.1)
def ones(count: int) -> np.ndarray[Any, Any]:
    return np.ones(count, dtype=np.uint8)


@zray.remote(num_cpus=0.1)
class Keeper:
    """Stores the references that it receives in lists."""

    def __init__(self) -> None:
        self.kept: list[Any] = []

    def keep(self, refs: list[Any]) -> int:
        self.kept = refs
        return len(refs)

    def hand_on(self, other: Any) -> int:
        """Pass all references to another Keeper, and drop them."""
        count: int = zray.get(other.keep.remote(self.kept))
        self.kept = []
        return count

    def total(self) -> float:
        return float(sum(zray.get(ref).sum() for ref in self.kept))


def at(thing: Any, name: str) -> Any:
    """Return a task or actor class bound to the node with this resource."""
    return thing.options(resources={name: 0.1})


def asked(node: TestNode, what: str) -> Any:
    return ask(what, address=node.directory)


def received(node: TestNode) -> int:
    """Return how many bytes a node has pulled so far."""
    return int(asked(node, "status")["cluster"]["transfers"]["received_bytes"])


def large_objects(cluster: Cluster) -> list[Any]:
    """Return the stored objects of all nodes, without the inline ones."""
    return [
        (node.node_id, row)
        for node in cluster.nodes
        for row in asked(node, "objects")
        if row["bytes"]
    ]


def await_nothing_left(cluster: Cluster) -> None:
    wait_until(lambda: not large_objects(cluster), FREED_S, what="objects to be freed everywhere")


@zray.remote(num_cpus=0.1)
class Maker:
    def make(self, count: int) -> list[Any]:
        return [zray.put(np.ones(count, dtype=np.uint8))]
