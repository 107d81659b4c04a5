"""Runs half of the seeds of each sweep with tiny limits (tests/knobs.py).

The seed alone selects the limits. After a failure, the report names those that it needs.
"""

import time
from collections.abc import Callable, Mapping
from typing import TypeVar

from tests.knobs import MEMOIZED, shrunk, tiny_choice
from tests.sim.shrinking import signature
from tests.sim.system import import_all

T = TypeVar("T")
Limits = Mapping[str, float]
_SHRINKING_S = 20.0
"""The CPU time after which the search for fewer limits stops. A run that hangs takes seconds."""


def limits_of(seed: int) -> Limits:
    """Return the limits that a seed replaces."""
    if seed.bit_count() % 2 == 0:  # Unlike the lowest bit, this halves every stride of seeds.
        return {}
    # The size of an lru_cache cannot change in a running process.
    return {name: value for name, value in tiny_choice(seed).items() if name != MEMOIZED}


def run_with_limits[T](limits: Limits, run: Callable[[], T], explain: Callable[[], object]) -> T:
    """Return the result of a run with these limits.

    Args:
        explain: raises the error with its full report. It runs with the fewest of the limits with
            which run() still fails in the same way.
    """
    import_all()  # A module that is imported with tiny limits could keep a copy of one.
    try:
        with shrunk(limits):
            return run()
    except Exception as first:
        needed = _needed(limits, run, signature(first))
        try:
            with shrunk(needed):
                explain()
            raise
        except Exception as error:
            listed = ", ".join(f"{name}={value}" for name, value in needed.items()) or "none"
            error.add_note(f"tiny limits: {listed} (the seed has {len(limits)})")
            raise error from error.__cause__


def _needed(limits: Limits, run: Callable[[], object], failure: str) -> Limits:
    """Remove ever smaller groups of limits while the failure stays (delta debugging)."""

    def fails(names: list[str]) -> bool:
        try:
            with shrunk({name: limits[name] for name in names}):
                run()
        except Exception as error:
            return signature(error) == failure
        return False

    names = list(limits)
    size = len(names)
    deadline = time.process_time() + _SHRINKING_S
    while size:
        at = 0
        while at < len(names) and time.process_time() < deadline:
            if fails(rest := names[:at] + names[at + size :]):
                names = rest
            else:
                at += size
        size = min(size // 2, len(names))
    return {name: limits[name] for name in names}
