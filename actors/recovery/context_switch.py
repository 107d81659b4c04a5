"""Context switching between the journaled actors of a shared worker.

One actor is *active* at a time. It has the process's RNG state to itself, and its clock readings
and outgoing calls go into its own journal. A call that blocks lets other actors run, and becomes
active again before it resumes.
"""

import resource
import threading
from collections import OrderedDict
from collections.abc import Callable
from threading import get_ident
from typing import Any, Protocol
from weakref import WeakSet

from ..execution_context import ExecutionContext
from . import recorded_clocks
from .idempotency_keys import IdempotencyKeys
from .idempotent_calls import IdempotentCalls
from .rng_state import RngState

_DESCRIPTORS = 3
"""The number of descriptors that an open journal uses."""


class ActorContext(Protocol):
    """The state and the hooks of one actor that a context switch installs."""

    rng_state: RngState | None
    idempotency_keys: IdempotencyKeys

    def read_determinant(self, name: str, source: Callable[[], Any]) -> Any:
        """Record or replay a nondeterministic value for the running call."""

    def mark_unreplayable(self) -> None:
        """Force a checkpoint, because the running call cannot be replayed."""

    def install_hooks(self) -> None:
        """Direct what the worker's user code does to this actor's journal."""

    def set_blocked(self, *, is_blocked: bool) -> None:
        """Record that the running call blocks or resumes."""

    def uninstall_hooks(self) -> None:
        """Undo install_hooks()."""

    def resume_journal(self) -> None:
        """Reopen the journal before it is written."""

    def suspend_journal(self) -> None:
        """Close the journal, to free its descriptors."""

    def close(self) -> None:
        """Close the journal for good."""


class ContextSwitcher:
    """Lets one journaled actor of a worker run at a time."""

    def __init__(self, context: ExecutionContext, idempotent_calls: IdempotentCalls) -> None:
        self._context = context
        self._idempotent_calls = idempotent_calls
        self._active_lock, self._turnstile = threading.Lock(), threading.Lock()
        """A waiter for the first lock holds the second, so a busy thread cannot starve it."""
        self._thread = 0
        """The active thread, or 0."""
        self._active: ActorContext | None = None
        """The active actor, or the last one that was active."""
        self._removed: WeakSet[ActorContext] = WeakSet()
        self._waiting: dict[int, tuple[ActorContext, Any]] = {}
        """For each blocked thread: its actor, and the Deduplicator's hook for its results. Only the
        active thread changes it, so there it has exactly the actors with an unfinished call."""
        self._open: OrderedDict[ActorContext, None] = OrderedDict()
        """The actors whose journals are open, least recently used first."""
        descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        self._open_max = max(1, descriptors // 2 // _DESCRIPTORS)
        self._callers: dict[ActorContext, None] = {}
        """The actors that must still report finished parents to the actors that they called."""
        self.reads = 0
        """The number of waits that calls have started."""
        context.runtime.hooks.before_wait = self._count_wait
        recorded_clocks.install(
            self._read_determinant,
            self.is_active_thread,
            self._mark_unreplayable,
            thread=lambda: self._thread,
        )

    # -- Hooks that go to the active actor -------------------------------------------------------

    def is_active_thread(self) -> bool:
        return self._thread == get_ident()

    def _count_wait(self) -> None:
        if self.is_active_thread():
            self.reads += 1

    def _read_determinant(self, name: str, source: Callable[[], Any]) -> Any:
        assert self._active is not None
        return self._active.read_determinant(name, source)

    def _mark_unreplayable(self) -> None:
        assert self._active is not None
        self._active.mark_unreplayable()

    # -- Switching -------------------------------------------------------------------------------

    def activate(self, actor: ActorContext) -> bool:
        """Wait until this thread can activate an actor; return False if it is already active."""
        if self.is_active_thread():
            return False
        self._acquire()
        self._install(actor)
        return True

    def _acquire(self) -> None:
        with self._turnstile:
            self._active_lock.acquire()
        self._thread = get_ident()

    def _install(self, actor: ActorContext) -> None:
        previous = self._active
        assert actor.rng_state is not None
        if previous is actor:
            return
        if previous is not None and previous.rng_state is not None:
            previous.rng_state.save()
        actor.rng_state.install()
        self._active, self._context.runtime.objects.before_result = actor, None
        actor.install_hooks()
        self._idempotent_calls.idempotency_keys = actor.idempotency_keys
        self._open_journal(actor)

    def _open_journal(self, actor: ActorContext) -> None:
        self._open[actor] = None
        self._open.move_to_end(actor)
        while len(self._open) > self._open_max:
            self._open.popitem(last=False)[0].suspend_journal()
        actor.resume_journal()

    def deactivate(self) -> None:
        if self._idempotent_calls.has_unreported:
            self._idempotent_calls.has_unreported = False
            assert self._active is not None
            self._callers[self._active] = None
        self._thread = 0
        self._active_lock.release()

    def on_blocked(self) -> None:
        """Let other actors run while this thread blocks, if it is the active one."""
        if self.is_active_thread():
            objects, actor = self._context.runtime.objects, self._active
            assert actor is not None
            self._waiting[get_ident()] = (actor, objects.before_result)
            objects.before_result = None
            actor.set_blocked(is_blocked=True)
            self._open.pop(actor, None)  # So that its journal is not closed.
            self.deactivate()

    def on_resumed(self) -> None:
        """Reactivate the actor of a thread that has finished waiting."""
        actor, before_result = self._waiting.get(get_ident(), (None, None))
        if actor is not None:
            self.activate(actor)
            del self._waiting[get_ident()]
            actor.set_blocked(is_blocked=False)
            self._context.runtime.objects.before_result = before_result

    def remove(self, actor: ActorContext) -> None:
        """Forget an actor that has ended and has no running call."""
        self._open.pop(actor, None)
        self._callers.pop(actor, None)
        self._removed.add(actor)
        actor.close()

    def release_removed(self) -> None:
        """Drop the references to the actor that was active last, if it has ended."""
        if not self._active_lock.acquire(False):
            return  # Another actor has taken its place.
        try:
            if self._active is not None and self._active in self._removed:
                self._active.uninstall_hooks()
                self._active = self._context.runtime.objects.before_result = None
        finally:
            self._active_lock.release()

    # -- Finished parents ------------------------------------------------------------------------

    @property
    def has_unreported(self) -> bool:
        """Whether any actor has finished parents to report."""
        return bool(self._callers)

    def report_finished(self) -> None:
        """Report the finished parents of all actors that are not blocked. Called when idle.

        A report ends the actor's current parent. Amid a call, the next outgoing call would then get
        the idempotency key of the first, and with it the reply to the first.
        """
        blocked = self._blocked()
        for actor in [each for each in list(self._callers) if each not in blocked]:
            self._acquire()
            try:
                if actor in self._callers and actor not in self._blocked():  # It may have run.
                    del self._callers[actor]
                    self._install(actor)
                    self._idempotent_calls.report_finished()
            finally:
                self.deactivate()

    def _blocked(self) -> set[ActorContext]:
        return {actor for actor, _result in list(self._waiting.values())}
