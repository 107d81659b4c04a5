"""Tests an actor's journal file under kills, compaction, corruption and replication."""

import errno
import mmap
import os
import signal
import subprocess
import sys
from pathlib import Path
from types import FrameType
from typing import Any

import msgpack
import pytest

from tests.zray.journal.parts import read_part
from zray.journal import journal
from zray.journal.cells import DONE
from zray.journal.checkpoints import Checkpoint, Origin, unpack_checkpoint
from zray.journal.journal import DamagedJournalError, Journal, journal_exists, read_journal
from zray.journal.journal_files import write_part
from zray.journal.journal_reader import ATTEMPT, CHECKPOINT, JournalContents

WRITER = """
import sys
from zray.journal.journal import DONE, Journal
journal = Journal(sys.argv[1], create=True)
number = 0
while True:
    number += 1
    journal.append(1, number.to_bytes(8, "little") * (number % 50))
    journal.cells[DONE] = number
    if number == 1000:
        print("goes on", flush=True)
"""


@pytest.fixture
def path(tmp_path: Path) -> str:
    return str(tmp_path / "actor.journal")


@pytest.mark.slow
def test_records_are_read_as_they_were_written(path: str) -> None:
    written = Journal(path, create=True)
    records = [(kind, bytes([kind]) * kind * 10_000) for kind in range(1, 200)]
    for kind, data in records:
        written.append(kind, data)
    assert list(written.records()) == records
    written.close()
    again = Journal(path, create=False)
    again.append(7, b"later")
    assert list(read_journal(path)) == [*records, (7, b"later")]


def test_a_record_written_in_parts_reads_like_any_other(path: str) -> None:
    written = Journal(path, create=True)
    large = bytes(range(256)) * 10_000
    written.append(1, b"before")
    written.append_parts(2, [b"head", memoryview(large), b"", b"tail"])
    written.append(3, b"behind")
    assert list(written.records()) == [
        (1, b"before"),
        (2, b"head" + large + b"tail"),
        (3, b"behind"),
    ]


def test_a_record_may_exceed_4_gib(path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    large, write = mmap.mmap(-1, 5 << 30), os.pwrite  # Its pages are never touched.

    def reserve(descriptor: int, begin: int, nbytes: int) -> None:
        os.truncate(descriptor, max(os.fstat(descriptor).st_size, begin + nbytes))

    def write_small(descriptor: int, data: memoryview, at: int) -> int:
        return write(descriptor, data, at) if len(data) < 1 << 20 else len(data)

    monkeypatch.setattr(os, "posix_fallocate", reserve)
    monkeypatch.setattr(os, "pwrite", write_small)
    monkeypatch.setattr(journal, "_crc32", lambda _data, _before=0: 7)
    written = Journal(path, create=True)
    state = [Checkpoint(3, {}, [], b"", True).header(), memoryview(large)]
    written.append_parts(CHECKPOINT, state)
    written.append(3, b"behind it")
    (_kind, data), behind = written.records()
    assert len(data) > 5 << 30
    assert behind == (3, b"behind it")
    assert len(JournalContents([(CHECKPOINT, data)]).state) == 5 << 30


def test_a_large_checkpoint_goes_to_a_new_file_that_replaces_the_old_one(path: str) -> None:
    written = Journal(path, create=True)
    written.append(1, b"before")
    written.cells[DONE] = 5
    assert written.begin_new_file(1 << 21)
    state = written.append_parts(2, [bytes(1 << 21)])
    assert list(read_journal(path)) == [(1, b"before")]
    written.start_at(state)
    written.append(3, b"behind it")
    assert list(read_journal(path)) == [(2, bytes(1 << 21)), (3, b"behind it")]
    assert Journal(path, create=False).cells[DONE] == 5
    assert os.listdir(os.path.dirname(path)) == [os.path.basename(path)]


@pytest.mark.parametrize("fails", [1, 2, 3])
def test_no_new_file_is_started_on_a_full_disk(
    path: str, monkeypatch: pytest.MonkeyPatch, fails: int
) -> None:
    written, reserve, left = Journal(path, create=True), os.posix_fallocate, [fails]
    written.append(1, b"before")

    def has_no_room(*arguments: int) -> None:
        left[0] -= 1
        if not left[0]:
            raise OSError(errno.ENOSPC, "no space")
        reserve(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(os, "posix_fallocate", has_no_room)
        assert not written.begin_new_file(1 << 21)
    written.append(2, b"behind it")
    assert list(read_journal(path)) == [(1, b"before"), (2, b"behind it")]
    assert os.listdir(os.path.dirname(path)) == [os.path.basename(path)]


def test_a_checkpoint_inherits_the_rng_state_and_origin_that_it_omits(path: str) -> None:
    written, origin = Journal(path, create=True), [b"first", b"actor", b"class", {}, {}]
    for fields in ((2, {}, [], b"streams", False, origin), (3, {b"caller": 2}, [], b"", True)):
        written.append_parts(CHECKPOINT, [Checkpoint(*fields).header(), b"st", b"ate"])
    found = JournalContents(written.records())
    assert found.checkpoint.header() == Checkpoint(*fields).header()
    assert (found.state, found.rng_state, found.origin) == (b"state", b"streams", Origin(*origin))


def test_a_checkpoint_of_format_2_opens(path: str) -> None:
    stored = (
        "0200000000000000239f0381c40663616c6c65720790c400c2c09090c0c09090c00081c40663616c6c657205"
    )
    written = Journal(path, create=True)
    written.append(CHECKPOINT, bytes.fromhex(stored) + b"state")
    found = JournalContents(written.records())
    assert (found.checkpoint.completed, found.checkpoint.last_numbers) == (3, {b"caller": 7})
    assert (found.checkpoint.expired, found.state) == ({b"caller": 5}, b"state")
    assert found.checkpoint.header().hex()[2:] == stored[2:]


def test_a_checkpoint_of_format_3_inherits_the_attempts_that_it_omits(path: str) -> None:
    written, record = Journal(path, create=True), [8, 1.0, 0, 1, [[b"bank", ["pay", 5, 1]]]]
    written.append(CHECKPOINT, Checkpoint(2, {}, [], b"", True, attempts=[record]).header())
    written.append(ATTEMPT, msgpack.packb([9, 1.0, 0, 0, []]))  # That call finishes.
    written.append(
        CHECKPOINT, bytes.fromhex("0300000000000000119f038090c400c3c09090c0c090c0c00080")
    )
    assert [[*each] for each in JournalContents(written.records()).attempt_records] == [
        [*record, b""]
    ]


def test_a_checkpoint_keeps_the_stored_order_of_its_fields() -> None:
    call = [b"actor", [False, True, True], "add", 3]
    fields = [
        *(9, {b"caller": 7}, [[b"caller", 7, b"reply", False]], b"rng", True),
        [b"first", b"actor", b"class", {}, {}, {}, 2, False, 77],
        [
            [b"id", 1, None, each, b"arguments", [[b"ref", [0, "x"]]], [b"ref"], False, b"key"]
            for each in (call, [*call, [b"node", 1.0, 2.0, 0.0]])
        ],
        [[b"timer", b"placeholder", b"payload", 5.0, None, None]],
        *(
            [1, 2, 3],
            40,
            [[b"caller", [4]]],
            [[8, 1.0, 0, 1, [], b"origin"]],
            ["socket"],
            50,
            {b"caller": 5},
        ),
    ]
    packed = msgpack.packb(fields)
    header = b"\x03" + len(packed).to_bytes(8) + packed
    checkpoint, _state = unpack_checkpoint(header)
    assert checkpoint.shard == ((1, 2, 3), 40, 50)
    assert [each.call.deadline is None for each in checkpoint.pending] == [True, False]
    assert (checkpoint.origin.revision, checkpoint.attempts[0].failures) == (2, 1)
    assert checkpoint.header() == header


def test_a_checkpoint_of_a_later_format_is_refused() -> None:
    with pytest.raises(DamagedJournalError, match="has format 5"):
        unpack_checkpoint(b"\x05" + Checkpoint(3, {}, [], b"", True).header()[1:])


def test_a_killed_writer_has_written_every_record_that_it_marked_done(path: str) -> None:
    for _ in range(5):
        command = [sys.executable, "-c", WRITER, path]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as writer:
            assert writer.stdout is not None
            assert writer.stdout.readline()
            writer.send_signal(signal.SIGKILL)
        records = list(read_journal(path))
        for number, (_kind, data) in enumerate(records, 1):
            assert data == number.to_bytes(8, "little") * (number % 50)
        done = Journal(path, create=False).cells[DONE]
        assert len(records) - 1 <= done <= len(records)


def test_a_record_is_complete_before_its_end_is_published(path: str) -> None:
    """A kill leaves the file as it is, so the journal must be valid at each line of append()."""
    written = Journal(path, create=True)
    written.append(1, b"first")
    snapshots: list[bytes] = []

    def trace(frame: FrameType, _event: str, _argument: object) -> Any:
        if frame.f_code is not Journal.append.__code__:
            return None
        snapshots.append(Path(path).read_bytes())
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        written.append(2, b"second")
    finally:
        sys.settrace(previous)
    copy, recovered = Path(path + ".copy"), set()
    for snapshot in snapshots:
        copy.write_bytes(snapshot)
        recovered.add(tuple(read_journal(str(copy))))
    assert recovered == {((1, b"first"),), ((1, b"first"), (2, b"second"))}


def test_compaction_drops_the_records_before_the_checkpoint(
    path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal, "_COMPACT_BYTES", 1 << 20)
    written = Journal(path, create=True)
    for _ in range(40):
        written.append(1, b"x" * 100_000)
    written.cells[DONE] = 40
    written.start_at(written.append(2, b"state"))
    written.append(3, b"behind it")
    assert list(read_journal(path)) == [(2, b"state"), (3, b"behind it")]
    assert os.path.getsize(path) < 2 << 20
    assert Journal(path, create=False).cells[DONE] == 40
    assert os.listdir(os.path.dirname(path)) == [os.path.basename(path)]


@pytest.mark.parametrize("fails", [1, 2, 3, 4])
def test_compaction_is_skipped_on_a_full_disk(
    path: str, monkeypatch: pytest.MonkeyPatch, fails: int
) -> None:
    monkeypatch.setattr(journal, "_COMPACT_BYTES", 1 << 20)
    written = Journal(path, create=True)
    written.append(1, bytes(1 << 21))
    state, count = written.append(2, b"state"), 0
    descriptors = len(os.listdir("/proc/self/fd"))
    reserve = os.posix_fallocate

    def has_no_room(*arguments: int) -> None:
        nonlocal count
        count += 1
        if count == fails:
            raise OSError(errno.ENOSPC, "no space")
        reserve(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(os, "posix_fallocate", has_no_room)
        written.start_at(state)
    assert count == fails
    assert len(os.listdir("/proc/self/fd")) == descriptors
    written.append(3, b"behind it")
    assert list(read_journal(path)) == [(2, b"state"), (3, b"behind it")]
    assert os.listdir(os.path.dirname(path)) == [os.path.basename(path)]
    written.start_at(state)
    assert os.path.getsize(path) < 2 << 20


@pytest.mark.parametrize("at", [-1, -8, -30])
def test_a_corrupt_record_raises(path: str, at: int) -> None:
    written = Journal(path, create=True)
    written.append(1, b"whole")
    begin = written.append(1, b"y" * 30)
    end = written.append(1, b"")
    with open(path, "r+b") as file:
        file.seek(end + at)
        file.write(b"?")
    records = read_journal(path)
    assert next(records) == (1, b"whole")
    with pytest.raises(DamagedJournalError, match=f"damaged at byte {begin}"):
        next(records)


def test_a_full_disk_leaves_the_journal_unchanged(
    path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    written = Journal(path, create=True)
    written.append(1, b"before")

    def full(*_arguments: int) -> None:
        raise OSError(errno.ENOSPC, "no space")

    with monkeypatch.context() as patch:
        patch.setattr(os, "posix_fallocate", full)
        with pytest.raises(OSError, match="no space"):
            written.append(1, bytes(2 << 20))
        written.append(1, b"small")
        patch.setattr(os, "posix_fallocate", full)
        tried: list[OSError] = []

        def has_room_again(error: OSError) -> None:
            tried.append(error)
            patch.undo()

        written.on_full = has_room_again
        written.append(2, bytes(2 << 20))
        assert len(tried) == 1
    written.append(1, b"after")
    found = [data for kind, data in read_journal(path) if kind == 1]
    assert found == [b"before", b"small", b"after"]


def test_a_file_that_is_not_a_journal_is_rejected(path: str) -> None:
    Path(path).write_bytes(bytes(10_000))
    with pytest.raises(DamagedJournalError, match="not a journal"):
        Journal(path, create=False)


def test_a_replica_is_updated_part_by_part(path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The replica is complete after each final part, even across a compaction."""
    monkeypatch.setattr(journal, "_COMPACT_BYTES", 1 << 20)
    written, copy = Journal(path, create=True), f"{path}.there"
    file = end = 0
    for turn in range(1, 60):
        begin = written.append(1, bytes([turn]) * 90_000)
        written.cells[DONE] = turn
        if turn % 10 == 0:
            written.start_at(begin)
        while True:
            part = read_part(path, file, end, 50_000)
            write_part(copy, part)
            file, end = part.file, part.begin + len(part.data)
            if part.page:
                break
            # A partial update is not visible: the last complete replica stays readable.
            if turn > 1:
                list(read_journal(copy))
        assert part.done == turn
        assert list(read_journal(copy)) == list(read_journal(path))


def test_replication_restarts_after_two_compactions(
    path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The second new file may reuse the inode of the original."""
    monkeypatch.setattr(journal, "_COMPACT_BYTES", 1 << 20)
    written, copy = Journal(path, create=True), f"{path}.there"
    written.append(1, bytes(900_000))
    part = read_part(path, 0, 0, 1 << 20)
    write_part(copy, part)
    for _ in range(2):
        written.append(1, bytes(2 << 20))
        written.start_at(written.append(2, b"state"))
    written.append(1, bytes(900_000))
    following = read_part(path, part.file, part.begin + len(part.data), 1 << 20)
    assert following.is_first
    write_part(copy, following)
    assert list(read_journal(copy)) == list(read_journal(path))


@pytest.mark.parametrize("steps", [0, 1])
def test_a_writer_killed_during_creation_leaves_no_journal(
    path: str, monkeypatch: pytest.MonkeyPatch, steps: int
) -> None:
    assert not journal_exists(path)
    write, left = os.pwrite, [None] * steps

    def dies(*arguments: Any) -> int:
        left.pop()
        return write(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", dies)
        with pytest.raises(IndexError):
            Journal(path, create=True)
    assert not journal_exists(path)
    Journal(path, create=True)
    assert journal_exists(path)
