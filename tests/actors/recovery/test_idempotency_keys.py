"""Tests idempotency keys: parent task ids, sequence numbers and expiry."""

from zray.actors.recovery.idempotency_keys import IdempotencyKeys, parent_id_of
from zray.protocol.method_names import IdempotencyKey

TASK, OTHER_TASK = b"t" * 16, b"u" * 16
LOG, QUEUE = b"l" * 16, b"q" * 16


def call(marks: IdempotencyKeys, maker: bytes, actor: bytes = LOG) -> IdempotencyKey:
    marks.begin(maker)
    return marks.next(actor)


def nobody_waits(_number: int) -> bool:
    return False


def test_a_repeated_call_has_the_same_parent_id_regardless_of_its_caller() -> None:
    mark = IdempotencyKey(TASK, 3, [])
    known = parent_id_of(LOG, b"w" * 8, 17, mark)
    assert known == parent_id_of(LOG, b"v" * 8, 4, mark)
    assert known != parent_id_of(QUEUE, b"w" * 8, 17, mark)
    assert known != parent_id_of(LOG, b"w" * 8, 17, IdempotencyKey(TASK, 4, []))
    assert parent_id_of(LOG, b"w" * 8, 17, None) == b"w" * 8 + (17).to_bytes(8, "big")


def test_sequence_numbers_are_counted_per_parent_task_and_actor() -> None:
    marks = IdempotencyKeys()
    made = [(TASK, LOG), (TASK, LOG), (TASK, QUEUE), (TASK, LOG), (OTHER_TASK, LOG)]
    assert [call(marks, *each).position for each in made] == [1, 2, 1, 3, 1]


def test_a_rejected_call_does_not_consume_its_sequence_number() -> None:
    marks = IdempotencyKeys()
    call(marks, TASK, LOG)
    marks.roll_back(LOG, call(marks, TASK, LOG))
    assert call(marks, TASK, LOG).position == 2


def test_the_next_call_notifies_the_actor_of_finished_parent_tasks() -> None:
    marks = IdempotencyKeys()
    call(marks, TASK, LOG)
    assert call(marks, OTHER_TASK, LOG).finished == []  # The first task's result may be unsent.
    marks.settle(nobody_waits)
    refused = call(marks, OTHER_TASK, LOG)
    assert refused.finished == [TASK]
    marks.roll_back(LOG, refused)
    assert call(marks, OTHER_TASK, LOG).finished == [TASK]
    assert call(marks, OTHER_TASK, LOG).finished == []


def test_a_parent_task_with_a_pending_call_is_not_finished() -> None:
    marks = IdempotencyKeys()
    call(marks, TASK, LOG)
    marks.record_number(LOG, 5)
    marks.end()
    marks.settle(lambda number: number == 5)
    assert marks.take_finished() == {}
    assert marks.has_unreported
    marks.settle(nobody_waits)
    assert marks.take_finished() == {LOG: [TASK]}
    assert not marks.has_unreported


def test_a_task_retried_in_the_same_worker_produces_the_same_keys() -> None:
    """Its result was lost, so the task no longer counts as finished."""
    marks = IdempotencyKeys()
    first, again = object(), object()
    marks.begin(TASK, first)
    assert [marks.next(LOG).position for _ in range(2)] == [1, 2]
    marks.begin(TASK, again)
    assert marks.next(LOG) == IdempotencyKey(TASK, 1, [])
    marks.end()
    marks.settle(nobody_waits)
    marks.begin(TASK, first)
    assert marks.next(LOG) == IdempotencyKey(TASK, 1, [])


def test_two_ids_of_one_name_share_no_position_in_any_attempt():
    keys, name, attempts = IdempotencyKeys(), ("", "sink"), []
    for attempt in "first", "second":
        keys.begin(b"parent", attempt)
        attempts.append([keys.next_position(actor, 0, name) for actor in (b"old", b"new") * 2])
    assert attempts[0] == attempts[1]
    assert len(set(attempts[0])) == 4
    assert attempts[0][::2] == [1, 2]  # Stored journals have these positions.
