"""Assembles the parts that journal one incarnation of an actor."""

import contextlib
import errno
import os
import sys
import time
from collections.abc import Callable, Generator
from functools import partial
from threading import get_ident

from zray import errors
from zray.journal.checkpoints import DatabaseAnchor
from zray.journal.journal import (
    DATABASE_SUFFIX,
    DISK_FULL,
    LOST_STATE_ADVICE,
    DamagedFileError,
    Journal,
    is_installing,
    is_partial,
    journal_exists,
    journal_path,
)
from zray.journal.journal_copy import verify_files
from zray.protocol import messages
from zray.protocol.ids import JOB_VARIABLE, OWNER_VARIABLE, NodeId, node_of
from zray.serialization import earlier_run

from .. import current_task
from ..execution_context import ExecutionContext
from ..methods.instance import Instance
from .actor_steps import ActorSteps
from .attempt_log import AttemptLog
from .call_log import CallLog
from .cancellation import Cancellations
from .checkpointer import Checkpointer
from .commits import Commits
from .context_switch import ContextSwitcher
from .deduplication import Deduplicator
from .durability import Durability
from .interactions import InteractionTracker
from .journaled_executor import JournaledExecutor
from .object_archive import ObjectArchive
from .outgoing_calls import OutgoingCalls
from .output_commit import OutputCommit
from .reference_pins import ReferencePins
from .replay.determinants import DeterminantLog
from .replay.interaction_log import InteractionLog
from .reply_log import ReplyLog
from .rng_state import RngState
from .timer_table import TimerTable

_DISK_FULL_STATUS = "nothing: its disk has no room for its journal"
_DISK_FULL_RETRY_S = 0.5
_INSTALL_POLL_S = 0.005


class Components:
    """Opens an actor's journal, and creates everything that writes to it.

    Args:
        exits: called when a method exits the actor.
        switcher: switches between the actors of a shared worker; None in a dedicated worker.
    """

    def __init__(
        self,
        context: ExecutionContext,
        instance: Instance,
        exits: Callable[..., None],
        cancellations: Cancellations,
        switcher: ContextSwitcher | None,
    ) -> None:
        runtime, main_thread = context.runtime, context.main_thread
        instance.info.database = DatabaseAnchor()
        journal, self.durability = _open_journal(context, instance)
        instance.info.journal_path, context.has_journal = journal.path, True
        is_replayed = instance.spec.recovery != "state"
        interval = instance.spec.checkpoint_every or int(not is_replayed)
        self.commits = commits = Commits(journal, interval, context.outbound.add_replies)
        commit = None
        if _needs_replica(instance, runtime.connection.node):
            commit = OutputCommit(runtime, instance, commits)
        self.output_commit = commit
        self.replies = ReplyLog(context, commits, commit, is_replayed=is_replayed)
        self.rng_state = None if switcher is None else RngState()

        def is_actor_thread() -> bool:
            is_active = switcher.is_active_thread() if switcher else get_ident() == main_thread
            return is_active and (instance.loop is None or not current_task.is_background())

        archive = ObjectArchive(runtime, journal, is_durable=self.durability is not None)
        interactions = InteractionTracker(runtime, switcher or runtime.receiver)
        self.log = log = CallLog(
            journal,
            commits,
            self.replies,
            instance.mailbox.inbox,
            ReferencePins(context, journal, commit, archive, interactions),
            interactions,
            archive,
            is_replayed=is_replayed,
            is_shared=switcher is not None,
        )
        self.deduplicator = deduplicator = Deduplicator(context, instance, log)
        instance.mailbox.is_repeat = deduplicator.is_repeat
        self.attempts = attempts = AttemptLog(
            context, instance, log, commit, partial(cancellations.outlive_caller, instance)
        )
        self.outgoing = outgoing = OutgoingCalls(
            context, log, deduplicator, attempts, commit, is_actor_thread=is_actor_thread
        )
        self.timers = TimerTable(
            context,
            instance,
            outgoing,
            lambda: is_actor_thread() and current_task.current() is instance.running,
        )
        self.checkpointer = checkpointer = Checkpointer(context, instance, self)
        self.determinants = DeterminantLog(log, checkpointer, attempts)
        self.recorder = InteractionLog(
            context,
            log,
            self.determinants,
            outgoing,
            self.timers,
            is_actor_thread=is_actor_thread,
            new_steps=partial(ActorSteps, context, instance, self),
            after_wait=self.rng_state.on_call_or_wait if self.rng_state else lambda: None,
        )
        self.executor = JournaledExecutor(context, instance, exits, self)

    @contextlib.contextmanager
    def replaying(self) -> Generator[None]:
        """Run code whose interactions the journal already has."""
        self.log.pins.is_replaying = True
        try:
            yield
        finally:
            self.log.pins.is_replaying = False

    @contextlib.contextmanager
    def outside_journal(self) -> Generator[None]:
        """Run code that no replay repeats, such as __zray_start__."""
        self.outgoing.is_journaled = False
        self.log.interactions.suspend()
        try:
            with self.recorder.paused(), earlier_run.loading(is_earlier=False):
                yield
        finally:
            self.outgoing.is_journaled = True
            self.log.interactions.resume()


def _needs_replica(instance: Instance, node: NodeId) -> bool:
    """Return whether the actor must outlive its node. It cannot if its job dies with the node."""
    spec = instance.spec
    if not spec.survives_node:
        return False
    driver = bytes.fromhex(spec.env_vars.get(JOB_VARIABLE, ""))
    owner_nodes = {node_of(instance.actor), node_of(driver)}
    return spec.detached or OWNER_VARIABLE in spec.env_vars or owner_nodes != {node}


def _open_journal(
    context: ExecutionContext, instance: Instance
) -> tuple[Journal, Durability | None]:
    """Open or create the actor's journal. If it is damaged, fetch the other copy first."""
    connection, has_copy = context.runtime.connection, instance.spec.survives_node
    directory = connection.welcome.get("journal_directory") or connection.directory
    path, wait_for_space = journal_path(directory, instance.actor), _space_waiter(context, instance)
    instance.info.database.on_full = wait_for_space
    while True:
        while is_partial(path) or is_partial(path + DATABASE_SUFFIX):
            if is_installing(path):
                time.sleep(_INSTALL_POLL_S)
            else:  # The node has no space for the rest of the replica.
                wait_for_space(OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path))
        try:
            return _open_files(context, instance, path, wait_for_space)
        except OSError as error:
            if error.errno not in DISK_FULL:
                raise
            wait_for_space(error)
        except errors.ReplayError as error:
            if not (has_copy and instance.lifecycle.has_journal):
                raise
            has_copy = False
            if problem := context.runtime.rpc.request(messages.RepairJournal(instance.actor)):
                text, actor_id = f"{error.args[0]} ({problem})", instance.actor.hex()
                raise type(error)(text, actor_id=actor_id, reason=error.reason) from None


def _space_waiter(context: ExecutionContext, instance: Instance) -> Callable[[OSError], None]:
    """Return the function that reports a full disk, and pauses before the next attempt."""
    is_reported = False

    def wait_for_space(error: OSError) -> None:
        nonlocal is_reported
        if context.exiting is not None:
            raise error
        if not is_reported:
            is_reported = True
            context.events.record_error(error, instance.class_name)
            text = f"{instance.description} waits until its disk has space ({error.strerror})"
            print(f"zray: {text}: free some.", file=sys.stderr)
        name, instance.running.name = instance.running.name, _DISK_FULL_STATUS
        time.sleep(_DISK_FULL_RETRY_S)
        instance.running.name = name

    return wait_for_space


def _open_files(
    context: ExecutionContext, instance: Instance, path: str, on_full: Callable[[OSError], None]
) -> tuple[Journal, Durability | None]:
    """Open a journal whose writes wait on a full disk.

    Raises:
        ReplayError: a file is missing, damaged or unreadable.
        OSError: the disk is full, or the journal cannot be created.
    """
    if durable := instance.spec.durable:
        durability = Durability(context, instance, durable, path)
        durability.journal.on_full = on_full
        return durability.journal, durability
    has_journal = instance.lifecycle.has_journal
    # Without that flag, an earlier incarnation may have died before it created the file.
    exists = (has_journal or instance.incarnation > 0) and journal_exists(path)
    try:
        if has_journal and not exists:
            raise DamagedFileError(f"its journal {path} is missing")
        if exists and instance.spec.survives_node:
            verify_files(path)  # Later it would be too late for the other copy.
            instance.info.database.is_verified = True
        journal = Journal(path, create=not exists)
    except (DamagedFileError, OSError) as error:
        if isinstance(error, OSError) and (error.errno in DISK_FULL or not exists):
            raise
        text = f"{instance.description} can't be recovered: {error}. To go on, {LOST_STATE_ADVICE}"
        raise errors.ReplayError(text, actor_id=instance.actor.hex(), reason=str(error)) from None
    journal.on_full = on_full
    return journal, None
