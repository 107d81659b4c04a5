"""Tests the traversal of the wait graph: order, cycle detection and step limit."""

import pytest

from zray.brokers.state_api.wait_graph import (
    DeadlockSearch,
    ExplainStep,
    Explanation,
    WaitGraphWalk,
    WaitTarget,
)

NODE, OTHER = b"node-one", b"node-two"


def place(name, about=b"", node=NODE):
    return WaitTarget(node, name, about)


def found(text):
    return {"state": "S", "text": text}


def walk_over(waits_for, begin, steps_max=20):
    """Traverse the graph that ``waits_for`` describes and return the result."""
    walk = WaitGraphWalk(place(begin), steps_max=steps_max)
    while walk.commands:
        look = walk.commands.pop(0)
        name = look.target.target_id
        following = [place(each) for each in waits_for.get(name, ())]
        walk.explained(look.step, found(name.decode()), following)
        walk.check()
    assert walk.is_complete
    return [(row["depth"], bytes.fromhex(row["id"]), row["state"]) for row in walk.result()]


def test_each_step_is_queried_once_at_the_responsible_node():
    walk = WaitGraphWalk(place(b"a"), steps_max=5)
    assert walk.commands == [ExplainStep(0, place(b"a"))]
    walk.explained(0, found("a"), [place(b"b", node=OTHER)])
    assert walk.commands[1:] == [ExplainStep(1, place(b"b", node=OTHER))]
    walk.explained(0, found("again"), [place(b"c")])
    assert len(walk.commands) == 2
    assert not walk.is_complete


def test_steps_are_listed_in_depth_first_order():
    ways = {b"a": [b"b", b"c"], b"b": [b"d"]}
    assert walk_over(ways, b"a") == [
        (0, b"a", "S"),
        (1, b"b", "S"),
        (2, b"d", "S"),
        (1, b"c", "S"),
    ]


def test_a_cycle_is_reported_as_a_deadlock():
    ways = {b"a": [b"b"], b"b": [b"c"], b"c": [b"b"]}
    rows = walk_over(ways, b"a")
    assert rows[-1] == (3, b"b", "DEADLOCK")
    assert [state for _, _, state in rows].count("DEADLOCK") == 1


def test_a_step_reached_by_two_paths_is_not_a_deadlock():
    ways = {b"a": [b"b", b"c"], b"b": [b"d"], b"c": [b"d"]}
    assert walk_over(ways, b"a")[-1] == (2, b"d", "SEEN")


def test_the_traversal_stops_at_the_step_limit():
    ways = {bytes([at]): [bytes([at + 1])] for at in range(1, 200)}
    rows = walk_over(ways, b"\x01", steps_max=7)
    assert len(rows) == 8
    assert rows[-1][2] == "CUT"


@pytest.mark.parametrize("late", [True, False])
def test_a_silent_node_ends_its_branch_with_the_reason(late):
    walk = WaitGraphWalk(place(b"a"), steps_max=5)
    walk.failed(0, "node one: it has not answered")
    if late:
        walk.explained(0, found("too late"), [place(b"b")])
    assert walk.is_complete
    (row,) = walk.result()
    assert row["state"] == "UNEXPLAINED"
    assert row["text"] == "node one: it has not answered"


def search_over(options, steps_max=20):
    """Return the deadlocked items and the visited ones. "bc d" means b and c, or else d."""
    search, visited = DeadlockSearch(place(b"a"), steps_max=steps_max), ""
    while (target := search.next_target()) is not None:
        visited += (name := target.target_id.decode())
        edges = [[place(each.encode()) for each in word] for word in options.get(name, "").split()]
        search.explained(target, Explanation(found(name), [], edges))
    if search.deadlocked:
        assert search.result(20)[-1]["state"] == "DEADLOCK"
    return "".join(sorted(each.target_id.decode() for each in search.deadlocked)), visited


@pytest.mark.parametrize(
    ("options", "deadlocked", "visited"),
    [
        ({"a": "bcd", "c": "a"}, "ac", "abc"),
        ({"a": "b c d", "b": "a"}, "", "abc"),
        ({"a": "b c", "b": "a", "c": "b"}, "abc", "abc"),
        ({"a": "b", "b": "c", "c": "b"}, "abc", "abc"),
        ({"a": "b c", "b": "b"}, "", "abc"),
        ({"a": "bc", "b": "d", "c": "d"}, "", "abdc"),
    ],
)
def test_a_deadlock_needs_a_stuck_item_in_every_option(options, deadlocked, visited):
    assert search_over(options) == (deadlocked, visited)


def test_the_items_beyond_the_step_limit_can_go_on():
    assert search_over({"a": "b c", "b": "a", "c": "a"}, steps_max=2) == ("", "ab")
