"""Tests the GCS store, with and without a log, against a Hypothesis model.

Transactions, watches, compaction, checkpoints and restarts run in any order. The model implements
the contract in zray.brokers.storage.store with dictionaries.
"""

import os
import shutil
import tempfile
from dataclasses import dataclass, field

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    Bundle,
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
)

from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs.standalone import run
from zray.brokers.storage.lmdb_store import LmdbStore
from zray.brokers.storage.store import Change, Entry
from zray.brokers.storage.wal_store import open_wal_store
from zray.errors import GcsCompactedError

TABLES = ("kv", "names")
KEYS = (b"a", b"a\0", b"ab", b"b", b"\xff")
PLACES = st.tuples(st.sampled_from(TABLES), st.sampled_from(KEYS))
VALUES = st.sampled_from((b"", b"1", b"2"))
PREFIXES = st.sampled_from((b"", b"a", b"ab", b"\xff", b"c"))


@dataclass
class Model:
    """The store's expected contents; `changes` is the watchable history."""

    entries: dict[tuple[str, bytes], Entry] = field(default_factory=dict)
    changes: list[Change] = field(default_factory=list)
    revision: int = 0
    compacted: int = 0

    def holds(self, table, key, how, operand):
        entry = self.entries.get((table, key))
        return {
            "exists": entry is not None,
            "missing": entry is None,
            "value": entry is not None and entry.value == operand,
            "revision": (entry.modify_revision if entry else 0) == operand,
        }[how]

    def transact(self, compare, *branches):
        succeeded = all([self.holds(*row) for row in compare])
        result = []
        revision = self.revision + 1
        for kind, table, key, *value in branches[0 if succeeded else 1]:
            place = (table, key)
            before = self.entries.get(place)
            if kind == "get":
                row = before and [before.value, before.create_revision, before.modify_revision]
                result.append(row)
            elif kind == "put":
                created = before.create_revision if before else revision
                self.entries[place] = Entry(value[0], created, revision)
                self.changes.append(Change(revision, *place, value[0], created))
            elif before:
                del self.entries[place]
                self.changes.append(Change(revision, *place, None, before.create_revision))
        self.revision = max([self.revision, *(change.revision for change in self.changes)])
        return [succeeded, result]

    def seen(self, table: str, prefix: bytes, since: int) -> list[Change]:
        return [
            change
            for change in self.changes
            if change.table == table and change.key.startswith(prefix) and change.revision >= since
        ]


@st.composite
def transactions(draw):
    comparison = st.one_of(
        st.sampled_from([("exists", None), ("missing", None)]),
        st.tuples(st.just("value"), VALUES),
        st.tuples(st.just("revision"), st.integers(0, 6)),
    )
    compare = [
        [*place, *condition]
        for place, condition in draw(st.lists(st.tuples(PLACES, comparison), max_size=2))
    ]
    kinds = st.sampled_from(("put", "put", "delete", "get"))
    branches = [
        [
            [kind, *place, *([value] if kind == "put" else [])]
            for place, kind, value in draw(
                st.lists(st.tuples(PLACES, kinds, VALUES), max_size=3, unique_by=lambda one: one[0])
            )
        ]
        for _ in range(2)
    ]
    return compare, *branches


IN_MEMORY = "/dev/shm" if os.path.isdir("/dev/shm") else None
"""These tests need no durability, and thousands of commits would wait for the disk."""


class StoreMachine(RuleBasedStateMachine):
    watches = Bundle("watches")

    def opened(self):
        return LmdbStore(self.folder)

    @initialize()
    def open(self):
        self.folder = tempfile.mkdtemp(prefix="gcs", dir=IN_MEMORY)
        self.store = self.opened()
        self.model = Model()
        self.incarnation = 0

    def teardown(self):
        if hasattr(self, "store"):
            self.store.close(sync=False)
            shutil.rmtree(self.folder)

    @rule(drawn=st.lists(transactions(), min_size=1, max_size=4))
    def transact(self, drawn):
        results = run(self.store, [gcs_commands.Transact(*fields) for fields in drawn])
        assert results == [self.model.transact(*fields) for fields in drawn]

    @rule(target=watches, table=st.sampled_from(TABLES), prefix=PREFIXES)
    def watch_from_now(self, table, prefix):
        watch = self.store.watch(table, prefix)
        return [watch, table, prefix, self.model.revision + 1, self.incarnation]

    @rule(
        target=watches,
        table=st.sampled_from(TABLES),
        prefix=PREFIXES,
        behind=st.integers(0, 8),
    )
    def watch_from_a_revision(self, table, prefix, behind):
        since = self.model.revision + 1 - behind
        if since <= self.model.compacted:
            with pytest.raises(GcsCompactedError):
                self.store.watch(table, prefix, since)
            return [
                self.store.watch(table, prefix),
                table,
                prefix,
                self.model.revision + 1,
                self.incarnation,
            ]
        return [self.store.watch(table, prefix, since), table, prefix, since, self.incarnation]

    @rule(watched=watches)
    def events(self, watched):
        watch, table, prefix, since, life = watched
        if life != self.incarnation:
            return
        if since <= self.model.compacted:
            with pytest.raises(GcsCompactedError):
                watch.events()
            return
        assert watch.events() == self.model.seen(table, prefix, since)
        watched[3] = self.model.revision + 1

    @precondition(lambda self: self.model.changes)
    @rule(data=st.data())
    def compact(self, data):
        revision = data.draw(st.integers(self.model.compacted, self.model.revision))
        self.store.compact(revision)
        self.forget(revision)

    def forget(self, revision):
        self.model.compacted = max(self.model.compacted, revision)
        self.model.changes = [change for change in self.model.changes if change.revision > revision]

    @rule()
    def restart(self):
        self.store.close()
        self.store = self.opened()
        self.incarnation += 1
        self.forget(self.model.revision)

    @rule(table=st.sampled_from(TABLES), prefix=PREFIXES, limit=st.sampled_from((None, 1, 2)))
    def scan(self, table, prefix, limit):
        wanted = sorted(
            (key, entry)
            for (name, key), entry in self.model.entries.items()
            if name == table and key.startswith(prefix)
        )
        seen: list[tuple[bytes, Entry]] = []
        after = b""
        while True:
            snapshot = self.store.scan(table, prefix, limit, after=after)
            assert snapshot.revision == self.model.revision
            seen += snapshot.entries
            if not snapshot.more:
                break
            after = seen[-1][0]
        assert seen == wanted

    @invariant()
    def same_entries_and_revisions(self):
        if not hasattr(self, "store"):
            return
        assert self.store.revision == self.model.revision
        assert self.store.compacted_revision == self.model.compacted
        for table in TABLES:
            for key in KEYS:
                assert self.store.get(table, key) == self.model.entries.get((table, key))


class LoggedStoreMachine(StoreMachine):
    def opened(self):
        return open_wal_store(self.folder)

    @rule()
    def checkpoint(self):
        self.store.checkpoint()


TestStoreMachine = StoreMachine.TestCase
TestLoggedStoreMachine = LoggedStoreMachine.TestCase
TestStoreMachine.settings = TestLoggedStoreMachine.settings = settings(
    max_examples=60,
    stateful_step_count=40,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)
