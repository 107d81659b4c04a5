"""Tests named actors when nodes restart in their old directories."""

import os
import signal
from functools import partial
from typing import Any

import pytest

import zray
from tests import probes
from tests.cluster.nodes import Place
from tests.multinode.test_voters import start
from tests.waiting import wait_until
from zray.state import ask
from zray.util.state import list_actors


@zray.remote(num_cpus=0, recovery="state")
class _Guest:
    def node(self) -> str:
        return str(zray.get_runtime_context().get_node_id())


Guest: Any = _Guest


def is_successor(heir: dict[str, Any], node: dict[str, Any]) -> bool:
    return bool(ask("cluster", address=node["directory"])["successor"] == heir["node"])


def is_alive_at(node_id: str) -> bool:
    # A killed node counts as alive, and is missing from the answer, until its lease has expired.
    rows = list_actors(detail=True, raise_on_missing_output=False)
    return any((row["state"], row["home_id"]) == ("ALIVE", node_id) for row in rows)


@pytest.mark.timeout(150)
def test_a_named_actor_is_found_on_every_node_after_repeated_failovers(place: Place) -> None:
    """Each node is the other's successor, so the actor returns to a former owner node."""
    options: dict[str, tuple[str, ...]] = {"head": ("--head", "--grace-s", "600")}
    nodes = {"head": start(place, "head", *options["head"])}
    options["other"] = ("--join", nodes["head"]["address"])
    nodes["other"] = start(place, "other", *options["other"])
    named = Guest.options(
        name="guest", namespace="n", lifetime="detached", survives="node", get_if_exists=True
    )
    with zray.init(nodes["other"]["directory"]):
        actor_id = probes.actor_id(named.remote())
    for home, heir in (("other", "head"), ("head", "other"), ("other", "head")):
        wait_until(partial(is_successor, nodes[heir], nodes[home]), 30)
        with zray.init(nodes[heir]["directory"]):
            guest = zray.get_actor("guest", namespace="n")
            assert zray.get(guest.node.remote(), timeout=30) == nodes[home]["node"]
        os.kill(nodes[home]["pid"], signal.SIGKILL)
        wait_until(lambda: not place.processes(nodes[home]["directory"]))  # noqa: B023
        nodes[home] = start(place, home, *options[home])
        for node in (nodes[heir], nodes[home]):
            with zray.init(node["directory"]):
                wait_until(lambda: is_alive_at(nodes[heir]["node"]), 30)  # noqa: B023
                assert probes.actor_id(zray.get_actor("guest", namespace="n")) == actor_id
                assert probes.actor_id(named.remote()) == actor_id
                assert not list_actors(
                    filters=[("state", "=", "DEAD")], raise_on_missing_output=False
                )
