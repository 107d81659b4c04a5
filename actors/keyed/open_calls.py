"""The rows of a shard's unfinished calls. Checkpoints are written while those wait or run.

- A checkpoint has each caller's highest call number, and its *holes*: the lower calls that have not
  finished. After a crash the caller sends such a call again, and it is no duplicate. A row is a
  bitmap of consecutive numbers, because the whole backlog of a hot key consists of holes.
- A turn with an output has rows with its attempts (recovery/attempts.py).
- A turn that has called a journaled actor or begun a step is *open*: a row has its call, which
  runs again first after a crash, even if its caller is gone.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Set
from typing import TYPE_CHECKING, Any, NamedTuple

from zray.compat.legacy_calls import old_form
from zray.journal.checkpoints import AttemptRecord
from zray.protocol.arguments import stored_inputs
from zray.protocol.packing import packb, unpackb
from zray.refs import restore

from ..actor_call import ActorCall
from ..methods.batches import members_of
from ..methods.instance import Instance
from ..methods.mailbox import CallId
from ..recovery.attempts import AttemptTable, call_id_of
from ..recovery.step_values import keep_code
from .database import ATTEMPT, HOLE, OPEN_CALL
from .turn import ActiveKey, LocalCall, Turn

if TYPE_CHECKING:
    from .shard_store import ShardStore
    from .stored_refs import Ref

_BITMAP_BITS = 256
"""The call numbers that share a row. A row without a bitmap has only its own number."""


class _OpenRow(NamedTuple):
    call: Any
    """ActorCall.row()."""
    actor: bytes
    """The id under which the caller knows the shard. A resumed shard has another one."""
    migrated_order: int
    """From 1, the call's place among those that the migrator has taken over, or else 0."""


def open_row(call_id: int) -> bytes:
    return OPEN_CALL + call_id.to_bytes(8, "big")


def _attempt_row(call_id: int, index: int) -> bytes:
    return ATTEMPT + call_id.to_bytes(8, "big") + index.to_bytes(5, "big")


def _hole_row(client: bytes, number: int) -> bytes:
    return HOLE + client + number.to_bytes(8, "big")


def write_open(
    store: ShardStore,
    call: ActorCall,
    actor: bytes,
    order: int,
    inputs: Iterable[tuple[bytes, Ref]],
) -> None:
    row = open_row(call_id_of(call))
    store.put(row, packb(_OpenRow(call.row(), actor, order)))
    store.refs.store(
        row, {each: restore(each) for each in stored_inputs(call.arguments)} | dict(inputs)
    )


class OpenCalls:
    """The unfinished calls of one incarnation."""

    def __init__(self, store: ShardStore, instance: Instance) -> None:
        self._store, self._instance = store, instance
        self.unfinished: dict[CallId, ActiveKey | None] = {}
        """The admitted calls, each with the key in whose mailbox it is."""
        self.open_keys: dict[int, bytes] = {}
        """The key of each open call, by its call id."""
        self.on_finished: Callable[[CallId], None] = lambda _identity: None
        """Called for a call that a checkpoint has listed."""
        self._unrecorded: set[CallId] = set()
        self.unclaimed: set[CallId] = set()
        """The interrupted calls that their callers have not sent again yet."""
        self.expected: set[CallId] = set()
        """The holes of earlier incarnations whose calls have not arrived again."""
        self._bitmaps: dict[CallId, int] = {}
        """The stored holes, by the first number of their row."""
        self._flipped: set[CallId] = set()
        """The calls that have become holes, or have ceased to be, since the last checkpoint."""
        for row, value in [*store.scan(HOLE)]:
            store.put(HOLE + row, None)  # The row may have had another size.
            if value.startswith(instance.actor):
                client, first = row[:-8], int.from_bytes(row[-8:], "big")
                bitmap = int.from_bytes(value[len(instance.actor) :], "little") or 1
                offsets = (at for at in range(bitmap.bit_length()) if bitmap >> at & 1)
                self.expected.update((client, first + at) for at in offsets)
        self._flipped |= self.expected
        self.record_holes()

    # -- Holes -----------------------------------------------------------------------------------

    def admit(self, call: ActorCall, key: ActiveKey | None) -> bool:
        """Record the arrival of a call, or return False if it is a duplicate."""
        identity = call.client, call.number
        if self.expected and identity in self.expected:
            self.expected.remove(identity)
        elif self._instance.mailbox.admit(call):
            self._unrecorded.add(identity)
        else:
            return False
        self.unfinished[identity] = key
        return True

    def finish(self, client: bytes, number: int) -> None:
        del self.unfinished[identity := (client, number)]
        if identity in self._unrecorded:
            self._unrecorded.remove(identity)
        else:
            self._flipped ^= {identity}
            self.unclaimed.discard(identity)
            self.on_finished(identity)

    def forget(self, gone: Set[bytes]) -> None:
        """Delete the holes whose callers will never send their calls again."""
        for client, number in sorted(each for each in self.expected if each[0] in gone):
            self.expected.remove((client, number))
            self._flipped ^= {(client, number)}
            self.on_finished((client, number))

    def record_holes(self) -> None:
        if not (self._unrecorded or self._flipped):
            return
        changes = defaultdict[CallId, int](int)
        for calls in (self._unrecorded, self._flipped):
            while calls:
                client, number = calls.pop()
                offset = number % _BITMAP_BITS
                changes[client, number - offset] ^= 1 << offset
        for first, change in changes.items():
            old = self._bitmaps.pop(first, 0)
            if bitmap := old ^ change:
                self._bitmaps[first] = bitmap
                tail = bitmap.to_bytes((bitmap.bit_length() + 7) // 8, "little")
                write = self._store.put if old else self._store.add
                write(_hole_row(*first), self._instance.actor + (tail if bitmap > 1 else b""))
            elif old:
                self._store.put(_hole_row(*first), None)

    # -- Turns -----------------------------------------------------------------------------------

    def open(self, turn: Turn) -> None:
        # A local call that is not open yet is zray's own. A timer's row makes it run again.
        if not turn.is_open and turn.local is None:
            turn.is_open, self.open_keys[turn.call_id] = True, turn.key.packed
            write_open(self._store, turn.call, self._instance.actor, 0, turn.inputs)

    def add_record(self, turn: Turn, record: AttemptRecord) -> None:
        self._store.add(_attempt_row(turn.call_id, turn.record_count), packb(record))
        turn.record_count += 1

    def close(self, turn: Turn) -> None:
        for index in range(turn.record_count):
            self._store.put(_attempt_row(turn.call_id, index), None)
        if turn.is_open:
            del self.open_keys[turn.call_id]
            self._store.put(open_row(turn.call_id), None)
            self._store.refs.store(open_row(turn.call_id), {})

    def recover_attempts(self, earlier: AttemptTable) -> None:
        """Move the attempts of the last incarnation's turns to the journal's table."""
        stored = AttemptTable()
        for row, value in [*self._store.scan(ATTEMPT)]:
            stored.load([AttemptRecord(*unpackb(value, strict_map_key=False))])
            self._store.put(ATTEMPT + row, None)
        keep_code(stored.values())
        for call_id, attempts in stored.items():
            attempts.crashes += earlier[call_id].crashes  # The journal has counted the last one.
            attempts.written_at, earlier[call_id] = time.time(), attempts

    def interrupted(self) -> Iterator[LocalCall]:
        """Yield the open calls of earlier incarnations, and admit them."""
        instance = self._instance
        rows = [_OpenRow(*unpackb(value)) for _row, value in self._store.scan(OPEN_CALL)]
        for row in sorted(rows, key=lambda each: each.migrated_order):
            client, *fields = row.call
            call = ActorCall(client, instance.incarnation, instance.actor, *fields)
            call.must_finish = True
            has_caller = row.actor == instance.actor
            for each in members_of(call) if has_caller else ():
                self.admit(each, None)
                self.unclaimed.add((each.client, each.number))
            yield LocalCall(
                call, has_caller, is_open=True, call_form=old_form if row.migrated_order else None
            )
