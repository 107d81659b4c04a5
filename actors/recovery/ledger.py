"""What a restart needs beside the state, kept so that a checkpoint pays only for the changes.

Each *entry* may have a row for the checkpoint, and objects that must outlive the worker:

    PENDING     a task, call or watch without an outcome, and its inputs (pending_refs.py)
    TIMERS      a timer of a single actor, and its arguments or its result
    STORED_REFS an object that the rows of a shard name (actors/keyed/stored_refs.py)
    STATE       no row: the references in the pickled state
    OUTCOMES    no row: the objects of one entry of the deduplication table

The owners of the other entries put and remove them, and update() derives the PENDING ones. Such a
row exists while a call to a journaled actor is unanswered, or while an entry *awaits* the result.

A checkpoint *protects* an object once when the ledger gets it, and once more when its outcome
arrives: it archives and replicates the object (reference_pins.py). The checkpoint that drops a
PENDING row thus has the result. A row is written once and may become outdated, for example if an
argument resolves. A restart then does what it would have done after the row's first checkpoint.
"""

from collections import Counter
from collections.abc import Hashable, Iterable, Sequence
from itertools import filterfalse

from msgspec import Struct

from zray.client.core_worker import CoreWorker
from zray.journal.checkpoints import PENDING, Row, StoredRef, Submission, Tables, TimerRecord
from zray.protocol.ids import ObjectId
from zray.refs import ObjectRef
from zray.session.reference_counter import RefKey
from zray.session.routes import ActorRoute

from .arrivals import Arrivals, source_of
from .object_archive import Ref
from .pending_refs import PendingSubmissions, is_always_resent, with_dependencies

STATE, OUTCOMES = -1, -2
Name = tuple[int, Hashable]
"""A table, and the id of an entry there."""


class _Entry(Struct):
    row: Row | None
    refs: list[Ref]
    """They keep the objects alive. A PENDING entry may drop them before update() removes it."""
    keys: list[RefKey]
    awaited: Sequence[RefKey]
    """The objects whose tasks or calls a restart must submit again."""


class Ledger:
    """The entries of one incarnation. Only the thread that may commit uses them."""

    def __init__(self, runtime: CoreWorker) -> None:
        self._runtime, self._session = runtime, runtime.session
        self.submissions = PendingSubmissions(runtime)
        self._entries: dict[Name, _Entry] = {}
        self._rows: dict[Name, Row] = {}
        self._unlogged: dict[Name, Row | None] = {}
        """The rows that have changed since the last checkpoint."""
        self._holders, self._waiters = Counter[RefKey](), Counter[RefKey]()
        """The number of the entries that have each object, and of those that await it."""
        self._unprotected: dict[RefKey, None] = {}
        self._unresolved: dict[RefKey, set[RefKey]] = {}
        """The objects that had no outcome at the last update(), by their sources."""
        self.foreign: set[RefKey] = set()
        """Those of other processes. Their outcomes may exist without this process knowing."""
        self._sent: set[int] = set()
        self._delayed: dict[ActorRoute, set[int]] = {}
        """The calls that have a row only until they leave this process, which no event reports."""
        self._stale: dict[RefKey, None] = {}
        """The sources that update() must look at. Other threads add to it."""
        self._arrivals = Arrivals(runtime.session, self._on_arrival)
        self.released: list[object] = []
        """The references that only the last checkpoint still needs."""
        self._has_new_submission = False

    def close(self) -> None:
        with self._runtime.lock:
            self._arrivals.close()

    # -- Events ----------------------------------------------------------------------------------

    def put(self, name: Name, row: Row | None, refs: Iterable[Ref]) -> None:
        held = [*refs]
        keys = [ref.key for ref in held]
        old = self._entries.get(name)
        if old is None or old.row != row or old.keys != keys:
            with self._runtime.lock:
                for key in filterfalse(self._holders.__contains__, keys):
                    self._session.references.share(key)
            self._replace(name, _Entry(row, held, keys, () if name[0] == OUTCOMES else keys))

    def remove(self, name: Name) -> None:
        if name in self._entries:
            self._replace(name, None)

    def _replace(self, name: Name, new: _Entry | None) -> None:
        old = self._entries.pop(name, None)
        if new is not None:
            self._entries[name] = new
            for key in new.keys:
                if key not in self._holders:
                    self._unprotected[key] = self._stale[source_of(key)] = None
                    self._unresolved.setdefault(source_of(key), set()).add(key)
                self._holders[key] += 1
            for key in new.awaited:
                if key not in self._waiters:
                    self._stale[source_of(key)] = None
                self._waiters[key] += 1
        if old is not None:
            self._release(old)
            if old.refs and name[0] != OUTCOMES:  # That table has records of its own.
                self.released.append(old.refs)
        if new is not None and new.row is not None:
            self._rows[name] = self._unlogged[name] = new.row
        elif self._rows.pop(name, None) is not None:
            self._unlogged[name] = None

    def _release(self, entry: _Entry) -> None:
        for counts, keys in ((self._waiters, entry.awaited), (self._holders, entry.keys)):
            for key in keys:
                counts[key] -= 1
                if not counts[key]:
                    del counts[key]
                    if source_of(key) in self._unresolved:
                        self._stale[source_of(key)] = None

    def _on_arrival(self, source: RefKey) -> None:
        self._stale[source] = None
        entry = self._entries.get(self._name_of(source))
        if entry is not None and entry.refs and source not in self._session.actors.by_number:
            assert isinstance(entry.row, Submission)
            if not is_always_resent(entry.row):  # The node has its result for a restart.
                entry.refs = []

    def take_inputs(self, numbers: Iterable[int]) -> list[list[Ref]]:
        """Give up the inputs of answered calls, because the journal has a record of the answers."""
        inputs: list[list[Ref]] = []
        for number in numbers:
            if (entry := self._entries.get(self._name_of(number))) is not None and entry.refs:
                inputs.append(entry.refs)
                entry.refs = []
        return inputs

    def results_of(self, number: int) -> set[RefKey]:
        """Return the results of a call that the last checkpoint has as pending."""
        return self._unresolved.get(number, set())

    # -- The PENDING entries ---------------------------------------------------------------------

    def update(self, sent: Iterable[int]) -> None:
        """Handle the changes of the entries, the new outcomes, and newly sent calls."""
        if not (sent or self._stale or self._unresolved or self._sent):
            return
        session = self._session
        if session.tasks.open or session.tasks.ready:
            self._runtime.sender.flush()  # This turns the tasks into batches, which have rows.
        with self._runtime.lock:
            self._arrivals.catch_up()
            if session.tasks.ready:  # The I/O thread has resolved some, and will send them.
                session.tasks.close_ready()
            self._sent.update(sent)
            self._stale.update(dict.fromkeys(sent))
            for route, numbers in [*self._delayed.items()]:
                if not (route.pending and session.actors.is_stalled(route)):
                    self._stale.update(dict.fromkeys(numbers))
                    del self._delayed[route]
            while self._stale:
                self._revise(self._stale.popitem()[0])

    def _revise(self, source: RefKey) -> None:
        results, unresolved = self._session.results, set[RefKey]()
        for key in self._unresolved.pop(source, ()):
            self.foreign.discard(key)
            if key in self._holders and key in results:
                self._unprotected[key] = None
                self._session.references.share(key)  # A restart may still retrieve an error.
            elif key in self._holders:
                unresolved.add(key)
        route = self._session.actors.by_number.get(source) if type(source) is int else None
        if route is None and type(source) is int:
            self._sent.discard(source)
        if unresolved:
            self._unresolved[source] = unresolved
        if unresolved or source in self._sent:
            self._arrivals.watch(source)
        else:
            self._arrivals.unwatch(source)
        own = unresolved - self._session.references.adopted if type(source) is int else set()
        self.foreign |= unresolved - own
        if type(source) is int:
            is_sent = source in self._sent and source not in results
            self._revise_row(source, is_needed=is_sent or not self._waiters.keys().isdisjoint(own))

    def _revise_row(self, number: int, *, is_needed: bool) -> None:
        name, references = self._name_of(number), self._session.references
        found = self.submissions.describe(number) if is_needed else None
        if found is None:
            self.remove(name)
            return
        if found.delayed_by is not None:
            self._delayed.setdefault(found.delayed_by, set()).add(number)
        if name not in self._entries:
            for key in found.inputs:
                references.restore(key)
            refs: list[Ref] = [ObjectRef(self._runtime, key) for key in found.inputs]
            self._replace(name, _Entry(found.row, refs, found.inputs, found.unresolved))
            self._has_new_submission = True

    def _name_of(self, source: RefKey) -> Name:
        return PENDING, self._session.references.id_of(source)

    # -- Checkpoints -----------------------------------------------------------------------------

    @property
    def needs_protection(self) -> bool:
        """Whether the next checkpoint needs other records, or the node, for the new entries."""
        return self._has_new_submission or not self._holders.keys().isdisjoint(self._unprotected)

    @property
    def is_changed(self) -> bool:
        return bool(self._unlogged) or self.needs_protection

    def objects(self, *, is_complete: bool) -> list[Ref]:
        """Return all objects, or the unprotected ones. This must follow update()."""
        keys = self._holders if is_complete else self._unprotected
        if not keys:
            return []
        references = self._session.references
        with self._runtime.lock:
            # zray.internal.free() takes an object away from its reference.
            held = [key for key in keys if key in self._holders and references.is_shared(key)]
            for key in held:
                references.add(key)
            return [ObjectRef(self._runtime, key) for key in held]

    def tables(self, *, is_complete: bool) -> Tables:
        """Return all rows, or else the changes if those are fewer."""
        is_complete |= len(self._unlogged) >= len(self._rows)
        if is_complete and not self._rows:
            return _NO_ROWS
        tables, removed = Tables([], [], [], None), list[tuple[int, ObjectId]]()
        for (table, row_id), row in (self._rows if is_complete else self._unlogged).items():
            if isinstance(row, Submission):
                tables.pending.append(row)
            elif isinstance(row, TimerRecord):
                tables.timers.append(row)
            elif isinstance(row, StoredRef):
                tables.references.append(row)
            else:
                assert isinstance(row_id, bytes)
                removed.append((table, row_id))
        if is_complete:
            return tables._replace(pending=self.with_dependencies(tables.pending))
        return tables._replace(removed=removed)

    def with_dependencies(self, rows: Iterable[Submission]) -> list[Submission]:
        return with_dependencies(rows, self._submission_of)

    def _submission_of(self, result: ObjectId) -> Submission | None:
        row = self._rows.get((PENDING, result))
        return row if isinstance(row, Submission) else None

    def on_checkpoint(self) -> list[object]:
        """Forget the changes, and return the references that the new checkpoint does not need."""
        self._unlogged, self._unprotected, self._has_new_submission = {}, {}, False
        released, self.released = self.released, []
        return released


_NO_ROWS = Tables([], [], [], None)
