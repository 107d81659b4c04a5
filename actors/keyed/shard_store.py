"""The state of a shard: a table of rows. database.py lists their kinds.

The latest rows are attributes of the Shard, so the checkpoint before each reply has them, and all
rows that change between two checkpoints commit together. They move to the database from time to
time, after a checkpoint with the same rows is on the disk.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator
from threading import get_ident
from typing import TYPE_CHECKING, Any, Protocol

from zray.client import global_state
from zray.journal.checkpoints import ShardRecord
from zray.journal.journal import DATABASE_SUFFIX
from zray.protocol import knobs
from zray.protocol.packing import unpackb
from zray.serialization import bindings, stored_code
from zray.serialization.instance_state import StateCodec
from zray.serialization.routing_keys import unpack_key

from ..recovery.state_store import StateStore
from .database import CODE, HOLE, LONG_STATE, OPEN_CALL, STATE, StateDatabase
from .stored_refs import StoredRefs

if TYPE_CHECKING:
    from ..methods.instance import Instance
    from .open_calls import OpenCalls
    from .subscriptions import KeySubscriptions

_PAGE_BYTES = 4096
_FLUSH_BYTES_MIN = knobs.tunes(256 << 10, tiny=1)
"""The database writes about a page for each row, and each checkpoint writes all changed rows.
They move once the checkpoints have written more than the move will (the ski-rental rule)."""
_ENTRY_BYTES = 24
_HOLES_PER_PAGE = 32
"""The rows of one caller's unfinished calls are neighbours, unlike those of keys."""
_CHECKED_MAX = knobs.raises(1000)
"""The number of keys of a shard whose states an upgrade tries to load before it commits. If the new
code cannot load the state of another key, the calls to that key raise the error."""


class RunningShard(Protocol):
    """The part of the executor that the state of a shard needs."""

    instance: Instance
    open_calls: OpenCalls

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
        rows: dict[bytes, bytes | None],
        live: dict[bytes, list[Any]],
        *,
        must_exist: bool,
    ) -> None:
        execution = global_state.execution()
        assert execution is not None
        info = execution.info
        self.instance_class = instance_class
        self.anchor = info.database
        self._rows = rows
        self._thread = get_ident()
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
        self._new: set[bytes] = set()
        """Some rows that the database has never had, so that their deletion leaves no trace."""
        self._checkpointed_bytes = 0
        self._row_bytes = sum(len(each or b"") for each in rows.values())
        if self.anchor.key_count is None:
            self.anchor.key_count = sum(1 for _key in self.stored_keys())
        self._add_code()  # The next checkpoint drops the code of an earlier run.

    def close(self) -> None:
        if self.executor is not None:
            self.executor.close()
        self._database.close()

    # -- The steps of a StateStore ---------------------------------------------------------------

    def before_checkpoint(self) -> None:
        if self.executor is not None:
            self.executor.open_calls.record_holes()
            self.refs.move_results()

    def record(self) -> ShardRecord:
        return ShardRecord(self.anchor.version, self.anchor.key_count, self.anchor.timer_count)

    def after_checkpoint(self, sync: Callable[[], None], /) -> None:
        """Move the changed rows to the database if that is cheaper than checkpointing them."""
        self._checkpointed_bytes += self._row_bytes + _ENTRY_BYTES * len(self._rows)
        if self._checkpointed_bytes < _FLUSH_BYTES_MIN:
            return
        if get_ident() != self._thread:
            return  # The watchdog commits, and the running turn may be reading the rows.
        pages = len(self._rows)
        if self.executor and len(self.executor.open_calls.unfinished) > _HOLES_PER_PAGE**2:
            holes = sum(row.startswith(HOLE) for row in self._rows)
            pages -= holes - holes // _HOLES_PER_PAGE
        if self._checkpointed_bytes < self._row_bytes + _PAGE_BYTES * pages:
            return
        sync()
        self._add_code()
        if not self._database.commit(self._rows, self._row_bytes):
            return
        self._rows.clear()
        self._new.clear()
        self._row_bytes = self._checkpointed_bytes = 0

    def _add_code(self) -> None:
        for digest, data in stored_code.named_in(filter(None, self._rows.values())).items():
            if digest not in self._stored_code:
                self._stored_code[digest] = data
                self.put(CODE + digest, data)

    def has_open_calls(self) -> bool:
        return any(self.scan(OPEN_CALL))

    def check_code(self) -> None:
        for count, (key, state) in enumerate(self.scan(STATE)):
            if count == _CHECKED_MAX:
                knobs.reached("_CHECKED_MAX")
                return
            with self.refs.loading(STATE + key):
                self.codec.decode(state)

    def on_unusable(self, restart: Callable[[str], None]) -> None:
        """Have a damaged database call this function, because the shard has another copy."""
        self._database.on_unusable = restart

    def label(self, key: bytes) -> str:
        try:
            shown = unpack_key(key)
        except (ValueError, TypeError):  # A gateway may send any bytes, and only that call fails.
            shown = key
        return f"{self.instance_class.__name__}({shown!r})"

    # -- Rows ------------------------------------------------------------------------------------

    def read(self, row: bytes) -> bytes | None:
        return self._rows[row] if row in self._rows else self._database.read(row)

    def put(self, row: bytes, value: bytes | None) -> None:
        """Write a row. None deletes it."""
        self.before_write()
        self._row_bytes += len(value or b"") - len(self._rows.get(row) or b"")
        self._rows[row] = value
        if value is None and row in self._new:
            self._new.remove(row)
            del self._rows[row]

    def add(self, row: bytes, value: bytes) -> None:
        """Write a row that does not exist."""
        if row not in self._rows:
            self._new.add(row)
        self.put(row, value)

    def scan(self, prefix: bytes, start: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows with a prefix in order, without it. No row may change meanwhile."""
        rows, first = self._rows, prefix + start
        recent = [
            (k[len(prefix) :], v)
            for k, v in rows.copy().items()  # The watchdog's commit may add rows.
            if k.startswith(prefix) and k >= first and v is not None
        ]
        older = (
            each for each in self._database.scan(prefix, start) if prefix + each[0] not in rows
        )
        return iter(heapq.merge(sorted(recent), older))

    def stored_keys(self) -> Iterator[bytes]:
        for _digest, value in self.scan(LONG_STATE):
            yield unpackb(value)[0]
        for key, _value in self.scan(STATE):
            yield key
