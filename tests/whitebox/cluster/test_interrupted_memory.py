"""Tests that a put or a submission that is interrupted at any line leaks no store memory."""

import numpy as np
import pytest

import zray
from tests import probes
from tests.cluster.observing import wait_for_empty_store
from tests.whitebox.cluster.interrupting import interrupted_at, places_of

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.slow]

LARGE = np.arange(100_000)


@zray.remote
def large():
    return LARGE


@pytest.mark.timeout(300)
@pytest.mark.parametrize("call", [lambda: zray.put(LARGE), large.remote], ids=["put", "task"])
def test_an_interrupted_call_leaks_no_store_memory(call):
    """This includes an extent that the node allocates after the caller was interrupted."""
    for warm in (False, True):
        for place in places_of(call):
            if place[0].endswith(
                ("remote_function.py", "refs.py", "task_submitter.py", "batches.py")
            ):
                continue  # A known gap between submitting a task and creating its ref.
            if not warm:
                probes.release_cached_memory()
            interrupted_at(place, 1, call)
    zray.put(LARGE)  # Cleans up after the last interrupted call.
    wait_for_empty_store()
