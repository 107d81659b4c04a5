"""A node that starts from an old snapshot of its directory does not pass it for the current one."""

from pathlib import Path

import pytest

import zray
from tests.sim.programs import SLOT
from tests.sim.scenario import scenario
from tests.sim.test_revival import ONE_COPY, REPLICATED, add, create, problems, why_missing
from zray import errors

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def snapshot(node):
    """Return a function that puts the node's present journals back."""
    directory = Path(node.directory)
    files = {path: path.read_bytes() for path in directory.glob("*journal*")}

    def restore():
        for path in directory.glob("*journal*"):
            path.unlink()
        for path, data in files.items():
            path.write_bytes(data)

    return restore


@pytest.mark.parametrize("stale", [0, 1], ids=["replica", "primary"])
@pytest.mark.parametrize("pause_s", [0, 5])
@scenario
def test_the_current_copy_wins(cluster, stale, pause_s):
    nodes = cluster.start(), cluster.start(1, SLOT)
    create(cluster, nodes[0], **REPLICATED)
    restore = snapshot(nodes[stale])
    assert add(cluster, nodes[0]) == 1
    cluster.sleep(pause_s)
    cluster.kill(*nodes)
    restore()
    head = cluster.restart(nodes[0])
    if pause_s and not stale:
        cluster.run_until(lambda: "snapshot" in problems(cluster, head))
    cluster.restart(nodes[1])
    cluster.sleep(4 * pause_s)
    assert add(cluster, head) == 2
    assert "snapshot" not in problems(cluster, head)


@pytest.mark.parametrize("has_ended", [False, True])
@scenario
def test_the_only_copy_is_refused_until_the_current_one_is_back(cluster, has_ended):
    head, one = cluster.start(), cluster.start(1, SLOT)
    create(cluster, head, **ONE_COPY)
    restore_old = snapshot(one)
    assert add(cluster, head) == 1
    cluster.sleep(5)
    if has_ended:
        with cluster.driver(head):
            zray.kill(zray.get_actor("log"))
    cluster.kill(one)
    restore_current = snapshot(one)
    restore_old()
    one = cluster.restart(one)
    if has_ended:
        with pytest.raises(errors.DurabilityError, match=r"snapshot.*--salvage"):
            create(cluster, head, **ONE_COPY)
    else:
        cluster.run_until(lambda: "snapshot" in problems(cluster, one))
        assert "snapshot" in why_missing(cluster, one)
        assert "snapshot" in problems(cluster, head)
    cluster.kill(one)
    restore_current()
    cluster.restart(one)
    assert create(cluster, head, get_if_exists=True, **ONE_COPY) == 2


@pytest.mark.parametrize("missing", [0, 1], ids=["replica", "primary"])
@scenario
def test_a_missing_copy_fails_no_lookup_if_another_node_has_one(cluster, missing):
    nodes = cluster.start(), cluster.start(1, SLOT)
    create(cluster, nodes[0], **REPLICATED)
    assert add(cluster, nodes[0]) == 1
    cluster.kill(*nodes)
    for path in Path(nodes[missing].directory).glob("*.journal"):
        path.unlink()
    nodes = [*map(cluster.restart, nodes)]
    assert add(cluster, nodes[missing]) == 2


@pytest.mark.parametrize("is_recreated", [False, True])
@scenario
def test_a_deletion_during_the_absence_of_a_node_is_no_rollback(cluster, is_recreated):
    head, one = cluster.start(), cluster.start(1, SLOT)
    create(cluster, head, **REPLICATED)
    cluster.sleep(5)
    (journal,) = Path(one.directory).glob("*.journal")
    cluster.kill(one)
    with cluster.driver(head):
        zray.kill(zray.get_actor("log"), delete_state=True)
    if is_recreated:
        assert create(cluster, head, durable=True) == 0
    cluster.restart(one)
    cluster.run_until(lambda: not journal.exists())
