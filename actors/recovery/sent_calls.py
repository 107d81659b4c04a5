"""The calls that a journaled actor has sent to other journaled actors (a transactional outbox).

Such a call must take effect exactly once, whichever side dies. The sender's next incarnation sends
it again unless the journal says that it was answered, and the receiver drops the repeat by its
idempotency key. The receiver may forget that key only after the sender can never repeat the call.
So a call passes through these states:

    pending     unanswered; the next checkpoint logs it (ledger.py)
    answered    the journal says so, or has a later checkpoint
    settled     the journal's replica, if any, has that too; the receiver may forget the call
"""

from collections import deque
from collections.abc import Callable
from typing import Protocol


class Watcher(Protocol):
    """Reports the answers to some calls (arrivals.py)."""

    def watch(self, source: int) -> None: ...
    def unwatch(self, source: int) -> None: ...


class SentCalls:
    """The unsettled calls of one incarnation, by this process's numbers for them."""

    def __init__(self, *, has_replica: bool) -> None:
        self.pending: dict[bytes, deque[int]] = {}
        """The pending calls to each actor, which answers them in order."""
        self.unlogged: dict[int, None] = {}
        """The pending calls that the ledger does not know yet."""
        self._unchecked: dict[bytes, None] = {}
        """The actors whose oldest pending call may have been answered."""
        self._watched: dict[object, bytes] = {}
        """The other actors, by their oldest pending calls. The I/O layer reports those answers."""
        self.has_resubmitted = False
        """Whether the journal still has some calls under the ids of an earlier incarnation. Their
        answers can be recorded only after a checkpoint has replaced those."""
        self._has_replica = has_replica
        self._unsettled: set[int] = set()
        self._unreplicated: deque[tuple[int, int]] = deque()
        """The answered calls, each after the sender's call during which that was recorded."""

    def add(self, actor: bytes, number: int) -> None:
        if actor not in self.pending:
            self.pending[actor], self._unchecked[actor] = deque(), None
        self.pending[actor].append(number)
        self.unlogged[number] = None
        self._unsettled.add(number)

    def on_arrival(self, number: object) -> None:
        self._unchecked[self._watched[number]] = None

    def pending_numbers(self) -> list[int]:
        """Return the pending calls in the order in which they were sent."""
        return sorted(number for numbers in self.pending.values() for number in numbers)

    def take_answered(
        self, is_pending: Callable[[int], bool], running: int, watcher: Watcher
    ) -> list[int]:
        """Return the calls that have been answered. The caller must record them at once.

        Args:
            running: the sequence number of the sender's current or last call.
            watcher: calls on_arrival() for the calls that it is told to watch.
        """
        answered: list[int] = []
        actors, self._unchecked = self._unchecked, {}
        for actor in actors:
            numbers = self.pending[actor]
            if self._watched.pop(numbers[0], None) is not None:
                watcher.unwatch(numbers[0])
            while numbers and not is_pending(numbers[0]):
                self.unlogged.pop(numbers[0], None)
                answered.append(numbers.popleft())
            if numbers:
                self._watched[numbers[0]] = actor
                watcher.watch(numbers[0])
            else:
                del self.pending[actor]
        if self._has_replica:
            self._unreplicated.extend((running, number) for number in answered)
        else:
            self._unsettled.difference_update(answered)
        return answered

    def on_replicated(self, committed: int) -> None:
        """Record that the replica has everything up to the commit of this call.

        Its start would not do: a shard's next turn has its number before the answers are recorded.
        """
        while self._unreplicated and self._unreplicated[0][0] < committed:
            self._unsettled.discard(self._unreplicated.popleft()[1])

    def may_repeat(self, number: int) -> bool:
        """Return whether a later incarnation could send this call again."""
        return number in self._unsettled
