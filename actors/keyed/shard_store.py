"""The state of a shard: a table of rows. database.py lists their kinds.

Each checkpoint follows a ROWS record with the changed rows, so all rows that change between two
checkpoints commit together. They move to the database from time to time, after the journal with the
same rows is on the disk. A checkpoint of cluster version 5 has all recent rows instead.
"""

import heapq
from collections.abc import Callable, Iterator, Mapping
from threading import RLock, get_ident
from typing import TYPE_CHECKING, Any, Protocol

from zray.client import global_state
from zray.journal.checkpoints import ShardRecord
from zray.journal.journal import DATABASE_SUFFIX, Journal
from zray.journal.journal_reader import ROWS
from zray.protocol import knobs
from zray.protocol.code_ids import code_hash
from zray.protocol.packing import packb, unpackb
from zray.serialization import bindings, stored_code
from zray.serialization.instance_state import StateCodec
from zray.serialization.routing_keys import unpack_key
from zray.serialization.source_records import sources_in

from ..recovery.ledger import Ledger
from ..recovery.state_store import StateStore
from .database import CODE, HOLE, LONG_STATE, OPEN_CALL, STATE, StateDatabase
from .item_reader import ItemReader
from .recent_rows import RecentRows, Rows
from .stored_refs import StoredRefs

if TYPE_CHECKING:
    from ..methods.instance import Instance
    from .deletions import Deletions
    from .open_calls import OpenCalls
    from .subscriptions import KeySubscriptions

_CHECKED_MAX = knobs.raises(1000)
"""The number of keys of a shard whose states an upgrade tries to load before it commits. If the new
code cannot load the state of another key, the calls to that key raise the error."""
_TEXTS_MARK = b"\0texts1"
"""This CODE record says that the shard's rows have the texts of their code. The digit is its
format. Release 0.6 ignores the record, and drops it from the journal."""
_TEXTS_MARK_ID = code_hash(_TEXTS_MARK)


class RunningShard(Protocol):
    """The part of the executor that the state of a shard needs."""

    instance: Instance
    open_calls: OpenCalls
    deletions: Deletions

    def busy_keys(self) -> list[bytes]: ...
    def close(self) -> None: ...


class ShardStore(StateStore):
    """The StateStore of one incarnation of a shard.

    Args:
        rows: the rows that the database lacks. None stands for a deleted one.
        live: the references in the rows (stored_refs.py). Both tables change in place.
        must_exist: as in StateDatabase.
    """

    subscriptions: KeySubscriptions
    """Set when the shard starts its keys."""

    def __init__(
        self,
        instance_class: type,
        rows: Rows,
        live: dict[bytes, list[Any]],
        *,
        must_exist: bool,
    ) -> None:
        execution = global_state.execution()
        assert execution is not None
        info = execution.info
        self.instance_class = instance_class
        self.anchor = info.database
        self._rows, self._recent = rows, RecentRows(rows)
        self._has_rows_record = False
        self._thread = get_ident()
        self.flush_lock = RLock()
        """Keeps the database from changing while another thread reads a stored collection."""
        self.before_write: Callable[[], None] = lambda: None
        self._database = StateDatabase(
            info.journal_path + DATABASE_SUFFIX,
            self.anchor,
            is_durable=info.spec.durable is not None,
            must_exist=must_exist,
        )
        self.codec = StateCodec(instance_class, bindings.active)
        self.refs = StoredRefs(global_state.runtime(), self, live, info.actor_id)
        self.executor: RunningShard | None = None
        self._stored_code = dict(self.scan(CODE))
        stored_code.provide(self._stored_code)
        stored_code.add(_TEXTS_MARK_ID, _TEXTS_MARK)
        if self.anchor.key_count is None:
            self.anchor.key_count = sum(1 for _key in self.stored_keys())
        self._add_code()  # The next checkpoint drops the code of an earlier run.

    def close(self) -> None:
        if self.executor is not None:
            self.executor.close()
        with self.flush_lock:
            self._database.close()

    # -- The steps of a StateStore ---------------------------------------------------------------

    def before_checkpoint(self) -> None:
        if self.executor is not None:
            self.executor.open_calls.record_holes()
            self.executor.deletions.before_checkpoint()
            self.refs.move_results()
        self.refs.choose_place()
        if stored_code.found_texts:  # Rows that no call changes may need them too.
            self._put_code(stored_code.found_texts.copy())

    def update_ledger(self, ledger: Ledger, /) -> None:
        self.refs.update_ledger(ledger)

    def write_changes(self, journal: Journal, /, *, is_complete: bool) -> None:
        is_complete |= not self._has_rows_record
        rows = self._recent.take_for_checkpoint(is_complete=is_complete)
        if rows or is_complete:
            journal.append(ROWS, packb((is_complete, rows)))
        self.has_changes, self._has_rows_record = False, True

    def record(self) -> ShardRecord:
        return ShardRecord(self.anchor.version, self.anchor.key_count, self.anchor.timer_count)

    def after_checkpoint(self, sync: Callable[[], None], /) -> None:
        """Move the recent rows to the database if that is due."""
        named, recent, database = self.anchor.version, self._recent, self._database
        assert named is not None
        if not (recent.is_flush_due(named.generation) or database.may_shrink(recent.removed_rows)):
            return
        if get_ident() != self._thread:
            return  # The watchdog commits, and the running turn may be reading the rows.
        sync()
        self._add_code()
        with self.flush_lock:
            if self._rows and not database.commit(self._rows, recent.nbytes):
                return
            self._rows.clear()
            self._recent, self._has_rows_record = RecentRows(self._rows), False
            self.has_changes = False
            database.compact(named)

    def _add_code(self) -> None:
        self._put_code(stored_code.named_in(filter(None, self._rows.values())))

    def _put_code(self, code: Mapping[bytes, bytes]) -> None:
        for digest, data in code.items():
            if digest not in self._stored_code:
                self._stored_code[digest] = data
                self.put(CODE + digest, data)

    def keep_texts(self, code: Mapping[bytes, bytes], /) -> None:
        """Keep the sources of a journal whose release has stored no text with the code in rows.

        The next edit would drop them, and a search of all rows could take minutes.
        """
        if _TEXTS_MARK_ID not in code:
            self._put_code({digest: code[digest] for digest in sources_in(code)})

    def has_open_calls(self) -> bool:
        return self.has_rows(OPEN_CALL)

    def check_code(self) -> None:
        for count, (key, state) in enumerate(self.scan(STATE)):
            if count == _CHECKED_MAX:
                knobs.reached("_CHECKED_MAX")
                return
            with self.refs.loading(STATE + key):
                (reader := ItemReader(self, key)).load(state)
            reader.load_samples()

    def on_unusable(self, restart: Callable[[str], None]) -> None:
        """Have a damaged database call this function, because the shard has another copy."""
        self._database.on_unusable = restart

    def label(self, key: bytes) -> str:
        try:
            shown = unpack_key(key)
        except ValueError, TypeError:  # A gateway may send any bytes, and only that call fails.
            shown = key
        return f"{self.instance_class.__name__}({shown!r})"

    # -- Rows ------------------------------------------------------------------------------------

    def read(self, row: bytes) -> bytes | None:
        return self._rows[row] if row in self._rows else self._database.read(row)

    def put(self, row: bytes, value: bytes | None) -> None:
        """Write a row. None deletes it."""
        self.before_write()
        self._recent.put(row, value)
        if row[:1] != HOLE:  # A hole matters only beside the call numbers of a checkpoint.
            self.has_changes = True

    def add(self, row: bytes, value: bytes) -> None:
        """Write a row that does not exist."""
        self.before_write()
        self._recent.add(row, value)
        if row[:1] != HOLE:
            self.has_changes = True

    def scan(self, prefix: bytes, start: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows with a prefix in order, without it. No row may change meanwhile."""
        rows = self._rows
        older = (
            each for each in self._database.scan(prefix, start) if prefix + each[0] not in rows
        )
        return iter(heapq.merge(self._recent.scan(prefix, start), older))

    def has_rows(self, prefix: bytes) -> bool:
        return any(self.scan(prefix))

    def stored_keys(self) -> Iterator[bytes]:
        for _digest, value in self.scan(LONG_STATE):
            yield unpackb(value)[0]
        for key, _value in self.scan(STATE):
            yield key
