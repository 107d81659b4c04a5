"""Runs the steps of a call, and journals their outcomes: the I/O layer of step_table.py.

A step is an output that the SyncGate never sees. So it waits for the disk and the replica itself:
before its function runs, so that a repeat has the same id, and again before it returns. An async
step lets its loop run between the record and that wait, so that concurrent steps share it.

Nothing that the function reads is recorded. Its calls to journaled actors have their own lanes and
sequences, because a repeat that skips the step does not make them.
"""

import asyncio
import inspect
import types
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import AsyncIterable, Awaitable, Callable, Collection, Generator, Iterator
from contextlib import ExitStack, contextmanager
from functools import cached_property, partial
from hashlib import blake2b
from heapq import heappop, heappush
from itertools import chain, zip_longest
from typing import Any, NamedTuple, NoReturn

from zray import errors
from zray.client.task_context import RunningStep
from zray.interrupts.reentrancy import calls_user_code
from zray.protocol.packing import packb
from zray.serialization.blob import PLAIN
from zray.serialization.fingerprint_kinds import COMPLETE_FINGERPRINTS
from zray.serialization.instance_state import EncodedState
from zray.serialization.start_hook import attributes_of
from zray.steps import inside, is_generator, run_unrecorded

from .. import current_task
from ..execution_context import ExecutionContext
from ..fingerprints import coverage_of
from ..method_warnings import warn_once
from .attempt_log import AttemptLog
from .recorded_clocks import monotonic as _now
from .step_changes import ChangeWatch
from .step_generators import RunningGenerator, StoredGenerator, share
from .step_objects import StepObjects
from .step_outcomes import (
    decode_outcome,
    encode_error,
    exceptions_in,
    frames_of,
    futures_in,
    shared_fields,
)
from .step_parts import (
    Held,
    Resolver,
    Search,
    UnresolvedError,
    dump_shared,
    held_elsewhere,
    is_reached,
    search_for,
)
from .step_table import (
    CANCELLED,
    CLOSED,
    OPENED,
    RAISED,
    RETRIED,
    RETURNED,
    STARTED,
    WITHDRAWN,
    YIELDED,
    End,
    Start,
    format_of_kind,
)
from .step_values import State, code_of, inputs_of, name_of_step, roots_of

_SETTLE_ITERATIONS = 10
"""The iterations of the loop in which one repeated outcome reaches its waiters before the next."""
_CANCEL_SLACK_S = 10.0
"""A repeat gets this much more time than the first attempt to cancel a step again."""
_START_SLACK_S, _POLL_S = 1.0, 0.002
"""The same for the start of a concurrent step, which a repeat in another order never makes."""
_CODEC = RunningStep("", position=-1)
"""Pickling may import modules that read the clocks, which only one of two attempts does."""


class Run(NamedTuple):
    """One step in one attempt."""

    start: Start
    step: RunningStep
    generators: bytes
    call: Callable[[], Any]
    carriers: list[Any]
    """The future that the function has awaited last. It may still have the result."""
    has_yielded: bool = False
    released: int = 0
    """The number of the step's calls that have left with its items."""


class _Outcome(NamedTuple):
    """The fields of an End that have a result or an exception."""

    data: bytes = b""
    links: bytes = b""
    fields: bytes = b""


class Steps(ABC):
    """The steps of one call. A single actor and a key each supply their journal."""

    def __init__(self, context: ExecutionContext, log: AttemptLog, parent_id: bytes) -> None:
        self._context, self._log, self._attempts = context, log, log.running
        self._parent_id, self._call, self._label = parent_id, log.call, log.label
        self._execution = current_task.current()
        self._began_at = _now()
        self._kind = self._attempts.kind_of_steps() or context.fingerprints.kind
        self._format, self._coverage = format_of_kind(self._kind), coverage_of(self._kind)
        self._order = _CompletionOrder()
        self._failed: tuple[int, int] | None = None
        """The position of the latest step and the id() of its exception, if it has raised."""
        self._shared: dict[int, list[list[Any]]] = {}
        """The shared parts of each outcome. A retry in place may find them changed."""
        self._shared_counts = Counter[int]()
        """The references that this attempt has added there, by id."""
        self._resolvers: dict[int, tuple[Resolver, Callable[[], Any]]] = {}
        """Those of the repeated steps that wait for their turn."""
        self._stopped: list[int] = []
        """The generators that the method has stopped early since it began its latest step."""
        self.retries = 0
        self.held: dict[object, object] = {}
        """The unfinished generators. The garbage collector must not close their functions first."""

    @cached_property
    def _objects(self) -> StepObjects:
        return StepObjects(self._state(), is_replaying=self._is_replaying)

    @property
    def _is_replaying(self) -> bool:
        return self._execution is not None and self._execution.info.is_replaying

    @abstractmethod
    def _state(self) -> State: ...

    @abstractmethod
    def is_in_call(self) -> bool:
        """Return False after the call has ended, which an asyncio task may outlive."""

    @abstractmethod
    def _write(self, step: RunningStep | None) -> Callable[[], None]:
        """Journal the call and its new entries. Return the wait for the disk and the replica."""

    @abstractmethod
    def _on_item(self, calls: Collection[int]) -> None:
        """Called after a generator's new entry, with the calls that it has made for that."""

    @abstractmethod
    def _on_new_items(self) -> None:
        """Called before an interrupted generator runs again, and may yield other items."""

    @abstractmethod
    def _dump_generators(self) -> bytes: ...

    @abstractmethod
    def _load_generators(self, state: bytes) -> None: ...

    # -- One step --------------------------------------------------------------------------------

    @calls_user_code
    def run(self, call: Callable[[], Any]) -> Any:
        """Return the outcome of a step, or a coroutine or a generator that does."""
        if inspect.iscoroutinefunction(call):
            return self._run_async(call, None)
        start, table = self._begin(call), self._attempts.steps
        if (opened := table.opened.get(start.position)) is not None:
            # A finished call may have left its generator suspended.
            if start.position in table.ends or self._is_replaying:
                return self._open_stored(self._new_run(start, call), opened)
            table.restart(start.position)
            self._on_new_items()
        if (end := table.ends.get(start.position)) is not None:
            return (
                self._run_async(call, start) if end.is_awaited else self._repeat(start, end, call)
            )
        wait = self._write(None)
        if not inspect.isasyncgenfunction(call):
            wait()
        run = self._new_run(start, call)
        try:
            with self.own_code(run):
                box = [call()]  # A variable would count in held_elsewhere().
            # A lambda or a decorator may hide an async function.
            if inspect.iscoroutine(box[0]) or (inspect.isawaitable(box[0]) and _has_loop()):
                return self._await(run, box.pop)
            if is_generator(box[0]):
                return self._open(run, box[0], wait)
            outcome, is_copied = self._encode(run, box)
        except Exception as error:
            self._end(run, RAISED, self._encode_error(run, error), is_awaited=False)()
            raise
        self._end(run, RETURNED, outcome, is_awaited=False)()
        return self._copy_of(outcome) if is_copied else box[0]

    @calls_user_code
    async def _run_async(self, call: Callable[[], Any], start: Start | None) -> Any:
        if start is None and not self.is_in_call():
            return await run_unrecorded(call)
        start, table = start or self._begin(call), self._attempts.steps
        end = table.ends.get(start.position)
        if end is not None and end.links:
            resolver = Resolver(end)
            self._resolvers[end.position] = resolver, call
            with inside(_CODEC):
                resolver.look(roots_of(self._state(), call))
        if end is not None or self._order.is_busy:
            await self._order.turn(table.rank(start.position), partial(self._is_due, end))
        if end is not None and end.kind != CANCELLED:
            return self._repeat(start, end, call)
        if end is not None:  # The method's own timeout or race will cancel it again.
            await asyncio.sleep(end.elapsed_s + _CANCEL_SLACK_S)
        wait = self._write(None) if self.is_in_call() else None
        return await self._await(self._new_run(start, call), call, wait)

    @calls_user_code
    async def _await(
        self, run: Run, call: Callable[[], Awaitable[Any]], wait: Callable[[], None] | None = None
    ) -> Any:
        try:
            if wait is not None:
                await share(wait)
            with inside(run.step):
                box = [await self._watched(run, call())]
            outcome, is_copied = self._encode(run, box)
        except asyncio.CancelledError:
            if not self._call.is_cancelled:
                self._end(run, CANCELLED, _Outcome(), is_awaited=True)
            raise
        except Exception as error:
            outcome = self._encode_error(run, error)
            await share(self._end(run, RAISED, outcome, is_awaited=True))
            raise
        await share(self._end(run, RETURNED, outcome, is_awaited=True))
        return self._copy_of(outcome) if is_copied else box[0]

    def _is_due(self, end: End | None, index: int | None = None) -> bool:
        """Return False while a timer of the method may start a step, as in a hedged request."""
        if end is None or self._attempts.steps.is_due(end.position, index):
            return True
        return self._elapsed_s() > end.elapsed_s + _START_SLACK_S

    def _elapsed_s(self) -> float:
        return _now() - self._began_at

    def _begin(self, call: Callable[[], Any]) -> Start:
        self._log.refuse(self._attempts.refusal)
        value, transient, _codec = self._state()
        attributes = attributes_of(value)
        resources = (value, *(each for name, each in attributes.items() if name in transient))
        opaque, inputs = {*map(id, resources)}, inputs_of(call)
        if self._kind == COMPLETE_FINGERPRINTS:
            inputs.append(code_of(call))
        fingerprint = self._context.fingerprints.of(inputs, self._kind, opaque=opaque)
        outer, table = current_task.step(), self._attempts.steps
        name, objects = name_of_step(call), self._objects.of(call)
        place = current_task.branch(), outer.position if outer else 0
        with inside(_CODEC):
            described = (*map(self._objects.describe, objects),)
            step = Start(STARTED, 0, name, fingerprint, *place, self._format, described)
            count = len(table.starts)
            start = table.begin(
                step, partial(self._objects.may_stand_for, objects, table.is_strict)
            )
            if isinstance(start, str):
                self._refuse(start)
            recorded = start.objects if start.position <= count else ()
            for each, description in zip_longest(objects, recorded):
                if not self._objects.on_matched(fingerprint, each, description):
                    self._refuse(f"taken the step {name} on objects that it cannot tell apart")
        self._failed, self._call.before_retry = None, self.before_retry
        self._stopped.clear()
        self._log.outlive_caller(self._call)
        return start

    def _new_run(self, start: Start, call: Callable[[], Any]) -> Run:
        identity = packb((self._parent_id, start.position, start.fingerprint))
        step = RunningStep(blake2b(identity, digest_size=16).hexdigest(), start.position)
        return Run(start, step, self._dump_generators(), call, [])

    def _end(
        self, run: Run, kind: int, outcome: _Outcome, *, is_awaited: bool
    ) -> Callable[[], None]:
        if not self._add_end(run, kind, outcome, is_awaited=is_awaited):
            return lambda: None
        return self._write(run.step)

    def _add_end(self, run: Run, kind: int, outcome: _Outcome, *, is_awaited: bool) -> bool:
        if not self.is_in_call() or self._context.exiting is not None:
            return False
        self._check_calls(run.step)
        self._add(run, kind, outcome, is_awaited=is_awaited)
        if kind == CANCELLED:
            self._context.runtime.hooks.on_unreplayable()  # A replay would have to wait as long.
        elif not run.start.outer:
            self._attempts.crashes = 0  # A call that makes progress is no poison.
        return True

    def _add(self, run: Run, kind: int, outcome: _Outcome, *, is_awaited: bool = False) -> None:
        start, step, before = run.start, run.step, run.generators
        self._report_side_effect(start, step)
        generators = b"" if (after := self._dump_generators()) == before else after
        data, links, fields = outcome
        ending = is_awaited, generators, step.side_effect, self._elapsed_s(), self._format
        self._attempts.steps.add(End(kind, start.position, data, *ending, links, fields))

    def _repeat(self, start: Start, end: End, call: Callable[[], Any]) -> Any:
        self._refuse_side_effect(start, end)
        try:
            with inside(_CODEC):
                deliver = self._decode(end, call)
                if end.generators:
                    self._load_generators(end.generators)
        except UnresolvedError as error:
            self._refuse(f"got an outcome of the step {start.name} {error}")
        except Exception as error:  # The method must not take it for the step's own.
            self._refuse(f"failed to load the outcome of the step {start.name} ({error!r})")
        try:
            return deliver()
        except Exception as error:
            self._failed = start.position, id(error)
            raise

    def _refuse_side_effect(self, start: Start, end: End) -> None:
        if end.side_effect:
            self._refuse(f"skipped the step {start.name}, which had {end.side_effect}")

    def _refuse(self, difference: str) -> NoReturn:
        self._log.refuse(difference)
        raise AssertionError

    def before_retry(self, error: BaseException, is_in_place: bool) -> None:
        """Let a step run again if the method is retried for its exception, and has taken no other.

        That holds for a generator too if the method has stopped it early, as any exception does.

        Args:
            is_in_place: the retry is one for retry_exceptions, which is no new attempt otherwise.
        """
        if not self.is_in_call():
            return
        position, error_id = self._failed or (0, 0)
        if error_id in map(id, (error, error.__cause__, error.__context__)):
            self._stopped.append(position)
        while self._stopped:
            self._attempts.steps.add(End(RETRIED, self._stopped.pop()))
            self._write(None)
        self.retries += 1
        self._resolvers.clear()
        self._shared_counts.clear()
        if not is_in_place:
            self._shared.clear()
            vars(self).pop("_objects", None)  # The next attempt has another instance.
        else:
            self._attempts.rewind_steps()
            self._attempts.steps.is_strict = False
            self._objects.begin_retry()
            self._context.runtime.hooks.on_unreplayable()

    # -- A generator that runs (step_generators.py) ----------------------------------------------

    def _open(self, run: Run, source: Any, wait: Callable[[], None]) -> Any:
        self._add(run, OPENED, _Outcome(), is_awaited=inspect.isasyncgen(source))
        self._on_item(run.step.calls)
        running = RunningGenerator(self, run, source)
        return running.asynchronous(wait) if inspect.isasyncgen(source) else running.plain()

    async def await_start(self, run: Run, wait: Callable[[], None]) -> None:
        if self._order.is_busy:
            await self._order.turn(self._attempts.steps.rank(run.start.position), lambda: True)
        await share(wait)

    def resume(self, run: Run) -> Run:
        """Keep the method's own draws from putting the random generators into the next entry."""
        return run._replace(generators=self._dump_generators())

    def add_item(self, run: Run, item: Any) -> Any:
        """Return a copy, because finding the shared parts of each item would search the state."""
        outcome, copy = self._encode_copy(run, item)
        self._add(run, YIELDED, outcome)
        self._on_item(run.step.calls[run.released :])
        return copy

    def withdraw_item(self, run: Run) -> None:
        self._add(run, WITHDRAWN, _Outcome())

    def finish(self, run: Run, result: Any) -> tuple[Any, Callable[[], None]]:
        outcome, copy = self._encode_copy(run, result)
        return copy, self._end(run, RETURNED, outcome, is_awaited=False)

    def fail(self, run: Run, error: Exception) -> Callable[[], None]:
        return self._end(run, RAISED, self._encode_error(run, error), is_awaited=False)

    def stop(self, run: Run, kind: int) -> None:
        """End a generator early, without I/O."""
        if self._dump_generators() != run.generators:
            self._context.runtime.hooks.on_unreplayable()  # The journal may never get this entry.
        if not (kind == CANCELLED and self._call.is_cancelled):
            self._add_end(run, kind, _Outcome(), is_awaited=False)

    def on_stopped(self, position: int) -> None:
        table = self._attempts.steps
        table.on_read(position, len(table.items.get(position, ())))
        if not table.has_outcome(position):
            self._stopped.append(position)

    # -- A stored generator ----------------------------------------------------------------------

    def _open_stored(self, run: Run, opened: End) -> Any:
        start, table = run.start, self._attempts.steps
        self._refuse_side_effect(start, table.ends.get(start.position, opened))
        self._repeat_draws(opened)
        stored = StoredGenerator(self, run)
        return stored.asynchronous() if opened.is_awaited else stored.plain()

    def count_items(self, run: Run) -> int:
        return len(self._attempts.steps.items[run.start.position])

    async def await_stored(self, run: Run, index: int | None) -> None:
        """Wait for the turn of an item, or with None for that of the generator's end."""
        position, table = run.start.position, self._attempts.steps
        entry = table.ends.get(position) if index is None else table.items[position][index]
        if entry is not None and entry.kind in (CANCELLED, CLOSED):
            # The method's own timeout or race will stop it again.
            await asyncio.sleep(entry.elapsed_s + _CANCEL_SLACK_S)
        elif entry is not None:
            await self._order.turn(table.rank(position, index), partial(self._is_due, entry, index))

    def repeat_item(self, run: Run, index: int) -> Any:
        position, table = run.start.position, self._attempts.steps
        table.on_read(position, index + 1)
        return self._repeat(run.start, table.items[position][index], run.call)

    def repeat_end(self, run: Run) -> Any:
        start, table = run.start, self._attempts.steps
        if not table.has_outcome(start.position):
            self._refuse(
                f"asked the step {start.name} for more than the {self.count_items(run)} items"
                " after which an earlier attempt had stopped it"
            )
        return self._repeat(start, table.ends[start.position], run.call)

    def repeat_close(self, run: Run) -> None:
        end = self._attempts.steps.ends.get(run.start.position)
        if end is not None and end.kind == CLOSED:
            self._repeat_draws(end)

    def _repeat_draws(self, entry: End) -> None:
        if entry.generators:
            with inside(_CODEC):
                self._load_generators(entry.generators)

    # -- Outcomes --------------------------------------------------------------------------------

    def _encode(self, run: Run, box: list[Any]) -> tuple[_Outcome, bool]:
        """Also return whether each attempt gets a copy, as of a whole attribute or input."""
        state, links = self._state(), b""
        known = {*map(id, (*attributes_of(state.value).values(), *inputs_of(run.call)))}
        is_copied = type(box[0]) not in PLAIN and id(box[0]) in known
        with inside(_CODEC):
            held = held_elsewhere([] if is_copied else box, futures_in(run.carriers), state.value)
            if search := self._search(run, held):
                encoded, links = self._dump_shared(run, box[0], search)
            else:
                encoded = self._dump_plain(run, box[0])
        return _Outcome(self._bytes_of(run, encoded), links), is_copied

    def _dump_plain(self, run: Run, result: Any) -> EncodedState:
        try:
            return self._state().codec.dumps(result)
        except errors.SerializationError as error:
            if not isinstance(result, Iterator | AsyncIterable):
                raise
            raise errors.SerializationError(
                f"the step {run.start.name} has returned a stream ({type(result).__name__}), which"
                " cannot be pickled: pass zray.step() a generator function that opens the stream"
                " and yields its items"
            ) from error

    def _encode_copy(self, run: Run, value: Any) -> tuple[_Outcome, Any]:
        with inside(_CODEC):
            outcome = _Outcome(self._bytes_of(run, self._state().codec.dumps(value)))
        return outcome, value if type(value) in PLAIN else self._copy_of(outcome)

    def _bytes_of(self, run: Run, encoded: EncodedState) -> bytes:
        if not all(map(self._context.runtime.actors.has_address, encoded.refs)):
            raise errors.SerializationError(
                f"the result of the step {run.start.name} has an ObjectRef, or the handle of an"
                " actor that is not durable, which a crash may end: wait for the value inside the"
                " step"
            )
        return b"".join(encoded.parts)

    def _copy_of(self, outcome: _Outcome) -> Any:
        with inside(_CODEC):
            return self._state().codec.loads(outcome.data)

    def _encode_error(self, run: Run, error: Exception) -> _Outcome:
        self._failed = run.start.position, id(error)
        with inside(_CODEC):
            data, actor = encode_error(error), self._state().value
            held = held_elsewhere(exceptions_in(error), frames_of(error), actor, are_raised=True)
            search = self._search(run, held)
            if search is None:
                return _Outcome(data)
            fields = shared_fields(error, partial(is_reached, search.found(), actor))
            try:
                encoded, links = self._dump_shared(run, fields, search)
            except errors.SerializationError:
                run.step.side_effect = "put a part of the state into a field that cannot be pickled"
                return _Outcome(data)
        return _Outcome(data, links, b"".join(encoded.parts))

    def _search(self, run: Run, held: Held) -> Search | None:
        """Return the search that has found parts of an outcome in the state or the inputs."""
        if not held.parts:
            return None
        outside = {key: count - self._shared_counts[key] for key, count in held.outside.items()}
        search = search_for(Held(held.parts, outside), self._state(), run.call)
        return search if search.found() else None

    def _dump_shared(self, run: Run, value: Any, search: Search) -> tuple[EncodedState, bytes]:
        codec = self._state().codec
        is_client = self._objects.is_client
        encoded, links, parts = dump_shared(value, search, codec, is_client, self._coverage)
        self._shared[run.start.position] = parts
        self._shared_counts.update(map(id, chain(*parts)))
        return encoded, links

    def _decode(self, end: End, call: Callable[[], Any]) -> Callable[[], Any]:
        state = self._state()
        waiting = self._resolvers.pop(end.position, None)
        for other, its_call in self._resolvers.values():  # The method may change their parts next.
            if None in other.parts:
                other.look(roots_of(state, its_call))
        if not end.links:
            return decode_outcome(end, state.codec, None)
        resolver = waiting[0] if waiting else Resolver(end)
        resolver.look(roots := roots_of(state, call))
        if end.position in self._shared:
            resolver.prefer(self._shared[end.position], roots)
        deliver = decode_outcome(end, state.codec, resolver)
        self._shared[end.position] = [each or [] for each in resolver.parts]
        return deliver

    # -- Side effects ----------------------------------------------------------------------------

    @contextmanager
    def own_code(self, run: Run) -> Generator[None]:
        with inside(run.step), self._running(run), self._watching(run, is_deep=True):
            yield

    @calls_user_code
    async def await_own_code(self, run: Run, awaitable: Awaitable[Any]) -> Any:
        with inside(run.step):
            return await self._watched(run, awaitable)

    @contextmanager
    def _running(self, run: Run) -> Generator[None]:
        """Run a step's own code, up to its end or its next await."""
        execution = self._execution
        assert execution is not None
        outer, execution.step = execution.step, run.step
        try:
            with self._watching(run, is_deep=False):
                yield
        finally:
            execution.step = outer

    @contextmanager
    def _watching(self, run: Run, *, is_deep: bool) -> Generator[None]:
        value, transient, _codec = self._state()
        # A deep watch for each item would cost quadratic time if the method collects the items.
        is_bounded = run.has_yielded or not is_deep
        watch = ChangeWatch(value, transient, run.call, is_deep=not is_bounded, has_inputs=is_deep)
        try:
            yield
        finally:
            if name := watch.changed():
                run.step.side_effect = f"changed {name}"

    @calls_user_code
    @types.coroutine
    def _watched(self, run: Run, awaitable: Awaitable[Any]) -> Generator[Any, Any, Any]:
        """Do as `await` does. The method's other tasks may change the actor in between."""
        iterator, error, is_watched = awaitable.__await__(), None, False
        with ExitStack() as deep_watch:
            while True:
                if not is_watched:
                    deep_watch.enter_context(self._watching(run, is_deep=True))
                with self._running(run):
                    try:
                        future = next(iterator) if error is None else iterator.throw(error)
                    except StopIteration as end:
                        return end.value
                run.carriers[:] = [future]
                if not (is_watched := self._is_only_task()):
                    deep_watch.close()
                try:
                    error = yield future
                except BaseException as thrown:
                    error = thrown

    def _is_only_task(self) -> bool:
        """Return whether the actor has no other asyncio task, so one watch can span an await."""
        execution, own = self._execution, asyncio.current_task()
        if execution is None or execution.task is not own:
            return False
        return all(each is own or each.done() for each in execution.info.tasks or ())

    def _check_calls(self, step: RunningStep) -> None:
        routes = map(self._context.runtime.session.actors.by_number.get, step.calls)
        if any(route is not None and route.is_journaled for route in routes):
            step.side_effect = "called a journaled actor without waiting for the reply"

    def _report_side_effect(self, start: Start, step: RunningStep) -> None:
        if not step.side_effect:
            return
        if (outer := current_task.step()) is not None:
            outer.side_effect = step.side_effect
        self._context.runtime.hooks.on_unreplayable()
        warn_once(
            f"the step {start.name} of {self._label} has {step.side_effect}. A repeat after a crash"
            " would skip that, so it would raise CallRecoveryError. Do that outside the step. If"
            " the step only fills a cache in an attribute, list that in __zray_transient__"
        )


def refuse_thread() -> NoReturn:
    raise errors.UserError(
        "only the thread of a journaled method can call zray.step(): use"
        " `await zray.step(asyncio.to_thread, function)`, or start the threads inside one step"
    )


def _has_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


class _CompletionOrder:
    """Lets the waiting steps of a repeat go on in their first order, so that a race ends alike."""

    def __init__(self) -> None:
        self._waiting: list[tuple[int, int, asyncio.Future[None], Callable[[], bool]]] = []
        self._loop: asyncio.AbstractEventLoop | None = None

    @property
    def is_busy(self) -> bool:
        return bool(self._waiting)

    async def turn(self, rank: int, is_due: Callable[[], bool]) -> None:
        loop = asyncio.get_running_loop()
        if loop is not self._loop or not self._waiting:  # A plain method may run several loops.
            self._loop, self._waiting = loop, []
            loop.call_soon(self._release, _SETTLE_ITERATIONS)
        future = loop.create_future()
        heappush(self._waiting, (rank, id(future), future, is_due))
        await future

    def _release(self, iterations: int) -> None:
        if not iterations and self._waiting:
            _rank, _id, future, is_due = self._waiting[0]
            if not (future.done() or is_due()):
                asyncio.get_running_loop().call_later(_POLL_S, self._release, 0)
                return
            heappop(self._waiting)
            if not future.done():
                future.set_result(None)
        if self._waiting:
            following = iterations - 1 if iterations else _SETTLE_ITERATIONS
            asyncio.get_running_loop().call_soon(self._release, following)
