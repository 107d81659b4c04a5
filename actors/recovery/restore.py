"""Creates a journaled actor, or brings it back from its journal.

The journal's origin decides what happens:

- None: the actor is new, and __init__ runs.
- This actor: it *restarts*. The cluster still has its objects, and its callers send their calls
  again. It runs the class that the journal names, which an upgrade may have changed.
- Another actor of the same name: it *resumes*, perhaps years later. Its objects come from the
  journal, and it takes the class that its new creator has passed.

code_selection.py decides whether the stored code must run first, and migrator.py converts a journal
of an earlier format.
"""

import os
import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager, nullcontext
from itertools import chain
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.client.actor_client import STREAMING
from zray.compat import legacy_revivals
from zray.journal import constructor_arguments
from zray.journal.journal import LOST_STATE_ADVICE, DamagedJournalError
from zray.journal.journal_reader import CREATION, JournalContents, JournaledCall
from zray.protocol.ids import number_of, owner_of
from zray.protocol.packing import packb
from zray.protocol.rows import ActorStart
from zray.protocol.specs import REPLAY
from zray.refs import restore
from zray.serialization import earlier_run, foreign_code, sources, stored_code
from zray.serialization.exception_fields import one_line
from zray.serialization.module_sources import imported

from ..execution_context import ExecutionContext
from ..methods.batches import members_of
from ..methods.code_changes import Reload
from ..methods.instance import Instance
from ..methods.versions import ClassVersion
from ..telemetry import log_prefix
from . import rng_state
from .attempts import HANDLES, call_id_of
from .call_log import InterruptedCall
from .checkpointer import REPLAY_S_MAX
from .checksums import ReplayedValues
from .code_selection import CodeSelection, load_requested
from .components import Components
from .pending_refs import is_always_resent, resumed_rows, with_dependencies
from .replay.hook_runner import HookRunner
from .replay.replayer import Replayer, call_of
from .state_store import restore_references, restore_rows, store_of

if TYPE_CHECKING:
    from .migrator import Migrator

Construct = Callable[[type, bytes], Any]
"""Takes a class and packed arguments, and returns a new instance."""


def checkpoint_for_reload(instance: Instance, parts: Components) -> bool:
    """Save the state for the next code. If that fails, cancel the reload and return False."""
    log, checkpointer = parts.log, parts.checkpointer
    if checkpointer.write_optional(may_postpone=False):
        return True
    instance.code_changes.next = None
    print(
        f"{instance.description} goes on with the stored code of its logged calls, because"
        f" {checkpointer.failure}. For new code, remove that attribute with a call (such as"
        " __ray_call__), and start the actor again",
        file=sys.stderr,
    )
    log.interactions.reset()
    return False


class Restorer:
    """Brings one incarnation to the state in which it takes calls."""

    def __init__(
        self, context: ExecutionContext, instance: Instance, parts: Components, start: ActorStart
    ) -> None:
        self._context, self._instance, self._parts, self._start = context, instance, parts, start
        self._log = parts.log
        self._commits = parts.commits
        try:
            self._contents = JournalContents(parts.log.journal.records())
        except DamagedJournalError as error:
            if parts.durability is not None:
                raise parts.durability.damage_error(str(error)) from None
            raise self._error(
                f"can't be recovered: {error}. To go on, {LOST_STATE_ADVICE}", str(error)
            ) from None
        self._replayer = Replayer(self._error, self._contents, parts)
        self._hook = HookRunner(context.runtime.call_timers, instance, parts)
        parts.checkpointer.fencing.load(self._contents)
        self._selection: CodeSelection
        self._migrator: Migrator | None = None
        if (origin := self._contents.origin) is not None and origin.is_old:
            from . import migrator  # It imports the shards and their database.

            self._migrator = migrator.Migrator(instance, parts, origin)

    @contextmanager
    def loading(self) -> Generator[None]:
        """Enter the context in which the values and the modules of this journal are loaded."""
        origin, instance = self._contents.origin, self._instance
        is_revived = instance.lifecycle.is_revived
        is_earlier = origin is not None and origin.actor != instance.actor
        values = earlier_run.loading(is_earlier=is_earlier, has_new_job=not is_revived)
        with values, imported.recovering():
            yield

    def _error(self, text: str, reason: str) -> errors.ReplayError:
        text = f"{self._instance.description} {text}"
        return errors.ReplayError(text, actor_id=self._instance.actor.hex(), reason=reason)

    def run(self, construct: Construct) -> None:
        contents, instance, log = self._contents, self._instance, self._log
        origin = contents.origin
        stored_code.provide(contents.code)
        self._parts.deduplicator.identity = instance.actor if origin is None else origin.identity
        is_resumed = origin is not None and origin.actor != instance.actor
        has_new_class = is_resumed and not instance.lifecycle.is_revived
        if (
            origin is not None
            and origin.identity != instance.info.identity
            and not instance.spec.durable
        ):
            legacy_revivals.adopt_earlier_ids(self._context.runtime, instance.info, origin)
        self._load_init_summary(has_new_creator=has_new_class)
        if origin is None or (has_new_class and contents.checkpoint is None):
            self._create(construct)
        else:
            if reason := contents.unrecoverable_reason:
                raise self._error(f"can't be recovered: {reason}", reason)
            migration = self._migrator.running() if self._migrator else nullcontext()
            with migration, self._blaming_stored_code(), foreign_code.refusing_calls():
                self._bring_back(construct)
        if self._parts.checkpointer.failure and not log.is_replayed:
            raise errors.SerializationError(self._parts.checkpointer.failure)
        self._parts.determinants.load(record=log.is_replayed)
        if (durable := instance.spec.durable) is not None and not durable.directory:
            from zray.actor import stored_arguments  # Few actors need it.

            summary = self._parts.checkpointer.init_summary
            stored_arguments.publish(self._context.runtime, durable, summary)
        self._commits.on_started()

    def _load_init_summary(self, *, has_new_creator: bool) -> None:
        """Keep the summary of the arguments that __init__ got, and refuse a resume with others."""
        stored, given = self._contents.init_summary, self._instance.spec.init_summary
        is_created = self._contents.checkpoint is not None
        self._parts.checkpointer.init_summary = stored if is_created else given
        if is_created and has_new_creator:  # The creator may have been unable to read the summary.
            constructor_arguments.check(self._instance.description, stored, given)

    # -- A new actor -----------------------------------------------------------------------------

    def _create(self, construct: Construct) -> None:
        instance, parts, start = self._instance, self._parts, self._start
        instance.adopt(version := load_requested(self._context, start.class_id), None)
        imported.add_packages_of(version.cls)
        seed = int.from_bytes(os.urandom(8), "big") >> 1 | 1
        rng_state.seed_rngs(seed)
        rng = rng_state.dump_rng_state() if rng_state.TORCH_RNG_MODULE in sys.modules else b""
        origin = version.origin(parts.deduplicator.identity, instance.actor)
        creation = (seed, start.class_id, start.arguments, rng, origin)
        self._commits.set_created(is_created=False)
        self._log.journal.append(CREATION, packb(creation))
        self._log.archive.write_code()
        self._log.interactions.reset()
        parts.determinants.load(record=True)
        instance.value = construct(version.cls, start.arguments)
        self._commits.set_created(is_created=True)
        self._finish_creation()

    def _finish_creation(self) -> None:
        checkpointer, log = self._parts.checkpointer, self._log
        has_started = self._hook.run()
        log.archive.write_code()
        if self._parts.durability is not None or log.interactions.has_interacted():
            self._write_first_checkpoint()
        elif has_started or not log.is_replayed:
            checkpointer.write_optional(may_postpone=False)
        else:
            checkpointer.write_if_small()

    def _write_first_checkpoint(self) -> None:
        checkpointer = self._parts.checkpointer
        if checkpointer.encode() is None:
            raise errors.SerializationError(checkpointer.failure)
        checkpointer.write()

    # -- An actor with a past --------------------------------------------------------------------

    @contextmanager
    def _blaming_stored_code(self) -> Generator[None]:
        """Name the way forward if the stored code fails, because no edit can repair that code."""
        instance, durability = self._instance, self._parts.durability
        try:
            yield
        except foreign_code.ForeignCodeError as error:
            raise self._error(f"can't be recovered: {error}", str(error)) from None
        except errors.ReplayError, errors.DurabilityError, errors.RuntimeEnvSetupError:
            raise
        except Exception as error:
            is_stored = instance.code_changes.current.stage == REPLAY
            if not is_stored or durability is None or instance.is_crash(error):
                raise
            reason = f"the stored code, which must replay its calls, raised {one_line(error)}"
            advice = f"Remove the cause, or {durability.salvage_advice(last_checkpoint=True)}"
            raise self._error(f"can't be recovered: {reason}. {advice}", reason) from error

    def _bring_back(self, construct: Construct) -> None:
        contents, instance, checkpointer = self._contents, self._instance, self._parts.checkpointer
        selection = self._selection = CodeSelection(
            self._context, instance, contents, self._replayer, self._error, self._migrator
        )
        if selection.is_resumed:
            # This cluster may never have seen the code. An entry follows the texts that it names.
            for digest, data in (
                stored_code.texts_in(contents.code.values()) | contents.code
            ).items():
                self._context.runtime.functions.put(digest, data)
        version, changes = selection.select(self._start), instance.code_changes
        imported.add_packages_of(version.cls)
        imported.store()
        if checkpointer.subscriptions is not None:  # The class has brought the job's namespace.
            checkpointer.subscriptions.load(contents.subscriptions, has_new_id=selection.is_resumed)
        self._replayer.count_crash(instance)
        if selection.is_changed:
            self._parts.attempts.earlier.forgive()
        if selection.is_resumed:
            is_saved = self._resume(version, construct)
        else:
            with sources.without_fetch() if selection.is_changed else nullcontext():
                self._restart(version, construct)
            is_saved = selection.is_changed and checkpointer.write_optional(may_postpone=False)
        if selection.is_changed and not is_saved:
            raise errors.SerializationError(checkpointer.failure)
        if (change := changes.next) is None or self._log.interrupted:
            return
        if store_of(instance.value).has_open_calls():
            return  # The shard reloads after them.
        instance.stop_work()
        if is_saved or checkpoint_for_reload(instance, self._parts):
            if version.is_interim and changes.current.stage == REPLAY:
                self._kill_started_actors()
            raise Reload(change)

    def _kill_started_actors(self) -> None:
        """End the durable actors that the old __zray_start__ has resumed with their old classes.

        The new one would find them by their names, and they would keep that code.
        """
        runtime, numbers = self._context.runtime, self._instance.start_numbers
        for route in [each for each in runtime.session.actors.by_address.values() if each.durable]:
            actor = route.actor
            if owner_of(actor) == runtime.connection.process and number_of(actor) in numbers:
                runtime.actors.kill(actor, route.class_name, no_restart=True)

    def _restart(self, version: ClassVersion, construct: Construct) -> None:
        contents, log = self._contents, self._log
        # The stored code has begun this resume, so the cluster's objects have its functions.
        ends_resume = self._selection.has_new_creator and self._selection.is_changed
        if ends_resume:
            self._instance.adopt(version, None)
        _held = log.pins.recreate(contents.objects, is_resumed=ends_resume)
        self._recover(version, construct, is_resumed=False)
        if ends_resume:
            self._parts.deduplicator.rebind_objects()
        self._queue_interrupted(self._replayer.running_call())
        if contents.checkpoint is None and not contents.calls:
            self._finish_creation_again()
        elif self._parts.outgoing.calls.has_resubmitted or self._hook.has_changed_state:
            log.busy_s += REPLAY_S_MAX  # If interrupted calls delay the checkpoint, it stays due.
            self._parts.checkpointer.write_optional(may_postpone=False)

    def _finish_creation_again(self) -> None:
        """Checkpoint after __init__, because the first incarnation may have died in it."""
        if self._log.interactions.has_interacted() or self._parts.durability is not None:
            self._write_first_checkpoint()
        else:
            self._parts.checkpointer.write_if_small()

    def _resume(self, version: ClassVersion, construct: Construct) -> bool:
        """Recover the state of an earlier run. Return whether a new checkpoint has it."""
        contents, instance, parts = self._contents, self._instance, self._parts
        with sources.without_fetch():
            instance.adopt(version, None)
            self._log.pins.recreate(contents.objects, is_resumed=True)
            self._recover(version, construct, is_resumed=True)
        parts.deduplicator.rebind_objects()
        with self._commits.muted():
            with sources.without_fetch():
                self._finish_orphans()
            instance.mailbox.set_admitted({}, ())  # Only idempotency keys outlast an actor's id.
            return parts.checkpointer.write_optional(may_postpone=False)

    def _recover(self, version: ClassVersion, construct: Construct, *, is_resumed: bool) -> None:
        """Load the checkpoint, or run __init__ again, and replay the finished calls."""
        contents, instance, parts, log = self._contents, self._instance, self._parts, self._log
        instance.adopt(version, None)
        log.interactions.reset()
        if contents.checkpoint is None:
            rng_state.seed_rngs(contents.seed)
            if contents.rng_state:
                rng_state.load_rng_state(contents.rng_state)
            # The previous incarnation may have died in __init__, so new values can follow.
            parts.determinants.load(contents.values, record=not contents.calls)
            parts.attempts.begin_replay(parts.attempts.call)
            had_returned = bool(contents.calls) or self._commits.is_created
            with (
                log_prefix.silent() if instance.incarnation else nullcontext(),
                self._shown_as_replay() if had_returned else nullcontext(),
            ):
                instance.value = construct(version.cls, contents.arguments)
            self._commits.set_created(is_created=True)
            self._hook.run()
        else:
            self._load_checkpoint(version, is_resumed=is_resumed)
        # Without replay, the calls after the latest checkpoint are lost.
        finished = max(self._commits.completed, self._commits.committed if log.is_replayed else 0)
        parts.deduplicator.read(contents.dedup_records, finished=finished)
        tables = parts.deduplicator.table.parents.values()
        # Later checkpoints must keep the classes of the outcomes, which are not unpickled here.
        stored_code.used.update(stored_code.named_in(chain(*map(dict.values, tables))))
        has_calls = bool(self._replayer.finished_calls())
        with (
            self._hook.undone(contents.checkpoint, has_calls=has_calls),
            log_prefix.silent(),
            self._shown_as_replay(),
        ):
            checksums = self._migrator.checksums if self._migrator else ReplayedValues
            self._replayer.run(self._context, instance, checksums)
            foreign_code.check_replay(instance.value)
            if self._migrator is not None:
                self._migrator.check_modules()
            replies = [] if is_resumed else self._replayer.replies
            self._commits.on_replayed(replies)
        if not log.is_replayed:
            self._commits.keep_skipped()
        parts.replies.restore(replies)

    @contextmanager
    def _shown_as_replay(self) -> Generator[None]:
        """Make RuntimeContext.is_replaying true in this actor."""
        self._instance.info.is_replaying = True
        try:
            yield
        finally:
            self._instance.info.is_replaying = False

    def _load_checkpoint(self, version: ClassVersion, *, is_resumed: bool) -> None:
        contents, instance, parts, log = self._contents, self._instance, self._parts, self._log
        checkpoint, pending = contents.checkpoint, log.pins.ledger.submissions
        assert checkpoint is not None
        self._commits.restore(checkpoint.completed)
        anchor = instance.info.database
        anchor.version, anchor.key_count, anchor.timer_count = checkpoint.shard
        instance.mailbox.set_admitted(checkpoint.last_numbers, checkpoint.late)
        self._replayer.replies += checkpoint.replies
        rows = with_dependencies(checkpoint.pending, {x.result: x for x in checkpoint.pending}.get)
        if is_resumed:
            finished = contents.answered | contents.objects.keys()
            rows, lost = resumed_rows(rows, finished)
            for method in lost:
                reason = "an argument was to come from work of the last run that can't run again"
                text = f"{instance.description} can't call {method}: {reason}"
                self._context.report_failure(instance.class_name, errors.OwnerDiedError(text))
            held = list[Any]()
        else:
            rows, held = pending.lost(rows, contents.answered)
            inputs = (each for row in rows if is_always_resent(row) for each in row.inputs)
            log.pins.ledger.released += map(restore, inputs)  # A further crash needs them again.
            parts.replies.expired.update(checkpoint.expired)
        if checkpoint.clock is not None:
            parts.timers.clock.restore(checkpoint.clock)
        held += parts.timers.reserve(checkpoint.timers)
        held += pending.resubmit(rows, self._context.values, parts.outgoing.calls, is_resumed)
        with parts.replaying(), log_prefix.silent():
            instance.value = version.decode(contents.state)
            restore_references(instance.value, checkpoint.references)
            parts.timers.load(checkpoint.timers)
            log.pins.retain_created()
        held.clear()  # The state has its own references now.
        if self._migrator is not None:
            self._migrator.convert_state()
        restore_rows(instance.value, contents.rows)
        self._hook.run()
        store_of(instance.value).keep_texts(contents.code)
        self._selection.check_state(store_of(instance.value))
        rng_state.load_rng_state(contents.rng_state)

    # -- Interrupted calls -----------------------------------------------------------------------

    def _queue_interrupted(self, running: JournaledCall | None) -> None:
        """Queue the uncommitted calls whose partial effects other processes may have seen."""
        instance, log = self._instance, self._log
        attempts = self._contents.sending_calls()
        if running is not None and all(each.identity != running.identity for each in attempts):
            attempts.append(JournaledCall(running.row))
        for attempt in attempts:
            call = call_of(attempt, instance)
            call.must_finish = attempt.has_sent
            if instance.mailbox.is_new(members_of(call)[0]):
                earlier = self._parts.attempts.earlier.get(call_id_of(call))
                ids = (
                    earlier.first_of(HANDLES) if earlier and not self._selection.is_resumed else ()
                )
                log.interrupted.append(InterruptedCall(call, attempt, [*map(restore, ids or ())]))
                self._parts.recorder.pin_earlier(attempt)
        if self._migrator is not None:
            self._migrator.convert_interrupted()
        if instance.code_changes.may_roll_back:
            store_of(instance.value).check_code()

    def _finish_orphans(self) -> None:
        """Finish the calls of an earlier run that have already called other journaled actors."""
        instance, log = self._instance, self._log
        self._queue_interrupted(None)
        if not log.interrupted:
            return
        self._parts.determinants.load(record=log.is_replayed)
        with self._context.early_ready.answering(instance.actor):
            while log.interrupted:
                call = log.interrupted[0].call
                instance.mailbox.admit(call, is_replayed=True)
                if call.returns == STREAMING:
                    self._context.outbound.abandon_stream(call.client, call.number)
                self._parts.executor.run(call, None)
                if instance.ended and (change := instance.code_changes.next) is not None:
                    raise Reload(change)  # The call has been undone.
