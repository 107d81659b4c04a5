"""One shard of KeyedActors: an actor with recovery="state" that hosts many instances.

An instance is pickled after each of its calls. Its state is then in one of three places:

- `_changed`, which is part of the shard's own state, so the checkpoint before each reply has it.
- The database, to which `_changed` moves from time to time. That happens only after a checkpoint
  with the same states is on the disk, so the database is never ahead of the journal.
- `_resident`, as a live object, if it has ObjectRefs or the handles of actors that are not durable.
  Those must stay referenced, so such an instance never leaves memory.

A cache has the recently used instances. Evicting one loses nothing, so no call can race with that.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Generator
from types import GeneratorType
from typing import Any, ClassVar, NamedTuple

from zray import errors
from zray.client import global_state
from zray.protocol.packing import unpackb
from zray.serialization import bindings, stored_code
from zray.serialization.instance_state import StateCodec
from zray.serialization.start_hook import Transient, run_start_hook

from .database import StateDatabase

_CACHED_MAX, _CACHED_BYTES_MAX = 2048, 32 << 20
_FLUSH_BYTES_MIN, _PAGE_BYTES = 256 << 10, 4096
"""The database writes about a page for each key, and each checkpoint writes all changed states.
They move once the checkpoints have written more than the move will (the ski-rental rule)."""
_ENTRY_BYTES = 24


class _Cached(NamedTuple):
    value: Any
    transient: Transient
    state: bytes | None
    """The state as it is stored, or None for a new instance."""


def shard_class(cls: type) -> type:
    """Return the actor class of the shards for the instances of `cls`."""
    return type(f"{cls.__name__}Shard", (Shard,), {"instance_class": cls, "__module__": __name__})


class Shard:
    """The instances of some keys. Keys are packed with msgpack."""

    instance_class: ClassVar[type]

    def __init__(self, count: int) -> None:
        self._count = count
        self._changed: dict[bytes, bytes | None] = {}
        """The states that the database lacks. None stands for a deleted key."""
        self._resident: dict[bytes, Any] = {}
        self._has_database = False

    def __zray_start__(self) -> None:
        execution = global_state.execution()
        assert execution is not None
        path, is_durable = f"{execution.info.journal_path}.keys", execution.info.durable is not None
        self._database = StateDatabase(
            path, execution.info.database, is_durable=is_durable, must_exist=self._has_database
        )
        if self._database.anchor.key_count is None:
            self._count_keys(len(self.keys()))
        self._codec = StateCodec(self.instance_class, bindings.active)
        self._cache: OrderedDict[bytes, _Cached] = OrderedDict()
        self._stored_code = self._database.code()
        stored_code.provide(self._stored_code)
        self._cached_bytes = self._checkpointed_bytes = 0
        self._changed_bytes = sum(len(state or b"") for state in self._changed.values())
        # The next checkpoint drops the code of an earlier run, which the changed states may name.
        if code := self._new_code():
            self._database.write({}, code)

    def __ray_shutdown__(self) -> None:
        self._database.close()

    def shard_count(self) -> int:
        return self._count

    def call(self, key: bytes, method: str, /, *args: Any, **kwargs: Any) -> Any:
        """Call a method of a key's instance, which is created if there is none."""
        cached = self._activate(key)
        try:
            result = getattr(cached.value, method)(*args, **kwargs)
        finally:
            self._save(key, cached)  # As in any actor, an exception does not undo changes.
        return self._stream(key, result) if type(result) is GeneratorType else result

    def _stream(self, key: bytes, items: Generator[Any]) -> Generator[Any]:
        cached = self._activate(key)
        try:
            yield from items
        finally:
            self._save(key, cached)

    def keys(self) -> list[bytes]:
        keys = {*self._database.keys(), *self._changed}
        keys -= {key for key, state in self._changed.items() if state is None}
        return [*(keys | self._resident.keys())]

    def delete(self, key: bytes) -> bool:
        self._uncache(key)
        has_existed = self._resident.pop(key, None) is not None or self._state_of(key) is not None
        self._change(key, None)
        self._count_keys(-has_existed)
        return has_existed

    def _count_keys(self, added: int) -> None:
        anchor = self._database.anchor
        anchor.key_count = (anchor.key_count or 0) + added

    # -- Instances -------------------------------------------------------------------------------

    def _state_of(self, key: bytes) -> bytes | None:
        return self._changed[key] if key in self._changed else self._database.get(key)

    def _uncache(self, key: bytes) -> _Cached | None:
        cached = self._cache.pop(key, None)
        if cached is not None:
            self._cached_bytes -= len(cached.state or b"")
        return cached

    def _activate(self, key: bytes) -> _Cached:
        """Take an instance out of the cache, or load or create it."""
        cached = self._uncache(key)
        if cached is not None:
            return cached
        state = self._state_of(key)
        if key in self._resident:
            value = self._codec.decode(b"".join(self._codec.encode(self._resident[key]).parts))
        elif state is None:
            value = self.instance_class(unpackb(key, use_list=False))
        else:
            value = self._codec.decode(state)
        return _Cached(value, run_start_hook(value), state)

    def _save(self, key: bytes, cached: _Cached) -> None:
        """Store an instance's state and cache it. If that fails, the call has had no effect."""
        try:
            encoded = self._codec.encode(cached.value, cached.transient)
        except errors.SerializationError as error:
            name = f"{self.instance_class.__name__}({unpackb(key, use_list=False)!r})"
            raise errors.SerializationError(
                f"{name} keeps its earlier state, because the new one can't be pickled: {error}"
            ) from error
        if cached.state is None and key not in self._resident:
            self._count_keys(1)
        state: bytes | None = b"".join(encoded.parts)
        if encoded.refs and not all(map(global_state.runtime().actors.is_durable, encoded.refs)):
            # A copy has no transient attributes, and stays intact if a later state is unpicklable.
            self._resident[key], state = self._codec.decode(state or b""), None
        else:
            self._resident.pop(key, None)
        if state != cached.state:
            self._change(key, state)
        self._cache[key] = _Cached(cached.value, cached.transient, state)
        self._cached_bytes += len(state or b"")
        while len(self._cache) > 1 and (
            len(self._cache) > _CACHED_MAX or self._cached_bytes > _CACHED_BYTES_MAX
        ):
            self._uncache(next(iter(self._cache)))

    # -- The database ----------------------------------------------------------------------------

    def _change(self, key: bytes, state: bytes | None) -> None:
        self._changed_bytes += len(state or b"") - len(self._changed.get(key) or b"")
        self._changed[key] = state

    def _new_code(self) -> dict[bytes, bytes]:
        named = stored_code.named_in(filter(None, self._changed.values()))
        return {digest: data for digest, data in named.items() if digest not in self._stored_code}

    def _zray_after_checkpoint(self, sync: Callable[[], None]) -> None:
        """Move the changed states to the database if that is cheaper than checkpointing them."""
        self._checkpointed_bytes += self._changed_bytes + _ENTRY_BYTES * len(self._changed)
        flush_bytes = self._changed_bytes + _PAGE_BYTES * len(self._changed)
        if self._checkpointed_bytes < max(_FLUSH_BYTES_MIN, flush_bytes):
            return
        sync()
        self._database.write(self._changed, code := self._new_code())
        self._stored_code.update(code)
        self._changed, self._has_database = {}, True
        self._changed_bytes = self._checkpointed_bytes = 0
