"""What was made of what, where the node can't see it: notes for the lineage, on their way there.

What    Which refs a call, an actor or a leased task takes, and what each run in a worker has
        submitted. The notes leave together half a second after the first of them, and when somebody
        asks. Tasks that the node queues bring it with their arguments (protocol/arguments.py).
Never   keeps a ref, or lets a call wait: what does not fit is dropped and counted.
Spec    docs/explanation/architecture.md, "The GCS and lineage".
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from zray.client.sender import Sender
from zray.client.timers import Timers
from zray.protocol import messages
from zray.protocol.arguments import references_in_batch
from zray.protocol.ids import object_id
from zray.protocol.limits import (
    EVENTS_LINGER_S,
    ORIGINS_BATCH_MAX,
    ORIGINS_CALLS_MAX,
    ORIGINS_NOTE_BYTES_MAX,
    ORIGINS_UNSENT_MAX,
)
from zray.protocol.packing import packb

if TYPE_CHECKING:
    from zray.client.task_context import Execution
    from zray.session.batches import TaskBatch
    from zray.session.reference_counter import Key

_REFS_MAX = ORIGINS_NOTE_BYTES_MAX // 32
"""Refs, or numbers of submitted tasks, that one note names."""


class _Run:
    """A run that has submitted something: its list of children grows while it goes on."""

    __slots__ = ("children", "execution", "identity", "told")

    def __init__(self, execution: Execution, children: list[int]) -> None:
        self.execution = execution
        self.identity = execution.client, execution.at()
        self.children = children
        self.told = 0

    def news(self) -> Iterator[tuple[Any, ...]]:
        """Yield notes of the children that were not told of."""
        client, number = self.identity
        count = len(self.children)
        while self.told < count:
            part = self.children[self.told : min(count, self.told + _REFS_MAX)]
            self.told += len(part)
            yield object_id(client, number), part


class Origins:
    """The notes of one process. Any thread adds some, and there is no lock: it takes one step.

    A note is (number, what was called, refs) or (id of a run, numbers of what it has submitted, a
    map by the negative of its batch). What was called is a function, by the number of its class,
    an actor's class, by its name, or (actor, method).
    """

    def __init__(self, sender: Sender, timers: Timers) -> None:
        self._sender = sender
        self._timers = timers
        self._notes: list[tuple[Any, ...]] = []
        self._runs: list[_Run] = []
        self._reminded = False
        self._dropped = 0
        self._sending = threading.Lock()

    def is_crowded(self) -> bool:
        """Whether calls are too many at a time for notes: counts one that is left out."""
        if len(self._notes) < ORIGINS_CALLS_MAX:
            return False
        self._dropped += 1
        return True

    def called(self, number: int, what: Any, refs: Sequence[Key]) -> None:
        """Note that a call or an actor takes refs, by their keys."""
        self._add((number, what, refs if len(refs) <= _REFS_MAX else refs[:_REFS_MAX]))

    def leased(self, batch: TaskBatch) -> None:
        """Note the tasks of a batch that takes refs and goes past the node."""
        payload, class_number = batch.payload, batch.task_class.number
        if batch.count == 1 and len(payload) <= ORIGINS_NOTE_BYTES_MAX:
            self._add((batch.first, class_number, payload))  # Whoever reads it looks for the refs.
        elif batch.count == 1 or not self.is_crowded():
            for item, refs in references_in_batch(payload, is_map=False):
                self.called(batch.first + item, class_number, refs)

    def submits(self, execution: Execution, children: list[int]) -> None:
        """A run has submitted something: it adds to this list what it submits from now on."""
        if len(self._runs) < ORIGINS_CALLS_MAX:
            self._runs.append(_Run(execution, children))
        else:
            self._dropped += 1
        self._remind()

    def submitted(self, execution: Execution, number: int) -> None:
        """Note what one item of a map has submitted: all items of a run share a list."""
        self._add((execution.task_id, (number,)))

    def _add(self, note: tuple[Any, ...]) -> None:
        if len(self._notes) < ORIGINS_UNSENT_MAX:
            self._notes.append(note)
        else:
            self._dropped += 1
        self._remind()

    def _remind(self) -> None:
        # Behind what was added: send() clears it before it looks.
        if not self._reminded:
            self._reminded = True
            self._timers.report_in(EVENTS_LINGER_S)

    def send(self) -> None:
        """Send what has gathered (any thread)."""
        if not (self._notes or self._runs or self._dropped):
            return
        with self._sending:
            self._reminded = False
            count = len(self._notes)
            notes = self._notes[:count]
            del self._notes[:count]
            for run in self._runs[:]:
                is_over = run.execution.children is not run.children  # Before we look what is new.
                notes.extend(run.news())
                if is_over:
                    self._runs.remove(run)
            dropped, self._dropped = self._dropped, 0
            for at in range(0, len(notes), ORIGINS_BATCH_MAX):
                batch = notes[at : at + ORIGINS_BATCH_MAX]
                self._sender.notify(messages.ORIGINS, packb(batch), dropped)
                dropped = 0
            if dropped:
                self._sender.notify(messages.ORIGINS, packb([]), dropped)
