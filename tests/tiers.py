"""Gives each test the markers from which scripts/lib/runner plans the tiers of CONTRIBUTING.md.

    slow        `scripts/test` leaves it out. A test whose fixtures depend on `own_nodes` is slow,
                and so are Hypothesis's state machines and the directories of _SLOW. Mark a test by
                hand if it takes half a second of CPU time, and a file if it tests corner cases.
    quick       It stays in `scripts/test`, whatever else makes it slow. This is for one short test
                of each feature. Any other fast test fails if it starts a node.
    mandatory   CI runs it every time, although CI only samples the slow tests.
    no_retry    CI never tries it again, because an oracle has judged its result.
    long        Only `--long` runs it. It may start nodes.

A test with real nodes that takes over ten seconds is long, unless it is the main check of a
guarantee, a limit or a stored format. sweep() makes all but the first cases of a test long.
"""

from collections.abc import Iterable, Iterator

import pytest

_SLOW = ("tests/house/", "tests/sim/", "tests/whitebox/")
_MANDATORY = ("tests/house/", "tests/property/", "tests/sim/", "tests/typing/")
_NO_RETRY = ("tests/chaos/", "tests/differential/", "tests/property/", "tests/sim/")


def implied_markers(item: pytest.Item) -> Iterator[str]:
    """Yield the markers that follow from a test's fixtures, kind and directory."""
    if is_slow(item):
        yield "slow"
    if is_state_machine(item):
        yield "sweep"
    is_simulated = is_state_machine(item) or item.get_closest_marker("sim") is not None
    if is_simulated or item.nodeid.startswith(_MANDATORY):
        yield "mandatory"
    is_generated = getattr(item.obj, "is_hypothesis_test", False)
    if is_simulated or is_generated or item.nodeid.startswith(_NO_RETRY):
        yield "no_retry"


def is_state_machine(item: pytest.Item) -> bool:
    """Return whether a test is one of Hypothesis's state machines."""
    return item.name == "runTest"


def is_slow(item: pytest.Item) -> bool:
    """Return whether the fast suite leaves a test out."""
    if item.get_closest_marker("quick"):
        return False
    is_marked = any(item.get_closest_marker(name) for name in ("slow", "long"))
    is_expensive = "own_nodes" in item.fixturenames or is_state_machine(item)
    return is_marked or is_expensive or item.nodeid.startswith(_SLOW)


def sweep(values: Iterable[object], *, in_ci: int, rows: bool = False) -> list[object]:
    """Return the values of a parameter, of which only the first few run without --long.

    With `rows`, each value is a tuple for several parameters.
    """
    return [
        each if at < in_ci else pytest.param(*(each if rows else [each]), marks=pytest.mark.long)
        for at, each in enumerate(values)
    ]
