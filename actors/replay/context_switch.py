"""Actors with journals that share a worker: one of them has the floor, and runs.

What    Whoever runs a call finds the process as its actor has left it: its own streams of random
        numbers, and clocks and calls to others that go into its own journal. A call that waits
        gives the floor to others, and has it again before it goes on.
Never   decides which call is next, or runs one.
"""

from __future__ import annotations

import resource
import threading
from collections import OrderedDict
from collections.abc import Callable
from threading import get_ident
from typing import TYPE_CHECKING, Any, Protocol

from ..execution_context import Journaled, Workplace
from . import recorded_clocks
from .idempotency_keys import Marks
from .idempotent_calls import RepeatableCalls

if TYPE_CHECKING:
    from .rng_state import Chance

_DESCRIPTORS = 3
"""That an open journal takes."""


class Speaker(Journaled, Protocol):
    """An actor that may have the floor."""

    chance: Chance | None
    marks: Marks

    def recorded(self, ask: Callable[[], Any]) -> Any:
        """Return what the system says to the call that runs."""

    def is_final(self) -> None:
        """The call that runs can't run again to the same end."""

    def before_passing(self, kept: list[Any]) -> None:
        """The call that runs is about to pass these references on."""

    def waits(self, *, waits: bool) -> None:
        """The call that runs is about to wait, or goes on."""

    def open_journal(self) -> None:
        """It is about to be written."""

    def rest_journal(self) -> None:
        """Others need its descriptors."""


class Floor:
    """That of one worker.

    Args:
        workplace: of the worker.
        repeatable: its calls to actors that know them again.
    """

    def __init__(self, workplace: Workplace, repeatable: RepeatableCalls) -> None:
        from .rng_state import Chance  # Now: workers that have it from one process draw alike.

        self.new_chance = Chance
        self._workplace = workplace
        self._repeatable = repeatable
        self._free, self._next = threading.Lock(), threading.Lock()
        """Who waits for the first has the second: else who runs call after call would keep it."""
        self._thread = 0
        """Which has it; 0: none."""
        self._speaker: Speaker | None = None
        """Who has it, or has had it last."""
        self._waiting: dict[int, tuple[Speaker, Any]] = {}
        """By thread, whose call waits, and what Repeats has asked of its results."""
        self._open: OrderedDict[Speaker, None] = OrderedDict()
        """Whose journals are open; who has run last is last."""
        descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        self._open_max = max(1, descriptors // 2 // _DESCRIPTORS)
        self._callers: dict[Speaker, None] = {}
        """Who has called actors that are to be told when that is over."""
        self.reads = 0
        """How often a call has begun to wait."""
        workplace.runtime.hooks.before_wait = self._count
        recorded_clocks.record(
            self._recorded, self._is_ours, self._is_final, thread=lambda: self._thread
        )

    # -- what the process asks of who has it -----------------------------------------------------

    def _is_ours(self) -> bool:
        return self._thread == get_ident()

    def _count(self) -> None:
        if self._is_ours():
            self.reads += 1

    def _recorded(self, ask: Callable[[], Any]) -> Any:
        assert self._speaker is not None
        return self._speaker.recorded(ask)

    def _is_final(self) -> None:
        assert self._speaker is not None
        self._speaker.is_final()

    # -- who has it --------------------------------------------------------------------------------

    def take(self, speaker: Speaker) -> bool:
        """Wait until this thread has the floor for an actor; False: it has it already."""
        if self._is_ours():
            return False
        with self._next:
            self._free.acquire()
        self._thread = get_ident()
        before = self._speaker
        assert speaker.chance is not None
        if before is speaker:
            speaker.chance.forget_second()
            return True
        if before is not None and before.chance is not None:
            before.chance.put_away()
        speaker.chance.bring()
        self._speaker = self._workplace.journaled = speaker
        runtime = self._workplace.runtime
        runtime.hooks.on_unreplayable, runtime.objects.before_result = speaker.is_final, None
        runtime.hooks.before_passing = speaker.before_passing
        self._repeatable.marks = speaker.marks
        self._open_journal(speaker)
        return True

    def _open_journal(self, speaker: Speaker) -> None:
        self._open[speaker] = None
        self._open.move_to_end(speaker)
        while len(self._open) > self._open_max:
            self._open.popitem(last=False)[0].rest_journal()
        speaker.open_journal()

    def leave(self) -> None:
        """Let others have it."""
        if self._repeatable.has_news:
            self._repeatable.has_news = False
            assert self._speaker is not None
            self._callers[self._speaker] = None
        self._thread = 0
        self._free.release()

    def waits(self) -> None:
        """This thread is about to wait; what it runs may be a call of an actor that has it."""
        if self._is_ours():
            objects, speaker = self._workplace.runtime.objects, self._speaker
            assert speaker is not None
            self._waiting[get_ident()] = (speaker, objects.before_result)
            objects.before_result = None
            speaker.waits(waits=True)
            self._open.pop(speaker, None)  # Its journal stays open.
            self.leave()

    def goes_on(self) -> None:
        """It has what it waited for."""
        speaker, before_result = self._waiting.pop(get_ident(), (None, None))
        if speaker is not None:
            self.take(speaker)
            speaker.waits(waits=False)
            self._workplace.runtime.objects.before_result = before_result

    def ended(self, speaker: Speaker) -> None:
        """An actor has ended, and none of its calls runs."""
        self._open.pop(speaker, None)
        self._callers.pop(speaker, None)
        speaker.rest_journal()

    # -- who has called others ---------------------------------------------------------------------

    @property
    def has_news(self) -> bool:
        """Whether somebody is to be told that calls are over."""
        return bool(self._callers)

    def tell(self) -> None:
        """Nothing runs here, nor has for a while: tell the others which calls are over."""
        waiting = {speaker for speaker, _result in list(self._waiting.values())}
        for speaker in [each for each in list(self._callers) if each not in waiting]:
            self._callers.pop(speaker, None)
            self.take(speaker)
            try:
                self._repeatable.tell()
            finally:
                self.leave()
