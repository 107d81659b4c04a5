"""Tests when the watchdog replaces a silent GCS process."""

import pytest

from zray.brokers.gcs_client.watchdog import SILENT_S, SILENT_S_MAX, STOPPED_S, WORKING_S, Watchdog
from zray.protocol.limits import NODE_LEASE_S_MIN

STEP_S = 0.1
BEAT_S = 0.25


def replaced_after(silence: Watchdog, now: float, state: str = "S") -> float:
    """Return the seconds of silence after which the watchdog replaces the process."""
    silence.on_activity(now)
    at = now
    while at < now + 60:
        at += STEP_S
        if silence.is_hung(silence.silent_for(at), state):
            silence.on_replaced(at)
            return at - now
    raise AssertionError("never")


def test_a_hung_process_is_replaced_before_a_lease_expires() -> None:
    silence = Watchdog(0.0)
    assert replaced_after(silence, 0.0) + BEAT_S + STEP_S < NODE_LEASE_S_MIN
    assert SILENT_S > 4 * BEAT_S, "one late heartbeat must not trigger the timeout"


def test_a_stopped_process_is_replaced_immediately() -> None:
    assert replaced_after(Watchdog(0.0), 0.0, "T") <= STOPPED_S + 2 * STEP_S


@pytest.mark.parametrize("state", ["R", "D"])
def test_a_busy_process_gets_more_time(state: str) -> None:
    """A replacement would take just as long for a large commit."""
    assert replaced_after(Watchdog(0.0), 0.0, state) >= WORKING_S


def test_the_timeout_grows_after_each_replacement() -> None:
    """The replacement faces the same commit on the same disk."""
    silence, now, waits = Watchdog(0.0), 0.0, []
    for _ in range(5):
        waits.append(round(replaced_after(silence, now), 3))
        now += waits[-1]
    assert waits[0] < waits[1] < waits[2]
    assert SILENT_S_MAX <= waits[-1] < SILENT_S_MAX + 2 * STEP_S
    assert replaced_after(silence, now + 60.0) < NODE_LEASE_S_MIN, (
        "the timeout resets after a long healthy period"
    )


def test_a_stall_of_the_node_itself_does_not_count_as_gcs_silence() -> None:
    silence = Watchdog(0.0)
    now = 0.0
    for _ in range(20):
        now += STEP_S
        silence.on_activity(now)
        silence.silent_for(now)
    now += 30.0
    assert silence.silent_for(now) < STOPPED_S
    assert silence.silent_for(now + STEP_S) < STOPPED_S
