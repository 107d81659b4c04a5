"""Tests a journaled actor's deduplication table: lookup, limits and recovery."""

from collections import Counter
from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from zray.actors.recovery.call_matching import Callee, Claim, Verdict
from zray.actors.recovery.dedup_table import DedupTable, FinishedCall
from zray.journal import journal_reader
from zray.protocol import outcome
from zray.protocol.method_names import IdempotencyKey, method_field

TASK, OTHER_TASK = b"t" * 16, b"u" * 16
CALLER = b"c" * 8
LARGE_BYTES = 1 << 20


class Book:
    """A deduplication table and the journal records that it has written."""

    def __init__(self) -> None:
        self.records: list[tuple[int, Any]] = []
        self.dropped: list[int] = []
        self.known = DedupTable(
            self._append, lambda _maker, position: self.dropped.append(position), 1 << 40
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


@pytest.mark.reaches("actors.recovery.dedup_table.BYTES_MAX", 600)
def test_a_full_table_keeps_a_mark_for_each_evicted_parent() -> None:
    book, makers = Book(), [bytes([each]) * 16 for each in range(5)]
    for maker in makers:
        book.ran_plainly(maker, 1)
    book.known.write_snapshot()
    for each in (book, book.read_again()):
        assert [lost(each, maker, range(1, 3)) for maker in makers] == [[1], [1], [], [], []]
    book.known.remove_parents(makers)
    assert not book.read_again().known.marks


@pytest.mark.reaches("actors.recovery.dedup_table.BYTES_MAX", 4 * LARGE_BYTES)
def test_a_greedy_parent_loses_only_its_own_oldest_results() -> None:
    book = Book()
    book.ran(OTHER_TASK, 1)
    for position in range(1, 8):
        outcomes = [outcome.stored(0, LARGE_BYTES)]
        book.known.add(FinishedCall(TASK, position, "add", CALLER, position, outcomes), call=1)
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


def test_the_entries_of_cluster_version_6_open() -> None:
    attempt, retry = b"a" * 12, b"r" * 12
    short = b"\1" + attempt + (7).to_bytes(8) + b"\0" + b"add\0\x80r"
    claims = [[attempt, 2, 8, b"", 0], [retry, 1, 9, b"deferred", 0]]
    full = msgpack.packb(["add", CALLER, 5, [outcome.REMOTE_OUTCOME], claims, [1234]])
    book, snapshot = Book(), [4, {TASK: {1: short, 2: full}}, []]
    book.known.read([(journal_reader.DEDUP_SNAPSHOT, snapshot)], finished=4)
    assert book.known.at(TASK, 1).claims == [Claim(attempt, 1, 7)]
    assert book.known.answer_to(IdempotencyKey(TASK, 1, [], retry + bytes(9))).position == 2
    assert [*book.known.objects.values()] == [1234]


@pytest.mark.reaches("actors.recovery.dedup_table.BYTES_MAX", 100_000)
@pytest.mark.parametrize("size", [100, 5000, 200_000])
def test_greedy_readers_leave_the_small_replies_of_others(size: int) -> None:
    book = Book()
    for position in range(1, 101):
        book.ran_plainly(TASK, position)
    for position in range(1, 500):
        key = IdempotencyKey(bytes([position % (2 if size == 100 else 50)]) * 16, position, [])
        book.known.add_plain(key, "read", b"\x80" * size, 1)
        assert book.known.nbytes <= 100_000 + size
    assert len(book.known.parents[TASK]) == 100
    assert is_same_again(book)


RETURNED_NONE = [b"\x80\x05N."]


def run_attempt(book: Book, number: int, items: list[int], booked: list[int]) -> list[int]:
    """Return the refused items of an attempt. The table is rebuilt now and then."""
    refused = []
    for position, item in enumerate(items, 1):
        if (position + number) % 3 == 0:
            book.known = DedupTable(book._append, lambda *_entry: None, 1 << 40)
            book.known.read([*book.records], finished=1)
        claim, table = Claim(bytes([number]) * 12, position, item), book.known
        matcher = table.matcher(IdempotencyKey(TASK, position, [], claim.attempt))
        is_taken = table.at(TASK, position) is not None
        verdict, at, claim = matcher.match(Callee("add", None), claim, is_taken=is_taken)
        if verdict is Verdict.RUN:
            booked.append(item)
            table.add(FinishedCall(TASK, at, "add", CALLER, 1, RETURNED_NONE, [claim]), call=1)
        elif verdict is Verdict.REPEAT:
            table.claim(table.at(TASK, at), claim)
        else:
            refused.append(item)
    return refused


@given(st.lists(st.integers(1, 6), max_size=8), st.lists(st.integers(0, 8), max_size=3), st.data())
def test_repeats_in_any_order_book_each_item_once(items: list[int], cuts: list[int], data) -> None:
    book, booked = Book(), list[int]()
    for number, cut in enumerate([*cuts, len(items)]):
        calls = [*data.draw(st.permutations(booked)), *items[len(booked) :]]
        assert not run_attempt(book, number, calls[:cut], booked)
    assert booked == items


@given(st.lists(st.lists(st.integers(1, 6), max_size=8), min_size=1, max_size=4))
def test_each_call_has_run_or_is_refused(attempts: list[list[int]]) -> None:
    book, booked = Book(), list[int]()
    for number, items in enumerate(attempts):
        before = Counter(booked)
        accepted = Counter(items) - Counter(run_attempt(book, number, items, booked))
        assert accepted <= Counter(booked)
        assert Counter(booked) in (before, accepted), "a new call has overtaken a repeat"


def test_the_claims_of_release_0_6_are_read() -> None:
    claims = [[b"a" * 12, 1, 7, b"", 0], [b"b" * 12, 1, 8, b"deferred", 0]]
    entry = msgpack.packb(("add", CALLER, 1, RETURNED_NONE, claims, ()))
    table = DedupTable(lambda *_record: 0, lambda *_entry: None, 1 << 40)
    table.read([(journal_reader.DEDUP_UPDATE, (1, {TASK: {1: entry}}))], finished=1)
    assert table.at(TASK, 1).claims == [Claim(b"a" * 12, 1, 7), Claim(b"b" * 12, 1, 8)]


def test_a_plain_call_to_a_key_is_recovered_as_a_full_entry_is() -> None:
    plain, full, key = Book(), Book(), IdempotencyKey(TASK, 1, [])
    method = method_field("add", options={"key": b"ann"})
    call = FinishedCall(TASK, 1, method, b"", 0, RETURNED_NONE, [])
    full.known.add(call, call=1)
    plain.known.add_plain(key, method, RETURNED_NONE[0], 1)
    assert not plain.records
    plain.known.write_update()
    assert plain.records[0][1][:2] == full.records[0][1][:2]
    assert plain.read_again().known.find(key, method) == call
