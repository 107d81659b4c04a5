"""An append-only log for lineage, the record of which task created which object.

Records are opaque bytes, numbered from 0 in order of arrival. append() only queues them, and
flush() writes them as blobs with a crc32. The blobs are stored in segments, one LMDB directory
each. If the log exceeds its size limit, it drops whole segments, the oldest first. Only the
newest segment stays open, so the log's memory and descriptors do not grow with its size.
"""

import shutil
import struct
import threading
import zlib
from bisect import bisect_right
from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate
from pathlib import Path
from typing import ClassVar, Self

import lmdb
from msgspec import Struct

from zray.errors import GcsError, GcsUnavailableError
from zray.protocol import knobs

from .lmdb_env import DirectoryLock, Durability, LmdbEnvironment, translate_error
from .recovery import set_aside

# A blob is this header (the crc32 of the rest, the number of records), the length of each record,
# and the records.
RECORD_BYTES_MAX = knobs.raises(64 << 20)
"""The size of a batch of tasks in the lineage log. A larger batch runs, but a lost result of it
raises ObjectLostError."""
_PENDING_BYTES_MAX = knobs.waits(16 << 20)
"""The size of the queued records. Beyond it, append() first waits for a flush."""
_BLOB_RECORDS_MAX = knobs.waits(1 << 16)
"""The records in one blob. The next blob takes the rest. Recovery relies on this value to skip a
damaged blob."""

_HEAD = struct.Struct(">II")
_POSITION = struct.Struct(">Q")
_PAGE_BYTES = 4096


class LineageLogStatistics(Struct, frozen=True):
    """The counters of a lineage log. Sizes are in bytes.

    `first_position` is the oldest retained record. `dropped_records` counts the records lost to the
    size limit, and `damaged_blobs` the blobs that failed their checksum when read.
    """

    first_position: int
    next_position: int
    pending_records: int
    pending_bytes: int
    flushes: int
    segments: int
    stored_bytes: int
    dropped_segments: int
    dropped_records: int
    damaged_blobs: int


class _Segment(Struct):
    """One LMDB directory, and the position of its first record."""

    first: int
    environment: LmdbEnvironment
    stored_bytes: int = 0


def pack_blob(records: Sequence[bytes]) -> bytearray:
    """Serialize records into one blob."""
    count = len(records)
    # The checksum is filled in afterwards: a second join would copy every byte once more.
    blob = bytearray().join(
        (bytes(4), struct.pack(f">I{count}I", count, *map(len, records)), *records)
    )
    blob[:4] = zlib.crc32(memoryview(blob)[4:]).to_bytes(4, "big")
    return blob


def record_count(blob: bytes) -> int:
    """Return the number of records that a blob's header states."""
    _checksum, count = _HEAD.unpack_from(blob)
    return int(count)


def unpack_blob(blob: bytes) -> list[bytes] | None:
    """Return the records of a blob, or None if it fails its checksum."""
    if len(blob) < _HEAD.size:
        return None
    checksum, count = _HEAD.unpack_from(blob)
    if checksum != zlib.crc32(memoryview(blob)[4:]):
        return None
    lengths = struct.unpack_from(f">{count}I", blob, _HEAD.size)
    starts = accumulate(lengths, initial=_HEAD.size + 4 * count)
    return [blob[start : start + length] for start, length in zip(starts, lengths, strict=False)]


class LineageLog:
    """An append-only log of records with a size limit.

    Args:
        path: the log's directory, which is created if necessary. Only one process may open it.
        max_bytes: the size limit on disk. Beyond it the oldest segment is dropped.
        segment_bytes: the size at which a segment is closed. The default is an eighth of the limit,
            and at most 64 MiB.
        pending_bytes_max: append() flushes before the queue would exceed this size.
        durability: with "process", flushed records survive kill -9, but are discarded on the next
            open if the machine went down. With "disk", a flush waits for the disk.

    Raises:
        GcsUnavailableError: another process holds the directory, or it can't be written.
        GcsError: the sizes are inconsistent.
    """

    # This stays below malloc's mmap threshold of 128 KiB. Blobs of 1 MiB cause page faults at every
    # flush, which then takes 15 us per 10 KB instead of 6.
    _BLOB_BYTES: ClassVar[int] = 96 << 10
    _READ_BYTES: ClassVar[int] = 4 << 20

    def __init__(
        self,
        path: str | Path,
        *,
        max_bytes: int = 1 << 30,
        segment_bytes: int | None = None,
        pending_bytes_max: int = _PENDING_BYTES_MAX,
        durability: Durability = "process",
    ) -> None:
        self._segment_bytes = segment_bytes or min(max_bytes // 8, 64 << 20)
        if self._segment_bytes < 16 * _PAGE_BYTES or max_bytes < 2 * self._segment_bytes:
            raise GcsError(
                f"a lineage log of {max_bytes} bytes in segments of {self._segment_bytes}"
                " is refused: a segment has 64 KiB or more, and the log at least two of"
                " them"
            )
        self._path = Path(path)
        self._max_bytes = max_bytes
        self._pending_bytes_max = pending_bytes_max
        self._durability: Durability = durability
        self._pending: list[bytes] = []
        self._pending_bytes = 0
        self._flushes = 0
        self._dropped_segments = 0
        self._dropped_records = 0
        self._damaged: set[int] = set()
        self._needs_new_segment = False
        """Whether positions were skipped, so that the next write must start a new segment."""
        self._segments: list[_Segment] = []
        self._queue_lock = threading.Lock()
        self._disk_lock = threading.Lock()
        self._directory_lock = DirectoryLock(self._path)
        try:
            self._flushed = self._recover()
        except BaseException:
            self._directory_lock.close()
            raise
        self._next = self._flushed

    # ------------------------------------------------------------------------------------ writing

    def append(self, records: Sequence[bytes]) -> int:
        """Queue records and return the position of the first. The others follow consecutively.

        They survive a crash of this process once flush() has returned.

        Raises:
            GcsError: a record is larger than RECORD_BYTES_MAX.
            GcsUnavailableError: the queue is full and can't be flushed. Nothing was queued.
        """
        size = sum(map(len, records))
        if size > RECORD_BYTES_MAX and max(map(len, records)) > RECORD_BYTES_MAX:
            knobs.reached("RECORD_BYTES_MAX")
            raise GcsError(
                f"a lineage record of more than {RECORD_BYTES_MAX} bytes is refused:"
                " put large arguments into the object store"
            )
        if self._pending and self._pending_bytes + size > self._pending_bytes_max:
            knobs.reached("_PENDING_BYTES_MAX")
            self.flush()
        with self._queue_lock:
            position = self._next
            self._next = position + len(records)
            self._pending += records
            self._pending_bytes += size
        return position

    def flush(self) -> int:
        """Write the queued records, and return the position after the last written one.

        Raises:
            GcsUnavailableError: the disk is full or broken. The unwritten records stay queued.
        """
        if not self._pending:
            return self._flushed
        with self._disk_lock:
            with self._queue_lock:
                records, self._pending = self._pending, []
                self._pending_bytes = 0
            try:
                while records:
                    written = self._write(records)
                    self._flushed += written
                    records = records[written:]
            except BaseException:
                with self._queue_lock:
                    self._pending = records + self._pending
                    self._pending_bytes = sum(map(len, self._pending))
                raise
            self._flushes += 1
            self._drop_beyond_cap()
            return self._flushed

    def _write(self, records: list[bytes]) -> int:
        """Commit as many of the records as fit into the segment, and return their number."""
        segment = self._segments[-1] if self._segments else None
        if (
            segment is None
            or segment.stored_bytes >= self._segment_bytes
            or self._needs_new_segment
        ):
            segment = self._open_segment(self._flushed)
            self._add_segment(segment)
            self._needs_new_segment = False
        written, stored_bytes = 0, segment.stored_bytes
        try:
            with segment.environment.environment().begin(write=True) as txn:
                while written < len(records) and stored_bytes < self._segment_bytes:
                    count = self._blob_len(records, written)
                    blob = pack_blob(records[written : written + count])
                    key = _POSITION.pack(self._flushed + written)
                    if not txn.put(key, blob, append=True):
                        raise GcsError(f"{self._path} is not in order: a key lies beyond its end")
                    written += count
                    # LMDB allocates whole pages for a blob and its 16-byte header.
                    stored_bytes += -(-(len(blob) + 16) // _PAGE_BYTES) * _PAGE_BYTES
        except lmdb.Error as error:
            raise translate_error(error, segment.environment.path) from error
        # The limit applies to the file's size: LMDB's own pages are a third of a small segment.
        segment.stored_bytes = (segment.environment.path / "data.mdb").stat().st_size
        return written

    def _blob_len(self, records: list[bytes], start: int) -> int:
        """Return how many records from `start` on make up the next blob."""
        size = 0
        stop = min(len(records), start + _BLOB_RECORDS_MAX)
        for index in range(start, stop):
            size += len(records[index])
            if size >= self._BLOB_BYTES:
                return index - start + 1
        if stop < len(records):
            knobs.reached("_BLOB_RECORDS_MAX")
        return stop - start

    def release(self, before: int) -> None:
        """Delete the segments that lie entirely before this position.

        Their records do not count as dropped, because the caller no longer needs them.
        """
        with self._disk_lock:
            while len(self._segments) > 1 and self._segments[1].first <= before:
                self._remove(self._segments.pop(0))

    def _drop_beyond_cap(self) -> None:
        while (
            len(self._segments) > 1
            and sum(segment.stored_bytes for segment in self._segments) > self._max_bytes
        ):
            oldest = self._segments.pop(0)
            self._dropped_segments += 1
            self._dropped_records += self._segments[0].first - oldest.first
            self._remove(oldest)

    def _remove(self, segment: _Segment) -> None:
        segment.environment.close(sync=False)
        shutil.rmtree(segment.environment.path)

    # ----------------------------------------------------------------------------------- segments

    def _open_segment(self, first: int) -> _Segment:
        environment = LmdbEnvironment(
            self._path / f"segment-{first:020d}",
            durability=self._durability,
            # One record may overshoot the segment's size, and must still fit into the map.
            map_bytes=2 * self._segment_bytes + 2 * RECORD_BYTES_MAX,
            lock=self._directory_lock,
        )
        return _Segment(first, environment)

    def _add_segment(self, segment: _Segment) -> None:
        if self._segments:
            self._segments[-1].environment.suspend()
        self._segments.append(segment)

    @contextmanager
    def _opened(self, segment: _Segment) -> Generator[lmdb.Environment]:
        """Yield a segment's environment, and suspend it afterwards unless it is the newest."""
        environment = segment.environment.environment()
        try:
            yield environment
        finally:
            if segment is not self._segments[-1]:
                segment.environment.suspend()

    def _recover(self) -> int:
        """Open the existing segments, and return the position after the last intact record."""
        position = 0
        paths = sorted(self._path.glob("segment-" + "[0-9]" * 20))
        for index, path in enumerate(paths):
            first = int(path.name.removeprefix("segment-"))
            try:
                segment = self._open_segment(first)
            except GcsUnavailableError:
                raise
            except GcsError as error:
                # A damaged segment must not prevent the start. Losing it means only that its
                # results can't be reconstructed.
                set_aside(path, error)
                self._dropped_segments += 1
                if index + 1 < len(paths):
                    next_first = int(paths[index + 1].name.removeprefix("segment-"))
                    self._dropped_records += next_first - first
                position = max(position, first + _BLOB_RECORDS_MAX)
                continue
            segment.stored_bytes = (path / "data.mdb").stat().st_size
            end = self._truncate_damaged_tail(segment)
            if end == first and index + 1 < len(paths):
                # The segment is empty, because the process was killed while deleting it.
                self._remove(segment)
                continue
            self._add_segment(segment)
            position = max(position, end)
        return position

    def _truncate_damaged_tail(self, segment: _Segment) -> int:
        """Truncate damaged blobs from a segment's end, and return the next free position."""
        end = segment.first
        try:
            with segment.environment.environment().begin(write=True) as txn:
                cursor = txn.cursor()
                while cursor.last():
                    first = int.from_bytes(cursor.key(), "big")
                    records = unpack_blob(cursor.value())
                    if records is not None:
                        return max(end, first + len(records))
                    cursor.delete()
                    self._damaged.add(first)
                    # Positions must never be reused. The blob's record count is unreliable, so skip
                    # the maximum.
                    end = max(end, first + _BLOB_RECORDS_MAX)
        except lmdb.Error as error:
            raise translate_error(error, segment.environment.path) from error
        return end

    # ------------------------------------------------------------------------------------ reading

    def scan(self, from_position: int = 0) -> Iterator[tuple[int, bytes]]:
        """Flush, and yield (position, record) from a position on.

        A gap between two positions means that the records were dropped or are damaged.
        """
        self.flush()
        key, blobs = from_position, self._read_blobs(from_position, floor=True)
        while blobs:
            for key, blob in blobs:
                records = unpack_blob(blob)
                if records is None:
                    self._damaged.add(key)
                    continue
                for position, record in enumerate(records, start=key):
                    if position >= from_position:
                        yield position, record
            blobs = self._read_blobs(key + 1, floor=False)

    def read_blobs(self, position: int) -> list[tuple[int, bytes]]:
        """Return some flushed blobs, starting with the one that contains this position.

        Each item is (position of the first record, blob). unpack_blob() parses a blob.
        """
        return self._read_blobs(position, floor=True)

    def blobs_from(self, position: int) -> list[tuple[int, bytes]]:
        """Like read_blobs(), but return only blobs that start at or after this position."""
        return self._read_blobs(position, floor=False)

    @property
    def first_position(self) -> int:
        """The position of the oldest record on disk."""
        return self._segments[0].first if self._segments else self._flushed

    @property
    def eviction_position(self) -> int:
        """The position below which records will soon be dropped, or 0 if two more segments fit."""
        segments, stored_bytes = self._segments, sum(each.stored_bytes for each in self._segments)
        is_near = len(segments) > 1 and stored_bytes + 2 * self._segment_bytes > self._max_bytes
        return segments[1].first if is_near else 0

    @property
    def next_position(self) -> int:
        return self._next

    def skip_to(self, position: int) -> None:
        """Continue at a later position, leaving a gap.

        Raises:
            GcsError: the position is already in use.
        """
        self.flush()
        if position < self._next:
            raise GcsError(f"{self._path} has {self._next} records: it can't skip to {position}")
        with self._disk_lock, self._queue_lock:
            if position > self._next:
                self._next = self._flushed = position
                self._needs_new_segment = True

    def read(self, position: int) -> bytes | None:
        """Return one record, or None if it was dropped, is damaged or was never written."""
        actual_position, record = next(self.scan(position), (-1, None))
        return record if actual_position == position else None

    def _read_blobs(self, position: int, *, floor: bool) -> list[tuple[int, bytes]]:
        """Return some blobs from a position on. With `floor`, start with the one that contains it.

        Each call uses its own read transaction. One that stayed open between calls would keep LMDB
        from reusing pages, and would break when its segment is dropped.
        """
        with self._disk_lock:
            firsts = [segment.first for segment in self._segments]
            for segment in self._segments[max(0, bisect_right(firsts, position) - 1) :]:
                blobs = self._read_segment(segment, position, floor)
                if blobs:
                    return blobs
        return []

    def _read_segment(
        self, segment: _Segment, position: int, floor: bool
    ) -> list[tuple[int, bytes]]:
        blobs: list[tuple[int, bytes]] = []
        size = 0
        target = _POSITION.pack(position)
        try:
            with self._opened(segment) as environment, environment.begin() as txn:
                cursor = txn.cursor()
                is_positioned = cursor.set_range(target)
                if floor and (not is_positioned or cursor.key() != target):
                    # If set_range() ran past the end, the cursor has no position to step back from.
                    has_previous = cursor.prev() if is_positioned else cursor.last()
                    is_positioned = has_previous or cursor.first()
                while is_positioned and size < self._READ_BYTES:
                    key, blob = cursor.item()
                    blobs.append((int.from_bytes(key, "big"), blob))
                    size += len(blob)
                    is_positioned = cursor.next()
        except lmdb.Error as error:
            raise translate_error(error, segment.environment.path) from error
        return blobs

    # -- maintenance -----------------------------------------------------------------------------

    def sync(self) -> None:
        """Block until all flushed records are on disk."""
        with self._disk_lock:
            for segment in self._segments[-2:]:
                with self._opened(segment):
                    segment.environment.sync()

    def statistics(self) -> LineageLogStatistics:
        with self._disk_lock, self._queue_lock:
            return LineageLogStatistics(
                first_position=self.first_position,
                next_position=self._next,
                pending_records=len(self._pending),
                pending_bytes=self._pending_bytes,
                flushes=self._flushes,
                segments=len(self._segments),
                stored_bytes=sum(segment.stored_bytes for segment in self._segments),
                dropped_segments=self._dropped_segments,
                dropped_records=self._dropped_records,
                damaged_blobs=len(self._damaged),
            )

    def close(self, *, sync: bool = True) -> None:
        """Flush, close and unlock the directory.

        Args:
            sync: whether to wait for the disk. Otherwise a power loss soon after may lose the log.
        """
        if not self._segments and not self._pending:
            self._directory_lock.close()
            return
        self.flush()
        with self._disk_lock:
            for segment in self._segments:
                segment.environment.close(sync=sync)
            self._segments = []
        self._directory_lock.close()

    def discard(self) -> None:
        """Close the log and delete its files."""
        with self._disk_lock, self._queue_lock:
            self._pending, self._pending_bytes = [], 0
            for segment in self._segments:
                segment.environment.close(sync=False)
            self._segments = []
            self._directory_lock.close()
            shutil.rmtree(self._path, ignore_errors=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()
