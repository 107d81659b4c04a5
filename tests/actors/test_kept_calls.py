"""Tests that a worker logs the errors which an exited caller has not read."""

import pytest

from tests.actors.fakes import CALLER, NODE, FakeRuntime
from zray.actors.kept_calls import KeptCallers
from zray.protocol import messages
from zray.protocol.ids import number_of
from zray.protocol.rows import MethodCall


@pytest.mark.reaches("actors.kept_calls._RECENT_ERRORS_MAX", 2)
@pytest.mark.parametrize(("first_unread", "warns"), [(1, True), (3, True), (4, False)])
def test_a_warning_stands_for_the_unread_errors_that_are_forgotten(first_unread, warns, caplog):
    runtime = FakeRuntime()
    runtime.notify = lambda _message: None
    kept = KeptCallers(runtime)
    for number in range(1, 6):
        kept.record_error(CALLER, number, b"\x02error")
    calls = [MethodCall(b"a" * 16, number, "m", 1, b"") for number in range(first_unread, 6)]
    message = messages.KeptCalls(caller=CALLER, keeper=NODE, calls=calls, incarnation=0)
    kept.on_calls(message, lambda _deliveries: None)
    to_log = runtime.session.references.unhandled_errors.to_log
    assert [number_of(each) for each, _error in to_log] == [4, 5]
    assert ("have failed than this log shows" in caplog.text) == warns


@pytest.mark.reaches("actors.kept_calls._RECENT_ERRORS_MAX", 1)
@pytest.mark.reaches("actors.kept_calls._EVICTED_CALLERS_MAX", 2)
def test_the_callers_of_failed_calls_do_not_accumulate():
    kept = KeptCallers(FakeRuntime())
    for caller in (b"a", b"b", b"c", b"b", b"d", b"e"):
        kept.record_error(caller, 1, b"\x02error")
    assert [*kept._last_evicted] == [b"b", b"d"]
