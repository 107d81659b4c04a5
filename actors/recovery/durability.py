"""Opens, locks and syncs the journal of a durable actor. output_commit.py says when it syncs.

If the disk is full, the actor waits for space. If the disk fails, the actor ends with
DurabilityError, and its files hold the state behind every reply that has left. An actor with a
replica restarts instead.
"""

import contextlib
import os
import time
from typing import NoReturn

from zray import errors
from zray.client.core_worker import CoreWorker
from zray.journal import durable_directory, durable_files
from zray.journal.durable_journal import DurableJournal
from zray.journal.journal import DISK_FULL, DamagedFileError
from zray.journal.output_hold import OutputHold
from zray.protocol import messages, outcome
from zray.protocol.codec import encode
from zray.protocol.end_reasons import CRASHED
from zray.protocol.method_names import SHARD_CODE
from zray.protocol.specs import DurableSpec
from zray.serialization.exceptions import encode_exception

from ..execution_context import ExecutionContext
from ..methods.instance import Instance
from .output_commit import SyncGate, restart_from_copies

_EXIT_WAIT_S = 1.0
"""The node must learn why the actor has ended before it sees the worker's exit."""


class Durability:
    """The locked and synced journal of one durable actor.

    Args:
        node_path: the journal's path if it is in the node's directory.

    Raises:
        DurabilityError: the journal is in use, damaged or missing, or the disk fails.
        OSError: the disk is full. The caller should try again.
    """

    def __init__(
        self, context: ExecutionContext, instance: Instance, spec: DurableSpec, node_path: str
    ) -> None:
        self._context, self._instance, self._spec = context, instance, spec
        self._directory = spec.directory or os.path.dirname(node_path)
        self._is_locked = False
        self.is_replicated = instance.spec.survives_node and not spec.directory
        try:
            self.journal = self._open(node_path)
        except BaseException as error:
            self.unlock()
            if spec.directory and not durable_directory.is_visible(spec):
                context.load_failed(error)
            raise
        self._is_replayed = instance.spec.recovery != "state"
        self._synced_number = 0
        hooks, variables = context.runtime.hooks, context.runtime.job.env_vars
        gate = hooks.before_send
        self._gate = hooks.before_send = gate if isinstance(gate, SyncGate) else SyncGate()
        if not spec.directory:
            self._gate.hold = OutputHold(self._directory)
            hooks.before_rpcs = self._gate.hold.wait
        self.activate()
        context.outbound.batch_for_syncs()
        if variables.get("PYTHONHASHSEED") == spec.hash_seed:
            del variables["PYTHONHASHSEED"]  # The actor's tasks need no workers of their own.

    def _open(self, path: str) -> DurableJournal:
        spec, instance = self._spec, self._instance
        try:
            if spec.directory:
                durable_directory.lock(spec)
                self._is_locked = True
                self._check_namespace()
                path = durable_directory.journal_path_of(spec)
            if instance.lifecycle.has_journal and not os.path.exists(path):
                raise self.damage_error(f"its journal {path} is missing")
            journal = durable_files.open_journal(spec, path)
        except DamagedFileError as error:
            raise self.damage_error(str(error)) from None
        except OSError as error:
            if error.errno in DISK_FULL:
                raise
            raise self.error(f"{path} can't be written ({error})", _DISK_ADVICE) from None
        instance.info.database.is_verified = True
        if spec.directory:
            durable_directory.describe_holder(spec, instance.description)
        return journal

    def _check_namespace(self) -> None:
        """Refuse to start empty beside a state that has appeared since the creator has looked."""
        if durable_directory.find_state(self._spec) not in (None, self._spec):
            reason = f"{self._directory} has its state under the other default namespace"
            raise self.error(reason, "create the actor again, which resumes that state")

    def damage_error(self, reason: str) -> errors.DurabilityError:
        is_on_node = not self._spec.directory
        advice = durable_directory.damage_advice(self._directory, is_on_node=is_on_node)
        return self.error(
            reason, f"{advice}. zray.kill(actor, delete_state=True) gives the state up"
        )

    def error(self, reason: str, advice: str) -> errors.DurabilityError:
        text = f"{self._instance.description} can't run: {reason}. To go on, {advice}"
        return errors.DurabilityError(text, actor_id=self._instance.actor.hex(), reason=reason)

    def salvage_advice(self, *, last_checkpoint: bool = False) -> str:
        """Return the clause of an error that says how to go on with the last good state."""
        return durable_directory.salvage_advice(
            self._directory,
            is_on_node=not self._spec.directory,
            last_checkpoint_of=self._spec.name if last_checkpoint else "",
        )

    def activate(self) -> None:
        """Make the gate sync this journal, which is about to be written."""
        self._gate.active = self
        self._gate.unsynced[self] = None

    def deactivate(self) -> None:
        """Make the gate forget this journal, which is closed and was the last one written."""
        self._gate.active = None
        self._gate.unsynced.pop(self, None)

    def sync(self) -> None:
        # The start of a read needs no sync. A single actor's call that has submitted work does, so
        # that nothing leaves an actor whose disk has failed. A shard commits before such an output.
        number = self._context.runtime.session.tasks.next_number
        has_submitted = (
            number != self._synced_number and SHARD_CODE not in self._instance.spec.methods
        )
        self._synced_number = number
        try:
            self.journal.sync(with_running=self._is_replayed or has_submitted)
        except OSError as error:
            self.on_failed_write("synced", error)

    def on_failed_write(self, action: str, error: OSError) -> NoReturn:
        """Restart or end the actor, because the kernel may have dropped its dirty pages."""
        reason = f"{self.journal.path} could not be {action} ({error})"
        if error.errno in DISK_FULL:  # NFS and copy-on-write file systems report it this late.
            restart_from_copies(self._instance.description, reason)
        self.abort(reason)

    def abort(self, reason: str, advice: str = "") -> NoReturn:
        """End the actor, because its state cannot be stored (any thread)."""
        if self.is_replicated and not advice:
            restart_from_copies(self._instance.description, reason)
        abort_actor(
            self._context.runtime, self._instance, self.error(reason, advice or _DISK_ADVICE)
        )

    def unlock(self) -> None:
        if self._is_locked:
            self._is_locked = False
            durable_directory.unlock(self._spec)


def abort_actor(runtime: CoreWorker, instance: Instance, error: errors.ZrayError) -> NoReturn:
    """End an actor and its worker at once, and let no further message out (any thread)."""
    connection = runtime.connection
    cause = outcome.error(encode_exception(error, where=instance.class_name, pid=os.getpid()))
    connection.send_lock.acquire()
    with contextlib.suppress(OSError):
        exit_message = encode(messages.ActorExit(instance.actor, cause, CRASHED))
        connection.rpc_stream.send([exit_message], lambda: None)
        time.sleep(_EXIT_WAIT_S)
    os._exit(1)


_DISK_ADVICE = "free or repair the disk, and create the actor again. No answered call is lost"
