"""Who makes a call that may be made again: unit tests.

What    The wire name with a mark and without, names of makers, positions, and who is over.
Never   starts a process.
"""

from __future__ import annotations

import pytest

from zray.actors.replay.idempotency_keys import (
    IdempotencyKey,
    KeyGenerator,
    parent_id_of,
    split_key,
    with_key,
)
from zray.protocol.method_names import name_of
from zray.protocol.packing import packb

TASK, OTHER_TASK = b"t" * 16, b"u" * 16
LOG, QUEUE = b"l" * 16, b"q" * 16


def call(marks: KeyGenerator, maker: bytes, actor: bytes = LOG) -> IdempotencyKey:
    marks.begin(maker)
    return marks.next(actor)


def nobody_waits(_number: int) -> bool:
    return False


@pytest.mark.parametrize("method", ["add", "add@io", packb(("add", "io", {"name": "x"}))])
def test_a_wire_name_comes_back_from_one_with_an_mark(method: str | bytes) -> None:
    mark = IdempotencyKey(TASK, 3, [OTHER_TASK])
    assert split_key(with_key(method, mark)) == (method, mark)
    assert split_key(method) == (method, None)
    assert name_of(method) == name_of(with_key(method, mark)) == "add"


def test_a_call_is_the_same_maker_whoever_makes_it_again() -> None:
    mark = IdempotencyKey(TASK, 3, [])
    known = parent_id_of(LOG, b"w" * 8, 17, mark)
    assert known == parent_id_of(LOG, b"v" * 8, 4, mark)
    assert known != parent_id_of(QUEUE, b"w" * 8, 17, mark)
    assert known != parent_id_of(LOG, b"w" * 8, 17, IdempotencyKey(TASK, 4, []))
    assert parent_id_of(LOG, b"w" * 8, 17, None) == b"w" * 8 + (17).to_bytes(8, "big")


def test_positions_are_counted_for_each_maker_and_actor() -> None:
    marks = KeyGenerator()
    made = [(TASK, LOG), (TASK, LOG), (TASK, QUEUE), (TASK, LOG), (OTHER_TASK, LOG)]
    assert [call(marks, *each).position for each in made] == [1, 2, 1, 3, 1]


def test_a_refused_call_leaves_its_position_to_the_next() -> None:
    marks = KeyGenerator()
    call(marks, TASK, LOG)
    marks.roll_back(LOG, call(marks, TASK, LOG))
    assert call(marks, TASK, LOG).position == 2


def test_an_actor_is_told_who_is_over_with_the_next_call() -> None:
    marks = KeyGenerator()
    call(marks, TASK, LOG)
    assert call(marks, OTHER_TASK, LOG).finished == []  # What came of the first may not have left.
    marks.settle(nobody_waits)
    refused = call(marks, OTHER_TASK, LOG)
    assert refused.finished == [TASK]
    marks.roll_back(LOG, refused)
    assert call(marks, OTHER_TASK, LOG).finished == [TASK]
    assert call(marks, OTHER_TASK, LOG).finished == []


def test_who_awaits_an_answer_is_not_over() -> None:
    marks = KeyGenerator()
    call(marks, TASK, LOG)
    marks.record_number(LOG, 5)
    marks.end()
    marks.settle(lambda number: number == 5)
    assert marks.take_finished() == {}
    assert marks.has_unreported
    marks.settle(nobody_waits)
    assert marks.take_finished() == {LOG: [TASK]}
    assert not marks.has_unreported


def test_a_task_that_runs_again_in_this_worker_repeats_its_calls() -> None:
    """Its result was lost, and what ran before is over no more."""
    marks = KeyGenerator()
    first, again = object(), object()
    marks.begin(TASK, first)
    assert [marks.next(LOG).position for _ in range(2)] == [1, 2]
    marks.begin(TASK, again)
    assert marks.next(LOG) == IdempotencyKey(TASK, 1, [])
    marks.end()
    marks.settle(nobody_waits)
    marks.begin(TASK, first)
    assert marks.next(LOG) == IdempotencyKey(TASK, 1, [])
