"""Keeps alive the objects and actors that the rows of a shard refer to.

A row with references has a second row that lists their ids. The shard holds one counted reference
for each id as a part of its own state, so its journal pins, archives and resubmits them as it does
for any actor. That may give an object a new id, to which the stored one is mapped at each load.

The pickle of the state has those references if they are few. Otherwise they are entries of the
ledger, so that a checkpoint has only their changes. The small results among them then move into
rows to free memory, and come back as new objects. So does a result that has lost its stored id
anyway, like that of a fired timer. The reference to a pending timer needs only its id.
"""

from collections.abc import Callable, Generator, Iterable, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any

from zray.client import placeholders
from zray.client.core_worker import CoreWorker
from zray.journal.checkpoints import STORED_REFS, StoredRef
from zray.protocol import knobs, outcome
from zray.protocol.ids import ObjectId
from zray.protocol.packing import packb, unpackb
from zray.protocol.sweep import Sweep
from zray.refs import ObjectRef

from ..recovery.ledger import Ledger
from .database import REFERENCES, RESULT

if TYPE_CHECKING:
    from .shard_store import ShardStore

Ref = ObjectRef[Any]
_LIVE_MAX = knobs.tunes(64, tiny=1)
"""Beyond this many references, the ledger has them, and small results move into rows."""
_SELF_CONTAINED = (outcome.PICKLE, outcome.BLOB, outcome.ERROR)


class StoredRefs:
    """The references in one shard's rows. `live` has [reference, number of rows] by stored id."""

    def __init__(
        self, runtime: CoreWorker, store: ShardStore, live: dict[ObjectId, list[Any]], actor: bytes
    ) -> None:
        self._runtime, self._store, self._live, self._actor = runtime, store, live, actor
        self.is_in_ledger = False
        self._changed: set[ObjectId] = set()
        """The stored ids whose entries in the ledger may be outdated."""
        self._sweep = Sweep()

    def needs(self, ref: Ref) -> bool:
        """Return False for the handle of an actor that is found without a reference."""
        return ref.id != self._actor and not self._runtime.actors.has_address(ref)

    def with_stored_ids(
        self, state: bytes, refs: Iterable[Ref], names: Mapping[ObjectId, ObjectId]
    ) -> bytes | None:
        """Undo the mapping of a load in a pickle. Return None if the pickle has a new reference.

        The result is only for a comparison, because other data may look like an id.

        Args:
            refs: the references in the order of the pickle.
            names: the stored id for each current id.
        """
        renamed, at = bytearray(state), 0
        for ref in filter(self.needs, refs):
            if (name := names.get(current := ref.id)) is None:
                return None
            if name != current:
                if (at := renamed.find(current, at)) < 0:
                    return None
                renamed[at : at + len(name)] = name
        return bytes(renamed)

    def _listed(self, row: bytes) -> dict[ObjectId, bytes | None]:
        data = self._store.read(REFERENCES + row)
        return {} if data is None else dict(unpackb(data))

    def store(self, row: bytes, refs: Mapping[ObjectId, Ref | bytes]) -> None:
        """Replace the references of a row. Each stands for an object, or for the id of a timer."""
        old, new = self._listed(row), dict[ObjectId, bytes | None]()
        for name, each in refs.items():
            if isinstance(each, bytes):
                new[name] = each
            elif self.needs(each):
                new[name] = None
                if old.get(name, b"") is not None:
                    self._count(name, 1, each)
        for name, timer in old.items():
            if timer is None and new.get(name, b"") is not None:
                self._count(name, -1, None)
        if new != old:
            self._store.put(REFERENCES + row, packb([*new.items()]) if new else None)

    def _count(self, name: ObjectId, added: int, ref: Ref | None) -> None:
        if name not in self._live and (data := self._store.read(RESULT + name)) is not None:
            result, count = unpackb(data)
            self._store.put(
                RESULT + name, packb((result, count + added)) if count + added else None
            )
            return
        entry = self._live.setdefault(name, [ref, 0])
        entry[1] += added
        self._on_changed((name,))
        if entry[1] <= 0:
            del self._live[name]

    def move_results(self) -> None:
        """Move small results into rows, unless they are few and still have their stored ids."""
        if not self._sweep.is_due(len(self._live)):
            return
        self._on_changed(self._live)  # Their outcomes may have arrived.
        results, contained = self._runtime.results, self._runtime.session.references.contained
        has_many = len(self._live) > _LIVE_MAX
        for name, (ref, count) in [*self._live.items()]:
            result = results.get(ref.key) if type(ref.key) is int else None
            is_small = result and result[0] in _SELF_CONTAINED and ref.key not in contained
            if is_small and (has_many or ref.id != name):
                self._store.add(RESULT + name, packb((result, count)))
                del self._live[name]

    def _on_changed(self, names: Iterable[ObjectId]) -> None:
        if self.is_in_ledger:
            self._changed.update(names)

    def choose_place(self) -> None:
        """Decide whether the next checkpoint has the references in its state or in its ledger."""
        has_many = len(self._live) > _LIVE_MAX
        if has_many != self.is_in_ledger:
            self.is_in_ledger = has_many
            self._changed.update(self._live)

    def update_ledger(self, ledger: Ledger) -> None:
        references = self._runtime.session.references
        while self._changed:
            name = self._changed.pop()
            if self.is_in_ledger and name in self._live:
                ref, count = self._live[name]
                inlined = references.piggyback_value(ref.key, len(self._live))
                ledger.put((STORED_REFS, name), StoredRef(name, ref.id, count, inlined), (ref,))
            else:
                ledger.remove((STORED_REFS, name))

    def loading(
        self, row: bytes, timer_ref: Callable[[bytes], Ref] | None = None
    ) -> AbstractContextManager[dict[ObjectId, Ref]]:
        """Map the stored ids of a row to the current objects, and yield those."""
        listed = self._listed(row)
        return self._mapping(listed, timer_ref) if listed else nullcontext({})

    @contextmanager
    def _mapping(
        self, listed: dict[ObjectId, bytes | None], timer_ref: Callable[[bytes], Ref] | None
    ) -> Generator[dict[ObjectId, Ref]]:
        references, refs = self._runtime.session.references, dict[ObjectId, Ref]()
        for name, timer in listed.items():
            if timer is not None and timer_ref is not None:
                refs[name] = timer_ref(timer)
            elif (entry := self._live.get(name)) is not None:
                refs[name] = entry[0]
            elif (data := self._store.read(RESULT + name)) is not None:
                refs[name] = self._new_object(unpackb(data)[0])
        own = {name: ref.key for name, ref in refs.items() if isinstance(ref.key, int)}
        # A restart gives a borrowed object no number, but the row may know it by an older id.
        mapped: dict[ObjectId, Any] = {name: ref.key for name, ref in refs.items()}
        # A restart's own mapping is outdated once the result has moved into a row.
        earlier = {
            name: references.recreated[name] for name in refs if name in references.recreated
        }
        with self._runtime.lock:
            for number in own.values():
                references.share(number)
            references.recreated.update(mapped)
        try:
            yield refs
        finally:
            for name in mapped:
                references.recreated.pop(name, None)
            references.recreated.update(earlier)

    def _new_object(self, result: bytes) -> Ref:
        runtime = self._runtime
        with runtime.lock:
            number = runtime.session.tasks.take_numbers()
            placeholders.resolve(runtime, number, result)
            return ObjectRef(runtime, number)
