"""The state of one shard of KeyedActors, which is an actor with recovery="state": a table of rows.

The latest rows are attributes of the shard, so the checkpoint before each reply has them, and all
rows that change between two checkpoints commit together. They move to the database from time to
time, after a checkpoint with the same rows is on the disk. database.py lists the kinds of rows.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, ClassVar

from zray.client import global_state
from zray.protocol import knobs
from zray.protocol.method_names import SHARD_SUFFIX
from zray.protocol.packing import packb, unpackb
from zray.serialization import bindings, stored_code
from zray.serialization.instance_state import StateCodec
from zray.serialization.module_sources import SCRIPT, imported

from .database import CODE, LONG_STATE, STATE, SUBSCRIPTIONS, StateDatabase, slot_of, state_row
from .stored_refs import StoredRefs

if TYPE_CHECKING:
    from ..methods.actor_executor import ActorExecutor
    from ..methods.instance import Instance
    from .shard_executor import ShardExecutor

_PAGE_BYTES = 4096
_FLUSH_BYTES_MIN = knobs.tunes(256 << 10, tiny=1)
"""The database writes about a page for each row, and each checkpoint writes all changed rows.
They move once the checkpoints have written more than the move will (the ski-rental rule)."""
_ENTRY_BYTES = 24


def shard_class(cls: type) -> type:
    """Return the actor class of the shards for the instances of `cls`."""
    return type(
        cls.__name__ + SHARD_SUFFIX, (Shard,), {"instance_class": cls, "__module__": __name__}
    )


class Shard:
    """The rows of some keys."""

    instance_class: ClassVar[type]
    executor: ShardExecutor | None = None

    def __init__(self, count: int) -> None:
        self._count = count
        self._rows: dict[bytes, bytes | None] = {}
        """The rows that the database lacks. None stands for a deleted one."""
        self._live: dict[bytes, list[Any]] = {}
        self._of_0_2: dict[str, Any] = {}

    def __getstate__(self) -> Any:
        if self.executor is not None:
            self.executor.before_checkpoint()
        return [self._count, self._rows, self._live]

    def __setstate__(self, state: Any) -> None:
        if isinstance(state, dict):
            self._count, self._live, self._of_0_2 = state["_count"], {}, state
            changed = state["_changed"].items()
            self._rows = {slot_of(key): each and state_row(key, each) for key, each in changed}
        else:
            (self._count, self._rows, self._live), self._of_0_2 = state, {}

    def __zray_start__(self) -> None:
        execution = global_state.execution()
        assert execution is not None
        info, must_exist = execution.info, self._of_0_2.get("_has_database", False)
        self.anchor = info.database
        self._database = StateDatabase(
            f"{info.journal_path}.keys",
            self.anchor,
            is_durable=info.durable is not None,
            must_exist=must_exist,
        )
        self.codec = StateCodec(self.instance_class, bindings.active)
        self.refs = StoredRefs(global_state.runtime(), self, self._live, info.actor_id)
        self._stored_code = dict(self.scan(CODE))
        stored_code.provide(self._stored_code)
        self._new: set[bytes] = set()
        """Some rows that the database has never had, so that their deletion leaves no trace."""
        self._checkpointed_bytes = 0
        self._row_bytes = sum(len(each or b"") for each in self._rows.values())
        for key, value in self._of_0_2.pop("_resident", {}).items():
            encoded = self.codec.encode(value)
            self.put(slot_of(key), state_row(key, b"".join(encoded.parts)))
            self.refs.store(slot_of(key), {ref.id: ref for ref in encoded.refs})
        if self.anchor.key_count is None:
            self.anchor.key_count = sum(1 for _key in self._stored_keys())
        self._add_code()  # The next checkpoint drops the code of an earlier run.

    def __ray_shutdown__(self) -> None:
        if self.executor is not None:
            self.executor.close()
        self._database.close()

    # -- For the worker --------------------------------------------------------------------------

    def _zray_on_recovered(self, instance: Instance, *, is_resumed: bool) -> None:
        from .activations import check_states
        from .open_calls import adopt_interrupted

        adopt_interrupted(self, instance, is_resumed=is_resumed)
        if instance.code_changes.may_roll_back:
            check_states(self)

    def _zray_schedule(self, actors: ActorExecutor, instance: Instance) -> ShardExecutor:
        from .shard_executor import ShardExecutor  # A driver imports this module too.

        self.executor = ShardExecutor(actors, instance, self)
        return self.executor

    def _zray_after_checkpoint(self, sync: Callable[[], None]) -> None:
        """Move the changed rows to the database if that is cheaper than checkpointing them."""
        self._checkpointed_bytes += self._row_bytes + _ENTRY_BYTES * len(self._rows)
        flush_bytes = self._row_bytes + _PAGE_BYTES * len(self._rows)
        if self._checkpointed_bytes < max(_FLUSH_BYTES_MIN, flush_bytes):
            return
        sync()
        self._add_code()
        self._database.commit(self._rows)
        self._rows, self._new = {}, set()
        self._row_bytes = self._checkpointed_bytes = 0

    def _add_code(self) -> None:
        for digest, data in stored_code.named_in(filter(None, self._rows.values())).items():
            if digest not in self._stored_code:
                self._stored_code[digest] = data
                self.put(CODE + digest, data)

    # -- For callers -----------------------------------------------------------------------------

    def __zray_code__(self) -> dict[str, bytes]:
        """Return the fingerprint of each source file that this incarnation runs."""
        assert self.executor is not None
        version = self.executor.instance.version
        sources = {**imported.known, SCRIPT: version.script if version else None}
        return {name: each.fingerprint for name, each in sources.items() if each is not None}

    def subscriptions_of(self, key: bytes) -> list[bytes]:
        """Return the prefixes of a key's rows in the table of topics."""
        return [*unpackb(data)] if (data := self.read(SUBSCRIPTIONS + slot_of(key))) else []

    def add_subscription(self, key: bytes, stem: bytes) -> None:
        if stem not in (stems := self.subscriptions_of(key)):
            self.put(SUBSCRIPTIONS + slot_of(key), packb([*stems, stem]))

    # The journals of release 0.2 have calls of the next two methods under these names.

    def shard_count(self) -> int:
        return self._count

    def keys(self) -> list[bytes]:
        """Return the keys that have an instance, or a call that creates one."""
        assert self.executor is not None
        return [*{*self._stored_keys(), *self.executor.busy_keys()}]

    def _stored_keys(self) -> Iterator[bytes]:
        for _digest, value in self.scan(LONG_STATE):
            yield unpackb(value)[0]
        for key, _value in self.scan(STATE):
            yield key

    # -- Rows ------------------------------------------------------------------------------------

    def read(self, row: bytes) -> bytes | None:
        return self._rows[row] if row in self._rows else self._database.read(row)

    def put(self, row: bytes, value: bytes | None) -> None:
        """Write a row. None deletes it."""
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
            for k, v in rows.items()
            if k.startswith(prefix) and k >= first and v is not None
        ]
        older = (
            each for each in self._database.scan(prefix, start) if prefix + each[0] not in rows
        )
        return iter(heapq.merge(sorted(recent), older))
