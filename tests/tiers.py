"""Decides which suite runs a test. Its fixtures decide, and a marker can override them.

    fast   `scripts/test`: tests without nodes, and tests on nodes that a module or a session shares
    slow   `--slow` and CI: tests whose fixtures depend on `own_nodes`, or that are marked `slow`
    long   `--long`: tests that are marked `long`, and may start nodes as slow ones do

A fast test that starts a node fails. The marker `quick` allows that, and keeps the test in the fast
suite: it is for one short test of each feature that no shared node can show.

CI has a time limit. A test with real nodes that takes over ten seconds is therefore long, unless it
is the main check of a guarantee, a limit or a stored format. sweep() keeps its first cases in CI.
"""

from collections.abc import Iterable

import pytest


def is_state_machine(item: pytest.Item) -> bool:
    """Return whether a test is one of Hypothesis's state machines."""
    return item.name == "runTest"


def is_slow(item: pytest.Item) -> bool:
    """Return whether the fast suite leaves a test out."""
    if item.get_closest_marker("quick"):
        return False
    is_marked = any(item.get_closest_marker(name) for name in ("slow", "long"))
    return is_marked or "own_nodes" in item.fixturenames or is_state_machine(item)


def sweep(values: Iterable[object], *, in_ci: int, rows: bool = False) -> list[object]:
    """Return the values of a parameter, of which only the first few run without --long.

    With `rows`, each value is a tuple for several parameters.
    """
    return [
        each if at < in_ci else pytest.param(*(each if rows else [each]), marks=pytest.mark.long)
        for at, each in enumerate(values)
    ]
