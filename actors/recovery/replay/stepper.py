"""Replays a journal one call at a time, for debugging with `zray-node replay`.

Each step shows the call's arguments and result, and whether that result matches the recorded one. A
call that interacted with other processes is skipped, and the state after it comes from the next
checkpoint. Nothing is sent or submitted.
"""

from collections import deque
from collections.abc import AsyncIterator, Callable, Generator, Iterable, Iterator
from itertools import chain
from typing import Any

from msgspec import Struct

from zray import errors
from zray.client import global_state
from zray.client.task_context import stepped_method
from zray.compat import legacy_checkpoint
from zray.journal.journal_reader import JournalContents, JournaledCall
from zray.protocol.method_names import name_of
from zray.serialization import bindings, stored_code
from zray.serialization.instance_state import StateCodec
from zray.serialization.start_hook import run_start_hook

from ...actor_call import ActorCall
from ...methods.batches import BATCHED, columns_of, members_of
from ...methods.instance import SYSTEM_METHODS, TIMER_METHODS
from ...methods.versions import ClassVersion
from ...values import ValueIO
from .. import recorded_clocks, rng_state
from ..attempts import Attempts, AttemptTable, call_id_of
from ..checksums import checksum_of, checksum_of_error
from ..state_store import restore_rows
from ..step_objects import StepObjects
from ..step_outcomes import decode_outcome
from ..step_parts import Resolver, UnresolvedError
from ..step_table import CANCELLED, CLOSED, End
from ..step_values import State, name_of_step, roots_of


class ReplayStep(Struct):
    """One replayed call."""

    number: int
    """The sequence number across all incarnations; 0 is __init__."""
    caller: bytes
    method: str
    args: tuple[Any, ...] = ()
    kwargs: dict[str, Any] | None = None
    value: Any = None
    error: BaseException | None = None
    differs: bool = False
    """The result differs from the recorded one."""
    skipped: str = ""
    """The reason why the call did not run, if it did not."""


Run = Callable[[int, Callable[..., Any], tuple[Any, ...], dict[str, Any]], Any]
"""Takes a call's sequence number, its method and its arguments, and calls the method."""


class Stepper:
    """Iterates over the replayed calls of one actor.

    Args:
        records: the journal's records, from the first.
        values: loads the arguments.
        load: returns a class by its id.
        run: calls a method, possibly in a debugger.
    """

    def __init__(
        self,
        records: Iterable[tuple[int, bytes]],
        values: ValueIO,
        load: Callable[[bytes], type],
        run: Run = lambda _number, method, args, kwargs: method(*args, **kwargs),
    ) -> None:
        self._segments = JournalContents.split_at_checkpoints(records)
        self._values = values
        self._load = load
        self._run = run
        self._versions: dict[bytes, ClassVersion] = {}
        self.value: Any = None
        """The instance in its state after the last step."""
        self._determinants: deque[Any] = deque()
        self._attempts = AttemptTable()
        self._steps = Attempts(0).steps
        self._codec: StateCodec
        self._objects: StepObjects

    def __iter__(self) -> Iterator[ReplayStep]:
        recorded_clocks.install(
            self._read_determinant, lambda: global_state.in_stepper, lambda: None
        )
        global_state.replay_step = self._replay_step
        segments = [*self._segments]
        stored_code.provide(segments[-1].code)
        if not segments[0].class_id:  # The journal has been truncated.
            del segments[0]
        if not segments or not (segments[0].class_id or segments[0].origin):
            raise errors.ReplayError("the journal no longer names the actor's class")
        for segment, following in zip(segments, [*segments[1:], None], strict=True):
            self._attempts = AttemptTable()
            self._attempts.load(segment.attempt_records)
            self._steps, self._codec = self._attempts[0].steps, self._version_of(segment).codec
            if segment.checkpoint is None:
                yield self._create(segment)
            else:
                self._load_checkpoint(segment)
            yield from self._calls_of(segment, following)

    def _version_of(self, segment: JournalContents) -> ClassVersion:
        origin = segment.origin
        class_id = segment.class_id if origin is None else origin.class_id
        if class_id not in self._versions:
            bindings.activate(None)
            self._versions[class_id] = ClassVersion(self._load(class_id), class_id)
        bindings.activate(self._versions[class_id].codec.table)
        return self._versions[class_id]

    def _load_checkpoint(self, segment: JournalContents) -> None:
        version = self._version_of(segment)
        if segment.origin is None:
            self.value = legacy_checkpoint.restore_instance(version.cls, segment.state)
        else:
            self.value = version.decode(segment.state)
            restore_rows(self.value, segment.rows)
            if segment.calls:
                run_start_hook(self.value)
        if segment.rng_state:
            rng_state.load_rng_state(segment.rng_state)

    def _read_determinant(self, _name: str, source: Callable[[], Any]) -> Any:
        return self._determinants.popleft() if self._determinants else source()

    def _replay_step(self, call: Callable[[], Any]) -> Any:
        """Return the next outcome of a function. Changed code may pass it other inputs."""
        name, starts, ends = name_of_step(call), self._steps.starts, self._steps.ends
        opened = self._steps.opened
        named = (x for x in starts.values() if x.name == name and not x.outer)
        own = [x for x in named if x.position in ends or x.position in opened]
        described = (*map(self._objects.describe, self._objects.of(call)),)
        fitting = (each for each in own if each.objects == described)
        position = next((each.position for each in chain(fitting, own)), 0)
        end = ends.pop(position, None)
        if (first := opened.pop(position, None)) is not None:
            _load_draws(first)
            items = self._replay_items(call, self._steps.items[position], end)
            return _as_async(items) if first.is_awaited else items
        deliver = self._outcome_of(call, end)

        async def deliver_later() -> Any:
            return deliver()

        return deliver_later() if end is not None and end.is_awaited else deliver()

    def _replay_items(
        self, call: Callable[[], Any], items: list[End], end: End | None
    ) -> Generator[Any, None, Any]:
        for each in items:
            yield self._outcome_of(call, each)()
        return self._outcome_of(call, end)()

    def _outcome_of(self, call: Callable[[], Any], end: End | None) -> Callable[[], Any]:
        name = name_of_step(call)
        if end is None or end.kind in (CANCELLED, CLOSED):
            raise errors.ReplayError(f"the journal has no outcome of the step {name}")
        _load_draws(end)
        if resolver := Resolver(end) if end.links else None:
            resolver.look(roots_of(State(self.value, (), self._codec), call))
        try:
            return decode_outcome(end, self._codec, resolver)
        except UnresolvedError as error:
            raise errors.ReplayError(
                f"the replay has got an outcome of the step {name} {error}"
            ) from None

    def _create(self, segment: JournalContents) -> ReplayStep:
        cls = self._version_of(segment).cls
        rng_state.seed_rngs(segment.seed)
        if segment.rng_state:
            rng_state.load_rng_state(segment.rng_state)
        args, kwargs = self._values.load_arguments(segment.arguments)
        step = ReplayStep(0, b"", "__init__", args, kwargs)
        self._call(step, cls, segment.values)
        self.value, step.value = step.value, None
        return step

    def _calls_of(
        self, segment: JournalContents, following: JournalContents | None
    ) -> Iterator[ReplayStep]:
        count = len(segment.calls)
        interacting = 0
        if following is not None:
            assert following.checkpoint is not None
            completed = following.checkpoint.completed
            count = completed - segment.first + 1
            interacting = completed if following.checkpoint.is_final else 0
        has_gap = False
        for number, call in enumerate(segment.calls[:count], segment.first):
            step = ReplayStep(number, call.identity[0], name_of(call.method))
            if call.is_cancelled:
                step.skipped = "it did not run: it was cancelled, or was a duplicate"
            elif step.method in TIMER_METHODS:
                step.skipped = "it is a timer's, and its own call follows"
            elif number == interacting or call.interactions:
                step.skipped = "it interacted with other tasks or actors, and does not run again"
                has_gap = True
            elif has_gap:
                step.skipped = "its state depends on a call that did not run again"
            elif step.method in SYSTEM_METHODS:
                step.skipped = "it is a call of zray's own"
            else:
                self._step(step, call, has_origin=segment.origin is not None)
            yield step

    def _step(self, step: ReplayStep, call: JournaledCall, *, has_origin: bool) -> None:
        client, *row = call.row
        logged, method = (
            ActorCall(client, 0, b"", *row),
            getattr(self.value, step.method),
        )
        loaded = [self._values.load_arguments(each.arguments) for each in members_of(logged)]
        returns, self._steps = logged.returns, self._attempts[call_id_of(logged)].steps
        step.args, step.kwargs = columns_of(method, loaded) if returns == BATCHED else loaded[0]
        fields = [each.method for each in members_of(logged)]
        token = stepped_method.set(fields if returns == BATCHED else logged.method)
        self._call(step, method, call.values)
        stepped_method.reset(token)
        if call.digest is not None and (returns == 1 or step.error is not None):
            step.differs = call.digest not in _digests(step, has_origin=has_origin)

    def _call(self, step: ReplayStep, method: Callable[..., Any], determinants: list[Any]) -> None:
        self._determinants = deque(determinants)
        self._objects = StepObjects(State(self.value, (), self._codec), is_replaying=True)
        global_state.in_stepper = True
        try:
            step.value = self._run(step.number, method, step.args, step.kwargs or {})
        except Exception as error:
            step.error = error
        finally:
            global_state.in_stepper = False


def _load_draws(entry: End) -> None:
    if entry.generators:
        rng_state.load_rng_state(entry.generators)


async def _as_async(items: Iterable[Any]) -> AsyncIterator[Any]:
    for each in items:
        yield each


def _digests(step: ReplayStep, *, has_origin: bool) -> list[int]:
    """Return the checksums that releases may have written for a step's result."""
    if step.error is not None:
        return [checksum_of_error(step.error) if has_origin else 0]
    if has_origin:
        return [
            checksum_of(step.value, covers_frozendict=lambda: True),
            checksum_of(step.value),
            checksum_of(step.value, has_objects=False),
        ]
    return [legacy_checkpoint.checksum_of(step.value)]
