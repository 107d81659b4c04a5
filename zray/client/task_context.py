"""One run of user code in a worker: a task, or a call of an actor.

What    Execution: whose, which, where, whether it was cancelled, what it has submitted. Place: what
        it shares with others of its function or actor.
Never   decides.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from zray.protocol.ids import object_id


class Place:
    """What does not change from one run to the next: a function's options, or an actor's."""

    __slots__ = (
        "actor_id",
        "actor_name",
        "class_name",
        "gpus",
        "group",
        "incarnation",
        "is_serial",
        "methods",
        "pending_calls_max",
        "printed_name",
        "resources",
    )

    def __init__(
        self, resources: dict[str, int], gpus: list[str], group: list[Any] | None = None
    ) -> None:
        self.resources = resources
        self.gpus = gpus
        self.group = group
        """The placement group it runs in: [id, bundle, whether its children run there], or None."""
        self.actor_id = b""
        self.actor_name = ""
        self.class_name = ""
        self.printed_name = ""
        """What lines of an actor begin with, at the driver: its class, or what its repr() is."""
        self.incarnation = 0
        self.is_serial = False
        """Whether it is an actor that runs one call at a time."""
        self.methods: Mapping[str, Sequence[Any]] = {}
        self.pending_calls_max = -1


class Execution:
    """One run of user code, or the runs one after the other of a range or of a sync actor."""

    __slots__ = (
        *("cancelled", "children", "client", "exits", "name", "number", "place"),
        *("unwanted", "values"),
    )
    unwanted: list[int]
    """Once it is cancelled: what it had submitted by then."""

    def __init__(self, client: bytes, number: int, name: str, place: Place) -> None:
        self.client = client
        self.number = number
        self.name = name
        self.place = place
        self.cancelled = -1
        """The number that was cancelled: comparing it costs less than resetting a flag."""
        self.exits: SystemExit | None = None
        """What ends its actor, though code in between may have caught it."""
        self.children: list[int] | None = None
        self.values: list[Any] | None = None
        """In a map: what the items before the running one returned, ``number`` being the first."""

    def at(self) -> int:
        """Return the number of the task or call that runs."""
        values = self.values
        return self.number if values is None else self.number + len(values)

    @property
    def task_id(self) -> bytes:
        """The 16-byte id of the task or call that runs."""
        return object_id(self.client, self.at())

    def cancel(self, number: int) -> None:
        """Somebody cancels the run of this number, before it can notice.

        What it submits from then on is wanted: so it puts things in order before it ends.
        """
        self.unwanted = list(self.children or ())
        self.cancelled = number

    @property
    def is_cancelled(self) -> bool:
        """Whether somebody has cancelled what runs."""
        return self.cancelled == self.at()

    def must_exit(self, error: SystemExit) -> SystemExit:
        """The actor whose method runs is to end whatever the method does; returns the error."""
        self.exits = error
        self.cancelled = self.at()  # Who looks at this anyway looks further.
        return error
