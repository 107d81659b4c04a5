"""Chooses among the values that several attempts of a task or call store under one object id.

A retry, a speculative attempt and a reconstruction each store a result again, and a random task
stores another value each time. The owner takes all results of a task from the first attempt that
reports to it. A stored result is therefore *tentative* until the owner has named its attempt
(ACCEPT), or has published an inline outcome instead (SHARE).

The owner sends ACCEPT only when it fetches the value, passes the reference on, or hears of a second
attempt. A tentative value is an ordinary value meanwhile, so the node can spill, evacuate and
replicate it. The latest attempt has that place, and the others are *set aside*. Their extents stay
until the entry is dropped, because the owner may have been told of any of them.

A tentative value is withheld from readers in three cases:

- The reference has left its owner before the outcome arrived.
- The entry is *contested*: it has had more than one attempt.
- The object is foreign. The reader's node then asks the owner node, whose reply names the attempt.
  The owner node also announces the attempt of a shared result, which spares a chain of tasks on
  one node that round trip.

A node does not send a contested value to other nodes before it knows the choice, because a pull
names only the object. If the owner dies, the owner node accepts the latest attempt.
reconstruction.py decides about the values of a reconstruction.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

from zray.protocol import outcome
from zray.protocol.attempts import AttemptId, is_same_value
from zray.protocol.ids import ObjectId, ProcessId, owner_of

from .types import (
    REPLICATION_WAITER,
    AnnounceAttempt,
    CancelPull,
    FreeExtent,
    ObjectEntry,
    RemoveRemoteRef,
    StoredValue,
)

if TYPE_CHECKING:
    from .directory import ObjectDirectory


class Attempts:
    """The attempts of the objects in one directory.

    Args:
        resolve: sets an object's outcome and notifies its waiters.
    """

    def __init__(
        self, directory: ObjectDirectory, *, resolve: Callable[[ObjectId, ObjectEntry, bytes], None]
    ) -> None:
        self._directory, self._resolve = directory, resolve

    def is_withheld(self, object_id: ObjectId, entry: ObjectEntry, reader: ProcessId) -> bool:
        """Return whether a reader of a tentative value must wait for the owner's choice."""
        directory = self._directory
        # A journaled actor copies its result, on its disk or to a second node, before it replies.
        is_producer = reader == entry.producer and reader not in directory.nodes
        if is_producer or reader in (directory.node_id, REPLICATION_WAITER):
            return False
        if directory.is_foreign(object_id):
            owner_node = directory.ownership.owner_node(object_id)
            return (
                owner_node not in directory.lost_nodes
                or owner_node in directory.ownership.undecided
            )
        return entry.awaits_owner or entry.is_contested

    # -- new values ------------------------------------------------------------------------------

    def on_stored(
        self, object_id: ObjectId, entry: ObjectEntry, value: StoredValue, *, is_rebuilt: bool
    ) -> None:
        """Handle a value that a local process or another node has stored.

        Args:
            is_rebuilt: whether it comes from lineage reconstruction.
        """
        directory = self._directory
        missing = None, directory.all_copies_lost_outcome, directory.owner_died_outcome
        # A journaled actor keeps the result of a caller that has died, for that call's repeat.
        is_missing = entry.outcome in missing
        if directory.is_foreign(object_id):
            if is_missing or entry.is_tentative:
                self._replace(object_id, entry, value, is_accepted=not value.attempt)
            else:
                entry.set_aside.append(value)
            entry.is_contested = bool(value.attempt and entry.set_aside)
        elif is_rebuilt and is_missing:
            self._on_rebuilt(object_id, entry, value)
        elif not is_rebuilt and (entry.is_tentative or (is_missing and not entry.is_accepted)):
            entry.is_contested |= entry.is_tentative
            is_final = not value.attempt or owner_of(object_id) not in directory.alive
            self._replace(object_id, entry, value, is_accepted=is_final)
            if is_final and entry.is_contested:
                self._announce(object_id, entry)
        else:
            fills_gap = is_missing and (entry.attempt or entry.outcome is not None)
            if fills_gap and (not entry.attempt or is_same_value(entry.attempt, value.attempt)):
                self._replace(object_id, entry, value, is_accepted=True)
            elif value.offset >= 0:
                entry.set_aside.append(value)
            self._announce(object_id, entry)

    def _on_rebuilt(self, object_id: ObjectId, entry: ObjectEntry, value: StoredValue) -> None:
        if is_same_value(entry.attempt, value.attempt):
            # The owner may yet name an earlier attempt than the one that this value equals.
            self._replace(object_id, entry, value, is_accepted=entry.is_accepted)
        elif self._directory.reconstruction.allows_other_value(object_id, entry, value.attempt):
            self._replace(object_id, entry, value, is_accepted=True)
        else:
            value.is_rebuilt = True
            entry.set_aside.append(value)
            return
        self._announce(object_id, entry)

    def discard_rebuilt(self, object_id: ObjectId, entry: ObjectEntry) -> bool:
        """Free the values that a reconstruction has refused. Return whether there were any."""
        refused = [each for each in entry.set_aside if each.is_rebuilt]
        if refused:
            self._announce(object_id, entry)
        for value in refused:
            entry.set_aside.remove(value)
            if value.offset >= 0:
                self._directory.commands.append(FreeExtent(value.offset))
            for node in value.nodes:
                if entry.primary_nodes.get(node) is False:
                    del entry.primary_nodes[node]
                    self._directory.commands.append(RemoveRemoteRef(node, object_id))
        return bool(refused)

    # -- the choice ------------------------------------------------------------------------------

    def on_accept(self, object_id: ObjectId, attempt: AttemptId, *, is_shared: bool) -> None:
        """Handle ACCEPT at the owner node. The first choice stands."""
        entry = self._directory.entries.get(object_id)
        if entry is None:
            return
        # This node does not hear of the readers on the node that stores the value.
        entry.was_read |= is_shared and entry.outcome != self._directory.all_copies_lost_outcome
        if not entry.is_accepted:
            self.choose(object_id, entry, attempt, announce=is_shared)
        elif is_shared:
            self._announce(object_id, entry)

    def on_announced(self, object_id: ObjectId, attempt: AttemptId) -> None:
        """Handle the owner node's ACCEPT for a foreign object."""
        entry = self._directory.entries.get(object_id)
        if entry is not None and (entry.is_tentative or entry.set_aside):
            self.choose(object_id, entry, attempt)
            self._directory.ownership.locate_again(object_id, entry)

    def settle(self, object_id: ObjectId, entry: ObjectEntry) -> None:
        """Accept the latest attempt, because no owner will name another."""
        if entry.is_tentative or entry.is_contested:
            self.choose(object_id, entry, entry.attempt)

    def choose(
        self, object_id: ObjectId, entry: ObjectEntry, attempt: AttemptId, *, announce: bool = False
    ) -> None:
        """Make an attempt's value the object's. With b"", the caller supplies an inline outcome."""
        directory = self._directory
        is_foreign = directory.is_foreign(object_id)
        announce |= entry.is_contested or entry.attempt != attempt
        if entry.attempt != attempt:
            found = (each for each in entry.set_aside if attempt and each.attempt == attempt)
            if (value := next(found, None)) is not None:
                entry.set_aside.remove(value)
            # Equal values may differ in their bytes, which a pull from two sources would mix.
            if value is not None or is_foreign or not is_same_value(entry.attempt, attempt):
                self._install(object_id, entry, value or StoredValue(attempt))
        entry.is_accepted, entry.awaits_owner, entry.is_contested = True, False, False
        if not is_foreign:
            entry.set_aside = [each for each in entry.set_aside if each.is_local]
            if announce:
                self._announce(object_id, entry)
        if entry.outcome is not None:
            self._resolve(object_id, entry, entry.outcome)

    def _replace(
        self, object_id: ObjectId, entry: ObjectEntry, value: StoredValue, *, is_accepted: bool
    ) -> None:
        self._install(object_id, entry, value)
        entry.is_accepted = is_accepted
        assert entry.outcome is not None
        self._resolve(object_id, entry, entry.outcome)

    def _install(self, object_id: ObjectId, entry: ObjectEntry, value: StoredValue) -> None:
        """Set the present value aside, and put another in its place. Notify nobody."""
        directory = self._directory
        nodes = [each for each in entry.locations if entry.primary_nodes.get(each)]
        present = StoredValue(entry.attempt, entry.nbytes, entry.offset, entry.file, nodes)
        if present.is_local or nodes:
            entry.set_aside.append(present)
            directory.evacuation.dropped(object_id)
            directory.replication.superseded(object_id)
        if entry.pulling is not None:
            directory.commands.append(CancelPull(object_id))
        entry.pulling, entry.restoring, entry.dropped_copies = None, False, 0
        entry.attempt, entry.nbytes = value.attempt, value.nbytes
        entry.offset, entry.file = value.offset, value.file
        entry.locations = {each: None for each in value.nodes if each in entry.primary_nodes}
        entry.primary_nodes = {each: each in entry.locations for each in entry.primary_nodes}
        if entry.offset >= 0:
            entry.outcome = outcome.stored(entry.offset, entry.nbytes)
        elif entry.needs_fetch:
            entry.outcome = outcome.REMOTE_OUTCOME
        elif value.attempt and not directory.is_foreign(object_id):
            entry.outcome = directory.all_copies_lost_outcome or directory.lost_outcome
        else:
            entry.outcome = None

    def _announce(self, object_id: ObjectId, entry: ObjectEntry) -> None:
        """Tell the nodes that store a value for this one which attempt counts."""
        for node in sorted(entry.primary_nodes):
            self._directory.commands.append(AnnounceAttempt(node, object_id, entry.attempt))
