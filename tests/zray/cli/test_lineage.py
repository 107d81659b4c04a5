"""Tests how an object's lineage is assembled and drawn, from handwritten lineage logs.

tests/cluster/test_lineage.py covers real nodes.
"""

from typing import Any
from xml.etree import ElementTree

import pytest

from zray.cli.lineage import _read
from zray.cli.lineage_graph import (
    AFTER,
    BY,
    REFS_MAX,
    STEPS_MAX,
    TAKES,
    LineageGraph,
    LineageRecords,
)
from zray.cli.lineage_svg import svg
from zray.cli.lineage_text import tree
from zray.protocol.ids import external_process_id, node_id, node_of, object_id, worker_id
from zray.protocol.packing import packb

NODE = node_id(b"node")
DRIVER, WORKER = external_process_id(NODE, b"dddd"), worker_id(NODE, 1)


def of_driver(number: int) -> bytes:
    return object_id(DRIVER, number)


def explained(root: bytes, rows: list[Any]) -> LineageGraph:
    lineage = LineageGraph(root)
    while (home := lineage.next_owner_node()) is not None:
        assert home == node_of(root)
        notes = lineage.records_by_node[home] = LineageRecords()
        notes.read(rows)
        notes.sort()
    return lineage


def links(lineage: LineageGraph, identity: bytes) -> list[tuple[str, bytes]]:
    return lineage.steps[identity].links


def run(identity: bytes, name: str, **more: Any) -> dict[str, Any]:
    row = {"id": identity, "kind": "task", "name": name, "worker": WORKER.hex(), "duration_s": 0.5}
    row |= {"started_at": 1.0, "failed": False, "together": 1, "before": [], "earlier": 0}
    return row | more


def test_a_task_links_to_its_arguments_and_its_parent() -> None:
    child = object_id(WORKER, 3)
    rows = [
        ["class", DRIVER, 0, "train"],
        ["class", WORKER, 0, "step"],
        ["tasks", DRIVER, 0, 10, 4, [[2, [of_driver(1)]]]],
        ["tasks", WORKER, 0, 1, 5, [[2, [of_driver(12)]]]],
        ["origins", WORKER, packb([[of_driver(13), [1, 2, 3]]]), 0],
    ]
    lineage = explained(child, rows)
    assert links(lineage, child) == [(TAKES, of_driver(12)), (BY, of_driver(13))]
    assert links(lineage, of_driver(12)) == [(TAKES, of_driver(1))]
    assert [step.name for step in lineage.steps.values()] == ["step", "train", "train", ""]


def test_the_second_return_of_a_task_resolves_to_the_same_task() -> None:
    rows = [["class", DRIVER, 0, "two"], ["tasks", DRIVER, 0, 10, 1, []]]
    lineage = explained(of_driver(1 << 40 | 10), rows)
    assert [(step.id, step.name) for step in lineage.steps.values()] == [(of_driver(10), "two")]


def test_a_call_links_to_earlier_calls_and_finally_to_its_actor() -> None:
    actor = of_driver(5)
    rows = [["origins", DRIVER, packb([[5, "Sum", [1]], [8, [actor, "add"], [2]]]), 0]]
    lineage = explained(of_driver(8), rows)
    lineage.add_actors([{"worker_id": WORKER.hex(), "class_name": "Sum", "actor_id": actor.hex()}])
    before = [[of_driver(7), "Sum.add"], [of_driver(6), "Sum.reset"]]
    call = run(of_driver(8), "Sum.add", kind="call", before=before, earlier=9)
    lineage.add_runs([call])
    assert lineage.next_owner_node() is None
    assert links(lineage, of_driver(8)) == [(TAKES, of_driver(2)), (AFTER, of_driver(7))]
    assert links(lineage, of_driver(7)) == [(AFTER, of_driver(6))]
    assert links(lineage, of_driver(6)) == [(AFTER, actor)]
    assert links(lineage, actor) == [(TAKES, of_driver(1))]
    assert "after 9 earlier calls" in tree(lineage)


def test_calls_are_not_linked_if_two_actors_share_the_process() -> None:
    lineage = explained(of_driver(8), [])
    for number in (5, 6):
        row = {"worker_id": WORKER.hex(), "class_name": "Sum", "actor_id": of_driver(number).hex()}
        lineage.add_actors([row])
    lineage.add_runs(
        [run(of_driver(8), "Sum.add", kind="call", before=[[of_driver(7), "Sum.add"]])]
    )
    assert links(lineage, of_driver(8)) == []


@pytest.mark.reaches("cli.lineage_graph.STEPS_MAX")
@pytest.mark.reaches("cli.lineage_graph.REFS_MAX")
def test_a_large_lineage_is_truncated_with_a_notice() -> None:
    wide = [[0, [of_driver(number) for number in range(1, 101)]]]
    rows = [["class", DRIVER, 0, "join"], ["tasks", DRIVER, 0, 1000, 1, wide]]
    lineage = explained(of_driver(1000), rows)
    assert len(links(lineage, of_driver(1000))) == REFS_MAX
    assert f"takes {100 - REFS_MAX} more refs" in tree(lineage)
    chain = [[item, [of_driver(1999 + item)]] for item in range(1, 1000)]
    rows = [["class", DRIVER, 0, "next"], ["tasks", DRIVER, 0, 2000, 1000, chain]]
    lineage = explained(of_driver(2999), rows)
    assert len(lineage.steps) == STEPS_MAX
    assert "1 more steps are left out" in tree(lineage)


def test_malformed_records_are_counted_and_the_others_are_read() -> None:
    rows = [
        ["origins", DRIVER, b"\xc1", 0],
        ["origins", DRIVER, packb([7]), 2],
        ["origins", DRIVER, packb([[10, "C", [1]]]), 0],
        ["tasks", DRIVER, 0, 20, 1, None],
    ]
    lineage = explained(of_driver(10), rows)
    assert links(lineage, of_driver(10)) == [(TAKES, of_driver(1))]
    assert lineage.dropped == 5
    assert "5 lineage records" in tree(lineage)


def test_the_svg_has_one_box_per_step_and_no_overlaps() -> None:
    rows = [
        ["class", DRIVER, 0, "<b> & co"],
        ["tasks", DRIVER, 0, 10, 4, [[3, [of_driver(11), of_driver(12)]], [2, [of_driver(11)]]]],
    ]
    lineage = explained(of_driver(13), rows)
    lineage.add_runs([run(of_driver(13), "<b> & co")])
    root = ElementTree.fromstring(svg(lineage))
    space = "{http://www.w3.org/2000/svg}"
    boxes = root.findall(f"{space}g/{space}rect")
    places = {(each.get("x"), each.get("y")) for each in boxes}
    assert len(boxes) == len(places) == len(lineage.steps) == 3
    assert len({each.get("y") for each in boxes}) == 3, "each object is drawn below its inputs"
    titles = [str(each.text) for each in root.iter(f"{space}title")]
    assert any(of_driver(13).hex() in each and "<b> & co: task, 0.50 s" in each for each in titles)


@pytest.mark.reaches("cli.lineage_svg._CHARACTERS_MAX")
def test_a_long_name_in_a_box_ends_with_an_ellipsis() -> None:
    rows = [["class", DRIVER, 0, "x" * 99], ["tasks", DRIVER, 0, 10, 1, []]]
    assert "x…</text>" in svg(explained(of_driver(10), rows))


def endless_node(what: str, *, part: str = "", **_arguments: Any) -> dict[str, Any]:
    """Reply as a node with more actors and longer logs than any reader wants."""
    if what == "state":
        return {"rows": [], "is_truncated": True}
    rows = {"ledgers": [[1, "job", 0, 9]], "ledger": [1, ["class", DRIVER, 0, "f"]], "runs": []}
    return {"rows": {NODE.hex(): rows[part]}, "missing": {}}


@pytest.mark.reaches("cli.lineage._ACTORS_MAX")
@pytest.mark.reaches("cli.lineage._ROWS_MAX", 3)
def test_notes_say_that_actors_and_logs_were_read_in_part() -> None:
    text = tree(_read(endless_node, of_driver(1)))
    assert "only 10000 actors were read" in text
    assert "longer than the 3 rows" in text


@pytest.mark.reaches("cli.lineage._ROUNDS_MAX", 0)
def test_a_note_says_that_steps_were_not_followed() -> None:
    assert "not followed" in tree(_read(endless_node, of_driver(1)))
