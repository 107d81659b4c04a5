"""Sends the changes of key ranges to the peers that watch them.

A watch is only a position in the history, so a change is serialized once for all watchers and
nothing is queued for a slow one. A watcher that refuses a message lags, and later catches up from
the history. If the history has been compacted past its position, it gets COMPACTED and must read
the range again.

No change is lost unnoticed. Each message names the revision that it follows, which reveals a gap.
Each heartbeat reply repeats the watcher's positions, which reveals the loss of the last message.
"""

from collections.abc import Callable, Sequence
from typing import Any

from msgspec import Struct, field

from zray.errors import GcsCompactedError
from zray.protocol import knobs
from zray.protocol.codec import encode

from ..storage.store import Change, Store
from . import wire

EVENTS_BYTES_MAX = knobs.waits(256 << 10, tiny=1)
"""A message of changes ends with the revision that reaches this size."""

WATCHES_MAX = knobs.rebuilds(256)
"""The limit on the watches of one peer. A further watch replaces the peer's oldest. A session that
still needs that one renews it after its next heartbeat."""

Send = Callable[[bytes, bytes], bool]


class _Range(Struct):
    """A watched range. `revision` is the revision of its last published change."""

    table: str
    prefix: bytes
    revision: int
    peers: dict[bytes, None] = field(default_factory=dict)
    """The watchers that are up to date with `revision`, as an ordered set."""
    lagging: dict[bytes, int] = field(default_factory=dict)
    """The other watchers, each with the revision up to which it has been sent all changes."""


class Watchers:
    """The watches of all peers.

    Args:
        store: provides the history from which lagging watchers catch up.
        term: the leader's term, which every message carries.
    """

    def __init__(self, store: Store, term: bytes) -> None:
        self._store = store
        self._term = term
        self._ranges: dict[tuple[str, bytes], _Range] = {}
        self._ranges_by_peer: dict[bytes, dict[tuple[str, bytes], None]] = {}
        self.held_back = 0
        """The number of messages that a watcher did not accept."""

    def add(self, peer: bytes, table: str, prefix: bytes, from_revision: int) -> None:
        """Watch a range from this revision on. catch_up() sends the missed changes."""
        range_key = (table, prefix)
        own = self._ranges_by_peer.setdefault(peer, {})
        if range_key not in own and len(own) >= WATCHES_MAX:
            knobs.reached("WATCHES_MAX")
            self.remove(peer, *next(iter(own)))
            own = self._ranges_by_peer.setdefault(peer, {})
        own[range_key] = None
        watched = self._ranges.get(range_key)
        if watched is None:
            watched = self._ranges[range_key] = _Range(table, prefix, self._store.revision)
        watched.peers.pop(peer, None)
        watched.lagging[peer] = from_revision - 1

    def remove(self, peer: bytes, table: str, prefix: bytes) -> None:
        """Cancel a watch, if it exists."""
        range_key = (table, prefix)
        own = self._ranges_by_peer.get(peer, {})
        if own.pop(range_key, range_key) is not None:
            return
        if not own:
            del self._ranges_by_peer[peer]
        watched = self._ranges[range_key]
        watched.peers.pop(peer, None)
        watched.lagging.pop(peer, None)
        if not watched.peers and not watched.lagging:
            del self._ranges[range_key]

    def forget(self, peer: bytes) -> None:
        for table, prefix in list(self._ranges_by_peer.get(peer, ())):
            self.remove(peer, table, prefix)

    def positions(self, peer: bytes) -> list[tuple[str, bytes, int]]:
        """Return (table, prefix, last revision sent) for each of a peer's watches."""
        rows: list[tuple[str, bytes, int]] = []
        for range_key in self._ranges_by_peer.get(peer, ()):
            watched = self._ranges[range_key]
            rows.append((*range_key, watched.lagging.get(peer, watched.revision)))
        return rows

    def publish(self, changes: Sequence[Change], send: Send) -> None:
        """Send newly committed changes to the watchers that are up to date."""
        by_table: dict[str, list[Change]] = {}
        for change in changes:
            by_table.setdefault(change.table, []).append(change)
        for watched in self._ranges.values():
            hits = [
                change
                for change in by_table.get(watched.table, ())
                if change.key.startswith(watched.prefix)
            ]
            if hits:
                self._publish(watched, hits, send)

    def _publish(self, watched: _Range, hits: list[Change], send: Send) -> None:
        for part in _split(hits):
            message = self._message(watched, watched.revision, part[-1].revision, part)
            for peer in list(watched.peers):
                if not send(peer, message):
                    self.held_back += 1
                    del watched.peers[peer]
                    watched.lagging[peer] = watched.revision
            watched.revision = part[-1].revision

    def catch_up(self, send: Send) -> None:
        """Send the lagging watchers as many changes as they accept."""
        for watched in list(self._ranges.values()):
            for peer, position in list(watched.lagging.items()):
                self._catch_up_peer(watched, peer, position, send)

    def _catch_up_peer(self, watched: _Range, peer: bytes, position: int, send: Send) -> None:
        revision = self._store.revision
        try:
            if position > revision:
                # The watcher is ahead of the store, so the store must be an older copy.
                raise GcsCompactedError("", oldest_revision=revision + 1)
            changes: list[Change] = []
            if position < revision:
                watch = self._store.watch(watched.table, watched.prefix, position + 1)
                changes = watch.events()
                watch.close()
        except GcsCompactedError as error:
            message = encode(
                wire.Compacted(self._term, watched.table, watched.prefix, error.oldest_revision)
            )
            if send(peer, message):
                self.remove(peer, watched.table, watched.prefix)
            else:
                self.held_back += 1
            return
        # The last message has no changes. It tells the watcher the current revision.
        for part in (*_split(changes), []):
            upto = part[-1].revision if part else revision
            if not send(peer, self._message(watched, position, upto, part)):
                self.held_back += 1
                watched.lagging[peer] = position
                return
            position = upto
        del watched.lagging[peer]
        watched.peers[peer] = None

    def _message(self, watched: _Range, after: int, upto: int, part: list[Change]) -> bytes:
        rows: list[Any] = [
            [change.revision, change.key, change.value, change.create_revision] for change in part
        ]
        return encode(wire.Events(self._term, watched.table, watched.prefix, after, upto, rows))

    @property
    def has_lagging(self) -> bool:
        """Whether catch_up() has work to do."""
        return any(watched.lagging for watched in self._ranges.values())

    def check(self) -> None:
        """Raise AssertionError if an invariant is violated."""
        for range_key, watched in self._ranges.items():
            both = watched.peers.keys() & watched.lagging.keys()
            assert not both, f"{range_key}: a watcher is both lagging and up to date"
            watching = watched.peers.keys() | watched.lagging.keys()
            assert watching, f"{range_key}: a range without watchers"
            assert all(range_key in self._ranges_by_peer[peer] for peer in watching)
        watches = sum(map(len, self._ranges_by_peer.values()))
        assert watches == sum(len(each.peers) + len(each.lagging) for each in self._ranges.values())


def _split(changes: list[Change]) -> list[list[Change]]:
    """Split changes into messages, keeping the changes of one revision together."""
    parts: list[list[Change]] = []
    size = EVENTS_BYTES_MAX
    for change in changes:
        if size >= EVENTS_BYTES_MAX and (not parts or parts[-1][-1].revision != change.revision):
            parts.append([])
            size = 0
        parts[-1].append(change)
        size += 32 + len(change.key) + len(change.value or b"")
    if len(parts) > 1:
        knobs.reached("EVENTS_BYTES_MAX")
    return parts
