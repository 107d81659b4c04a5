"""Tests the linearizability checker on hand-written and generated histories.

A brute-force search over all orders serves as the reference.
"""

import random
import time
from dataclasses import replace
from itertools import permutations
from math import inf
from typing import Any

import pytest

from tests.history import EFFECTS, Operation, find_violation


def call(name: str, *arguments: Any, at: tuple[float, float], result: Any = None) -> Operation:
    return Operation("a client", name, "key", arguments, *at, result=result)


def put(value: str, begin: float, end: float = inf, *, is_new: bool = False) -> Operation:
    return call("put", value, at=(begin, end), result=is_new)


def got(value: str | None, begin: float, end: float) -> Operation:
    return call("get", at=(begin, end), result=value)


FIRST = put("a", 0, 1, is_new=True)
RIGHT = {
    "one after the other": [FIRST, got("a", 2, 3), put("b", 4, 5), got("b", 6, 7)],
    "a read beside a write sees what was before": [FIRST, put("b", 2, 9), got("a", 3, 4)],
    "and another one what comes after": [
        *(FIRST, put("b", 2, 9)),
        *(got("a", 3, 4), got("b", 5, 6)),
    ],
    "without an answer it may have happened": [FIRST, put("b", 2), got("b", 3, 4)],
    "or never": [FIRST, put("b", 2), got("a", 3, 4), got("a", 50, 51)],
    "or much later": [FIRST, put("b", 2), got("a", 3, 4), put("c", 5, 6), got("b", 7, 8)],
    "a swap that was answered": [
        *(FIRST, call("swap", "a", "b", at=(2, 3), result=True)),
        *(call("swap", "a", "c", at=(4, 5), result=False), got("b", 6, 7)),
    ],
    "two of which one is first": [
        *(call("add", "a", at=(0, 5), result=True), call("add", "b", at=(0, 4), result=False)),
        got("a", 6, 7),
    ],
    "what was deleted is new again": [
        *(FIRST, call("delete", at=(2, 3), result=True), got(None, 4, 5)),
        put("b", 6, 7, is_new=True),
    ],
}
WRONG = {
    "an acknowledged write is lost": [FIRST, put("b", 2, 3), got("a", 4, 5)],
    "a read goes back": [FIRST, put("b", 2, 9), got("b", 3, 4), got("a", 5, 6)],
    "a write is done twice": [
        *(FIRST, put("b", 2, 3), put("c", 4, 5)),
        *(got("b", 6, 7), got("c", 8, 9)),
    ],
    "one without an answer is done twice": [
        *(FIRST, put("b", 2), got("b", 3, 4), put("c", 5, 6)),
        *(got("b", 7, 8), put("d", 9, 10), got("b", 11, 12)),
    ],
    "two have added the same": [
        *(call("add", "a", at=(0, 5), result=True), call("add", "b", at=(0, 4), result=True)),
    ],
    "a swap of what was gone": [
        *(FIRST, put("b", 2, 3), call("swap", "a", "c", at=(4, 5), result=True)),
    ],
    "a value that nobody has written": [FIRST, got("z", 2, 3)],
    "a read before its write has begun": [FIRST, got("b", 2, 3), put("b", 4, 5)],
    "deleted, and there again": [FIRST, call("delete", at=(2, 3), result=True), got("a", 4, 5)],
}


@pytest.mark.parametrize("name", RIGHT)
def test_a_linearizable_history_is_accepted(name: str) -> None:
    assert find_violation(RIGHT[name]) == ""


@pytest.mark.parametrize("name", WRONG)
def test_a_non_linearizable_history_is_rejected(name: str) -> None:
    assert find_violation(WRONG[name])


def test_each_key_is_checked_independently() -> None:
    other = [replace(one, key="other") for one in WRONG["a read goes back"]]
    assert find_violation([*RIGHT["one after the other"], *(replace(FIRST, key="b"),)]) == ""
    assert "other" in find_violation([*RIGHT["one after the other"], *other])


def generate_history(
    rng: random.Random, length: int, *, clients: int, values: int, lost: float
) -> Any:
    """Generate a linearizable history with overlapping calls and lost replies."""
    state: Any = None
    free_at = [0.0] * clients
    moments = []
    for _ in range(length):
        client = rng.randrange(clients)
        begin = free_at[client] + rng.random()
        at = begin + rng.random()
        end = free_at[client] = at + rng.random()
        moments.append((at, begin, end, client))
    history = []
    for at, begin, end, client in sorted(moments):
        name = rng.choice(("put", "put", "add", "get", "get", "get", "delete", "swap"))
        wanted = {"put": 1, "add": 1, "swap": 2}.get(name, 0)
        arguments = tuple(rng.randrange(values) for _ in range(wanted))
        is_lost = rng.random() < lost
        if is_lost and rng.random() < 0.5:
            result = None
        else:
            result, state = EFFECTS[name](state, *arguments)
        end = inf if is_lost else end
        history.append(Operation(str(client), name, "key", arguments, begin, end, result))
        assert begin < at < end
    return history


def is_linearizable(history: list[Operation]) -> bool:
    """Search all orders, with and without each unanswered call."""
    answered = [one for one in history if one.end != inf]
    open_ones = [one for one in history if one.end == inf]
    for chosen in range(1 << len(open_ones)):
        some = [one for number, one in enumerate(open_ones) if chosen >> number & 1]
        if any(_is_right(order) for order in permutations([*answered, *some])):
            return True
    return False


def _is_right(order: tuple[Operation, ...]) -> bool:
    state: Any = None
    begun = -inf
    for one in order:
        begun = max(begun, one.begin)
        if one.end < begun:
            return False
        result, state = EFFECTS[one.name](state, *one.arguments)
        if one.end != inf and result != one.result:
            return False
    return True


def test_the_checker_agrees_with_a_brute_force_search() -> None:
    rng = random.Random(1)
    result = {True: 0, False: 0}
    for _ in range(300):
        history = generate_history(rng, 5, clients=3, values=2, lost=0.2)
        number = rng.randrange(len(history))
        wrong = history[number]
        changed = rng.choice((None, True, False, 0, 1))
        history[number] = replace(wrong, result=changed)
        is_right = is_linearizable(history)
        result[is_right] += 1
        assert (find_violation(history) == "") == is_right, history
    assert min(result.values()) > 50, result


@pytest.mark.slow
def test_thousands_of_calls_are_checked_quickly() -> None:
    history = generate_history(random.Random(2), 3000, clients=8, values=10**9, lost=0.005)
    began = time.process_time()
    assert find_violation(history) == ""
    assert time.process_time() - began < 10.0
    end = max(one.end for one in history if one.end != inf)
    early = next(one for one in history if one.name == "put" and one.end < end / 2)
    late = call("get", at=(end + 1, end + 2), result=early.arguments[0])
    assert find_violation([*history, late])
