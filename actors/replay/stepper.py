"""Replays a journal one call at a time, for debugging with `zray-node replay`.

Each step shows the call's arguments and result, and whether that result matches the recorded one. A
call that interacted with other processes is skipped, and the state after it comes from its
checkpoint. Nothing is sent or submitted.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from zray import errors
from zray._records import define
from zray.protocol.method_names import name_of
from zray.serialization import blob
from zray.store.journal_reader import JournalContents, JournaledCall

from ..values import ValueIO
from . import checkpoint, recorded_clocks
from .replayer import digest_of


@define
class ReplayStep:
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
        self._cls: type = object
        self.value: Any = None
        """The instance in its state after the last step."""
        self._determinants: deque[Any] = deque()
        self._is_running = False

    def __iter__(self) -> Iterator[ReplayStep]:
        recorded_clocks.install(self._read_determinant, lambda: self._is_running, lambda: None)
        segment = next(self._segments)
        if not segment.class_id:
            raise errors.ReplayError(
                "the journal has been truncated, and no longer names the actor's class"
            )
        self._cls = self._load(segment.class_id)
        yield self._create(segment)
        for following in [*self._segments, None]:
            yield from self._calls_of(segment, following)
            if following is not None:
                assert following.checkpoint is not None
                *_fields, rng_state, state, _is_final = following.checkpoint
                self.value = checkpoint.restore_instance(self._cls, state)
                if rng_state:
                    checkpoint.load_rng_state(rng_state)
                segment = following

    def _read_determinant(self, source: Callable[[], Any]) -> Any:
        return self._determinants.popleft() if self._determinants else source()

    def _create(self, segment: JournalContents) -> ReplayStep:
        checkpoint.seed_rngs(segment.seed)
        args, kwargs = self._values.load_arguments(segment.arguments)
        step = ReplayStep(0, b"", "__init__", args, kwargs)
        self._call(step, self._cls, segment.values)
        self.value, step.value = step.value, None
        return step

    def _calls_of(
        self, segment: JournalContents, following: JournalContents | None
    ) -> Iterator[ReplayStep]:
        count = len(segment.calls)
        interacting = 0
        if following is not None:
            assert following.checkpoint is not None
            completed, *_fields, is_final = following.checkpoint
            count = completed - segment.first + 1
            interacting = completed if is_final else 0
        for number, call in enumerate(segment.calls[:count], segment.first):
            step = self._step(number, call, is_final=number == interacting)
            if step is not None:
                yield step

    def _step(self, number: int, call: JournaledCall, *, is_final: bool) -> ReplayStep | None:
        client, _number, method, _returns, arguments = call.row
        name = name_of(method)
        step = ReplayStep(number, client, name)
        if call.is_cancelled:
            step.skipped = "it did not run: it was cancelled, or was a duplicate"
            return step
        if is_final:
            step.skipped = "it interacted with other tasks or actors, and does not run again"
            return step
        step.args, step.kwargs = self._values.load_arguments(arguments)
        self._call(step, getattr(self.value, name), call.values)
        if call.digest is not None:
            step.differs = _digest(step) != call.digest
        return step

    def _call(self, step: ReplayStep, method: Callable[..., Any], determinants: list[Any]) -> None:
        self._determinants, self._is_running = deque(determinants), True
        try:
            step.value = self._run(step.number, method, step.args, step.kwargs or {})
        except Exception as error:
            step.error = error
        finally:
            self._is_running = False


def _digest(step: ReplayStep) -> int:
    if step.error is not None:
        return 0
    encoded = blob.encode(step.value)
    return 0 if encoded.refs else digest_of(step.value, blob.to_bytes(encoded))
