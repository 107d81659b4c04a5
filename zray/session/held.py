"""Calls that wait for outcomes which they take as arguments.

What    One object for each, with what is to be done when all arguments are here, or one has failed.
        Thousands may wait at a time, so there are no functions made for each.
Never   knows when an outcome comes: Session fills it in.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Protocol, cast

from zray.protocol.ids import TASK_NUMBER_MAX, return_number
from zray.protocol.outcome import PICKLE

from .actors import ActorCalls
from .batches import TaskClass
from .references import Key, References
from .routes import ActorRoute
from .shared_argument import Keep, Slots, inputs_in
from .tasks import Tasks

Complete = Callable[[bytes], None]
Whose = tuple[int, int, str | bytes, bytes]
"""Of calls that wait: the number of the first, how many, what is called, and the actor if any."""


class _Session(Protocol):
    """What a task uses of its session."""

    tasks: Tasks
    references: References
    held_tasks: dict[int, HeldTask]


class Held(Protocol):
    """What waits for outcomes that it takes as arguments."""

    blob: bytes
    slots: Slots
    filled: dict[Any, Any]
    since: float

    @property
    def complete(self) -> Complete:
        """What is called with all arguments."""
        ...

    @property
    def fail(self) -> Complete | None:
        """What is called with an argument that is an error; None: it is filled in."""
        ...

    @property
    def whose(self) -> Whose:
        """For people who ask what waits."""
        ...

    @property
    def keep_too(self) -> Keep | None:
        """What is given a parcel that a value was written into; None: none may be."""
        ...


class HeldCall:
    """A call, a map or the making of an actor that waits for its arguments."""

    __slots__ = ("_complete", "_fail", "blob", "filled", "since", "slots", "whose")
    since: float
    keep_too = None

    def __init__(
        self,
        blob: bytes,
        slots: Slots,
        filled: dict[Any, Any],
        complete: Complete,
        fail: Complete | None,
        whose: Whose,
    ) -> None:
        self.blob = blob
        self.slots = slots
        self.filled = filled
        self._complete = complete
        self._fail = fail
        self.whose = whose

    @property
    def complete(self) -> Complete:
        """What is called with all arguments."""
        return self._complete

    @property
    def fail(self) -> Complete | None:
        """What is called with an argument that is an error; None: it is filled in."""
        return self._fail


class HeldTask:
    """A task that waits for its arguments: thousands may, so it is one object and no functions."""

    __slots__ = (
        *("blob", "filled", "keep", "level", "number", "session", "since", "slots", "task_class"),
    )
    since: float

    def __init__(
        self,
        session: _Session,
        task_class: TaskClass,
        number: int,
        blob: bytes,
        slots: Slots,
        keep: object,
        level: int,
    ) -> None:
        self.level = level
        self.session = session
        self.task_class = task_class
        self.number = number
        self.blob = blob
        self.slots = slots
        self.filled: dict[Any, Any] = {}
        self.keep = keep

    @property
    def whose(self) -> Whose:
        """For people who ask what waits."""
        return self.number, 1, self.task_class.name_in(self.blob), b""

    def keep_too(self, holder: object) -> None:
        """Keep this as long as what its arguments refer to."""
        if isinstance(self.keep, list):
            cast("list[object]", self.keep).append(holder)  # A lease transfers what is in a list.
        else:
            self.keep = self.keep, holder

    @property
    def is_waiting(self) -> bool:
        """Whether it has neither left nor ended."""
        return self.number in self.session.held_tasks

    def complete(self, arguments: bytes) -> None:
        """All arguments are here."""
        session, number = self.session, self.number
        if number in session.held_tasks:  # Else it was cancelled.
            # Values that could be written into the call lie nowhere else.
            inputs = () if arguments[0] == PICKLE else inputs_in(self.filled)
            session.tasks.submit_numbered(self.task_class, number, arguments, self.keep, inputs)
            session.held_tasks.pop(number, None)

    def fail(self, found: bytes) -> None:
        """An argument is an error, or the task was cancelled."""
        session, number = self.session, self.number
        if number in session.held_tasks:
            for index in range(max(1, self.task_class.returns)):
                session.references.arrived(return_number(number, index), found)
            session.held_tasks.pop(number, None)


def level_of(held: dict[int, HeldTask], slots: Iterable[Key]) -> int:
    """Return how many tasks a task that takes these is behind, of those that wait themselves."""
    level = 0
    for key in slots:
        if type(key) is int and (before := held.get(key & TASK_NUMBER_MAX)) is not None:
            level = max(level, before.level + 1)
    return level


class HeldActorCall:
    """A call of an actor that waits for its arguments."""

    __slots__ = ("actors", "blob", "filled", "method", "number", "route", "since", "slots")
    since: float

    def __init__(
        self,
        actors: ActorCalls,
        route: ActorRoute,
        number: int,
        method: str | bytes,
        blob: bytes,
        slots: Slots,
    ) -> None:
        self.actors = actors
        self.route = route
        self.number = number
        self.method = method
        self.blob = blob
        self.slots = slots
        self.filled: dict[Any, Any] = {}

    @property
    def whose(self) -> Whose:
        """For people who ask what waits."""
        return self.number, 1, self.method, self.route.actor

    def keep_too(self, holder: object) -> None:
        """Keep this as long as what its arguments refer to."""
        call = self.route.pending.get(self.number)
        if call is not None:
            call.keep = call.keep, holder

    def complete(self, arguments: bytes) -> None:
        """All arguments are here."""
        self.actors.arguments_ready(self.route, self.number, arguments)

    def fail(self, found: bytes) -> None:
        """An argument is an error."""
        self.actors.argument_failed(self.route, self.number, found)
