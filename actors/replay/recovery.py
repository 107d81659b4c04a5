"""Rollback recovery for one actor: checkpoints, pessimistic logging and deterministic replay.

An actor must survive a crash of its worker without losing a call or running one twice. Its methods
run serially, so its state follows from a checkpoint, the calls after it, and their nondeterministic
inputs. All three are in its *journal*, a memory-mapped file that outlives the worker.

- Logging. A call is written to the journal before it runs (call_log.py).
- Determinants. Clock readings and random bytes are logged as the call reads them (determinants.py).
  The state of `random` and `numpy.random` is part of each checkpoint.
- Commit. A reply leaves only after the journal marks its call as finished. With survives="node" it
  also waits until another node has the journal that far (output commit).
- Checkpoints. Replay cannot repeat an *interaction*, such as a submission or a wait, so a
  checkpoint precedes the reply of any call that has had one. Checkpoints also bound the time of a
  replay (checkpointer.py). With recovery="state", every reply waits for one and nothing is
  replayed.
- Restart. The new incarnation loads the latest checkpoint, replays the finished calls with their
  determinants and without their output, and then reruns the interrupted call before all others.
- Call deduplication. Callers resend unanswered calls, which are recognized by their numbers and
  answered from the recovered replies (reply_log.py). A caller that is itself retried numbers its
  calls differently, so those carry idempotency keys (idempotency_keys.py, dedup_table.py).

The invariant is that every reply a caller has seen can be reproduced from the journal.

The state consists of the instance's attributes. Class attributes, globals and threads are not part
of it, and datetime.now(), an unseeded random.Random(), files and the network are not recorded. The
journal therefore has a checksum of each plain result. Recovery fails with ReplayError if a replayed
result differs, if the same call has killed three incarnations in a row, if the journal is damaged,
or if an interaction has happened and the state could not be pickled.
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
    is_partial,
    journal_exists,
    journal_path,
)
from zray.store.journal_reader import CREATION, JournalContents

from .. import current_task
from ..execution_context import ExecutionContext
from ..methods.instance import Instance
from ..work_queue import ActorStart
from . import checkpoint, recorded_clocks
from .call_log import CallLog
from .checkpointer import Checkpointer
from .context_switch import ContextSwitcher
from .deduplication import Deduplicator
from .determinants import DeterminantLog
from .idempotency_keys import KeyGenerator, ParentId
from .interactions import InteractionTracker
from .journaled_executor import JournaledExecutor
from .output_commit import OutputCommit
from .reference_pins import ReferencePins
from .replayer import BLOCKED, Replayer
from .reply_log import ReplyLog

_DISK_FULL_STATUS = "nothing: its disk has no room for its journal"
_DISK_FULL_RETRY_S = 0.5


class Recovery:
    """The recovery components of one incarnation, and the hooks that its worker calls.

    Args:
        exits: called when a method exits the actor.
        switcher: switches between the actors of a shared worker; None in a dedicated worker.
    """

    def __init__(
        self,
        context: ExecutionContext,
        instance: Instance,
        exits: Callable[..., None],
        *,
        switcher: ContextSwitcher | None = None,
    ) -> None:
        self._context, self._instance, runtime = context, instance, context.runtime
        commit = None
        if _needs_replica(instance, runtime.connection.node):
            commit = OutputCommit(runtime, instance, context.outbound.reply)
        journal = _open_journal(context, instance)
        queue = context.queue.items if switcher is None else instance.waiting
        is_replayed = instance.details["recovery"] != "state"
        self._interactions = tracker = InteractionTracker(runtime, switcher or runtime.receiver)
        self._replies = replies = ReplyLog(context, journal, commit)
        self._pins = pins = ReferencePins(context, journal, commit)
        self._deduplicator = deduplicator = Deduplicator(context, journal, instance)
        self.log = log = CallLog(journal, queue, replies, pins, tracker, is_replayed=is_replayed)
        self._checkpointer = checkpointer = Checkpointer(
            runtime, instance, log, replies, pins, tracker, deduplicator
        )
        self._determinants = DeterminantLog(log, tracker, checkpointer)
        self.executor = JournaledExecutor(
            context, instance, exits, log, replies, tracker, deduplicator, checkpointer
        )
        self.rng_state = None if switcher is None else switcher.new_rng_state()
        self.keys = KeyGenerator()
        """The RNG state and the idempotency keys that a context switch installs."""
        if switcher is None:
            self._install_hooks()

    def _install_hooks(self) -> None:
        runtime, running = self._context.runtime, self._instance.running
        self._context.journaled = self
        runtime.hooks.on_unreplayable = mark_unreplayable = self._interactions.mark_unreplayable
        runtime.hooks.before_passing = (
            self._pins.await_replicas if self._replies.output_commit else None
        )
        if self.log.is_replayed:
            read = self._determinants.read
            recorded_clocks.install(read, lambda: current_task.main is running, mark_unreplayable)

    # -- creation and restart ----------------------------------------------------------------------

    def restore(self, cls: type, make: Callable[[], Any], start: ActorStart) -> None:
        """Restore the actor from its journal. Without a checkpoint, `make` creates it."""
        instance, log, checkpointer = self._instance, self.log, self._checkpointer
        contents = self._read_journal(start)
        self._interactions.reset()
        replay = Replayer(
            self._error,
            contents,
            log.journal,
            values=self._context.values,
            determinants=self._determinants,
            rng_state=self.rng_state,
        )
        if instance.incarnation:
            if reason := contents.unrecoverable_reason:
                raise self._error(f"can't be recovered: {reason}", reason)
            replay.check_poison_call(instance)
        if contents.checkpoint is None:
            checkpoint.seed_rngs(contents.seed)
            # The previous incarnation may have died in __init__, so new values can follow.
            self._determinants.load(contents.values, record=True)
            instance.value = make()
        else:
            replay.replies += checkpointer.load(cls, contents)
        # Without replay, the calls after the latest checkpoint are lost.
        finished = max(log.completed, log.journal.cells[DONE]) if log.is_replayed else log.completed
        self._deduplicator.read(contents.dedup_records, finished=finished)
        if instance.incarnation:
            log.interrupted = replay.interrupted_call(instance)
            self._determinants.load(record=False)
            log.completed = replay.run(self._context, instance, self._deduplicator)
            log.digests.extend(replay.digests)
            self._replies.restore(replay.replies)
        elif self._interactions.has_interacted() or checkpointer.is_state_small():
            checkpointer.write()  # A restart then skips __init__.
        if checkpointer.failure and not log.is_replayed:
            raise errors.SerializationError(checkpointer.failure)
        self._determinants.load(record=log.is_replayed)
        log.journal.cells[DONE] = log.completed

    def _read_journal(self, start: ActorStart) -> JournalContents:
        """Return the journal's contents. An empty journal first gets its creation record."""
        try:
            contents = JournalContents(self.log.journal.records())
        except DamagedJournalError as error:
            raise self._error(f"can't be recovered: {error}", str(error)) from None
        if not contents.seed and contents.checkpoint is None:
            contents.seed = int.from_bytes(os.urandom(8), "big") >> 1 | 1
            self.log.journal.append(
                CREATION, packb((contents.seed, start.class_id, start.arguments))
            )
        return contents

    def _error(self, text: str, reason: str) -> errors.ReplayError:
        text = f"{self._instance.description} {text}"
        return errors.ReplayError(text, actor_id=self._instance.actor.hex(), reason=reason)

    def preserve_failed_journal(self) -> None:
        """Rename the journal after a failed recovery, so that the node does not delete it."""
        with contextlib.suppress(OSError):
            os.replace(self.log.journal.path, f"{self.log.journal.path}.failed")

    # -- The Journaled and ActorContext protocols ------------------------------------------------

    @property
    def checkpoint_failure(self) -> str:
        """The reason why a checkpoint has failed, or an empty string."""
        return self._checkpointer.failure

    @property
    def parent_id(self) -> ParentId:
        """The id of the running call in the idempotency keys of its outgoing calls."""
        return self._deduplicator.parent_id

    def read_determinant(self, source: Callable[[], Any]) -> Any:
        """Record or replay a nondeterministic value."""
        return self._determinants.read(source)

    def mark_unreplayable(self) -> None:
        """Force a checkpoint after the running call."""
        self._interactions.mark_unreplayable()

    def before_outgoing_call(self) -> None:
        """Block an outgoing call until the journal's replica has the running call."""
        if self._replies.output_commit is not None:
            self._replies.output_commit.await_started(self.log.running)

    def before_passing(self, passed: list[Any]) -> None:
        """Block until the objects that the running call passes on are replicated."""
        self._pins.await_replicas(passed)

    def set_blocked(self, *, is_blocked: bool) -> None:
        """Flag the running call while it is blocked, so that a crash does not count against it."""
        if is_blocked:
            self.log.journal.cells[RUNNING] |= BLOCKED
        else:
            self.log.journal.cells[RUNNING] &= ~BLOCKED
            self._interactions.mark_unreplayable()

    def suspend_journal(self) -> None:
        """Close the journal's file descriptors."""
        self.log.journal.suspend()

    def resume_journal(self) -> None:
        """Reopen the journal, and discount the interactions of other actors."""
        self.log.journal.resume()
        self._interactions.reset()


def _needs_replica(instance: Instance, node: NodeId) -> bool:
    """Return whether the actor must outlive its node. It cannot if its job dies with the node."""
    details = instance.details
    if details.get("survives") != "node":
        return False
    driver = bytes.fromhex(details["env"].get(JOB_VARIABLE, ""))
    owner_nodes = {node_of(instance.actor), node_of(driver)}
    return bool(details["detached"]) or OWNER_VARIABLE in details["env"] or owner_nodes != {node}


def _open_journal(context: ExecutionContext, instance: Instance) -> Journal:
    """Open or create the actor's journal. Writes block while the disk is full."""
    is_reported = False

    def wait_for_space(error: OSError) -> None:
        nonlocal is_reported
        if context.exiting is not None:
            raise error
        if not is_reported:
            is_reported = True
            context.report_failure(instance.class_name, error)
        name, instance.running.name = instance.running.name, _DISK_FULL_STATUS
        time.sleep(_DISK_FULL_RETRY_S)
        instance.running.name = name

    path = journal_path(context.runtime.connection.directory, instance.actor)
    while is_partial(path):  # The node has no space for the rest of the replica.
        wait_for_space(OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path))
    # An earlier incarnation may have died before it created the file. The node never restarts an
    # actor whose journal is lost.
    journal = Journal(path, create=instance.incarnation == 0 or not journal_exists(path))
    journal.on_full = wait_for_space
    return journal
