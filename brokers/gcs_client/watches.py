"""The client side of watches: reads each key range once, and then follows its changes.

A range is read page by page, and then watched from the revision of its first page. A message that
starts after the known position reveals a gap, and the watch is renewed at that position. If the GCS
has compacted those changes, the range is read again. The session detects the loss of the last
message with positions(). Each change is delivered once, in the GCS's order.
"""

from collections.abc import Callable
from typing import Any

from msgspec import Struct, field

from zray.errors import GcsError
from zray.protocol import knobs

from ..gcs import commands as gcs_commands
from ..gcs.commands import PAGE_LEN_MAX, Command
from ..gcs.watches import WATCHES_MAX
from ..storage.store import Change

RANGES_MAX = knobs.raises(WATCHES_MAX - 1)  # The load table takes one more watch.
"""The ranges of GCS tables that one node may watch. A further watch raises LocalProtocolError."""


class RangeUpdate(Struct, frozen=True):
    """An update from a watch: the whole range if `reset` is set, else its changes.

    The watcher is now up to date with the GCS as of `revision`.
    """

    reset: bool
    changes: tuple[Change, ...]
    revision: int


OnRange = Callable[[RangeUpdate], None]
SendRequest = Callable[[Command, Callable[[Any, GcsError | None], None]], None]


class _Range(Struct):
    table: str
    prefix: bytes
    on_range: OnRange
    position: int | None = None
    """The revision up to which all changes were delivered, or None while the range is being read.
    """
    generation: int = 0
    """Counts the reads of the range, so that pages of an abandoned read can be ignored."""
    first_revision: int | None = None
    rows: list[Change] = field(default_factory=list)
    newest: dict[bytes, int] = field(default_factory=dict)
    """The keys that later pages showed with a revision beyond the first page's, and that revision.
    """
    has_failed: bool = False
    """Whether the GCS failed to read the range. The next tick retries."""
    waiters: list[Callable[[], None]] = field(default_factory=list)
    """The callbacks that wait for the current read to finish."""


class WatchedRanges:
    """All ranges that one session watches.

    Args:
        request: sends a sequenced read.
        send_soft: sends a command without a sequence number.
    """

    def __init__(self, request: SendRequest, send_soft: Callable[[Command], None]) -> None:
        self._request = request
        self._send_soft = send_soft
        self._ranges: dict[tuple[str, bytes], _Range] = {}

    def add(self, table: str, prefix: bytes, on_range: OnRange) -> None:
        """Start watching a range, or restart its watch."""
        watched = _Range(table, prefix, on_range)
        previous = self._ranges.get((table, prefix))
        if previous is not None:
            watched.generation = previous.generation
        self._ranges[table, prefix] = watched
        self._read(watched)

    def remove(self, table: str, prefix: bytes) -> None:
        self._ranges.pop((table, prefix), None)

    def positions(self) -> dict[tuple[str, bytes], int]:
        """Return the position of each watch that the GCS should know."""
        return {
            range_key: watched.position
            for range_key, watched in self._ranges.items()
            if watched.position is not None
        }

    @property
    def is_full(self) -> bool:
        """Whether another range would exceed the GCS's limit on watches."""
        return len(self._ranges) >= RANGES_MAX

    def tick(self) -> None:
        """Retry the failed reads."""
        for watched in self._ranges.values():
            if watched.has_failed:
                self._read(watched)

    def renew_all(self) -> None:
        """Renew every watch at its position, because the GCS may not know it."""
        for watched in self._ranges.values():
            if watched.position is not None:
                self._watch(watched, watched.position)

    def reread_all(self) -> None:
        """Read every range again after the loss of the session, and perhaps of the GCS's files."""
        for watched in self._ranges.values():
            self._read(watched)

    def reread(self, table: str, prefix: bytes, done: Callable[[], None]) -> None:
        """Read a range again, and call `done` after `on_range`."""
        watched = self._ranges[table, prefix]
        watched.waiters.append(done)
        self._read(watched)

    def _watch(self, watched: _Range, position: int) -> None:
        self._send_soft(gcs_commands.Watch(watched.table, watched.prefix, position + 1))

    # ----------------------------------------------------------------------------------- reading

    def _read(self, watched: _Range) -> None:
        watched.position = watched.first_revision = None
        watched.generation += 1
        watched.has_failed = False
        watched.rows = []
        watched.newest = {}
        self._request_page(watched, b"")

    def _request_page(self, watched: _Range, after: bytes) -> None:
        generation = watched.generation

        def on_page(result: Any, error: GcsError | None) -> None:
            is_current = self._ranges.get((watched.table, watched.prefix)) is watched
            # If the session was lost, a new read has already begun.
            if not is_current or generation != watched.generation:
                return
            if error is not None:
                watched.has_failed = True
            else:
                self._handle_page(watched, *result)

        self._request(
            gcs_commands.Range(watched.table, watched.prefix, PAGE_LEN_MAX, after), on_page
        )

    def _handle_page(self, watched: _Range, revision: int, rows: list[Any], more: bool) -> None:
        if watched.first_revision is None:
            watched.first_revision = revision
        for key, value, created, modified in rows:
            watched.rows.append(Change(modified, watched.table, key, value, created))
            if modified > watched.first_revision:
                watched.newest[key] = modified
        if more:
            self._request_page(watched, rows[-1][0])
            return
        changes, watched.rows = tuple(watched.rows), []
        watched.position = watched.first_revision
        self._watch(watched, watched.position)
        watched.on_range(RangeUpdate(True, changes, watched.position))
        waiters, watched.waiters = watched.waiters, []
        for done in waiters:
            done()

    # ---------------------------------------------------------------------------------- following

    def on_events(
        self,
        table: str,
        prefix: bytes,
        after: int,
        upto: int,
        rows: list[tuple[int, bytes, bytes | None, int]],
    ) -> None:
        """Handle a message of changes."""
        watched = self._ranges.get((table, prefix))
        if watched is None or watched.position is None or upto < watched.position:
            return
        if after > watched.position:
            self._watch(watched, watched.position)
            return
        position, watched.position = watched.position, upto
        changes = tuple(
            Change(revision, table, key, value, created)
            for revision, key, value, created in rows
            if revision > max(position, watched.newest.get(key, 0))
        )
        if changes:
            watched.on_range(RangeUpdate(False, changes, upto))

    def on_compacted(self, table: str, prefix: bytes) -> None:
        """Read a range again, because the GCS has compacted the changes after its position."""
        watched = self._ranges.get((table, prefix))
        if watched is not None and watched.position is not None:
            self._read(watched)
