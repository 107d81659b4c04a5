"""The steps that a journal adds to the path of a call. recovery/recovery.py implements them."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Protocol

from zray.client.call_timers import Timer
from zray.journal.checkpoints import Reply

from ..actor_call import ActorCall
from ..telemetry.events import CoalescedSpan


class CallJournal(Protocol):
    """The journal of one incarnation."""

    is_restored: bool
    needs_setup: bool
    """Whether a call may first need activate(), or Instance.restart()."""
    run: Callable[[ActorCall, CoalescedSpan | None], None]
    """Logs a call, runs it and commits it."""
    cancel_children: Callable[[Iterable[int], bool], None]
    """Cancels the tasks and calls of a cancelled call, except those that its state needs."""

    @property
    def is_replaying(self) -> bool: ...

    def activate(self) -> bool:
        """Switch a shared worker to this actor. Return whether deactivate() must follow."""
        ...

    def deactivate(self) -> None: ...

    def skip_cancelled(self, call: ActorCall) -> None: ...

    def skip_duplicate(self, call: ActorCall) -> bool:
        """Account for a duplicate, and return whether a stored reply has answered it."""
        ...

    def has_expired(self, call: ActorCall) -> bool:
        """Return whether the journal has dropped the reply of a call."""
        ...

    def answer(self, reply: Reply) -> None:
        """Send a reply after those that wait for a commit."""

    def owns_timer(self, timer: Timer) -> bool: ...

    def replacing_timer(self, timer_id: bytes, function: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap the method of a delayed call, so that it runs in place of its kept timer."""
        ...

    def abort_calls(self, calls: Sequence[ActorCall], label: str) -> None:
        """Forget the running calls, which have crashed the actor."""

    def end_for_reload(self) -> None:
        """Checkpoint and end the incarnation, once its interrupted calls have finished."""
