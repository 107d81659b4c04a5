"""Attaches idempotency keys to this worker's calls to journaled actors.

They cost a task that calls asynchronously about a third of its throughput. So code that is never
rerun sends none: a driver, a task without retries, or an actor without a journal. Nor does a task
send one to a method with deduplicate=False.

Finished parents are reported with the next call, or in a separate call after the worker has been
idle. A task counts as finished after its result has been sent. But a peer link may lose that
result, so a submitter on another node must first send a *receipt*. The request and the receipt
carry all the state. If one is lost, the actor keeps the calls until the retry or the origin ends.
A child task needs the receipts of its ancestors too (ancestor_receipts.py).
"""

import threading
from collections.abc import Callable
from functools import partial
from itertools import chain
from typing import Any

from xxhash import xxh3_128

from zray import errors
from zray.client.actor_client import STREAMING
from zray.client.arguments import Arguments
from zray.client.task_context import Execution
from zray.protocol import knobs, messages
from zray.protocol.deadlines import Deadline
from zray.protocol.ids import OBJECT_ID_BYTES, ObjectId, ProcessId, node_of, number_of, owner_of
from zray.protocol.method_names import (
    POSITION_BYTES,
    READ_ONLY_GROUP,
    REPEATABLE,
    REQUEST,
    TAG,
    IdempotencyKey,
    MethodField,
    ParentId,
    as_awaited,
    complete_prefix,
    group_of,
    idempotent_prefix,
    key_of,
    name_of,
    options_of,
    public_name,
    with_idempotency_key,
)
from zray.protocol.rows import CallingTask
from zray.protocol.sweep import Sweep
from zray.refs import ObjectRef
from zray.serialization.blob import PLAIN
from zray.session.routes import ActorRoute, persistent, sending_key

from .. import current_task
from ..execution_context import ExecutionContext
from ..fingerprints import is_inherited
from ..origins import running_origins
from ..task_ancestry import running_attempt
from ..unchecked_calls import UncheckedCalls
from .ancestor_receipts import AncestorReceipts
from .call_matching import NESTED_BITS
from .dedup_table import callee_of
from .idempotency_keys import IdempotencyKeys, lane_at, lane_of

_READY = "__ray_ready__"
_WITHOUT_REDUCER = frozenset((*PLAIN, ObjectRef))
_UNCONFIRMED_MAX = knobs.tunes(16, tiny=1)
"""The number of finished tasks for which a busy worker asks for one receipt."""
_LONG_PICKLE_BYTES = knobs.tunes(1024, tiny=1)
_RECEIPT_S = 1.0
"""An exiting worker waits this long for receipts. They only let actors free memory early."""


class IdempotentCalls:
    """Submits one worker's calls to journaled actors."""

    def __init__(self, context: ExecutionContext) -> None:
        self._context = context
        self._runtime = context.runtime
        self.idempotency_keys = IdempotencyKeys()
        """In a shared worker, a context switch installs the active actor's generator here."""
        self.of_thread: Callable[[], IdempotentCalls | None] | None = None
        """In a shard, returns the object that counts the calls of a thread apart from its key's."""
        self._lock = threading.Lock()
        """A task may call from several threads."""
        self.has_unreported = False
        """Whether any parent has yet to be reported as finished."""
        self._task: tuple[Execution | None, int] = None, 0
        """The task that made the last call, and its number."""
        self._prefixes: dict[tuple[bytes, str | bytes], bytes] = {}
        """The prefix of that task's method fields, by actor and method."""
        self._attempt = b""
        """The id of that task's attempt, or b"" in a journaled actor, whose calls have no tags."""
        self._last_arguments = b"", 0
        """The digest of the last long pickle and its fingerprint, for a value sent repeatedly."""
        self._checked: object = None
        """The task and the number of routes for which on_submitted() has last searched those."""
        self._sweep = Sweep()
        self._asked: set[ProcessId] = set()
        """The submitters that have not answered the latest requests for receipts."""
        self._ancestors: dict[ParentId, list[ObjectId]] = {}
        """For each child task that has called, the tasks whose receipts it needs."""
        self._receipts = AncestorReceipts(context.runtime, self._on_finished)

    def _parent_id(self, route: ActorRoute, method: MethodField) -> ParentId:
        """Return the id of the calling task or call, or b"" if its call needs no idempotency key.

        Raises:
            CallRecoveryError: the task is a reconstruction, and its call must not run twice.
        """
        execution = current_task.current()
        if execution is None:
            return b""
        if execution.info.actor_id:
            journaled = self._context.journaled
            return b"" if journaled is None or current_task.is_background() else journaled.parent_id
        attempt = running_attempt(self._context.queue.running)
        if attempt is None or not attempt.may_run_again or REPEATABLE in options_of(method):
            return b""
        if attempt.is_reconstruction:
            if _is_safe_to_repeat(route, method):
                return b""
            raise _refusal_of_reconstruction(route, method, execution.name)
        if attempt.ancestors:
            with self._lock:
                self._ancestors[attempt.parent_id] = [*attempt.ancestors, attempt.task_id]
        return attempt.parent_id

    def call(
        self,
        route: ActorRoute,
        method: MethodField,
        returns: int,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        retries: int,
        keepalive: object,
        deadline: Deadline | None = None,
    ) -> int:
        """Submit a call, with an idempotency key if its parent may rerun; return its number."""
        call, rest = self._runtime.actors.call, (keepalive, deadline)
        execution, number = self._task
        current = current_task.local.get() or current_task.main
        if (
            current is execution
            and current is not None
            and current.number == number
            and returns != STREAMING
        ):
            prefix = self._prefixes.get((route.identity, method))
            if prefix is not None:
                generator, actor = self.idempotency_keys, route.identity
                sent = self._encoded(route, args, kwargs)
                tag = self._tag_of(route, method, returns, args, kwargs, sent[0])
                with self._lock:
                    position = generator.next_position(actor)
                field = complete_prefix(prefix, position, tag)
                try:
                    number = call(route, field, returns, *sent, retries, *rest)
                except BaseException:
                    with self._lock:
                        generator.roll_back(actor, generator.at(position))
                    raise
                generator.record_number(actor, number)
                return number
        if (scope := current_task.scope.get()) is not None and scope.is_undone:
            raise errors.TaskCancelledError("this call is not sent, because its sender was undone")
        parent = self._parent_id(route, method)
        if not parent:
            if sending_key.get():  # A key's hook or background task, whose calls are not held.
                method = as_awaited(method)
            return call(route, method, returns, args, kwargs, retries, *rest)
        journaled, step = self._context.journaled, current_task.step()
        lane = lane_of(method, returns == STREAMING, step.position if step else 0)
        if self.of_thread is not None and (other := self.of_thread()) is not None:
            return other.call(route, as_awaited(method), returns, args, kwargs, retries, *rest)
        is_old = lane and returns != STREAMING
        if is_old and journaled is not None and journaled.call_form is not None:
            method, leading = journaled.call_form(method)  # The shard may have run it in that form.
            args, lane = (*leading, *args), 0
        if journaled is not None and journaled.is_skipping:
            self.idempotency_keys.begin(parent)
            self.idempotency_keys.next_position(route.identity, lane, route.name)
            self.has_unreported = True
            return 0
        sent = self._encoded(route, args, kwargs)
        placed = idempotency_key = self._next_idempotency_key(parent, route, lane)
        try:
            if journaled is not None:
                values = _values_of(args, kwargs)
                position = journaled.before_outgoing_call(route, method, values, placed.position)
                placed = IdempotencyKey(parent, position, placed.finished)
                retries = persistent(retries) if route.address else retries
            else:
                placed.tag = self._tag_of(route, method, returns, args, kwargs, sent[0])
                if (unchecked := self._unchecked(returns)) is not None:
                    unchecked.count_earlier(route, key_of(method), placed)
            field = with_idempotency_key(method, placed)
            number = call(route, field, returns, *sent, retries, *rest)
        except BaseException:
            with self._lock:
                self.idempotency_keys.roll_back(route.identity, idempotency_key)
            raise
        self._on_sent(route, method, returns, parent, lane_at(idempotency_key.position), number)
        return number

    def _encoded(
        self, route: ActorRoute, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Pickle arguments before their fingerprint, because a reducer may change its object."""
        if _WITHOUT_REDUCER.issuperset(map(type, (*args, *kwargs.values()) if kwargs else args)):
            return args, kwargs
        return (self._runtime.actors.encode(route, args, kwargs),), {}

    def on_submitted(self) -> None:
        """Record the origins of a task's references if it may pass them to a journaled actor."""
        work, routes = self._context.queue.running, self._runtime.session.actors.routes
        if work is None or not routes:
            return
        execution = current_task.main
        state = execution, execution and execution.current_number(), len(routes)
        if state != self._checked:
            self._checked = state
            attempt = running_attempt(work)
            is_compared = attempt is not None and attempt.may_run_again
            if is_compared and any(each.is_journaled for each in [*routes.values()]):
                self._context.fingerprints.follow_task()

    def _fingerprint_of(self, values: tuple[Any, ...]) -> int:
        fingerprints = self._context.fingerprints
        checksum, marks, _refs = fingerprints.split(values)
        if not marks:
            return checksum
        is_known = all(type(each) is int or is_inherited(each) for each in marks)
        return checksum & ~NESTED_BITS | (fingerprints.of(marks) & NESTED_BITS if is_known else 0)

    def _tag_of(
        self,
        route: ActorRoute,
        method: MethodField,
        returns: int,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        sent: tuple[Any, ...],
    ) -> bytes:
        """Return the TAG of a call of the running task. `sent` are its encoded arguments."""
        if not self._attempt:
            return b""
        digest = b"" if sent is args else _digest_of(sent[0], returns, args, kwargs)
        if args and isinstance(args[0], Arguments):
            args, kwargs = _given_for(args[0])
        of = self._context.fingerprints.of
        values = (returns, len(args), *args)  # A flat tuple is the quickest to hash.
        if kwargs:
            values += tuple(chain.from_iterable(sorted(kwargs.items())))
        if has_refs := ObjectRef in map(type, values):
            fingerprint = self._fingerprint_of(
                tuple(... if type(each) is ObjectRef else each for each in values)
            )
        else:
            digest = digest and digest + bytes([self._context.fingerprints.kind])
            last_digest, fingerprint = self._last_arguments
            if not digest or digest != last_digest:
                fingerprint = self._fingerprint_of(values)
                if digest:
                    self._last_arguments = digest, fingerprint
            # The origin of the reply needs no second pass over the arguments.
            origin = of((route.identity, method, fingerprint))
            running_origins().journaled_calls[threading.get_ident()] = origin
        return TAG.pack(self._attempt, fingerprint, has_refs)

    def _on_sent(
        self,
        route: ActorRoute,
        method: MethodField,
        returns: int,
        parent: ParentId,
        lane: int,
        number: int,
    ) -> None:
        journaled = self._context.journaled
        self.idempotency_keys.record_number(route.identity, number, lane)
        if journaled is not None:  # Only the calls of one lane are answered in order.
            journaled.on_sent(route.identity + lane.to_bytes(POSITION_BYTES, "big"), number)
        elif (unchecked := self._unchecked(returns)) is not None:
            with self._lock:
                unchecked.add(route, *callee_of(method), number)
        elif not lane:
            self._cache_prefix(route, method, parent)

    def _unchecked(self, returns: int) -> UncheckedCalls | None:
        """Return the calls that the running task checks at its end, or None if it is no retry."""
        attempt, execution = running_attempt(self._context.queue.running), current_task.current()
        if attempt is None or execution is None or not attempt.is_retry:
            return None
        if returns == STREAMING:  # A stream may be endless, and nobody starts one unread.
            return None
        with self._lock:
            calls = execution.unchecked_calls or UncheckedCalls(self._runtime, attempt)
            execution.unchecked_calls = calls
        return calls

    def _next_idempotency_key(
        self, parent: ParentId, route: ActorRoute, lane: int
    ) -> IdempotencyKey:
        self.has_unreported = True
        with self._lock:
            has_returned = self.idempotency_keys.begin(parent, self._context.queue.running)
            if self._context.journaled is None:
                count = self.idempotency_keys.attempt % (1 << 32)
                self._attempt = self._runtime.connection.process + count.to_bytes(4)
            if not has_returned:
                return self.idempotency_keys.next(route.identity, lane, route.name)
        # Report the returned parents now, because the actor keeps their outcomes until then.
        self._flush_results()
        self._settle()
        with self._lock:
            return self.idempotency_keys.next(route.identity, lane, route.name)

    def _cache_prefix(self, route: ActorRoute, method: MethodField, parent: ParentId) -> None:
        """Cache the prefix for the running task's next calls to this method."""
        execution = current_task.current()
        if execution is None or execution.values is not None:
            return  # The next item of a map is another task with the same `number`.
        if self._task != (execution, execution.number):
            self._prefixes.clear()
            self._task = execution, execution.number
        self._prefixes[route.identity, method] = idempotent_prefix(method, parent, [])

    # -- Finished parents ------------------------------------------------------------------------

    def _flush_results(self) -> None:
        runtime = self._runtime
        if self._context.journaled is not None:
            return  # The journal already has their outcomes.
        if runtime.hooks.before_wait is not None:
            runtime.hooks.before_wait()  # Sends the results of the running step.
        runtime.sender.flush()

    def _settle(self) -> None:
        """Mark returned parents as finished, if their results have been sent or journaled."""
        journaled = self._context.journaled
        if journaled is not None:
            with self._lock:
                self.idempotency_keys.settle(journaled.may_repeat)
        elif self._context.has_sent_all:
            is_pending = self._runtime.session.actors.by_number.__contains__
            with self._lock:
                self.idempotency_keys.settle(is_pending, self._needs_receipt)
            if len(self.idempotency_keys.unconfirmed) >= _UNCONFIRMED_MAX:
                self._ask_for_receipts()

    def _needs_receipt(self, task: ParentId) -> bool:
        is_child = task in self._ancestors
        return is_child or node_of(task[-OBJECT_ID_BYTES:]) != self._runtime.connection.node

    def _ask_for_receipts(self) -> None:
        with self._lock:
            tasks, self.idempotency_keys.unconfirmed = self.idempotency_keys.unconfirmed, {}
            children = {each: self._ancestors.pop(each, None) for each in tasks}
        rows: dict[ProcessId, list[CallingTask]] = {}
        for parent, actors in tasks.items():
            if ancestors := children[parent]:
                self._receipts.add(parent, actors, ancestors)
                continue
            task = parent[-OBJECT_ID_BYTES:]
            row = CallingTask(number_of(task), parent, actors)
            rows.setdefault(owner_of(task), []).append(row)
        self._asked = {*rows}
        with self._runtime.lock:
            for submitter, asked in rows.items():
                self._runtime.session.outbox.message(submitter, messages.AskReceipt(asked))

    def on_receipt(self, submitter: ProcessId, message: messages.Receipt) -> None:
        """Handle RECEIPT (any thread)."""
        self._receipts.on_receipt(submitter, [each for each in message.tasks if not each.actors])
        for task in message.tasks:
            if task.actors:
                self._on_finished(task.parent, task.actors)
        self._asked.discard(submitter)

    def _on_finished(self, parent: ParentId, actors: list[bytes]) -> None:
        with self._lock:
            self.idempotency_keys.finish(parent, actors)
        self._context.call_soon(partial(setattr, self, "has_unreported", True))

    def report_before_exit(self) -> None:
        """Report the tasks of a worker that may never have been idle."""
        self.report_finished()
        if self._asked:
            self._runtime.receiver.wait_for_work(lambda: not self._asked, _RECEIPT_S)
        self.report_finished()

    def report_finished(self) -> None:
        """Report all finished parents. This is called after the worker has been idle."""
        runtime, journaled = self._runtime, self._context.journaled
        if journaled is not None:
            journaled.on_idle()
        self._task = None, 0
        with self._lock:
            self.idempotency_keys.end()
        # An idle worker comes here every 50 ms, for as long as any of its calls is unanswered.
        is_last = not (journaled.has_pending if journaled else runtime.session.actors.by_number)
        if self._sweep.is_due(self.idempotency_keys.returned_count) or is_last:
            self._settle()
        if self.idempotency_keys.unconfirmed:
            self._ask_for_receipts()
        with self._lock:
            finished = self.idempotency_keys.take_finished()
        for actor, parents in finished.items():
            route = runtime.session.actors.route_of(actor)
            if route is not None:
                self._send_report(route, IdempotencyKey(b"", 0, parents))
        runtime.sender.flush()
        self.has_unreported = (
            journaled.has_pending if journaled else self.idempotency_keys.has_unreported
        )

    def _send_report(self, route: ActorRoute, idempotency_key: IdempotencyKey) -> None:
        """Send a report as a call whose result and errors are ignored."""
        runtime = self._runtime
        try:
            number = runtime.actors.call(
                route, with_idempotency_key(_READY, idempotency_key), 0, (), {}, -1, None
            )
        except errors.PendingCallsLimitError:  # Try again later.
            with self._lock:
                self.idempotency_keys.roll_back(route.identity, idempotency_key)
            return
        with runtime.lock:
            runtime.session.references.unhandled_errors.ignore(number)
        runtime.garbage.append(number)


def _is_safe_to_repeat(route: ActorRoute, method: MethodField) -> bool:
    """Return whether a call changes nothing, or has a request id by which its key knows it."""
    options = options_of(method)
    is_of_shard = route.is_shard and "key" not in options
    is_read = group_of(method) == READ_ONLY_GROUP or name_of(method) == _READY
    return is_read or is_of_shard or REQUEST in options


def _refusal_of_reconstruction(
    route: ActorRoute, method: MethodField, task: str
) -> errors.CallRecoveryError:
    reason = f"task {task} runs again because a result was lost, and may have made the call before"
    return errors.CallRecoveryError(
        f"this call of {public_name(name_of(method))} is refused: {reason}. Declare the method"
        " with @zray.method(deduplicate=False) if a call may run twice. Otherwise make the call"
        " in a task whose result is small",
        actor_id=route.actor.hex(),
        reason=reason,
    )


def _digest_of(
    sent: Arguments, returns: int, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> bytes:
    """Return the hash of a long pickle that determines the call's fingerprint, or else b""."""
    encoded = sent.encoded
    if len(encoded.inband) < _LONG_PICKLE_BYTES or encoded.refs or sent.arrays:
        return b""
    if any(each is sent for each in (*args, *kwargs.values())):
        return b""  # A group or a timer has encoded them earlier.
    hashed = xxh3_128(b"%d " % returns)
    for part in encoded.to_parts():
        hashed.update(part)
    return hashed.digest()


def _given_for(arguments: Arguments) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the values of arguments that a group or a timer has encoded already."""
    match arguments.plain:
        case (tuple() as args, dict() as kwargs):
            return args, kwargs
        case tuple() as args:
            return args, {}
        case other:
            return (other,), {}


def _values_of(args: tuple[Any, ...], kwargs: dict[str, Any]) -> object:
    """Return the arguments of a call as its checksum covers them."""
    if args and isinstance(args[0], Arguments):
        return args[0].plain
    return (args, kwargs) if kwargs else args
