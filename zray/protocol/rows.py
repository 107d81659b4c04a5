"""The records inside the messages of messages.py."""

from collections.abc import Sequence
from typing import Annotated, Any, NamedTuple

from msgspec import Meta, field

from .codec import Row
from .deadlines import Deadline
from .end_reasons import EndReason
from .fields import (
    ActorId,
    CodeId,
    Count,
    CountOrMinusOne,
    ObjectId,
    ProcessId,
    Seconds,
    TaskNumber,
)
from .limits import (
    ERROR_KINDS_MAX,
    ERROR_MESSAGE_CHARACTERS_MAX,
    ERROR_TRACEBACK_BYTES_MAX,
    FUNCTION_NAME_CHARACTERS_MAX,
    FUNCTIONS_COUNTED_MAX,
    MAP_CHUNK_TASKS,
    USAGE_ROWS_MAX,
)
from .specs import ActorSpec, Lifecycle

# -- tasks -----------------------------------------------------------------------------------------


class FunctionUse(Row):
    """A function that a worker has loaded, and the task class under which an owner has sent it."""

    function_id: CodeId
    owner: ProcessId
    class_no: Count


class CallingTask(Row):
    """A task that has called these journaled actors, with its id in their idempotency keys."""

    number: Count
    parent: bytes
    actors: list[bytes]


def check_range(low: int, high: int) -> None:
    """Raise ValueError unless [low, high) can be items of a batch."""
    if not low < high <= MAP_CHUNK_TASKS:
        raise ValueError(f"a batch has no items from {low} to {high}")


class Batch(Row):
    """The items [low, high) of `count` tasks that are numbered from `first`.

    mode is 1 for a map. inputs has the large arguments that are on other nodes. stage is 0
    unless the tasks consume stored results, and grows along a chain of tasks. With is_retry, an
    earlier attempt of the tasks may have started.
    """

    class_no: Count
    first: TaskNumber
    count: Annotated[int, Meta(le=MAP_CHUNK_TASKS)]
    low: Count
    high: Count
    mode: Annotated[int, Meta(ge=0, le=1)]
    retries: CountOrMinusOne
    inputs: Sequence[ObjectId] = ()
    stage: Count = 0
    is_retry: bool = False

    def __post_init__(self) -> None:
        if not self.low < self.high <= self.count:
            raise ValueError(f"a batch of {self.count} has no items from {self.low} to {self.high}")

    def stored(self) -> list[Any]:
        """Return the row as the lineage log stores it."""
        row = [self.class_no, self.first, self.count, self.low, self.high, self.mode, self.retries]
        return [*row, self.inputs] if self.inputs else row


Usage = tuple[Count, CountOrMinusOne, Count]
"""The wall time in us, the CPU time in us or -1 if it is unknown, and the peak memory in bytes."""


class Report(Row):
    """The finished items [low, high) of a batch.

    failed has the items that raised. For a long task, usage is [wall us, CPU us, peak bytes].
    """

    client: ProcessId
    first: Count
    low: Count
    high: Count
    busy_us: Count
    failed: Sequence[int] = ()
    usage: Usage | None = None

    def __post_init__(self) -> None:
        low, high, failed = self.low, self.high, self.failed
        check_range(low, high)
        if failed and (len(failed) > high - low or min(failed) < low or max(failed) >= high):
            raise ValueError("the failed items are not among the finished ones")


_Name = Annotated[str, Meta(max_length=FUNCTION_NAME_CHARACTERS_MAX)]
FunctionRow = tuple[_Name, bool, Count, Count, Seconds]
ErrorRow = tuple[
    _Name,
    _Name,
    Annotated[str, Meta(max_length=FUNCTION_NAME_CHARACTERS_MAX + 20)],
    Annotated[str, Meta(max_length=ERROR_MESSAGE_CHARACTERS_MAX)],
    Annotated[str, Meta(max_length=ERROR_TRACEBACK_BYTES_MAX)],
    Count,
    Seconds,
]


class TaskStats(Row):
    """The totals of a worker.

    A function is [name, is an actor method, ran, failed, seconds]. An error is [function, type,
    location, message, traceback, count, first time]. usage has [name, is a class, usage] for long
    tasks and actors.
    """

    events_dropped: Count = 0
    functions: Annotated[Sequence[FunctionRow], Meta(max_length=FUNCTIONS_COUNTED_MAX + 2)] = ()
    errors: Annotated[Sequence[ErrorRow], Meta(max_length=ERROR_KINDS_MAX)] = ()
    errors_dropped: Count = 0
    usage: Annotated[Sequence[tuple[_Name, bool, Usage]], Meta(max_length=USAGE_ROWS_MAX)] = ()
    calls_shed: Count = 0


# -- actors ----------------------------------------------------------------------------------------


class MethodCall(Row, gc=False):
    """One actor call.

    method is a name, or bytes that also have the call's options and its idempotency key. If later
    calls have overtaken this one, oldest is the lowest number that may still arrive. deadline is
    [node, time on that node, seconds left, slack].
    """

    actor: ActorId
    number: int
    method: Any  # msgspec has no union of str and bytes.
    returns: int
    arguments: bytes
    oldest: int | None = None
    deadline: Deadline | None = None


UNSENT = -1
NOTHING_LOST = -1
"""Replaces the last started call for a journaled actor, which recovers every call's outcome."""


class KeptCall(Row):
    """An unanswered call of an exiting process.

    retries is -1 if it is unlimited. sent_to is the incarnation that may have the call, or -1. refs
    has the objects and actors that the call keeps alive.
    """

    call: MethodCall
    retries: CountOrMinusOne
    sent_to: CountOrMinusOne
    refs: list[ObjectId]


class CallsToKeep(Row):
    """Calls to one actor, in the order in which they must run."""

    actor: ActorId
    class_name: str
    calls: list[KeptCall]

    def __post_init__(self) -> None:
        if any(each.call.actor != self.actor for each in self.calls):
            raise ValueError("a call is for another actor")


class ActorAge(Row):
    """The time since an actor's creation or revival. epoch tells those lives apart."""

    epoch: float
    seconds: float


class ActorStart(Row):
    """An incarnation to start. owner is the [id, endpoint] of the actor's creator.

    The worker sets received_at, the time of the age on its own boot clock.
    """

    actor: ActorId
    incarnation: Count
    class_id: bytes
    spec: ActorSpec
    arguments: bytes
    owner: tuple[bytes, str]
    lifecycle: Lifecycle = Lifecycle()
    gpus: list[str] = field(default_factory=list[str])
    age: ActorAge | None = None
    received_at: float = 0.0


class CrashedCalls(Row):
    """The error of ACTOR_CRASHED, and the [caller, number] of each call that raised it."""

    error: bytes
    calls: list[tuple[ProcessId, Count]]


class ActorStatus(Row):
    """The state and the location of an actor.

    cause is the error for lost calls. started is the client's last call that had started in the
    previous incarnation (by client, if the receiver is a node), null if that is unknown, and -1 if
    no call was lost. A DEAD actor has the reason that zray.watch() reports. owner is the driver or
    the actor with which it ends, in hex. may_return is true if a DEAD actor was lost with a node,
    whatever its reason, and false if its state is being deleted.
    """

    actor: ActorId
    state: str
    process: ProcessId | None
    endpoint: str | None
    incarnation: Count
    cause: bytes
    started: CountOrMinusOne | dict[ProcessId, Count] | None = None
    crash: CrashedCalls | None = None
    reason: EndReason | None = None
    owner: str = ""
    may_return: bool | None = None


class ShardCounts(NamedTuple):
    """One shard of KeyedActors in its worker's STATE."""

    actor_id: str
    name: str
    namespace: str
    class_name: str
    keys: int
    active_keys: int
    timers: int
    running_s: float = 0.0
    """The duration of its oldest unfinished call so far, or 0 if it has none."""


class QueueWait(NamedTuple):
    """An actor with waiting calls in its worker's STATE."""

    actor_id: str
    name: str
    class_name: str
    key: str
    """In a shard, the repr() of the key whose call the others wait for."""
    running: str
    """The method of the call that they wait for, or "" if that is no call of this actor."""
    waiting_calls: int
    first_waiting: str
    """The id of the first waiting call."""
    stalled_s: float
    """The time since the queue last advanced."""
    unlisted: int = 0
    """In a worker's last row, the number of its actors with shorter waits that have no row."""


class BlockedCall(NamedTuple):
    """An old actor call that waits for objects or for a signal, and holds up its callers."""

    call: ObjectId
    actor: ActorId
    name: str
    callers: Sequence[ProcessId]
    """Its own callers, and those of the calls that are queued behind it."""


class Waiter(NamedTuple):
    """A running actor call on the path of a Probe."""

    call: ObjectId
    label: str


class Probe(NamedTuple):
    """Says that each call of `path` waits for the next, and the last for the sender's call."""

    number: int
    path: Sequence[Waiter]


class TlsIdentity(Row):
    """A node's certificate and private key for direct links, in PEM format."""

    certificate: bytes
    key: bytes

    def __repr__(self) -> str:
        return "TlsIdentity(...)"
