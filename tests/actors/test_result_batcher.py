"""Tests the batching of a worker's results and replies, and the credit of generators."""

from typing import Any
from unittest.mock import ANY

import msgpack
import pytest

from tests.actors.fakes import CALLER, NODE, OTHER, FakeRuntime, task_range
from zray.actors.actor_call import ReadReply
from zray.actors.result_batcher import ResultBatcher
from zray.protocol import messages, relay
from zray.protocol.ids import node_of
from zray.protocol.limits import CALLS_MAX, GENERATOR_BACKLOG_MAX, RESULT_DELAY_US
from zray.session.outbox import RPC_STREAM

ONE, TWO, BOOM = b"\x80one", b"\x80two", b"\x02boom"


@pytest.fixture
def runtime() -> Any:
    return FakeRuntime()


@pytest.fixture
def outbound(runtime) -> ResultBatcher:
    return ResultBatcher(runtime)


# -- results ---------------------------------------------------------------------------------------


def test_the_flush_delay_grows_during_a_stream_of_remote_results(runtime, outbound):
    far, lingered = task_range(client=b"far-call", count=100), []
    for low in range(0, 50, 10):
        outbound.results(far, low, 10, [ONE] * 10, False, 50)
        outbound.move_to_outbox()
        lingered.append(round(outbound.delay_s * 1e6))
    assert lingered == [600, 1200, 2400, 2400, 2400]
    outbound.results(far, 50, 1, [ONE], False, 50)
    outbound.move_to_outbox()
    assert outbound.delay_s * 1e6 == RESULT_DELAY_US, "a slow task's result is not batched"


def test_the_flush_delay_grows_for_local_results_if_there_are_many(runtime, outbound):
    """The results either finished together or were submitted together."""
    outbound._node = node_of(NODE)
    lingered = []
    for batches in ((10,), (10,), (20, 20), (200,), (10,)):
        for submitted in batches:
            near, count = task_range(client=NODE[:4] + b"call", count=submitted), min(submitted, 20)
            outbound.results(near, 0, count, [ONE] * count, False, 50)
        outbound.move_to_outbox()
        lingered.append(round(outbound.delay_s * 1e6))
    assert lingered == [RESULT_DELAY_US, RESULT_DELAY_US, 600, 1200, RESULT_DELAY_US]


def test_results_go_to_the_caller_and_a_report_to_the_node(runtime, outbound):
    outbound.results(task_range(), 3, 2, [ONE, TWO], False, 50)
    assert runtime.left() == [], "results are buffered first"
    outbound.move_to_outbox()
    assert runtime.left() == [
        (CALLER, messages.Results, [100, 3, 2, False, 50], (msgpack.packb([ONE, TWO]),)),
        (RPC_STREAM, messages.Finished, [[[CALLER, 100, 3, 5, 50, [], None]], ANY, 0], ()),
    ]


def test_several_results_are_several_messages_and_one_report(runtime, outbound):
    outbound.results(task_range(), 0, 1, [ONE], False, 1)
    outbound.results(task_range(first=200, client=OTHER), 4, 1, [BOOM], True, 2)
    outbound.move_to_outbox()
    left = runtime.left()
    assert [(peer, fields) for peer, _kind, fields, _payloads in left] == [
        (CALLER, [100, 0, 1, False, 1]),
        (OTHER, [200, 4, 1, True, 2]),
        (
            RPC_STREAM,
            [[[CALLER, 100, 0, 1, 1, [], None], [OTHER, 200, 4, 5, 2, [4], None]], ANY, 0],
        ),
    ]


@pytest.mark.reaches("CALLS_MAX")
def test_many_replies_to_one_caller_are_messages_of_a_bounded_size(runtime, outbound):
    for number in range(CALLS_MAX + 3):
        outbound.reply(CALLER, number, ONE, False)
    outbound.move_to_outbox()
    numbers = [fields[0] for _peer, _kind, fields, _payloads in runtime.left()]
    assert numbers == [list(range(CALLS_MAX)), list(range(CALLS_MAX, CALLS_MAX + 3))]


def test_a_single_reply_is_sent_immediately(runtime, outbound):
    outbound.reply(CALLER, 7, ONE, False)
    outbound.flush()
    assert runtime.sent == [(CALLER, messages.Replies, [[7], [ONE], False], ())]
    assert (outbound.unsent, runtime.flushed) == ([], 0)


def test_a_reply_is_sent_after_the_references_that_it_may_contain(runtime, outbound):
    outbound.reply(CALLER, 7, ONE, False)
    runtime.session.outbox.call(messages.AddNestedRefs(b"an object", [], CALLER))
    outbound.flush()
    assert (runtime.sent, runtime.flushed) == ([], 1)


def test_replies_to_remote_callers_are_cached_when_sent(runtime, outbound):
    outbound.reply_cache.add_caller(CALLER)
    outbound.reply_cache.running[CALLER][7] = None
    outbound.reply(CALLER, 7, ONE, False)
    outbound.flush()
    assert runtime.sent == [(CALLER, messages.Replies, [[7], [ONE], False], ())]
    assert outbound.reply_cache.replies_for_duplicate(CALLER, 7, 1, lost=lambda: BOOM) == [(7, ONE)]


@pytest.mark.parametrize("count", [0, 2])
def test_zero_or_several_replies_go_through_a_flush(runtime, outbound, count):
    for number in range(count):
        outbound.reply(CALLER, number, ONE, False)
    outbound.flush()
    assert (runtime.sent, runtime.flushed) == ([], 1)


def test_consecutive_steps_of_one_range_share_a_message(runtime, outbound):
    work = task_range()
    outbound.results(work, 0, 1, [ONE], False, 1)
    outbound.results(work, 1, 2, [TWO, BOOM], True, 2)
    outbound.results(work, 4, 1, [ONE], False, 4)
    outbound.move_to_outbox()
    assert runtime.left() == [
        (CALLER, messages.Results, [100, 0, 3, True, 3], (msgpack.packb([ONE, TWO, BOOM]),)),
        (CALLER, messages.Results, [100, 4, 1, False, 4], (msgpack.packb([ONE]),)),
        (
            RPC_STREAM,
            messages.Finished,
            [[[CALLER, 100, 0, 3, 3, [2], None], [CALLER, 100, 4, 5, 4, [], None]], ANY, 0],
            (),
        ),
    ]


def test_large_results_are_separate_payloads(runtime, outbound):
    outbound._node = node_of(NODE)
    near, far = NODE[:4] + b"call", b"far-call"
    array = b"\x01" * 40_000
    for client in (near, far):
        outbound.results(task_range(client=client), 0, 2, [array, TWO], False, 1)
    outbound.results(task_range(first=200, client=near), 0, 1, [array], False, 1)
    outbound.move_to_outbox()
    assert [(peer, payloads) for peer, _kind, _fields, payloads in runtime.left()[:3]] == [
        (near, (array, TWO)),
        (far, (array, TWO)),
        (near, (array,)),
    ]


def test_large_replies_are_separate_payloads(runtime, outbound):
    outbound._node = node_of(NODE)
    near, far = NODE[:4] + b"call", b"far-call"
    array = b"\x01" * 40_000
    for client in (near, far):
        outbound.reply(client, 1, array, False)
        outbound.reply(client, 2, TWO, False)
    outbound.move_to_outbox()
    outbound.reply(near, 3, array, False)
    outbound.move_to_outbox()
    assert runtime.left() == [
        (near, messages.Replies, [[1, 2], [], False], (array, TWO)),
        (far, messages.Replies, [[1, 2], [], False], (array, TWO)),
        (near, messages.Replies, [[3], [], False], (array,)),
    ]


def test_a_reply_between_two_steps_keeps_the_steps_separate(runtime, outbound):
    work = task_range()
    outbound.results(work, 0, 1, [ONE], False, 1)
    outbound.reply(OTHER, 7, TWO, False)
    outbound.results(work, 1, 1, [TWO], False, 1)
    outbound.move_to_outbox()
    kinds = [(peer, kind) for peer, kind, _fields, _payloads in runtime.left()]
    assert kinds == [
        (CALLER, messages.Results),
        (CALLER, messages.Results),
        (OTHER, messages.Replies),
        (RPC_STREAM, messages.Finished),
    ]


def test_results_of_a_leased_worker_are_not_reported_to_the_node(runtime, outbound):
    outbound.results(task_range(direct=True), 0, 1, [ONE], False, 1)
    outbound.move_to_outbox()
    assert [message[:2] for message in runtime.left()] == [(CALLER, messages.Results)]


def test_map_results_are_sent_as_one_list(runtime, outbound):
    outbound.map_results(task_range(), 2, 3, b"pickled list", 9)
    outbound.move_to_outbox()
    assert runtime.left() == [
        (CALLER, messages.MapResults, [100, 2, 3], (b"pickled list",)),
        (RPC_STREAM, messages.Finished, [[[CALLER, 100, 2, 5, 9, [], None]], ANY, 0], ()),
    ]


def test_replies_to_one_caller_are_one_message(runtime, outbound):
    outbound.reply(CALLER, 1, ONE, False)
    outbound.reply(OTHER, 1, TWO, False)
    outbound.reply(CALLER, 2, TWO, False)
    outbound.move_to_outbox()
    assert runtime.left() == [
        (CALLER, messages.Replies, [[1, 2], [ONE, TWO], False], ()),
        (OTHER, messages.Replies, [[1], [TWO], False], ()),
    ]


@pytest.mark.parametrize("at", [0, 1, 2])
def test_one_special_reply_makes_the_message_special(runtime, outbound, at):
    for number in range(3):
        outbound.reply(CALLER, number, BOOM, number == at)
    outbound.move_to_outbox()
    ((_peer, _kind, fields, _payloads),) = runtime.left()
    assert fields == [[0, 1, 2], [BOOM] * 3, True]


def test_results_are_sent_only_once(runtime, outbound):
    outbound.reply(CALLER, 1, ONE, False)
    outbound.results(task_range(), 0, 1, [ONE], False, 1)
    outbound.move_to_outbox()
    assert len(runtime.left()) == 3
    assert not outbound.unsent
    outbound.move_to_outbox()
    assert runtime.left() == []
    outbound.reply(CALLER, 2, TWO, False)
    outbound.move_to_outbox()
    assert runtime.left() == [(CALLER, messages.Replies, [[2], [TWO], False], ())]


def test_the_flush_timer_starts_with_the_first_buffered_result(runtime, outbound, monkeypatch):
    times = iter((1.0, 2.0, 3.0))
    monkeypatch.setattr("zray.actors.result_batcher.time.monotonic", lambda: next(times))
    outbound.actor_started()
    assert outbound.unsent
    outbound.reply(CALLER, 1, ONE, False)
    outbound.map_results(task_range(), 0, 1, b"", 1)
    assert (bool(outbound.unsent), outbound.since) == (True, 1.0)
    outbound.move_to_outbox()
    outbound.results(task_range(), 0, 1, [ONE], False, 1)
    assert (bool(outbound.unsent), outbound.since) == (True, 2.0)


@pytest.mark.parametrize(("returns", "copies"), [(0, 1), (1, 1), (3, 3)])
def test_a_cancelled_item_is_reported_immediately_and_only_to_its_caller(
    runtime, outbound, returns, copies
):
    outbound.cancelled(task_range(returns=returns), 4, BOOM)
    assert runtime.left() == [
        (CALLER, messages.Results, [100, 4, 1, True, 0], (msgpack.packb([BOOM] * copies),))
    ]
    assert runtime.flushed == 1


# -- generators ------------------------------------------------------------------------------------


def test_a_yielded_item_is_sent_immediately(runtime, outbound):
    outbound.begin_stream(CALLER, 5)
    outbound.send_item(CALLER, 5, 0, ONE)
    assert runtime.left() == [(CALLER, messages.Yielded, [5, 0, ONE, 0, 0], ())]
    assert runtime.flushed == 1


def test_the_consumer_position_never_decreases(outbound):
    outbound.begin_stream(CALLER, 5)
    outbound.consumed(CALLER, 5, 4)
    outbound.consumed(CALLER, 5, 3)
    assert outbound.has_credit(CALLER, 5, sent=4, backlog=1)
    assert not outbound.has_credit(CALLER, 5, sent=5, backlog=1)


def test_streams_with_the_same_number_are_separate_per_caller(outbound):
    outbound.begin_stream(CALLER, 5)
    outbound.begin_stream(OTHER, 5)
    outbound.consumed(OTHER, 5, -1)
    assert outbound.is_abandoned(OTHER, 5)
    assert not outbound.is_abandoned(CALLER, 5)


def test_the_progress_callback_runs_until_the_stream_ends(outbound):
    moves: list[int] = []
    outbound.begin_stream(CALLER, 5)
    outbound.consumed(CALLER, 5, 1)
    outbound.on_consumed(CALLER, 5, lambda: moves.append(1))
    outbound.consumed(CALLER, 5, 2)
    outbound.consumed(CALLER, 5, -1)
    assert len(moves) == 2
    outbound.end_stream(CALLER, 5)
    outbound.begin_stream(CALLER, 5)  # A retry; the callback belonged to the first attempt.
    outbound.consumed(CALLER, 5, 1)
    assert len(moves) == 2


def test_a_finished_stream_keeps_no_state_and_ignores_acknowledgements(outbound):
    outbound.begin_stream(CALLER, 5)
    outbound.end_stream(CALLER, 5)
    outbound.consumed(CALLER, 5, 3)
    assert outbound.is_abandoned(CALLER, 5)
    assert outbound.has_credit(CALLER, 5, sent=99, backlog=1), (
        "no items are waiting for the consumer"
    )
    assert outbound._credit == {}


def test_a_retried_generator_starts_without_credit(outbound):
    outbound.begin_stream(CALLER, 5)
    outbound.consumed(CALLER, 5, 9)
    outbound.begin_stream(CALLER, 5)
    assert not outbound.has_credit(CALLER, 5, sent=1, backlog=1)


@pytest.mark.reaches("GENERATOR_BACKLOG_MAX")
def test_a_generator_waits_at_the_default_backlog(outbound):
    backlog = GENERATOR_BACKLOG_MAX
    outbound.begin_stream(CALLER, 1)
    assert outbound.has_credit(CALLER, 1, backlog - 1, backlog)
    assert not outbound.has_credit(CALLER, 1, backlog, backlog)
    outbound.consumed(CALLER, 1, 1)
    assert outbound.has_credit(CALLER, 1, backlog, backlog)


@pytest.mark.reaches("actors.result_batcher._STREAMS_BYTES_MAX", 100)
def test_a_generator_waits_after_each_item_while_its_consumer_has_much_to_read(runtime, outbound):
    runtime.transport.unsent_bytes = unsent = {CALLER: 101, OTHER: 100}
    runtime.transport.backlog_bytes_for = unsent.get
    for client in unsent:
        outbound.begin_stream(client, 1)
    assert [outbound.has_credit(client, 1, 1, 10) for client in unsent] == [False, True]
    outbound.consumed(CALLER, 1, 1)
    assert outbound.has_credit(CALLER, 1, 1, 10)


@pytest.mark.parametrize("size", [1020, 50_000])
def test_replies_to_another_node_are_not_fragmented(runtime, outbound, size):
    far, numbers = b"far-call", range(1 << 60, (1 << 60) + 3_000_000 // size)
    outbound.reply_cache.add_caller(far)
    outbound.add_replies([ReadReply(far, each, ONE.ljust(size), False) for each in numbers])
    outbound.move_to_outbox()
    for _peer, header, payloads in runtime.session.outbox.messages:
        assert len(relay.seal(far, CALLER, [header, *payloads])) == 1
    sent = [messages.Replies(*fields) for _peer, _kind, fields, _payloads in runtime.left()]
    assert [number for each in sent for number in each.numbers] == [*numbers]
    assert all(each.reads == each.numbers for each in sent)
