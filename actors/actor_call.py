"""An actor call in the process that runs it."""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec import Struct

from zray.protocol.method_names import STAMP_BYTES, CallTarget, MethodField, split_stamp, target_of
from zray.protocol.rows import MethodCall

if TYPE_CHECKING:
    from zray.client.task_context import Execution

    from .stream_items import StreamItems


class Stamp(NamedTuple):
    """Identifies the subscription and the key of a conflated message, and orders its values."""

    digest: bytes
    published_at: float


class ReadReply(NamedTuple):
    """A reply that no journal may have, so that its call may run again after a crash."""

    client: bytes
    number: int
    outcome: bytes
    is_special: bool


class Run(Struct):
    """A call with a deadline that has started (methods/load_shedding.py)."""

    method: str
    timeout_s: float
    started_at: float
    due_at: float
    shedding_since: float | None
    """The start of the shedding, if the call is part of the backlog."""


class ActorCall(Struct, eq=False):
    """A received actor call. The fields from `actor` to `deadline` are those of MethodCall."""

    client: bytes
    incarnation: int
    """The incarnation that the caller addressed, which may not have started here yet."""
    actor: bytes
    number: int
    method: MethodField
    returns: int
    arguments: bytes
    oldest: int | None = None
    """For a call that later ones have overtaken: the lowest number that may still arrive."""
    deadline: Sequence[Any] | None = None
    since: float | None = None
    """The time.monotonic() at which its message arrived, if known."""
    members: list[ActorCall] | None = None
    """The calls of a batch (methods/batches.py)."""
    is_cancelled: bool = False
    is_answered: bool = False
    """Whether the caller has got the error of a cancellation ahead of the call's turn."""
    execution: Execution | None = None
    """Set when the method starts."""
    retries: int = 0
    """The number of retries for retry_exceptions so far."""
    stamp: Stamp | None = None
    decoded: CallTarget | None = None
    items: StreamItems | None = None
    """Keeps the items of a generator, if its caller may repeat the call."""
    must_finish: bool = False
    """An earlier attempt has called a journaled actor, so no cancellation stops this one."""
    outlives_caller: bool = False
    """It has called a journaled actor or begun a step, so no implicit cancellation stops it."""
    is_revocable: bool = False
    """Its cancellation is implicit, and has not interrupted the method yet."""
    is_pinned: bool = False
    """It must run next, because withheld replies wait for its checkpoint and have no snapshot."""
    before_retry: Callable[[BaseException, bool], None] | None = None
    """Steps.before_retry(), if the call has steps."""
    run: Run | None = None
    """Set when a call or a batch with a deadline starts."""

    @property
    def target(self) -> CallTarget:
        """The decoded method field. A plain call never needs it."""
        target = self.decoded
        if target is None:
            target = self.decoded = target_of(self.method)
        return target

    def row(self) -> tuple[Any, ...]:
        """Return the call as a journal has it."""
        row = (self.client, self.number, self.method, self.returns, self.arguments)
        return row if self.oldest is None else (*row, self.oldest)


Delivery = list[ActorCall]
"""One or more consecutive calls from one caller to one incarnation."""


def attach_arguments(rows: Sequence[MethodCall], frames: Sequence[bytes]) -> None:
    """Put the arguments that a remote caller has sent as frames back into their rows."""
    for row, frame in zip([row for row in rows if not row.arguments], frames, strict=True):
        row.arguments = frame


def deliveries_of(
    client: bytes, rows: Sequence[MethodCall], incarnation: int, now: float
) -> list[Delivery]:
    """Return the calls of a message, grouped by actor."""
    deliveries: list[Delivery] = []
    actor, delivery = None, []
    for row in rows:
        call = ActorCall(
            client,
            incarnation,
            row.actor,
            row.number,
            row.method,
            row.returns,
            row.arguments,
            row.oldest,
            row.deadline,
            now,
        )
        if type(row.method) is bytes and STAMP_BYTES in row.method:
            # The field is the key of caches and part of journals, so it must not have the stamp.
            call.method, stamp = split_stamp(row.method)
            if stamp is not None:
                call.stamp = Stamp(*stamp)
        if row.actor == actor:
            delivery.append(call)
        else:
            actor, delivery = row.actor, [call]
            deliveries.append(delivery)
    return deliveries
