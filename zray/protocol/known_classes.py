"""Bounds the task classes that a worker remembers.

A RUN has the spec of its class only if the sender has not sent that to the worker before. A worker
has one sender at a time, and each new sender starts without any knowledge, which its first RUN
says. Only at such a RUN does the worker forget classes.
"""

from typing import Any

from . import knobs

KNOWN_CLASSES_MAX = knobs.rebuilds(256, tiny=1)
"""The task classes that a sender relies on a worker to know. The sender then starts over."""


def must_start_over(known: set[Any]) -> bool:
    """Make room for a class among those that a worker knows. Return whether none is left."""
    if len(known) >= KNOWN_CLASSES_MAX:
        knobs.reached("KNOWN_CLASSES_MAX")
        known.clear()
    return not known
