"""A node's copy of the subscriptions, with a change log for each topic.

A publisher names the revision that it has, and gets only the later changes. The revisions count
the changes of this index, and have no relation to those of the GCS. They never go back while the
node lives, and no session outlives its node, so a restart cannot confuse them.

A topic's log is no longer than the topic has rows. A reader that is further behind gets all rows,
which costs no more than the changes would.
"""

from collections import deque
from itertools import takewhile
from typing import NamedTuple

from zray.protocol.messages import TOPIC_DIGEST_BYTES, SubscriptionChanges


class _Change(NamedTuple):
    revision: int
    key: bytes


class _Topic:
    def __init__(self, revision: int) -> None:
        self.rows: dict[bytes, bytes] = {}
        self.log: deque[_Change] = deque()
        self.compacted = revision
        """The log has all changes after this revision."""


class TopicIndex:
    """The rows of all topics."""

    def __init__(self) -> None:
        self.revision = 0
        self._topics: dict[bytes, _Topic] = {}

    def clear(self) -> None:
        self.revision += 1
        self._topics.clear()

    def get(self, key: bytes) -> bytes | None:
        topic = self._topics.get(key[:TOPIC_DIGEST_BYTES])
        return None if topic is None else topic.rows.get(key)

    def apply(self, key: bytes, value: bytes | None) -> None:
        """Store a row, or delete it if the value is None."""
        self.revision += 1
        name = key[:TOPIC_DIGEST_BYTES]
        topic = self._topics.get(name) or self._topics.setdefault(name, _Topic(self.revision))
        if value is None:
            topic.rows.pop(key, None)
        else:
            topic.rows[key] = value
        topic.log.append(_Change(self.revision, key))
        while len(topic.log) > len(topic.rows):
            topic.compacted = topic.log.popleft().revision
        if not topic.rows:
            del self._topics[name]

    def changes(self, name: bytes, after: int) -> SubscriptionChanges:
        """Return the rows of a topic that have changed after a revision, or else all."""
        topic = self._topics.get(name)
        if topic is None or after < topic.compacted:
            return SubscriptionChanges(self.revision, True, [*topic.rows.items()] if topic else [])
        changes = takewhile(lambda each: each.revision > after, reversed(topic.log))
        rows = {each.key: topic.rows.get(each.key) for each in changes}
        return SubscriptionChanges(self.revision, False, [*rows.items()])
