"""Commits the in-sync set of an actor's journal before any reply relies on it.

Only a member of the set may revive the actor, so every member must have every released reply. As in
PacificA (Lin et al., 2008), a reply that has reached a different set of copies waits until the
configuration master, here the journal catalog, has recorded that set. The actor's owner node is the
only writer of its record.
"""

from collections.abc import Callable
from typing import Any

from msgspec import Struct

from zray.protocol.ids import ActorId
from zray.protocol.journal_records import Holder

Write = Callable[[ActorId, dict[str, Any]], None]
"""Starts to change fields of an actor's record. The writer then calls on_written()."""


class _Entry(Struct):
    wanted: dict[str, Any]
    """The fields that the record should have."""
    committed: dict[str, Any]
    """The fields that it is known to have, whatever becomes of a write in flight."""
    waiting: list[Callable[[], None]]
    in_flight: dict[str, Any] | None = None


class InSyncSets:
    """The catalog records of the actors that one node owns."""

    def __init__(self, write: Write) -> None:
        self._write = write
        self._entries: dict[ActorId, _Entry] = {}

    def __contains__(self, actor: ActorId) -> bool:
        return actor in self._entries

    def track(self, actor: ActorId, committed: dict[str, Any]) -> None:
        """Become the writer of a record. After a failover, none of its fields is known."""
        self._entries[actor] = _Entry(dict(committed), dict(committed), [])

    def forget(self, actor: ActorId) -> dict[str, Any]:
        """Stop writing a record, and return the changes that may not have been committed."""
        return _changes(self._entries.pop(actor))

    def set_fields(self, actor: ActorId, **fields: Any) -> None:
        """Change fields on which no reply depends."""
        entry = self._entries[actor]
        entry.wanted.update(fields)
        self._advance(actor, entry)

    def require(self, actor: ActorId, holders: set[Holder], release: Callable[[], None]) -> None:
        """Call `release` once exactly these holders are recorded, unless another set follows.

        Each of the holders must have every reply that has been released so far.
        """
        entry, ordered = self._entries[actor], tuple(sorted(holders))
        if entry.wanted.get("holders") != ordered:
            entry.wanted["holders"] = ordered
            entry.waiting.clear()  # Those replies have not reached all of the new holders.
        entry.waiting.append(release)
        self._advance(actor, entry)

    def is_recorded(self, actor: ActorId, holders: set[Holder]) -> bool:
        entry, ordered = self._entries[actor], tuple(sorted(holders))
        return bool(entry.committed.get("holders") == ordered == entry.wanted["holders"])

    def invalidate(self) -> None:
        """Write all records again, because the catalog may have lost them."""
        for entry in self._entries.values():
            entry.committed.clear()

    def tick(self) -> None:
        """Retry the writes that have failed."""
        for actor, entry in list(self._entries.items()):
            self._advance(actor, entry)

    def _advance(self, actor: ActorId, entry: _Entry) -> None:
        while entry.waiting and entry.committed.get("holders") == entry.wanted["holders"]:
            entry.waiting.pop(0)()
        if entry.in_flight is None and (changes := _changes(entry)):
            entry.in_flight = changes
            for name in changes:
                entry.committed.pop(name, None)
            self._write(actor, changes)

    def on_written(self, actor: ActorId, changes: dict[str, Any], *, is_committed: bool) -> None:
        """End a write. A write that is not known to be committed is repeated by tick()."""
        entry = self._entries.get(actor)
        if entry is None or entry.in_flight is not changes:
            return
        entry.in_flight = None
        if is_committed:
            entry.committed.update(changes)
            self._advance(actor, entry)


def _changes(entry: _Entry) -> dict[str, Any]:
    committed = entry.committed
    return {name: value for name, value in entry.wanted.items() if committed.get(name) != value}
