"""The interface through which a worker inspects and stops the calls of any actor.

PlainExecutor, JournaledExecutor and ShardExecutor implement it. Deadlock detection, stall
detection, activity reports and upgrades use only this interface. No call passes through it.
"""

from collections.abc import Collection, Iterable
from types import FrameType
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from zray.client.task_context import Execution
from zray.session.reference_counter import RefKey

from ..actor_call import ActorCall
from .mailbox import Mailbox

if TYPE_CHECKING:
    from .instance import Instance
    from .saved_state import SavedState
    from .stop_hook import Stop


class NotQuiescentError(Exception):
    """The actor cannot stop now, and is unchanged. The message gives the reason."""


class Suspension(NamedTuple):
    """The stack of a call that waits without a thread, in a fiber."""

    frame: FrameType
    coroutine: Any
    """The coroutine that the fiber drives, or None."""
    ref_keys: Collection[RefKey]
    """The objects of its blocking wait, of which it may need only some."""


class RunningCall:
    """A call that has started. The turn of a key overrides the properties."""

    key: bytes | None = None

    def __init__(self, instance: Instance, call: ActorCall, execution: Execution) -> None:
        self.instance, self.call, self.execution = instance, call, execution
        self.name = execution.name
        self.started_at = execution.started_at
        """The time.monotonic() of the start, or 0 until the call has taken its first step."""

    @property
    def label(self) -> str:
        """The name of the call in an error."""
        return self.name

    @property
    def value(self) -> Any:
        """The user's object whose method runs."""
        return self.instance.value

    @property
    def is_finished(self) -> bool:
        """Whether the call has ended since this report. It takes no lock."""
        return not any(self.call in each.running for each in self.instance.mailbox.groups.values())

    @property
    def suspension(self) -> Suspension | None:
        return None

    @property
    def parked_for(self) -> Collection[RefKey] | None:
        """The objects that the call needs, or None if its thread or its task shows them."""
        return None


class CallQueue(NamedTuple):
    """Calls that wait for the same slot or thread."""

    advanced_at: float | None
    """The last start of a call, or None if the actors of one Runner take turns."""
    waiting: list[ActorCall]
    running: list[ActorCall]
    key: bytes | None = None


class Executor(Protocol):
    """The calls of an actor. Any thread may ask for the reports.

    Each method takes the Instance, because a reference cycle would keep an ended actor alive.
    """

    probe_after_s: float
    """The age at which a running call sends deadlock probes."""

    def running(self, instance: Instance, /) -> list[RunningCall]:
        """Return the running calls. Those that hold up others come first."""
        ...

    def queued(self, instance: Instance, /) -> list[ActorCall]:
        """Return the delivered calls that have not started."""
        ...

    def queues(self, instance: Instance, undelivered: list[ActorCall], /) -> Iterable[CallQueue]:
        """Group the unanswered queued calls by what they wait for. The caller holds the lock."""
        ...

    def blockers(self, instance: Instance, call: ActorCall, /) -> list[RunningCall]:
        """Return the other calls that must all end before a call can start or go on."""
        ...

    def mailbox_of(self, instance: Instance, client: bytes, number: int, /) -> Mailbox:
        """Return the mailbox in which a call waits or runs."""
        ...

    def has_run(self, call: ActorCall, /) -> bool:
        """Return whether a queued call repeats one whose outcome is stored."""
        ...

    def is_idle(self, instance: Instance, /) -> bool:
        """Return whether no call runs, and no reply waits for a commit or for a replica."""
        ...

    def resume(self, instance: Instance, /) -> None:
        """Start the calls that a Hold no longer holds (the thread that dequeues work)."""

    def quiesce(self, instance: Instance, timeout_s: float, /) -> bool:
        """Let the running calls finish, from a call that is the mailbox's barrier.

        Returns:
            False if a recovery is only repeating that call, so the actor must go on.

        Raises:
            NotQuiescentError: a call has not finished in time.
        """
        ...

    def save(self, instance: Instance, stop: Stop, /) -> SavedState | None:
        """Encode the state after quiesce(). A concurrent actor first stops its background work.

        Returns:
            The state for the next incarnation, or None if a checkpoint will have it.

        Raises:
            NotQuiescentError: that work goes on, or the state cannot be encoded.
        """
        ...
