"""Tests a journaled actor's deduplication table: lookup, limits and recovery."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zray.actors.recovery.dedup_table import DedupTable, FinishedCall
from zray.journal import journal_reader
from zray.protocol import outcome
from zray.protocol.method_names import IdempotencyKey

TASK, OTHER_TASK = b"t" * 16, b"u" * 16
CALLER = b"c" * 8
LARGE_BYTES = 1 << 20


class Book:
    """A deduplication table and the journal records that it has written."""

    def __init__(self) -> None:
        self.records: list[tuple[int, Any]] = []
        self.dropped: list[int] = []
        self.known = DedupTable(
            self._append, lambda _maker, position: self.dropped.append(position)
        )

    def _append(self, kind: int, content: Any) -> int:
        self.records.append((kind, content))
        return len(self.records) * 1000

    def ran(self, maker: bytes, position: int, method: str = "add") -> None:
        number = len(self.records) + 1
        outcomes = [bytes([outcome.PICKLE, position])]
        self.known.add(FinishedCall(maker, position, method, CALLER, number, outcomes), call=number)

    def ran_plainly(self, maker: bytes, position: int) -> None:
        if position not in self.known.parents.get(maker, {}):
            mark, result = IdempotencyKey(maker, position, []), bytes([outcome.PICKLE, position])
            self.known.add_plain(mark, "add", result, len(self.records) + 1)

    def read_again(self, ended: int = 1 << 30) -> Book:
        later = Book()
        later.known.read(list(self.records), finished=ended)
        return later


def found(book: Book, maker: bytes, position: int, method: str = "add") -> list[bytes] | None:
    known = book.known.find(IdempotencyKey(maker, position, []), method)
    return None if known is None else known.outcomes


def test_a_repeated_call_is_recognized_until_its_parent_task_finishes() -> None:
    book = Book()
    book.ran(TASK, 1)
    assert found(book, TASK, 1) == [b"\x80\1"]
    assert found(book, TASK, 2) is None
    assert found(book, OTHER_TASK, 1) is None
    book.known.remove_parents([TASK, OTHER_TASK])
    assert found(book, TASK, 1) is None
    assert book.dropped == [1]
    assert book.known.nbytes == 0


def test_a_diverging_retry_invalidates_the_later_entries() -> None:
    book = Book()
    for position in (1, 2, 3):
        book.ran(TASK, position)
    assert found(book, TASK, 2, "remove") is None
    assert found(book, TASK, 3) is None
    assert found(book, TASK, 1) == [b"\x80\1"]


def test_an_unfinished_call_is_unknown_to_all_later_incarnations() -> None:
    book = Book()
    book.ran(TASK, 1)
    book.ran(TASK, 2)
    next_life = book.read_again(ended=1)
    assert found(next_life, TASK, 1) == [b"\x80\1"]
    assert found(next_life, TASK, 2) is None
    book.records += next_life.records  # The incarnations share one journal.
    assert found(book.read_again(), TASK, 2) is None


def lost(book: Book, maker: bytes, positions: range) -> list[int]:
    marks = (IdempotencyKey(maker, each, []) for each in positions)
    return [
        each.position for each in marks if not book.known.get(each) and book.known.is_lost(each)
    ]


@pytest.mark.reaches("actors.recovery.dedup_table._HEAP_BYTES_MAX", 500)
def test_a_full_table_keeps_a_mark_for_the_parents_that_were_silent_longest() -> None:
    book, makers = Book(), [bytes([each]) * 16 for each in range(5)]
    for maker in makers:
        book.ran_plainly(maker, 1)
    book.known.write_snapshot()
    for each in (book, book.read_again()):
        assert [lost(each, maker, range(1, 3)) for maker in makers] == [[1], [1], [], [], []]
    book.known.remove_parents(makers)
    assert not book.read_again().known.marks


@pytest.mark.reaches("actors.recovery.dedup_table.BYTES_MAX", LARGE_BYTES)
def test_a_parent_beyond_its_limit_loses_only_its_own_oldest_results() -> None:
    book = Book()
    book.ran(OTHER_TASK, 1)
    for position in range(1, 8):
        outcomes = [outcome.stored(0, LARGE_BYTES)]
        book.known.add(FinishedCall(TASK, position, "add", CALLER, 1, outcomes), call=1)
    for each in (book, book.read_again()):
        assert (lost(each, TASK, range(1, 9)), [*each.known.parents[TASK]]) == (
            [1, 2, 3, 4],
            [5, 6, 7],
        )
        assert found(each, OTHER_TASK, 1)
    assert not book.read_again(ended=0).known.parents


def test_the_records_of_checkpoint_format_3_open() -> None:
    stream = 1 << 62 | 1
    entry = b"\x94\xa5drain\xc4\x01c\x07\x92\xc4\x02\x80e\xc4\x02\x80a"
    book, snapshot = Book(), [4, {TASK: {3: b"add\0\x80r", stream: entry}}, [[TASK, 2, 3, True]]]
    book.known.read([(journal_reader.DEDUP_SNAPSHOT, snapshot)], finished=4)
    assert (lost(book, TASK, range(1, 5)), found(book, TASK, 3)) == ([1, 2], [b"\x80r"])
    assert found(book, TASK, stream, "drain") == [b"\x80e", b"\x80a"]


def test_a_snapshot_replaces_all_earlier_records() -> None:
    book = Book()
    book.ran(TASK, 1)
    book.known.write_snapshot()
    assert book.records[-1][0] == journal_reader.DEDUP_SNAPSHOT
    later = Book()
    later.known.read(book.records[-1:], finished=1)
    assert later.known.parents == book.known.parents


makers = st.sampled_from([TASK, OTHER_TASK])
steps = st.one_of(
    st.tuples(st.just("ran"), makers, st.integers(1, 4)),
    st.tuples(st.just("ran plainly"), makers, st.integers(1, 4)),
    st.tuples(st.just("forget"), makers, st.integers(0, 4)),
    st.tuples(st.just("other way"), makers, st.integers(1, 4)),
    st.tuples(st.just("checkpoint"), makers, st.integers(0, 200 << 20)),
)


def is_same_again(book: Book) -> bool:
    book.known.write_update()
    later = book.read_again()
    assert bool(book.known.nbytes) == bool(book.known.parents)
    assert later.known.parents == book.known.parents
    return later.known.nbytes == book.known.nbytes


@given(st.lists(steps, max_size=30))
def test_replaying_the_journal_rebuilds_the_same_table(taken: list[tuple[str, bytes, int]]) -> None:
    book = Book()
    for step, maker, number in taken:
        if step == "ran":
            book.ran(maker, number)
        elif step == "ran plainly":
            book.ran_plainly(maker, number)
        elif step == "forget":
            book.known.remove_parents([maker])
        elif step == "other way":
            book.known.find(IdempotencyKey(maker, number, []), "remove")
        else:
            book.known.write_snapshot()
        # Otherwise the record is written with a later step.
        assert number != 1 or is_same_again(book)
    assert is_same_again(book)
