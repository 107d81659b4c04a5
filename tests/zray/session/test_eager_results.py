"""Tests the credit that a caller grants for medium results."""

import pytest

from zray.protocol import messages, outcome
from zray.protocol.codec import Decoder
from zray.protocol.limits import EAGER_BYTES_MAX
from zray.session.eager_results import EagerResults
from zray.session.outbox import Outbox

SIZE = 100_000
VALUE = bytes([outcome.BLOB]) * SIZE
BUDGET = 40 * SIZE
DECODER = Decoder([messages.ResultCredit])


class Caller:
    """A caller and the credit of its workers."""

    def __init__(self):
        self.results, self.credit, self.outbox, self.number, self.grants = {}, {}, Outbox(), 0, 0
        self.eager = EagerResults(self.results, self.outbox)
        self.eager.budget_bytes = BUDGET

    def call(self, use, worker=b"worker", function="step", nbytes=SIZE):
        """Receive one result and use it. Return whether it was eager."""
        self.number = number = self.number + 1
        if is_eager := self.credit.get((worker, function), 0) >= nbytes:
            self.credit[worker, function] -= nbytes
        self.results[number] = VALUE if is_eager else outcome.REMOTE_OUTCOME
        self.eager.arrived(worker, function, number, self.results[number])
        if "read" in use:
            self.eager.read(number, nbytes)
        if "pass" in use:
            self.eager.passed_on(number)
        if "keep" not in use:
            del self.results[number]
        for peer, header, _payloads in self.outbox.messages:
            message = DECODER.decode(header)
            self.credit[peer, message.function] = message.nbytes
            self.grants += 1
        self.outbox.messages.clear()
        return is_eager


def test_results_are_eager_after_the_first_read_and_share_their_grants():
    caller = Caller()
    assert [caller.call("read and pass") for _ in range(100)] == [False] + [True] * 99
    assert caller.grants == 10
    assert not caller.call("read", function="other")


def test_a_result_that_is_passed_on_revokes_the_credit_with_backoff():
    caller = Caller()
    caller.call("read")
    assert [caller.call("pass") for _ in range(3)] == [True, False, False]
    assert [caller.call("read") for _ in range(5)] == [False] * 4 + [True]


def test_unread_results_and_large_results_get_no_further_credit():
    caller = Caller()
    caller.call("read", nbytes=EAGER_BYTES_MAX + 1)
    assert not caller.call("read")
    assert sum(caller.call("drop") for _ in range(100)) == BUDGET // 2 // SIZE


def test_the_results_that_a_caller_keeps_stay_within_its_budget():
    caller = Caller()
    eager = [caller.call("read and keep", bytes([turn % 7])) for turn in range(500)]
    assert sum(eager) == BUDGET // SIZE
    caller.results.clear()
    assert [caller.call("read") for _ in range(2)] == [False, True]


def test_a_busy_worker_gets_the_credit_of_idle_workers():
    caller = Caller()
    for worker in range(30):
        caller.call("read", bytes([worker]))
    eager = [caller.call("read") for _ in range(200)]
    assert not eager[1]
    assert all(eager[-50:])
    assert sum(caller.credit.values()) <= BUDGET


def test_a_caller_replaces_a_lost_grant():
    caller = Caller()
    caller.call("read")
    caller.credit.clear()
    assert [caller.call("read") for _ in range(11)] == [False] * 10 + [True]


@pytest.mark.reaches("session.eager_results._UNREAD_MAX", 2)
def test_reading_a_forgotten_result_earns_no_credit():
    caller = Caller()
    for _ in range(3):
        caller.call("keep")
    caller.eager.read(1, SIZE)
    assert [caller.call("read") for _ in range(2)] == [False, True]


@pytest.mark.reaches("session.eager_results._FLOWS_MAX", 1)
def test_a_forgotten_flow_loses_its_credit_and_can_earn_it_again():
    caller = Caller()
    workers = [b"one", b"one", b"two", b"one", b"one"]
    assert [caller.call("read", each) for each in workers] == [False, True, False, False, True]
