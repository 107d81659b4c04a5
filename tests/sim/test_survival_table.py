"""Checks each entry of the manual's table of which options survive which failure."""

from functools import partial

import pytest

import zray
from tests.house.sources import ROOT
from tests.sim.programs import ON_SLOT, SLOT, Log, create_on
from tests.sim.scenario import scenario
from tests.tiers import sweep
from zray import errors

pytestmark = [pytest.mark.sim, pytest.mark.slow]

_SETTLED_S = 15.0
"""The virtual time after which every failover and revival has ended."""


def entries():
    """Return (options, failure, result) for each cell, in an order that mixes rows and columns."""
    page = (ROOT / "docs/reference/durability.md").read_text(encoding="utf-8")
    lines = page[page.index("| options |") :].partition("\n\n")[0].splitlines()
    (_, *failures), _rule, *rows = (line[2:-2].split(" | ") for line in lines)
    cells = [
        (options.replace("`", "").replace("none", ""), failure, result)
        for options, *results in rows
        for failure, result in zip(failures, results, strict=True)
    ]
    return sorted(cells, key=lambda cell: cells.index(cell) % (len(failures) + 1))


def add(cluster, node, find):
    """Return the number of rows that the actor had, or None if there is no actor."""
    with cluster.driver(node):
        try:
            return zray.get(find().add.remote())
        except errors.ActorError, errors.ActorNotFoundError:
            return None


def by_name():
    return zray.get_actor("log")


@pytest.mark.parametrize("recovery", sweep(["state", "replay"], in_ci=1))
@pytest.mark.parametrize("entry", sweep(entries(), in_ci=10), ids=" - ".join)
@partial(scenario, long_seeds=1)  # Each cell has its own seed, and ten of each would take an hour.
def test_an_actor_survives_what_the_manual_says(cluster, entry, recovery, tmp_path):
    text, failure, expected = entry
    text = text.replace("DIR", str(tmp_path / "durable")).replace('"state"', repr(recovery))
    options = {"name": "log", **ON_SLOT, **eval(f"dict({text})")}
    head = cluster.start()
    owner = cluster.start()
    runner = cluster.start(1, SLOT)

    def program():
        log = create_on(owner, **options)
        cluster.start(1, SLOT)
        cluster.sleep(1.0)  # The actor's spec and its journal reach their replicas.
        if failure == "its program ends":
            return None
        if failure == "its worker crashes":
            cluster.kill(cluster.worker(zray.get(log.pid.remote())))
        elif failure.endswith("is lost"):
            cluster.kill(owner if "owner" in failure else runner)
        else:
            nodes = [*cluster.nodes]
            cluster.kill(*nodes)
            if failure == "all machines reboot":
                cluster.world.boot_id = b"after the reboot"
            for node in nodes:
                cluster.restart(node)
            return None
        cluster.sleep(_SETTLED_S)
        try:
            return zray.get(log.add.remote())
        except errors.ZrayError:
            return None

    with cluster.driver(head):
        rows = program()
    cluster.sleep(_SETTLED_S)
    head = cluster.nodes[0]
    if rows is None:
        rows = add(cluster, head, by_name)
    result = {0: "restarts", 1: "yes"}.get(rows)
    if result is None and failure == "the node that runs it is lost":
        cluster.restart(runner)
        cluster.sleep(_SETTLED_S)
        result = {1: "waits"}.get(add(cluster, head, by_name))
    if result is None:
        result = {0: "no", 1: "resumes"}[add(cluster, head, Log.options(**options).remote)]
    assert result == expected
