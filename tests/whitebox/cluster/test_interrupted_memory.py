"""What an exception from outside has kept a call from returning is not kept in memory either.

What    The store is empty after interrupts at each line of what fills it.
"""

from __future__ import annotations

import numpy as np
import pytest

import zray
from tests import probes
from tests.cluster.observing import wait_for_empty_store
from tests.whitebox.cluster.interrupting import interrupted_at, places_of

pytestmark = pytest.mark.usefixtures("node")

LARGE = np.arange(100_000)


@zray.remote
def large():
    return LARGE


@pytest.mark.timeout(300)
@pytest.mark.parametrize("call", [lambda: zray.put(LARGE), large.remote], ids=["put", "task"])
def test_what_an_interrupted_call_would_have_returned_is_not_kept(call):
    """Also memory that the node has given while nobody was left to take it."""
    for warm in (False, True):
        for place in places_of(call):
            if place[0].endswith(
                ("remote_function.py", "refs.py", "task_submitter.py", "batches.py")
            ):
                continue  # A few lines between a task and its ref.
            if not warm:
                probes.release_cached_memory()
            interrupted_at(place, 1, call)
    zray.put(LARGE)  # Begins with what the last one has left.
    wait_for_empty_store()
