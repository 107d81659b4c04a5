"""Mutants of an actor with a backlog: the turns of keys, cancellations and load shedding."""

from tests.mutants.fault import Fault

_HOT_KEYS = "tests/cluster/test_hot_keys.py::"

OVERLOAD = (
    Fault(
        "overload: a shard routes one call for each turn",
        "actors/keyed/shard_executor.py",
        "if len(ready) >= READY_MAX:",
        "if True:",
        _HOT_KEYS + "test_a_quiet_key_does_not_wait_for_the_backlog_of_hot_ones",
    ),
    Fault(
        "overload: an upgrade overtakes a backlog",
        "actors/keyed/shard_executor.py",
        " and not may_upgrade:",
        " and False:",
        _HOT_KEYS + "test_an_upgrade_does_not_overtake_a_backlog",
    ),
    Fault(
        "overload: a finished call stays a hole",
        "actors/keyed/open_calls.py",
        "self._flipped ^= {identity}",
        "pass",
        "tests/actors/keyed/test_open_calls.py",
    ),
    Fault(
        "overload: each cancellation indexes the whole inbox",
        "actors/methods/mailbox.py",
        "if (index := self._unadmitted) is None:",
        "if True:",
        "tests/actors/methods/test_mailbox.py::test_a_cancellation_scans_no_queue",
    ),
)
