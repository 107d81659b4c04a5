"""Journals the attempts of an actor's calls: the I/O layer of attempts.py."""

import contextlib
import sys
import time
from collections.abc import Callable, Generator, Sequence
from threading import get_ident
from typing import Any

from zray import errors
from zray.interrupts.reentrancy import calls_user_code
from zray.journal.checkpoints import AttemptRecord
from zray.journal.journal_reader import ATTEMPT
from zray.protocol.ids import number_of, owner_of
from zray.protocol.method_names import MethodField, is_system, key_of, name_of, public_name
from zray.protocol.packing import packb
from zray.session.routes import ActorRoute

from .. import current_task
from ..actor_call import ActorCall
from ..execution_context import ExecutionContext
from ..generators import iterator_of
from ..method_warnings import warn_once
from ..methods.batches import members_of
from ..methods.instance import Instance
from ..multiple_returns import snapshot_of
from ..values import is_for_gateway
from .attempts import (
    IN_STEP,
    LOST_RESULT,
    NEW_CALL,
    POISON_CRASHES,
    QUERY,
    REFUSED,
    Attempts,
    AttemptTable,
    SentCall,
    call_id_of,
    origin_of_call,
)
from .call_log import CallLog
from .idempotency_keys import STREAM, is_of_stream
from .output_checksums import OutputChecksums
from .output_commit import OutputCommit

NewCall = tuple[bytes, SentCall]


class AttemptLog:
    """The attempts of one actor's calls. Only the thread that runs those calls may use it."""

    advice = (
        "Let outputs depend only on the state, the arguments and recorded values: time.time() is"
        " recorded, and zray.step() records any other, such as datetime.now(), a file or a task's"
        " result"
    )
    """What the user can do about a repeat that differs."""

    def __init__(
        self,
        context: ExecutionContext,
        instance: Instance,
        log: CallLog,
        output_commit: OutputCommit | None,
        outlive_caller: Callable[[ActorCall], None],
    ) -> None:
        self.outlive_caller = outlive_caller
        self.run_step: Callable[[Callable[[], Any]], Any] | None = None
        """Steps.run() of the running call, once that has taken a step."""
        self._instance, self._log, self._output_commit = instance, log, output_commit
        self.tasks, self._process = context.runtime.session.tasks, context.runtime.session.process
        self.earlier = AttemptTable()
        self._fingerprints = context.fingerprints
        self._fingerprints.follow_journaled_calls()
        self.call = ActorCall(b"", 0, b"", 0, "", 0, b"")
        self.has_caller = True
        """False if the actor itself may run the call again, as it does for a key's timer."""
        self.first_number = 0
        """This process's first number for something that the running call has created."""
        self.current: Attempts | None = None
        """Created on first use, because most calls read and send nothing."""
        self._uncommitted: list[Attempts] = []
        """The finished calls that wait for a checkpoint. A later call's output depends on them."""
        self.is_repeat = False
        self._placed: tuple[bytes, SentCall, int] | None = None
        """The arguments of Attempts.on_submitted() for the call that is being submitted."""

    def begin(self, call: ActorCall) -> errors.ZrayError | None:
        """Start an attempt of a call, or return why it must not run."""
        self.call = call
        self.first_number = self.tasks.next_number
        if self.current is not None:
            if self._log.commits.is_dirty:
                self._uncommitted.append(self.current)
            self.end()
        if not self.earlier or (attempts := self.earlier.get(call_id_of(call))) is None:
            return None
        self.earlier.is_changed = True
        attempts.origin = origin_of_call(call) if self.has_caller else b""
        if attempts.crashes >= REFUSED:
            self.earlier.forgive(time.time())
        if attempts.unsaved:
            return self._unsaved_error(attempts)
        if attempts.refusal:
            return self.refusal_error(attempts)
        if attempts.crashes >= POISON_CRASHES:
            attempts.crashes = REFUSED
            print(error := self._poison_error(attempts), file=sys.stderr)
            if call.target.idempotency_key is None:
                attempts.forget_values()
            return error
        self.earlier.pop(attempts.call_id, None)
        self.current, self.is_repeat = attempts, True
        attempts.begin_repeat()
        return None

    def end(self) -> None:
        """Forget the last call. Reference cycles would keep its arguments and outcomes alive."""
        if self.current is not None:
            self.current.rewind_steps()
            self.current.outputs = None
        self.current, self.is_repeat, self.run_step = None, False, None

    def begin_replay(self, call: ActorCall) -> None:
        """Give a finished call, or __init__, the outcomes of its steps."""
        self.end()
        self.call = call
        self.current = self.earlier.take_finished(call_id_of(call))

    def separate_from_logged(self) -> None:
        """Keep the running call's records apart from those of a logged call with the same id."""
        if not self.is_repeat:
            record = AttemptRecord(call_id_of(self.call), 0.0, 0, 0, [(NEW_CALL, None)], b"")
            self._log.journal.append(ATTEMPT, packb(record))

    @property
    def running(self) -> Attempts:
        if self.current is None:
            self.current = Attempts(call_id_of(self.call))
            self.current.origin = origin_of_call(self.call) if self.has_caller else b""
        return self.current

    def read(self, name: str, source: Callable[[], Any]) -> Any:
        """Return a value of the running call, which is that of an earlier attempt if it had one."""
        return self.running.read(name, source) if self._log.commits.is_in_call else source()

    # -- The Attempt protocol (zray/client/hooks.py) ---------------------------------------------

    @property
    def is_stored(self) -> bool:
        if self.is_repeat or not self.has_caller:
            return True
        # Only the calls of a task have tags.
        keys = (each.target.idempotency_key for each in members_of(self.call))
        return self.call.client == self._process or any(key and not key.tag for key in keys)

    def note(self, label: str, value: Any) -> None:
        # Another thread would race with this one to create the attempt.
        if (attempts := self.running if self._is_own_thread() else self.current) is not None:
            attempts.note(label, value)

    def noted(self, label: str) -> Any:
        return None if self.current is None else self.current.notes.get(label)

    def noted_earlier(self, label: str) -> Any:
        return None if self.current is None else self.current.first_of(label)

    def recorded_kind(self) -> int | None:
        """Return the kind of fingerprint of the running call's recorded outputs or steps."""
        if (attempts := self.current) is None:
            return None
        return attempts.kind_of_checksums() or attempts.kind_of_steps()

    def _is_own_thread(self) -> bool:
        execution = self.call.execution
        return execution is not None and execution.thread == get_ident()

    # -- Outputs ---------------------------------------------------------------------------------

    def before_output(self, *, has_record: bool = False) -> None:
        """Make all that the next output depends on as safe as the actor's state.

        Args:
            has_record: the caller has written a record that the output depends on too.
        """
        if (self.write_unlogged() or has_record) and self._output_commit is not None:
            self._output_commit.await_journal()

    def write_unlogged(self) -> bool:
        """Write the entries that the journal lacks, and return whether there were any."""
        unlogged = [each for each in (*self._uncommitted, self.current) if each and each.unlogged]
        self._uncommitted.clear()
        for each in unlogged:
            self._write(each)
        return bool(unlogged)

    def add_task(self) -> bool:
        """Warn if a repeat submits a task again. Return whether the call has a new entry."""
        is_repeat = None if current_task.step() else self.running.add_task()
        if is_repeat:
            warn_once(
                f"{self.label} runs again, and submits its tasks again. If one of them must not run"
                " twice, wait for it inside zray.step()"
            )
        return is_repeat is False

    def place_call(
        self, route: ActorRoute, method: MethodField, arguments: object, position: int
    ) -> tuple[int, NewCall | None]:
        """Match a call to a journaled actor with those of the earlier attempts.

        Returns the position of its idempotency key, and the arguments of Attempts.add_call() unless
        it is a repeat. Raises CallRecoveryError if it differs.
        """
        self._placed, attempts = None, self.running
        self.refuse(attempts.refusal)
        is_own = owner_of(route.actor) == self._process and route.durable is None
        if is_own and number_of(route.actor) >= self.first_number:
            return position, None  # Each attempt creates such an actor, which has seen no other.
        target = route.identity + (key_of(method) or b"") + STREAM * is_of_stream(position)
        if (step := current_task.step()) is not None:
            target = IN_STEP + packb(step.position) + target
        outputs = self._outputs()
        (checksum, marks, kind), refs = outputs.of_call(arguments, target)
        name, branch = name_of(method), current_task.branch()
        if route.is_shard and key_of(method) is None and name != "keys":
            branch = QUERY
        call = SentCall(name, checksum, position, branch, marks, kind)
        placed, is_new = attempts.place_call(target, call)
        if not placed:
            self.refuse(attempts.difference())
        if refs:
            earlier = None if is_new else attempts.earlier_marks(target, placed)
            self.refuse(outputs.on_passed(refs, earlier, self._after_read))
        self._placed = target, call, placed
        if placed != position:
            self._log.interactions.mark_unreplayable()  # A replay would count in its own order.
            call = call._replace(position=placed)
        return placed, (target, call) if is_new else None

    def on_submitted(self) -> None:
        if self._placed is not None:
            self.running.on_submitted(*self._placed)
            target, _call, position = self._placed
            self._outputs().on_submitted(target, position)
            self._placed = None

    def _outputs(self) -> OutputChecksums:
        attempts = self.running
        if attempts.outputs is None:
            attempts.outputs = OutputChecksums(self._fingerprints, attempts, self.first_number)
        outputs: OutputChecksums = attempts.outputs
        return outputs

    def _after_read(self, difference: str) -> None:
        """Journal the values of passed references, or refuse the call when it next acts."""
        if difference:
            self._note_refusal(difference)
        else:
            self.before_output()

    def _check_item(self, index: int, value: Any) -> str:
        outputs, earlier = self._outputs(), self.running.earlier_item(index)
        item, refs = outputs.of_item(value)
        difference = self.running.refusal or self.running.add_item(index, item)
        if difference or not refs:
            return difference
        return outputs.on_passed(refs, earlier.marks if earlier else None, self._after_read)

    @calls_user_code
    def checked_items(self, generator: Any) -> Generator[Any]:
        """Yield the items of a generator, each after the journal has its checksum."""
        iterator, has_consumer = iterator_of(generator), True
        is_data = is_for_gateway(self.call.method)
        with contextlib.ExitStack() as stack:
            stack.callback(getattr(iterator, "close", lambda: None))
            is_repeat, self.is_repeat = self.is_repeat, False  # The items are no results.
            try:
                for index, item in enumerate(iterator):
                    # The pickle comes first, because a reducer may change its object.
                    snapshot = item if is_data else snapshot_of(item)
                    self.refuse(self._check_item(index, item))
                    self.before_output()
                    if has_consumer:
                        try:
                            yield snapshot
                        except GeneratorExit:
                            has_consumer = False
                    # The state must include whatever has led to the calls of an earlier attempt.
                    if not (has_consumer or self.running.unrepeated_call()):
                        is_repeat = False  # It may stop early, because its consumer has gone.
                        return
            finally:
                self.is_repeat = is_repeat

    def check_result(self) -> None:
        """Raise CallRecoveryError if a repeated call has returned with other outputs."""
        if self.is_repeat:
            self.refuse(self.running.refusal or self.running.difference())

    def check_error(self, error: BaseException) -> None:
        """Refuse a repeated call that has failed because one of its first replies is gone."""
        if isinstance(error, BaseExceptionGroup):
            for each in error.exceptions:
                self.check_error(each)
        elif self.is_repeat and getattr(error, "reason", None) == LOST_RESULT:
            self._note_refusal(f"repeated a call, but {LOST_RESULT}")

    def refuse(self, difference: str) -> None:
        if difference:
            self._note_refusal(difference)
            raise self.refusal_error(self.running)

    def _note_refusal(self, difference: str) -> None:
        if not self.running.refusal:
            self.running.refuse(difference)
            print(self.refusal_error(self.running), file=sys.stderr)  # The caller may be gone.

    def must_undo(self) -> bool:
        """Return whether the attempt that has just ended differs, so that it must not commit."""
        self.running.outputs = None
        if self.is_repeat and (difference := self.running.difference()):
            self._note_refusal(difference)
        return bool(self.running.refusal)

    def refusal_error(self, attempts: Attempts) -> errors.CallRecoveryError:
        return self._error(
            f"a repeated attempt of {self.label} has {attempts.refusal}",
            attempts,
            self.advice,
        )

    # -- Failures --------------------------------------------------------------------------------

    def count_crash(self, call_id: int) -> None:
        """Record that a call was running when the last incarnation died."""
        attempts = self.earlier[call_id]
        attempts.crashes += 1
        self._write(attempts)

    def count_failure(self) -> int:
        """Record that the running call has raised a listed exception, and return how often."""
        attempts = self.running
        attempts.failures += 1
        attempts.unlogged.clear()  # No output depends on them, and a retry may need a new time.
        self._write(attempts)
        return attempts.failures

    def on_unsaved(self, suspects: Sequence[ActorCall], reason: str) -> None:
        """Record the calls after which the state cannot be pickled. Their callers resend them.

        A single suspect then fails. Each of several runs again, and shares no checkpoint.
        """
        self.write_unlogged()
        for call in suspects:
            attempts = Attempts(call_id_of(call))
            attempts.origin = origin_of_call(call)
            if len(suspects) == 1:
                attempts.fail_unsaved(reason)
            self._write(attempts)

    def _unsaved_error(self, attempts: Attempts) -> errors.SerializationError:
        text = (
            f"{self._instance.description} fails a call of {self.label}, and goes on from its last"
            f" checkpoint, because after that call {attempts.unsaved}. Create such an attribute in"
            " __zray_start__, and list it in __zray_transient__"
        )
        if outputs := attempts.standing_outputs():
            text += f". What the call has sent stands: {outputs}"
        else:  # A retried task may send another call with the same id.
            del self.earlier[attempts.call_id]
        return errors.SerializationError(text)

    def _poison_error(self, attempts: Attempts) -> errors.CallRecoveryError:
        return self._error(
            f"its call {self._log.commits.completed + 1}, of {self.label}, has killed"
            f" {POISON_CRASHES} incarnations",
            attempts,
            "The worker's log may say why it has died",
        )

    @property
    def label(self) -> str:
        name, class_name = self.call.target.name or "__init__", self._instance.class_name
        return f"{public_name(name)} of {class_name}" if is_system(name) else f"{class_name}.{name}"

    def _error(self, reason: str, attempts: Attempts, advice: str) -> errors.CallRecoveryError:
        outputs = attempts.standing_outputs()
        standing = f": {outputs}" if outputs else ""
        text = (
            f"{self._instance.description} fails one call and goes on: {reason}. The state is that"
            f" from before the call, but what the call has sent stands{standing}. {advice}"
        )
        return errors.CallRecoveryError(text, actor_id=self._instance.actor.hex(), reason=reason)

    # -- The journal -----------------------------------------------------------------------------

    def _write(self, attempts: Attempts) -> None:
        data = packb(attempts.take_record(time.time()))
        self._log.nbytes += len(data)
        self._log.journal.append(ATTEMPT, data)

    def checkpoint(self, *, always: bool) -> list[AttemptRecord] | None:
        """Forget the finished calls. Return the records of the others, if those have changed."""
        self._uncommitted.clear()
        self.end()
        if always:
            self.earlier.expire_counts(time.time())
        return self.earlier.snapshot() if always or self.earlier.is_changed else None


def warn_of_standing_calls(label: str, count: int, steps: int) -> None:
    """Say that an undone call has changed other journaled actors. Its own error does not."""
    if steps:
        print(
            f"zray: {label} is undone, but {steps} of its steps had begun, and they stand",
            file=sys.stderr,
        )
    if count:
        print(
            f"zray: {label} is undone, but {count} of its calls to journaled actors had already"
            " left, and they stand. Raise before such calls, or retry with max_task_retries",
            file=sys.stderr,
        )
