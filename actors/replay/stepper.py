"""An actor's calls one by one, as its journal has them: for people who look for a fault.

What    Steps makes the actor as it was and runs one call after the other, telling what each was
        given, what came of it, and whether that is what had come of it. A call that had dealt with
        others does not run: the state behind it is in the journal.
Never   sends a reply, or begins anything elsewhere.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from zray import errors
from zray._records import define
from zray.protocol.method_names import name_of
from zray.serialization import blob
from zray.store.journal_reader import Past, PastCall

from ..values import Values
from . import checkpoint, recorded_clocks
from .replayer import digest_of


@define
class Step:
    """One call that has run once more."""

    number: int
    """Over all lives; 0 is __init__."""
    caller: bytes
    method: str
    args: tuple[Any, ...] = ()
    kwargs: dict[str, Any] | None = None
    value: Any = None
    error: BaseException | None = None
    differs: bool = False
    """It had another outcome."""
    skipped: str = ""
    """Why it did not run."""


Run = Callable[[int, Callable[..., Any], tuple[Any, ...], dict[str, Any]], Any]
"""Calls a method: given the number of the call, the method and its arguments."""


class Steps:
    """The calls of one actor.

    Args:
        records: of its journal, from the first on.
        values: read the arguments.
        load: returns the class of an id.
        run: calls a method; a debugger may be in it.
    """

    def __init__(
        self,
        records: Iterable[tuple[int, bytes]],
        values: Values,
        load: Callable[[bytes], type],
        run: Run = lambda _number, method, args, kwargs: method(*args, **kwargs),
    ) -> None:
        self._chapters = Past.chapters(records)
        self._values = values
        self._load = load
        self._run = run
        self._cls: type = object
        self.value: Any = None
        """The instance, as it is behind the last step."""
        self._said: deque[Any] = deque()
        self._runs = False

    def __iter__(self) -> Iterator[Step]:
        recorded_clocks.record(self._recorded, lambda: self._runs, lambda: None)
        chapter = next(self._chapters)
        if not chapter.class_id:
            raise errors.ReplayError("the journal has been cut: it does not tell of which class")
        self._cls = self._load(chapter.class_id)
        yield self._birth(chapter)
        for following in [*self._chapters, None]:
            yield from self._calls_of(chapter, following)
            if following is not None:
                assert following.checkpoint is not None
                *_books, streams, state, _is_final = following.checkpoint
                self.value = checkpoint.instance_of(self._cls, state)
                if streams:
                    checkpoint.set_streams(streams)
                chapter = following

    def _recorded(self, ask: Callable[[], Any]) -> Any:
        return self._said.popleft() if self._said else ask()

    def _birth(self, chapter: Past) -> Step:
        checkpoint.seed_streams(chapter.seed)
        args, kwargs = self._values.load_arguments(chapter.arguments)
        step = Step(0, b"", "__init__", args, kwargs)
        self._call(step, self._cls, chapter.values)
        self.value, step.value = step.value, None
        return step

    def _calls_of(self, chapter: Past, following: Past | None) -> Iterator[Step]:
        ended = len(chapter.calls)
        dealt_with = 0
        if following is not None:
            assert following.checkpoint is not None
            completed, *_fields, is_final = following.checkpoint
            ended = completed - chapter.first + 1
            dealt_with = completed if is_final else 0
        for number, call in enumerate(chapter.calls[:ended], chapter.first):
            step = self._step(number, call, is_final=number == dealt_with)
            if step is not None:
                yield step

    def _step(self, number: int, call: PastCall, *, is_final: bool) -> Step | None:
        client, _number, method, _returns, arguments = call.row
        name = name_of(method)
        step = Step(number, client, name)
        if call.is_cancelled:
            step.skipped = "it did not run: it was cancelled, or had come before"
            return step
        if is_final:
            step.skipped = "it had dealt with others, and does not run again"
            return step
        step.args, step.kwargs = self._values.load_arguments(arguments)
        self._call(step, getattr(self.value, name), call.values)
        if call.digest is not None:
            step.differs = _digest(step) != call.digest
        return step

    def _call(self, step: Step, method: Callable[..., Any], said: list[Any]) -> None:
        self._said, self._runs = deque(said), True
        try:
            step.value = self._run(step.number, method, step.args, step.kwargs or {})
        except Exception as error:
            step.error = error
        finally:
            self._runs = False


def _digest(step: Step) -> int:
    if step.error is not None:
        return 0
    encoded = blob.encode(step.value)
    return 0 if encoded.refs else digest_of(step.value, blob.to_bytes(encoded))
