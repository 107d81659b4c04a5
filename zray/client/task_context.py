"""Describes the task or actor call that a thread or coroutine is running."""

from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from math import inf
from threading import get_ident
from typing import TYPE_CHECKING, Any

from zray.protocol.ids import object_id
from zray.protocol.method_names import MethodField
from zray.protocol.specs import ActorSpec

if TYPE_CHECKING:
    import asyncio
    from weakref import WeakSet

    from zray.journal.checkpoints import DatabaseAnchor

MethodFields = MethodField | list[MethodField]
"""The method field of an actor call, or that of each call in a batch."""

stepped_method: ContextVar[MethodFields] = ContextVar("zray_stepped_method", default="")
"""That of the call which `zray-node replay` runs. No worker runs it, so it has no Execution."""
_NO_ACTOR = ActorSpec()


class RunningStep:
    """One run of the function of a zray.step()."""

    def __init__(self, step_id: str, position: int = 0) -> None:
        self.id, self.thread = step_id, get_ident()
        self.position = position
        """Its number among the steps of its call, or 0 if no journal records it."""
        self.calls: list[int] = []
        """The numbers of the actor calls that it has made."""
        self.side_effect = ""
        """Something that it has done to its actor, and that its outcome does not bring back."""


running_step: ContextVar[RunningStep | None] = ContextVar("zray_step", default=None)


def step_of(execution: Execution | None) -> RunningStep | None:
    """Return the step of the calling code. The threads of a pool have no context variables."""
    step = running_step.get()
    if step is None and execution is not None and (plain := execution.step) is not None:
        return None if plain.thread == get_ident() else plain
    return step


class ExecutionInfo:
    """The facts that all executions of one task class or actor share."""

    __slots__ = (
        "actor_id",
        "class_name",
        "database",
        "fencing_token",
        "gpus",
        "group",
        "has_ended",
        "incarnation",
        "is_in_start_hook",
        "is_replaying",
        "is_restarted",
        "journal_path",
        "key",
        "printed_name",
        "resources",
        "spec",
        "store_subscriptions",
        "tasks",
    )

    def __init__(
        self, resources: dict[str, int], gpus: list[str], group: list[Any] | None = None
    ) -> None:
        self.resources = resources
        self.gpus = gpus
        self.group = group
        """The placement group as [id, bundle index, whether it captures child tasks], or None."""
        self.actor_id = b""
        self.class_name = ""
        self.printed_name = ""
        """The prefix of the actor's output in the driver: its class name or its repr()."""
        self.incarnation = 0
        self.is_restarted = False
        self.is_in_start_hook = False
        self.is_replaying = False
        """Whether the actor repeats a call or an __init__ that an earlier incarnation completed."""
        self.has_ended = False
        """Whether this incarnation of the actor has ended, which its timers then do too."""
        self.tasks: WeakSet[Any] | None = None
        """The asyncio tasks that this incarnation has created."""
        self.spec = _NO_ACTOR
        self.journal_path = ""
        self.key: bytes | None = None
        """The packed key, if the actor is one of KeyedActors."""
        self.database: DatabaseAnchor
        """Only an actor with a journal has this attribute."""
        self.fencing_token: Callable[[], int] | None = None
        """Returns the token of a journaled actor, which outlasts its id."""
        self.store_subscriptions: Callable[[], bool] | None = None
        """Journals the changed subscriptions, or returns False if the calling thread cannot."""

    def for_key(self, key: bytes) -> ExecutionInfo:
        """Return the facts of one key of this shard."""
        info = _KeyInfo.__new__(_KeyInfo)
        info.key, info.shard = key, self
        return info

    @property
    def identity(self) -> bytes:
        """The actor's identity, as in ActorRoute."""
        return self.spec.identity(self.actor_id)


class _KeyInfo(ExecutionInfo):
    """Takes the facts that it lacks from its shard, because a copy would slow each activation."""

    __slots__ = ("shard",)
    shard: ExecutionInfo

    def __getattr__(self, name: str) -> Any:
        return getattr(self.shard, name)


class Execution:
    """One execution of user code. A range of tasks or a sync actor reuses it for each run."""

    __slots__ = (
        *("attempt", "origins", "unchecked_calls"),
        *("cancelled", "children", "submitter", "exit_request", "name", "number", "info"),
        *("children_to_cancel", "deadline", "started_at", "task", "thread", "values", "method"),
        *("abandoned_at", "is_stop_due", "recursive_cancels", "step", "__weakref__"),
    )
    children_to_cancel: list[int]
    """The children that had been submitted when the execution was cancelled."""

    def __init__(self, client: bytes, number: int, name: str, info: ExecutionInfo) -> None:
        self.submitter = client
        self.number = number
        self.name = name
        self.info = info
        self.method: MethodFields = ""
        self.origins: Any = None
        """The Origins (actors/origins.py) of the latest run that has needed them."""
        self.attempt: Any = None
        """The TaskAttempt (actors/task_ancestry.py) of the latest task that has needed one."""
        self.unchecked_calls: Any = None
        """The UncheckedCalls (actors/unchecked_calls.py) of the running task, if it is a retry."""
        self.cancelled = -1
        """The number of the cancelled task. Comparing it is cheaper than resetting a flag."""
        self.recursive_cancels = 0
        """Counts the cancellations of a method's children. A wait that has no child watches it."""
        self.exit_request: SystemExit | None = None
        """The exception that exits the actor, even if user code has caught it."""
        self.children: list[int] | None = None
        self.deadline: float | None = None
        """The time.monotonic() at which the running task or call expires."""
        self.abandoned_at = inf
        """Replaces the deadline of a call that outlives its caller. No other work inherits it."""
        self.is_stop_due = False
        """The call was cancelled after its deadline, and its method has not been told yet."""
        self.step: RunningStep | None = None
        """The step whose plain function is running."""
        self.values: list[Any] | None = None
        """In a map, the results of the earlier items. ``number`` is then that of the first item."""
        self.thread = 0
        """The thread that runs a synchronous method or __init__."""
        self.task: asyncio.Task[Any] | None = None
        """The asyncio task that runs an async method or __init__."""
        self.started_at = 0.0
        """The time.monotonic() at which this run, or the step or span that counts it, began."""

    def current_number(self) -> int:
        """Return the number of the running task or call."""
        values = self.values
        return self.number if values is None else self.number + len(values)

    @property
    def task_id(self) -> bytes:
        return object_id(self.submitter, self.current_number())

    def cancel(self, number: int) -> None:
        """Mark a task as cancelled, before its code can notice.

        Children that it submits afterwards are not cancelled, so that it can clean up.
        """
        self.children_to_cancel = list(self.children or ())
        self.cancelled = number

    def cancel_task(self, is_still_due: Callable[[], bool] = lambda: True) -> None:
        """Raise CancelledError in an async method (any thread). Its loop asks `is_still_due`."""
        if (task := self.task) is not None:
            with suppress(RuntimeError):  # The loop is closed, so the task cannot continue.
                task.get_loop().call_soon_threadsafe(lambda: is_still_due() and task.cancel())

    @property
    def is_cancelled(self) -> bool:
        return self.cancelled == self.current_number()

    def request_exit(self, error: SystemExit) -> SystemExit:
        """Make the actor exit after this call, whatever the method does, and return `error`."""
        self.exit_request = error
        self.cancelled = self.current_number()  # The worker checks this field anyway.
        return error
