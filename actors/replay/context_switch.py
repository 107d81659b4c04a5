"""Context switching between the journaled actors of a shared worker.

One actor is *active* at a time. It has the process's RNG state to itself, and its clock readings
and outgoing calls go into its own journal. A call that blocks lets other actors run, and becomes
active again before it resumes.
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
"""The number of descriptors that an open journal uses."""


class Speaker(Journaled, Protocol):
    """The state and the hooks of one actor that a context switch installs."""

    chance: Chance | None
    marks: Marks

    def recorded(self, source: Callable[[], Any]) -> Any:
        """Record or replay a nondeterministic value for the running call."""

    def is_final(self) -> None:
        """Force a checkpoint, because the running call cannot be replayed."""

    def before_passing(self, passed: list[Any]) -> None:
        """Prepare for the running call to pass these references to another process."""

    def waits(self, *, waits: bool) -> None:
        """Record that the running call blocks or resumes."""

    def open_journal(self) -> None:
        """Reopen the journal before it is written."""

    def rest_journal(self) -> None:
        """Close the journal, to free its descriptors."""


class Floor:
    """Lets one journaled actor of a worker run at a time."""

    def __init__(self, context: Workplace, idempotent_calls: RepeatableCalls) -> None:
        from .rng_state import Chance  # Imported late, so that workers get their own seeds.

        self.new_chance = Chance
        self._workplace = context
        self._repeatable = idempotent_calls
        self._free, self._next = threading.Lock(), threading.Lock()
        """A waiter for the first lock holds the second, so a busy thread cannot starve it."""
        self._thread = 0
        """The active thread, or 0."""
        self._speaker: Speaker | None = None
        """The active actor, or the last one that was active."""
        self._waiting: dict[int, tuple[Speaker, Any]] = {}
        """For each blocked thread: its actor, and the Deduplicator's hook for its results."""
        self._open: OrderedDict[Speaker, None] = OrderedDict()
        """The actors whose journals are open, least recently used first."""
        descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        self._open_max = max(1, descriptors // 2 // _DESCRIPTORS)
        self._callers: dict[Speaker, None] = {}
        """The actors that must still report finished parents to the actors that they called."""
        self.reads = 0
        """The number of waits that calls have started."""
        context.runtime.hooks.before_wait = self._count
        recorded_clocks.record(
            self._recorded, self._is_ours, self._is_final, thread=lambda: self._thread
        )

    # -- Hooks that go to the active actor -------------------------------------------------------

    def _is_ours(self) -> bool:
        return self._thread == get_ident()

    def _count(self) -> None:
        if self._is_ours():
            self.reads += 1

    def _recorded(self, source: Callable[[], Any]) -> Any:
        assert self._speaker is not None
        return self._speaker.recorded(source)

    def _is_final(self) -> None:
        assert self._speaker is not None
        self._speaker.is_final()

    # -- Switching -------------------------------------------------------------------------------

    def take(self, actor: Speaker) -> bool:
        """Wait until this thread can activate an actor; return False if it is already active."""
        if self._is_ours():
            return False
        with self._next:
            self._free.acquire()
        self._thread = get_ident()
        previous = self._speaker
        assert actor.chance is not None
        if previous is actor:
            actor.chance.forget_second()
            return True
        if previous is not None and previous.chance is not None:
            previous.chance.put_away()
        actor.chance.bring()
        self._speaker = self._workplace.journaled = actor
        runtime = self._workplace.runtime
        runtime.hooks.on_unreplayable, runtime.objects.before_result = actor.is_final, None
        runtime.hooks.before_passing = actor.before_passing
        self._repeatable.marks = actor.marks
        self._open_journal(actor)
        return True

    def _open_journal(self, actor: Speaker) -> None:
        self._open[actor] = None
        self._open.move_to_end(actor)
        while len(self._open) > self._open_max:
            self._open.popitem(last=False)[0].rest_journal()
        actor.open_journal()

    def leave(self) -> None:
        if self._repeatable.has_news:
            self._repeatable.has_news = False
            assert self._speaker is not None
            self._callers[self._speaker] = None
        self._thread = 0
        self._free.release()

    def waits(self) -> None:
        """Let other actors run while this thread blocks, if it is the active one."""
        if self._is_ours():
            objects, actor = self._workplace.runtime.objects, self._speaker
            assert actor is not None
            self._waiting[get_ident()] = (actor, objects.before_result)
            objects.before_result = None
            actor.waits(waits=True)
            self._open.pop(actor, None)  # So that its journal is not closed.
            self.leave()

    def goes_on(self) -> None:
        """Reactivate the actor of a thread that has finished waiting."""
        actor, before_result = self._waiting.pop(get_ident(), (None, None))
        if actor is not None:
            self.take(actor)
            actor.waits(waits=False)
            self._workplace.runtime.objects.before_result = before_result

    def ended(self, actor: Speaker) -> None:
        """Forget an actor that has ended and has no running call."""
        self._open.pop(actor, None)
        self._callers.pop(actor, None)
        actor.rest_journal()

    # -- Finished parents ------------------------------------------------------------------------

    @property
    def has_news(self) -> bool:
        """Whether any actor has finished parents to report."""
        return bool(self._callers)

    def tell(self) -> None:
        """Report the finished parents of all actors that are not blocked. Called when idle."""
        waiting = {actor for actor, _result in list(self._waiting.values())}
        for actor in [each for each in list(self._callers) if each not in waiting]:
            self._callers.pop(actor, None)
            self.take(actor)
            try:
                self._repeatable.tell()
            finally:
                self.leave()
