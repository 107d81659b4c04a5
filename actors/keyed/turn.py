"""The records of an active key and of a *turn*: one call of a key, from its start to its commit."""

from collections.abc import Mapping
from contextvars import Context, ContextVar
from typing import TYPE_CHECKING, Any, NamedTuple

from zray import errors
from zray.client.task_context import Execution, ExecutionInfo
from zray.protocol.method_names import STOP_HOOK
from zray.session.routes import HeldCalls

from ..actor_call import ActorCall
from ..methods.background_work import Work, shared_tasks
from ..methods.batches import members_of
from ..methods.mailbox import CallId, Mailbox
from ..recovery.attempts import call_id_of

if TYPE_CHECKING:
    from asyncio import Task

    from greenlet import greenlet

    from zray.journal.checkpoints import Reply
    from zray.serialization.start_hook import Transient

    from ..execution_context import CallForm
    from ..methods.stop_hook import Stop
    from ..recovery.attempt_log import NewCall
    from ..recovery.idempotent_calls import IdempotentCalls
    from ..recovery.object_archive import Ref
    from .items import KeyItems
    from .timers import KeyTimer, TimerRow
    from .turn_hooks import TurnAttempts
    from .wait_graph import Wait

UNLOAD = "__zray_unload__"
"""The method of a turn that only ends an activation."""
STOP = STOP_HOOK
"""The method of a last turn, which stops the key's background work and then ends its activation."""
SAVE = "__zray_save__"
"""The method of a turn that only commits what a finished task has changed."""
OWN_TURNS = frozenset((UNLOAD, STOP, SAVE))
REACTIVATE = "__zray_reactivate__"
"""The method of a turn that only runs a key's start hook, for its timers."""
NOTHING_STORED: Mapping[bytes, Any] = {}
"""Most keys share this value, because thousands of them are in memory."""
RESTARTS = ("", "")
"""The end of an activation that is no end of its key, so no watch learns of it."""


class LocalCall(NamedTuple):
    """A call that does not pass a mailbox: an interrupted one, or the step of a timer."""

    call: ActorCall
    has_caller: bool = False
    is_open: bool = False
    """Whether a row has it, because an earlier incarnation has begun it."""
    call_form: CallForm | None = None
    """Set if that incarnation has encoded its calls differently."""
    stop: Stop | None = None
    """Set for a last turn."""


class Generators(NamedTuple):
    """A state of the global random generators."""

    state: bytes
    libraries: int
    """The number of libraries that it covers."""
    has_cached_gaussian: bool


class Answer(NamedTuple):
    """The outcome of a call with a request id, as its row will have it."""

    row: bytes
    value: bytes
    refs: tuple[Ref, ...]


class KeyTask(NamedTuple):
    """An asyncio task that the code of a key has created."""

    call: Turn | None
    """The call that has started it or its parent, or None for __zray_start__."""
    variables: Context


class Activation:
    """The context variables, asyncio tasks and RNG state of a key that is loaded in memory."""

    generators: Generators | None = None
    """None until the key uses the global random generators."""
    is_seeded = False
    """Whether the key may have seeded them, so that they are stored with its state."""
    stored_generators: Generators | None = None
    tasks: dict[Task[Any], KeyTask] | None = None
    threads: tuple[Work, ...] = ()
    """Those that a turn has started, and that use the key's instance."""
    refused_at: float | None = None
    """The time at which its work has first prevented an eviction, or its hook has failed."""
    is_undone = False
    """Whether its changes will never commit, so that its code must send nothing more."""
    is_read_only = False

    def __init__(self, packed: bytes, variables: Context) -> None:
        self.packed, self.variables = packed, variables

    def cancel_tasks(self, cls: type, value: Any) -> None:
        """Cancel its tasks, except those of a client that other keys share."""
        if not self.tasks:
            return
        shared = shared_tasks(self.tasks, cls, value)
        for task, record in [*self.tasks.items()]:
            if task not in shared:
                task.cancel()
            elif shared[task]:  # It may go on sending calls for the other keys.
                record.variables.run(current_activation.set, None)


current_activation: ContextVar[Activation | None] = ContextVar("zray_activation", default=None)
"""The activation of the calling code. Its asyncio tasks and callbacks inherit it."""


def refuse_if_read_only(action: str) -> None:
    if (activation := current_activation.get()) is not None and activation.is_read_only:
        raise errors.UserError(
            f"a method with read_only=True can't {action}, nor can the __init__ or __setstate__"
            " that runs before it. Do that in another method"
        )


class ActiveKey:
    """A key that has calls, or whose instance is in memory."""

    __slots__ = (
        *("hook_timers", "local", "mailbox", "packed", "info", "slot", "state", "stored"),
        *("activation", "last_awaited", "timers", "transient", "turn", "value"),
        *("has_fired", "is_copy", "items", "last_live", "nbytes"),
    )

    def __init__(self, packed: bytes, slot: bytes, mailbox: Mailbox, info: ExecutionInfo) -> None:
        self.packed, self.mailbox, self.info = packed, mailbox, info
        self.slot = slot
        """The key of the row with its state."""
        self.is_copy = False
        """Whether it serves one read-only call. RunQueue.keys lacks it, and it is never saved."""
        self.items: KeyItems | None = None
        """None unless its instance has had stored collections."""
        self.local: list[LocalCall] = []
        self.turn: Turn | None = None
        self.last_awaited: CallId | None = None
        """The latest of its calls that another key may wait for."""
        self.last_live: CallId | None = None
        """The latest of its calls that no timer has made."""
        self.has_fired = False
        """Whether the last choice between a due timer and a tick was for the timer."""
        self.activation: Activation | None = None
        self.value: Any = None
        self.transient: Transient | None = None
        """None until the instance is loaded and its __zray_start__ has returned."""
        self.state: bytes | None = None
        """The loaded instance as its row has it, or None for a new one."""
        self.nbytes = 0
        """The estimated memory of its instance."""
        self.stored: Mapping[bytes, Ref | KeyTimer] = NOTHING_STORED
        """The object or timer of each reference in that state, by its pickled id."""
        self.timers: dict[bytes, KeyTimer] = {}
        """Its stored timers that have a reference in this process."""
        self.hook_timers: tuple[int, ...] = ()
        """The timers that __zray_start__ has set. They are not stored, and keep the key active."""

    @property
    def is_busy(self) -> bool:
        return bool(self.turn or self.local or self.mailbox.inbox or self.mailbox.parked)

    def is_in(self, stop: Stop) -> bool:
        """Return whether its last turn for a stop is queued or running."""
        calls = (*self.local, self.turn.local if self.turn else None)
        return any(each and each.stop is stop for each in calls)


class Effects:
    """The outgoing calls, timer changes and waits of a turn. Most turns have none."""

    def __init__(self) -> None:
        self.held = HeldCalls()
        self.checked = 0
        """The number of the last call that a wait has looked at."""
        self.published: set[int] = set()
        """The messages of topics. They are one-way, although their publisher has references."""
        self.new_calls: dict[int, NewCall | None] = {}
        """For each held call to a journaled actor, the entry that its attempt needs, if any."""
        self.repeats: set[int] = set()
        """The calls that an earlier attempt has made too."""
        self.numbers: list[tuple[bytes, int]] = []
        """The target and number of each call with an idempotency key."""
        self.positions: Any = None
        """While the turn waits, the result of IdempotencyKeys.suspend()."""
        self.thread_calls: IdempotentCalls | None = None
        """Submits the calls of its threads, which go on while other turns run."""
        self.timers: dict[KeyTimer, TimerRow | Ref | bytes] = {}
        """The new row of each changed timer, the result of its only call, or its error."""
        self.waits: dict[object, Wait] = {}
        """The wait of each of its fibers for keys of this shard."""


class Turn:
    """One call of a key."""

    fiber: greenlet | None = None
    """The greenlet of its method, which has its stack while it waits."""
    effects: Effects | None = None
    attempts: TurnAttempts | None = None
    is_deduplicated = False
    """Whether the Deduplicator holds its results, because it has an idempotency key."""
    inputs: tuple[tuple[bytes, Ref], ...] = ()
    """The references in its arguments, each with the id that those have for it."""
    arguments: object = None
    """Keeps its large arguments alive."""
    found: Generators | None = None
    """The generators at the start of its attempt, until it has logged them."""
    answer: Answer | None = None
    is_answered = False
    """Whether its request id has decided the outcome, so that the method does not run."""
    newest_thread: object = None
    """The newest thread that the shard knew at the start of the turn."""
    progress: Any = None
    record_count = 0
    """The number of rows with its attempts."""
    first_number = 0
    """This process's first number for something that the turn has created."""
    is_open = False
    """Whether a row has the call, which must then finish even if its caller dies."""
    is_journaled = True
    """False in __zray_start__, which runs again at each activation."""
    is_at_yield = False
    """Whether its generator has yielded an item, and has not been resumed."""
    may_park = is_finished = is_killed = has_crashed = deletes = False
    end: tuple[str, str] | None = None
    """The EndReason and a message, if the turn ends the key's activation."""

    def __init__(
        self, key: ActiveKey, call: ActorCall, local: LocalCall | None, activation: Activation
    ) -> None:
        self.key = key
        self.activation = activation
        self.was_active = key.transient is not None
        self.call = call
        self.local = local
        self.target = call.decoded or call.target
        self.members = [*members_of(call)]
        self.call_id = call_id_of(call)
        self.running = Execution(call.client, call.number, "", key.info)
        self.replies: list[Reply] = []

    def own_effects(self) -> Effects:
        if self.effects is None:
            self.effects = Effects()
        return self.effects
