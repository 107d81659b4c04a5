"""Publishes the load table, which has one report per living node, to its subscribers.

Each node sends its own report when it changes. Each subscriber gets one message with all reports
that changed since its previous message, so n nodes cost n messages and not n squared. The rate
adapts to the volume, to bound the load on the head's link: a few nodes are updated within
hundredths of a second, a thousand within seconds. Reports are opaque here, and nothing is queued
for a slow subscriber.
"""

from collections.abc import Callable

from zray.protocol import knobs
from zray.protocol.codec import encode

from . import wire

SPACING_S = 0.01
"""The minimum interval between two publications."""

SPACING_S_PER_PEER = 0.001
"""The interval per subscriber, which reflects the cost of one message to the GCS and the head."""

SUSTAINED_S_PER_PEER = 0.005
SUSTAINED_S_MAX = knobs.tunes(0.25)
"""The mean interval per subscriber if reports keep changing, and the limit on their sum."""

_BURST_S = 0.5
"""The depth of the token bucket that enforces that mean. A quiet cluster publishes at once."""

BYTES_PER_S = 50e6
"""The limit on the average bandwidth of all publications."""

_RETRY_S = 0.1
"""The delay before a retry if a subscriber did not accept its message."""

Send = Callable[[bytes, bytes], bool]


def spacing_s(recipients: int, nbytes: int) -> float:
    """Return the pause after a publication of `nbytes` to each of `recipients` subscribers."""
    return max(SPACING_S, SPACING_S_PER_PEER * recipients, recipients * nbytes / BYTES_PER_S)


def sustained_spacing_s(recipients: int) -> float:
    """Return the least mean pause between publications if reports keep changing."""
    return min(SUSTAINED_S_MAX, SUSTAINED_S_PER_PEER * recipients)


class LoadPublisher:
    """The load reports of the living nodes, and each subscriber's position in their changes.

    Args:
        term: the leader's term, which every message carries.
    """

    def __init__(self, term: bytes) -> None:
        self._term = term
        self._version = 0
        """The number of changes so far."""
        self._rows: dict[bytes, tuple[bytes, int]] = {}
        """By node: its report and the version at which it changed. The newest come last."""
        self._sent_versions: dict[bytes, int] = {}
        """By subscriber: the last version that it was sent, or -1 if it was sent nothing."""
        self._is_due = False
        self._next_publish_at = self._refilled_at = 0.0

    def set(self, node: bytes, row: bytes) -> None:
        """Store a node's current report."""
        previous = self._rows.get(node)
        if previous is not None and previous[0] == row:
            return
        self._rows.pop(node, None)  # Reinsert the report, so that it comes last.
        self._version += 1
        self._rows[node] = (row, self._version)
        self._is_due = True

    def remove(self, node: bytes) -> None:
        """Drop a dead node's report. Subscribers learn of the death from the node table."""
        self._rows.pop(node, None)

    def watch(self, peer: bytes) -> None:
        """Subscribe a peer. It gets all reports, and then each change."""
        self._sent_versions[peer] = -1
        self._is_due = True

    def unwatch(self, peer: bytes) -> None:
        self._sent_versions.pop(peer, None)

    def sent_version(self, peer: bytes) -> int | None:
        """Return the last version sent to a peer: -1 for none, or None if it is not subscribed."""
        return self._sent_versions.get(peer)

    @property
    def nodes(self) -> frozenset[bytes]:
        """The nodes that have a report."""
        return frozenset(self._rows)

    def due_at(self, now: float) -> float:
        """Return the time at which publish() next has work, or a distant time if it has none."""
        return max(now, self._next_publish_at) if self._is_due else now + 60.0

    def publish(self, now: float, send: Send) -> None:
        """Send each subscriber the reports that it lacks, if a publication is due."""
        if not self._is_due or now < self._next_publish_at:
            return
        self._is_due = False
        frames: dict[int, bytes] = {}
        sent = nbytes = 0
        for peer, sent_version in self._sent_versions.items():
            if sent_version >= self._version:
                continue
            frame = frames.get(sent_version)
            if frame is None:
                frame = frames[sent_version] = self._frame(sent_version)
            if send(peer, frame):
                self._sent_versions[peer] = self._version
                sent += 1
                nbytes = max(nbytes, len(frame))
            else:
                self._is_due = True
        self._refilled_at = max(now, self._refilled_at) + sustained_spacing_s(sent)
        pause_s = _RETRY_S if self._is_due else spacing_s(sent, nbytes)
        self._next_publish_at = max(now + pause_s, self._refilled_at - _BURST_S)

    def _frame(self, sent_version: int) -> bytes:
        """Return the message with all changes after this version."""
        changed: dict[bytes, bytes] = {}
        for node, (row, version) in reversed(self._rows.items()):
            if version <= sent_version:
                break
            changed[node] = row
        return encode(wire.Loads(self._term, sent_version + 1, self._version, changed))

    def check(self) -> None:
        """Raise AssertionError if an invariant is violated."""
        versions = [version for _row, version in self._rows.values()]
        assert versions == sorted(versions), "rows out of the order of their changes"
        assert all(
            -1 <= sent_version <= self._version for sent_version in self._sent_versions.values()
        )
        is_lagging = any(
            sent_version < self._version for sent_version in self._sent_versions.values()
        )
        assert self._is_due or not is_lagging, "a subscriber lags, but no publication is due"
