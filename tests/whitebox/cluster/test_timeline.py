"""The tests of tests/cluster/test_timeline.py that need zray's internals."""

from collections import Counter

import zray
from tests.cluster.test_timeline import Calls, node
from zray.state import ask

__all__ = ["node"]  # Fixtures.


def test_the_event_buffer_is_bounded_and_dropped_events_are_counted():
    class Flooded(Calls):
        def shrink(self, rows_max):
            # Shrink the buffer, so that even a slow machine overflows it.
            buffer = zray.client.global_state.runtime().hooks.worker.context.events.buffer
            buffer._rows_max = buffer._short_rows_max = rows_max

    actor = zray.remote(Flooded).remote()
    zray.get(actor.shrink.remote(100))
    calls = 5000  # Alternating methods prevent coalescing.
    refs = [(actor.quick if at % 2 else actor.other).remote() for at in range(calls)]
    zray.get(refs)
    pid = zray.get(actor.quick.remote())
    trace = zray.timeline()
    kept = Counter()
    for each in trace:
        if each["ph"] == "X" and each["args"]["pid"] == pid:
            kept[each["name"]] += each["args"]["tasks"]
    dropped = sum(
        each["args"]["count"]
        for each in trace
        if each.get("cat") == "events_dropped" and each["args"]["pid"] == pid
    )
    assert dropped > 0
    assert kept["Flooded.quick"] + kept["Flooded.other"] + dropped == calls + 1
    assert ask("status")["gcs"]["events_unsent"] >= dropped
