"""Tests `zray-node lineage` for tasks, actor calls and puts right after their submission."""

import json
import subprocess
from typing import Any
from xml.etree import ElementTree

import pytest

import zray
from tests import probes
from tests.cluster.nodes import COMMAND
from tests.cluster.observing import lineage

pytestmark = pytest.mark.slow

TAKES, AFTER, BY = "takes", "after", "submitted by"


@zray.remote
def load(number: int) -> int:
    return number


@zray.remote
def add(*numbers: Any) -> int:
    return sum(each for each in numbers if isinstance(each, int))


@zray.remote
def spread(count: int) -> Any:
    return [load.remote(number) for number in range(count)]


@zray.remote
class Sum:
    def __init__(self, value: int) -> None:
        self.value = value

    def add(self, more: int) -> int:
        self.value += more
        return self.value


def links(ref: Any) -> dict[str, set[str]]:
    """Return the ids that a ref links to, by kind of link."""
    tied: dict[str, set[str]] = {}
    for link in lineage(ref.hex())["root"]["links"]:
        tied.setdefault(link["how"], set()).add(link["to"])
    return tied


@pytest.mark.quick
@pytest.mark.parametrize("leased", [False, True])
def test_a_task_links_to_its_ref_arguments(node: Any, leased: bool) -> None:
    for _ in range(10 * leased):  # A synchronous caller gets a leased worker.
        zray.get(load.remote(0), timeout=20)
    first, within = zray.put(1), zray.put(2)
    made = add.remote(first, [within], 3)
    zray.get(made, timeout=20)
    assert links(made) == {TAKES: {first.hex(), within.hex()}}


def test_a_task_whose_arguments_are_too_large_to_record_still_links_to_its_refs(
    node: Any,
) -> None:
    first, within = zray.put(1), zray.put(2)
    plain = [add.remote(bytes(3000)) for _ in range(20)]
    made = [add.remote(first, [within], bytes(3000)) for _ in range(20)]
    zray.get([*plain, *made], timeout=20)
    assert links(plain[-1]) == {}
    assert links(made[-1]) == {TAKES: {first.hex(), within.hex()}}


def test_map_items_link_to_their_own_refs(node: Any) -> None:
    first, second = load.remote(1), load.remote(2)
    mapped = load.map([first, 5, second])
    assert zray.get(mapped, timeout=20) == [1, 5, 2]
    assert [links(ref) for ref in mapped] == [{TAKES: {first.hex()}}, {}, {TAKES: {second.hex()}}]


def test_child_tasks_link_to_their_parent(node: Any) -> None:
    parent = spread.remote(3)
    children = zray.get(parent, timeout=20)
    assert [links(ref) for ref in children] == [{BY: {parent.hex()}}] * 3


def test_a_call_links_to_its_refs_and_to_the_previous_call_or_the_actor(
    node: Any,
) -> None:
    start, more = load.remote(1), load.remote(2)
    actor = Sum.remote(start)
    before = actor.add.remote(1)
    zray.get(before, timeout=20)
    made = actor.add.remote(more)
    assert zray.get(made, timeout=20) == 4
    assert links(made) == {TAKES: {more.hex()}, AFTER: {before.hex()}}
    assert links(before) == {AFTER: {probes.actor_id(actor)}}
    creation = lineage(made.hex())[probes.actor_id(actor)]
    assert {"how": TAKES, "to": start.hex()} in creation["links"]


def test_the_command_outputs_a_tree_json_or_svg(node: Any, tmp_path: Any) -> None:
    value = zray.put(1)
    made = add.remote(value, 2)
    zray.get(made, timeout=20)

    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        where = ("--dir", node.address)
        return subprocess.run(
            [*COMMAND, "lineage", *arguments, *where],
            capture_output=True,
            text=True,
            timeout=30,
            check=False,
        )

    shown = run(made.hex())
    assert shown.returncode == 0, shown.stderr
    first, second = shown.stdout.splitlines()
    assert first.startswith(f"{made.hex()}  add: task, ")
    assert second.startswith(f"└─ takes {value.hex()}  put()")
    plain = json.loads(run(made.hex(), "--json").stdout)
    assert plain["steps"][0]["links"] == [{"how": TAKES, "to": value.hex()}]
    picture = tmp_path / "lineage.svg"
    assert run(made.hex(), "--svg", str(picture)).returncode == 0
    assert ElementTree.parse(picture).getroot().tag.endswith("svg")
    assert run(value.hex()).stdout.startswith(f"{value.hex()}  put() of driver")
    unknown = run("0" * 32)
    assert unknown.returncode == 1
    assert f"the lineage of {'0' * 32} is unknown" in unknown.stderr


def test_a_node_id_is_rejected_with_an_explanation(node: Any) -> None:
    command = [*COMMAND, "lineage", node.node_id, "--dir", node.address]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert done.returncode != 0
    assert "is a process or a node" in " ".join(done.stderr.split())
