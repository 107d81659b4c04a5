"""Assembles rollback recovery for one actor, and restores the actor after a restart.

A new incarnation loads the latest checkpoint and replays the calls logged after it. With
recovery="state" every reply waits for a checkpoint, so no call is replayed.
See docs/explanation/recovery.md.
"""

from __future__ import annotations

import contextlib
import errno
import os
import time
from collections.abc import Callable
from typing import Any

from zray import errors
from zray.protocol.ids import JOB_VARIABLE, OWNER_VARIABLE, NodeId, node_of
from zray.protocol.packing import packb
from zray.store.journal import (
    DONE,
    RUNNING,
    DamagedJournalError,
    Journal,
    has_begun,
    is_partial,
    journal_path,
)
from zray.store.journal_reader import BIRTH, Past

from .. import current_task
from ..execution_context import Workplace
from ..methods.instance import Instance
from ..work_queue import ActorStart
from . import checkpoint, recorded_clocks
from .call_log import CallLog
from .checkpointer import Checkpointer
from .context_switch import Floor
from .deduplication import Repeats
from .determinants import DeterminantLog
from .idempotency_keys import Maker, Marks
from .interactions import InteractionTracker
from .journaled_executor import JournaledExecutor
from .output_commit import KeptElsewhere
from .reference_pins import ReferencePins
from .replayer import WAITS, Replay
from .reply_log import ReplyLog

_DISK_FULL_STATUS = "nothing: its disk has no room for its journal"
_DISK_FULL_RETRY_S = 0.5


class Recovery:
    """The recovery components of one incarnation, and the hooks that its worker calls.

    Args:
        workplace: the worker's execution context.
        instance: the actor.
        exits: called when a method exits the actor.
        floor: switches between the actors of a shared worker; None in a dedicated worker.
    """

    def __init__(
        self,
        workplace: Workplace,
        instance: Instance,
        exits: Callable[..., None],
        *,
        floor: Floor | None = None,
    ) -> None:
        self._workplace, self._instance, runtime = workplace, instance, workplace.runtime
        commit = None
        if _needs_replica(instance, runtime.connection.node):
            commit = KeptElsewhere(runtime, instance, workplace.outbound.reply)
        journal = _open_journal(workplace, instance)
        queue = workplace.queue.items if floor is None else instance.waiting
        is_replayed = instance.details["recovery"] != "state"
        self._interactions = tracker = InteractionTracker(runtime, floor or runtime.receiver)
        self._replies = replies = ReplyLog(workplace, journal, commit)
        self._pins = pins = ReferencePins(workplace, journal, commit)
        self._repeats = repeats = Repeats(workplace, journal, instance)
        self.log = log = CallLog(journal, queue, replies, pins, tracker, is_replayed=is_replayed)
        self._checkpointer = checkpointer = Checkpointer(
            runtime, instance, log, replies, pins, tracker, repeats
        )
        self._determinants = DeterminantLog(log, tracker, checkpointer)
        self.executor = JournaledExecutor(
            workplace, instance, exits, log, replies, tracker, repeats, checkpointer
        )
        self.chance = None if floor is None else floor.new_chance()
        self.marks = Marks()
        """The RNG state and the idempotency keys that a context switch installs."""
        if floor is None:
            self._install_hooks()

    def _install_hooks(self) -> None:
        runtime, running = self._workplace.runtime, self._instance.running
        self._workplace.journaled = self
        runtime.hooks.on_unreplayable = mark = self._interactions.mark_unreplayable
        runtime.hooks.before_passing = (
            self._pins.await_replicas if self._replies.output_commit else None
        )
        if self.log.is_replayed:
            read = self._determinants.read
            recorded_clocks.record(read, lambda: current_task.main is running, mark)

    # -- creation and restart ----------------------------------------------------------------------

    def begin(self, cls: type, make: Callable[[], Any], start: ActorStart) -> None:
        """Restore the actor from its journal. Without a checkpoint, `make` creates it."""
        instance, log, checkpointer = self._instance, self.log, self._checkpointer
        contents = self._read_journal(start)
        self._interactions.reset()
        replay = Replay(
            self._error,
            contents,
            log.journal,
            values=self._workplace.values,
            determinants=self._determinants,
            chance=self.chance,
        )
        if instance.incarnation:
            if reason := contents.refusal:
                raise self._error(f"can't come back as it was: {reason}", reason)
            replay.look_for_poison(instance)
        if contents.checkpoint is None:
            checkpoint.seed_streams(contents.seed)
            # The previous incarnation may have died in __init__, so new values can follow.
            self._determinants.load(contents.values, record=True)
            instance.value = make()
        else:
            replay.replies += checkpointer.load(cls, contents)
        # Without replay, the calls after the latest checkpoint are lost.
        ended = max(log.completed, log.journal.cells[DONE]) if log.is_replayed else log.completed
        self._repeats.read(contents.known, ended=ended)
        if instance.incarnation:
            log.interrupted = replay.cut_off(instance)
            self._determinants.load(record=False)
            log.completed = replay.run(self._workplace, instance, self._repeats)
            log.digests.extend(replay.digests)
            self._replies.restore(replay.replies)
        elif self._interactions.has_interacted() or checkpointer.is_state_small():
            checkpointer.write()  # A restart then skips __init__.
        if checkpointer.failure and not log.is_replayed:
            raise errors.SerializationError(checkpointer.failure)
        self._determinants.load(record=log.is_replayed)
        log.journal.cells[DONE] = log.completed

    def _read_journal(self, start: ActorStart) -> Past:
        """Return the journal's contents. An empty journal first gets its creation record."""
        try:
            contents = Past(self.log.journal.records())
        except DamagedJournalError as error:
            raise self._error(f"can't come back as it was: {error}", str(error)) from None
        if not contents.seed and contents.checkpoint is None:
            contents.seed = int.from_bytes(os.urandom(8), "big") >> 1 | 1
            self.log.journal.append(BIRTH, packb((contents.seed, start.class_id, start.arguments)))
        return contents

    def _error(self, text: str, reason: str) -> errors.ReplayError:
        text = f"{self._instance.described} {text}"
        return errors.ReplayError(text, actor_id=self._instance.actor.hex(), reason=reason)

    def keep_failed(self) -> None:
        """Rename the journal after a failed recovery, so that the node does not delete it."""
        with contextlib.suppress(OSError):
            os.replace(self.log.journal.path, f"{self.log.journal.path}.failed")

    # -- the Journaled and Speaker protocols -------------------------------------------------------

    @property
    def refusal(self) -> str:
        """The reason why a checkpoint has failed, or an empty string."""
        return self._checkpointer.failure

    @property
    def maker(self) -> Maker:
        """The id of the running call in the idempotency keys of its outgoing calls."""
        return self._repeats.maker

    def recorded(self, ask: Callable[[], Any]) -> Any:
        """Record or replay a nondeterministic value."""
        return self._determinants.read(ask)

    def is_final(self) -> None:
        """Force a checkpoint after the running call."""
        self._interactions.mark_unreplayable()

    def before_telling(self) -> None:
        """Block an outgoing call until the journal's replica has the running call."""
        if self._replies.output_commit is not None:
            self._replies.output_commit.await_begun(self.log.running)

    def before_passing(self, kept: list[Any]) -> None:
        """Block until the objects that the running call passes on are replicated."""
        self._pins.await_replicas(kept)

    def waits(self, *, waits: bool) -> None:
        """Flag the running call while it is blocked, so that a crash does not count against it."""
        if waits:
            self.log.journal.cells[RUNNING] |= WAITS
        else:
            self.log.journal.cells[RUNNING] &= ~WAITS
            self._interactions.mark_unreplayable()

    def rest_journal(self) -> None:
        """Close the journal's file descriptors."""
        self.log.journal.rest()

    def open_journal(self) -> None:
        """Reopen the journal, and discount the interactions of other actors."""
        self.log.journal.open_again()
        self._interactions.reset()


def _needs_replica(instance: Instance, node: NodeId) -> bool:
    """Return whether the actor must outlive its node. It cannot if its job dies with the node."""
    details = instance.details
    if details.get("survives") != "node":
        return False
    driver = bytes.fromhex(details["env"].get(JOB_VARIABLE, ""))
    owner_nodes = {node_of(instance.actor), node_of(driver)}
    return bool(details["detached"]) or OWNER_VARIABLE in details["env"] or owner_nodes != {node}


def _open_journal(workplace: Workplace, instance: Instance) -> Journal:
    """Open or create the actor's journal. Writes block while the disk is full."""
    is_reported = False

    def wait_for_space(error: OSError) -> None:
        nonlocal is_reported
        if workplace.exiting is not None:
            raise error
        if not is_reported:
            is_reported = True
            workplace.tell_failure(instance.class_name, error)
        name, instance.running.name = instance.running.name, _DISK_FULL_STATUS
        time.sleep(_DISK_FULL_RETRY_S)
        instance.running.name = name

    path = journal_path(workplace.runtime.connection.directory, instance.actor)
    while is_partial(path):  # The node has no space for the rest of the replica.
        wait_for_space(OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path))
    # An earlier incarnation may have died before it created the file. The node never restarts an
    # actor whose journal is lost.
    journal = Journal(path, create=instance.incarnation == 0 or not has_begun(path))
    journal.on_full = wait_for_space
    return journal
