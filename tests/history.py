"""A linearizability checker for the histories of key-value clients.

find_violation() searches for an order in which each operation takes effect at one instant between
its invocation and its response. An operation without a response may take effect at any later time,
or never. Linearizability is compositional, so each key is checked separately.

The search is just-in-time linearization (G. Lowe, "Testing for linearizability", 2017). At each
response it keeps every possible configuration: a value, and the pending operations that are already
linearized. Two rules prune the search. A configuration that needs a subset of another's unanswered
operations replaces the other. An operation whose response shows that it changed nothing is
linearized as early as possible.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import count
from math import inf
from typing import Any

Value = Any
"""The value of a key; None means that the key is absent."""


@dataclass(frozen=True, slots=True)
class Operation:
    """One operation of one client.

    Args:
        client: the client's name, for reports only.
        name: a key of EFFECTS.
        key: the key that the operation accesses.
        arguments: the remaining arguments.
        begin: the time of the invocation.
        end: the time of the response, or inf if there was none.
        result: the response.
    """

    client: str
    name: str
    key: str
    arguments: tuple[Value, ...]
    begin: float
    end: float = inf
    result: Value = None


EFFECTS: dict[str, Callable[..., tuple[Value, Value]]] = {
    "put": lambda state, value: (state is None, value),
    "add": lambda state, value: (state is None, value if state is None else state),
    "get": lambda state: (state, state),
    "delete": lambda state: (state is not None, None),
    "swap": lambda state, old, new: (state == old, new if state == old else state),
}
"""Maps (state, arguments) to (response, next state). add is put-if-absent; swap is compare-and-set.
"""

_Configuration = tuple[Value, frozenset[int]]
"""A configuration: a value, and the indices of the pending operations that are already linearized.
"""


def find_violation(history: Iterable[Operation]) -> str:
    """Describe the first response that violates linearizability, or return "" if none does."""
    keys: dict[str, list[Operation]] = defaultdict(list)
    for operation in history:
        keys[operation.key].append(operation)
    for operations in keys.values():
        wrong = _first_violation(operations)
        if wrong is not None:
            near = [
                each for each in operations if each.begin <= wrong.end and each.end > wrong.begin
            ]
            shown = "\n  ".join(map(str, sorted(near, key=lambda each: each.begin)))
            return f"nothing explains {wrong}, with these under way or unanswered:\n  {shown}"
    return ""


def _first_violation(operations: list[Operation]) -> Operation | None:
    """Return the first operation on one key that cannot be linearized."""
    # Clocks have limited resolution, so operations with equal timestamps count as concurrent.
    moments = sorted(
        (at, is_end, number)
        for number, one in enumerate(operations)
        for is_end, at in enumerate((one.begin, one.end))
        if at != inf and not (one.end == inf and one.name == "get")
    )
    configurations: set[_Configuration] = {(None, frozenset())}
    in_flight: dict[int, Operation] = {}
    for _at, is_end, number in moments:
        if not is_end:
            in_flight[number] = operations[number]
            continue
        configurations = _linearize(configurations, number, in_flight)
        if not configurations:
            return operations[number]
        del in_flight[number]
    return None


def _linearize(
    configurations: set[_Configuration], number: int, in_flight: dict[int, Operation]
) -> set[_Configuration]:
    """Return the configurations in which operation `number` is linearized, without its index."""
    unanswered = {each for each, one in in_flight.items() if one.end == inf}
    known: dict[tuple[Value, frozenset[int]], list[frozenset[int]]] = defaultdict(list)
    found: set[_Configuration] = set()
    left: list[tuple[int, int, _Configuration]] = []
    counted = count()
    idle = {each: one for each, one in in_flight.items() if _changes_nothing(one)}
    moving = [(each, one) for each, one in in_flight.items() if each not in idle]
    happens_in: dict[Value, set[int]] = {}

    def reach(state: Value, done: frozenset[int]) -> None:
        if state not in happens_in:
            found = (each for each, one in idle.items() if _effect(one, state)[0] == one.result)
            happens_in[state] = set(found)
        done |= happens_in[state]
        needed = done & unanswered
        others = known[state, done - unanswered]
        if not any(each <= needed for each in others):
            others.append(needed)
            heappush(left, (len(done), next(counted), (state, done)))

    for state, done in sorted(configurations, key=lambda configuration: len(configuration[1])):
        reach(state, done)
    while left:  # Configurations with the fewest linearized operations come first.
        *_order, (state, done) = heappop(left)
        if number in done:
            found.add((state, done - {number}))
            continue
        for other, operation in moving:
            if other not in done:
                result, after = _effect(operation, state)
                if after != state if operation.end == inf else result == operation.result:
                    reach(after, done | {other})
    return found


def _effect(operation: Operation, state: Value) -> tuple[Value, Value]:
    return EFFECTS[operation.name](state, *operation.arguments)


def _changes_nothing(operation: Operation) -> bool:
    is_refused = operation.name in ("add", "delete", "swap") and operation.result is False
    return operation.end != inf and (operation.name == "get" or is_refused)
