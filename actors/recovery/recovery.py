"""Rollback recovery for one actor: checkpoints, pessimistic logging and deterministic replay.

An actor must survive a crash of its worker without losing a call or running one twice. Its methods
run serially, so its state follows from a checkpoint, the calls after it, and their nondeterministic
inputs. All three are in its *journal*, a memory-mapped file that outlives the worker.

- Logging. A call is written to the journal before it runs (call_log.py).
- Determinants. Clock readings and random bytes are logged as the call reads them, and so are the
  results of put, get, wait and actor calls (replay/).
- Commit. A reply leaves only after the journal has its call or a checkpoint after it (commits.py).
  With survives="node" it also waits until another node has the journal that far, and with `durable`
  until the journal is on the disk (output_commit.py).
- Checkpoints. Replay cannot repeat other interactions, such as the submission of a task, so a
  checkpoint precedes the reply of any call that has had one. Checkpoints also bound the time of a
  replay (checkpointer.py). With recovery="state", every change waits for one and nothing is
  replayed.
- Restart. The new incarnation loads the latest checkpoint, replays the finished calls with their
  determinants and without their output, and then reruns the interrupted call before all others
  (restore.py).
- Attempts. A call that runs again gets the values on which its earlier outputs depended, and must
  repeat those outputs. One that has killed three incarnations fails alone (attempts.py).
- Call deduplication. Callers resend unanswered calls, which are recognized by their numbers and
  answered from the recovered replies (reply_log.py). A caller that is itself retried numbers its
  calls differently, so those carry idempotency keys (idempotency_keys.py, dedup_table.py).

The invariant is that every reply a caller has seen can be reproduced from the journal.

The state consists of the instance's attributes and the global random generators. Class attributes,
globals and threads are not part of it, and datetime.now(), an unseeded random.Random(), files and
the network are not recorded. The journal therefore has a checksum of each result. Recovery fails
with ReplayError if a replayed result differs, if a replay has killed three incarnations in a row,
or if the journal is damaged.
"""

import contextlib
import os
from collections.abc import Callable, Iterable, Sequence, Set
from typing import Any

from zray import errors
from zray.client.call_timers import Timer
from zray.journal.checkpoints import Reply
from zray.journal.journal_reader import ABORTED
from zray.protocol.packing import packb
from zray.protocol.rows import ActorStart
from zray.serialization import bindings

from .. import current_task
from ..actor_call import ActorCall
from ..execution_context import ExecutionContext
from ..methods.instance import Instance
from ..telemetry.events import CoalescedSpan
from . import recorded_clocks
from .attempt_log import warn_of_standing_calls
from .cancellation import Cancellations
from .components import Components
from .context_switch import ContextSwitcher
from .idempotency_keys import IdempotencyKeys, origin_of
from .restore import Construct, Restorer, checkpoint_for_reload
from .state_store import store_of


class Recovery:
    """The view of one incarnation's journal that its worker has.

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
        *,
        switcher: ContextSwitcher | None = None,
    ) -> None:
        self._context, self._instance = context, instance
        self.parts = parts = Components(context, instance, exits, cancellations, switcher)
        self.commits = parts.commits
        self.log = parts.log
        self.executor = parts.executor
        self.run: Callable[[ActorCall, CoalescedSpan | None], None] = parts.executor.run
        self.cancel_children: Callable[[Iterable[int], bool], None] = cancellations.cancel_children
        self._switcher, self.needs_setup = switcher, switcher is not None
        self.timers = parts.timers
        self.rng_state = parts.rng_state
        self.idempotency_keys = IdempotencyKeys()
        self.is_restored = False
        self.read_for_keys: recorded_clocks.ReadDeterminant | None = None
        """Set in a shard, whose keys record their own values."""
        if switcher is None:
            self.install_hooks()
            running = instance.running
            recorded_clocks.install(
                self.read_determinant,
                lambda: current_task.main is running or self.read_for_keys is not None,
                self.mark_unreplayable,
            )

    def restore(self, construct: Construct, start: ActorStart) -> None:
        """Create the actor's instance, or restore it from the journal."""
        restorer = Restorer(self._context, self._instance, self.parts, start)
        with restorer.loading():
            restorer.run(construct)
        self.is_restored = True
        self.timers.start()

    def preserve_failed_journal(self) -> None:
        """Rename the journal after a failed recovery, so that the node does not delete it."""
        if self.parts.durability is None:
            with contextlib.suppress(OSError):
                os.replace(self.log.journal.path, f"{self.log.journal.path}.failed")

    def abort_calls(self, calls: Sequence[ActorCall], label: str) -> None:
        """Forget the running calls, which have crashed the actor. No restart reruns them."""
        if (attempts := self.parts.attempts.current) is not None:
            warn_of_standing_calls(label, attempts.count_calls(), attempts.count_steps())
        journal = self.log.journal
        journal.append(ABORTED, packb([[call.client, call.number] for call in calls]))
        process = self._context.runtime.connection.process
        own = {call.number for call in calls if call.client == process}
        self.parts.outgoing.abandon(own, self.parts.attempts.count_failure())
        self.commits.abort()
        if self.parts.durability is not None:
            self.parts.durability.sync()

    def absolve_running_call(self) -> None:
        """Keep a failed start from counting against the call that an earlier crash interrupted."""
        self.log.journal.resume()
        self.commits.excuse()

    def request_checkpoint(self) -> None:
        """Have a checkpoint follow the running call, if any other call has run since the last."""
        commits, checkpointer = self.commits, self.parts.checkpointer
        if not self.log.pins.is_replaying and commits.completed > commits.checkpointed:
            if checkpointer.encode() is None:
                raise errors.SerializationError(checkpointer.failure)
            self.mark_unreplayable()

    def store_subscriptions(self) -> None:
        if (subscriptions := self.parts.checkpointer.subscriptions) is not None:
            subscriptions.store()

    def end_for_reload(self) -> None:
        """Checkpoint and end the incarnation, once its interrupted calls have finished."""
        instance = self._instance
        is_busy = (
            instance.ended or self.log.interrupted or store_of(instance.value).has_open_calls()
        )
        if not is_busy:
            instance.stop_work()
            if checkpoint_for_reload(instance, self.parts):
                instance.end()

    def before_exit(self) -> None:
        """Write a durable actor's last checkpoint, from which changed code can resume."""
        durability, commits = self.parts.durability, self.commits
        if durability is not None and self.is_restored:
            if commits.running > commits.checkpointed or commits.completed > commits.running:
                self.parts.checkpointer.write_optional(may_postpone=False)
            durability.sync()

    def callers(self) -> set[bytes]:
        """Return the processes and origins for which the journal keeps something (any thread)."""
        parts, table = self.parts, self.parts.deduplicator.table
        processes = {*parts.replies.recovered, *parts.replies.expired, *self.log.pins.refusals}
        processes.update(parts.timers.senders.watched)
        origins = {each.origin for each in [*parts.attempts.earlier.values()]}
        return {*processes, *origins, *map(origin_of, table.parent_ids())} - {b""}

    def forget(self, gone: Set[bytes]) -> None:
        """Drop all of that for those that have no call here, and will never send one again."""
        parts, table = self.parts, self.parts.deduplicator.table
        table.remove_parents([each for each in table.parent_ids() if origin_of(each) in gone])
        parts.attempts.earlier.forget(gone)
        parts.replies.forget(gone)
        parts.timers.senders.on_gone(gone)
        for each in self.log.pins.refusals.keys() & gone:
            del self.log.pins.refusals[each]

    # -- The rest of the CallJournal protocol ----------------------------------------------------

    @property
    def is_replaying(self) -> bool:
        return self.log.pins.is_replaying

    def activate(self) -> bool:
        return self._switcher is not None and self._switcher.activate(self)

    def deactivate(self) -> None:
        assert self._switcher is not None
        self._switcher.deactivate()

    def skip_cancelled(self, call: ActorCall) -> None:
        self.executor.skip(call, cancelled=True)

    def skip_duplicate(self, call: ActorCall) -> bool:
        self.executor.skip(call, cancelled=False)
        return self.executor.resend(call)

    def has_expired(self, call: ActorCall) -> bool:
        return call.number <= self.parts.replies.expired.get(call.client, -1)

    def answer(self, reply: Reply) -> None:
        self.parts.checkpointer.watchdog.commit_if_lent()
        self.commits.answer([reply])

    def replacing_timer(self, timer_id: bytes, function: Callable[..., Any]) -> Callable[..., Any]:
        return self.timers.replacing(timer_id, function)

    def owns_timer(self, timer: Timer) -> bool:
        return self.timers.owns(timer)

    # -- The ActorContext protocol ---------------------------------------------------------------

    def install_hooks(self) -> None:
        """Direct what this worker's user code does to this actor's journal."""
        hooks, parts = self._context.runtime.hooks, self.parts
        self._context.journaled = parts.outgoing
        version = self._instance.version
        bindings.activate(None if version is None else version.codec.table)
        hooks.recorder, hooks.on_unreplayable = parts.recorder, self.mark_unreplayable
        hooks.before_passing = parts.log.pins.await_replicas if parts.output_commit else None

    def uninstall_hooks(self) -> None:
        hooks = self._context.runtime.hooks
        self._context.journaled = hooks.recorder = hooks.before_passing = None
        hooks.on_unreplayable = lambda: None
        bindings.activate(None)
        if self.parts.durability is not None:
            self.parts.durability.sync()
            self.parts.durability.deactivate()

    def read_determinant(self, name: str, source: Callable[[], Any]) -> Any:
        if current_task.step() or (self._instance.loop and current_task.is_background()):
            return source()
        return (self.read_for_keys or self.parts.determinants.read)(name, source)

    def mark_unreplayable(self) -> None:
        self.log.interactions.mark_unreplayable()

    def set_blocked(self, *, is_blocked: bool) -> None:
        self.commits.excuse(is_excused=is_blocked)
        if not (is_blocked or self.parts.recorder.is_paused):
            self.mark_unreplayable()

    def suspend_journal(self) -> None:
        self.parts.checkpointer.watchdog.commit_if_lent()
        if self.parts.durability is not None:
            self.parts.durability.sync()
        self.log.journal.suspend()

    def resume_journal(self) -> None:
        self.log.journal.resume()
        self.log.interactions.reset()  # The counters include the interactions of other actors.
        if self.parts.durability is not None:
            self.parts.durability.activate()

    def close(self) -> None:
        self.suspend_journal()
        self.parts.outgoing.close()
        self.parts.log.pins.ledger.close()
        if self.parts.durability is not None:
            self.parts.durability.unlock()


def recovery_of(instance: Instance) -> Recovery | None:
    """Return the whole journal of an actor, which its Instance knows only as a CallJournal."""
    return instance.recovery if isinstance(instance.recovery, Recovery) else None
