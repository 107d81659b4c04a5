"""Mutants of an actor with a backlog: the turns of keys, cancellations and load shedding."""

from tests.mutants.fault import Fault

_HOT_KEYS = "tests/cluster/test_hot_keys.py::"
_SHEDDING = "tests/actors/methods/test_load_shedding.py::"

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
    Fault(
        "overload: the shedding never ends",
        "actors/methods/load_shedding.py",
        "self._backlog_until = now",
        "self._backlog_until = inf",
        _SHEDDING + "test_the_shedding_ends_when_the_queue_has_emptied",
    ),
    Fault(
        "overload: an outlier is the estimate",
        "actors/methods/load_shedding.py",
        "(len(timely) - 1) // 2]",
        "-1]",
        _SHEDDING + "test_the_estimate_is_the_median_of_the_recent_durations",
    ),
    Fault(
        "overload: a call that must finish is shed",
        "actors/methods/mailbox.py",
        "is None or call.must_finish or call.is_cancelled:",
        "is None or call.is_cancelled:",
        _SHEDDING + "test_some_calls_are_never_shed",
    ),
)
