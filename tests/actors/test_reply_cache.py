"""Tests the reply cache, which answers resent calls without running them again.

tests/sim/test_lost_links.py covers callers, nodes and links.
"""

from typing import Any

import pytest

from zray.actors.reply_cache import CACHE_BYTES_MAX, RUNNING_MAX, ReplyCache
from zray.protocol import outcome
from zray.protocol.ids import node_id, process_id, return_number

HERE, THERE = node_id(b"here"), node_id(b"ther")
FAR, NEAR = process_id(THERE, b"far "), process_id(HERE, b"near")
ONE, TWO, LOST = b"\x80one", b"\x80two", b"\x02lost"


@pytest.fixture
def answers() -> ReplyCache:
    made = ReplyCache(HERE)
    made.add_caller(FAR)
    made.add_caller(NEAR)
    return made


def take(answers: ReplyCache, *numbers: int) -> None:
    answers.running[FAR].update(dict.fromkeys(numbers))


def again(answers: ReplyCache, number: int, returns: int = 1, client: bytes = FAR) -> Any:
    return answers.replies_for_duplicate(client, number, returns, lost=lambda: LOST)


def test_a_resent_call_is_answered_after_the_original_finishes(answers: ReplyCache) -> None:
    take(answers, 1)
    assert again(answers, 1) == []
    answers.record_sent(FAR, [1], [ONE])
    assert again(answers, 1) == [(1, ONE)]


def test_all_returns_of_a_call_are_resent(answers: ReplyCache) -> None:
    take(answers, 1)
    second = return_number(1, 1)
    answers.record_sent(FAR, [1], [ONE])
    answers.record_sent(FAR, [second], [TWO])
    assert again(answers, 1, 2) == [(1, ONE), (second, TWO)]


@pytest.mark.parametrize("found", [outcome.REMOTE_OUTCOME, outcome.with_refs([b"id"], ONE)])
def test_a_reply_that_contains_references_is_reported_lost(
    answers: ReplyCache, found: bytes
) -> None:
    take(answers, 1)
    answers.record_sent(FAR, [1], [found])
    assert again(answers, 1) == [(1, LOST)]


def test_a_resent_generator_call_is_reported_lost(answers: ReplyCache) -> None:
    take(answers, 1)
    assert again(answers, 1, -1) == [(1, LOST)]


@pytest.mark.reaches("actors.reply_cache.CACHE_BYTES_MAX")
@pytest.mark.reaches("actors.reply_cache.RUNNING_MAX")
def test_the_cache_is_bounded(answers: ReplyCache) -> None:
    large = ONE + bytes(CACHE_BYTES_MAX // 4)
    for number in range(1, 6):
        take(answers, number)
        answers.record_sent(FAR, [number], [large])
    assert [again(answers, number) == [(number, LOST)] for number in range(1, 6)] == [
        *(True, True, False, False, False)
    ]
    take(answers, *range(10, 11 + RUNNING_MAX))
    answers.record_sent(FAR, [6], [ONE])
    assert again(answers, 10) == [(10, LOST)]
    assert again(answers, 11) == []


def test_replies_to_local_callers_are_not_cached(answers: ReplyCache) -> None:
    answers.record_sent(NEAR, [1], [ONE])
    assert NEAR not in answers.running
    assert again(answers, 1, client=NEAR) == []
