"""What callers on other nodes were answered: a link that ends may take their replies with it.

What    Answers has the calls of such callers that run here, and the outcomes that have left. Who
        had lost the way to this worker sends once more what has no outcome; again()
        says what to answer, so that no call runs twice and none waits for ever.
Never   sends; notes a call of this node's processes: between them no message is lost.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from itertools import repeat

from zray.protocol import outcome
from zray.protocol.ids import NodeId, ProcessId, node_of, return_number

RUNNING_MAX = 50_000
"""Of so many calls of one caller it is known that they run."""
KEPT_BYTES_MAX = 4 << 20
"""Of outcomes that have left, each with what it costs to keep it."""
_EACH_BYTES = 100
_TRAVEL_AGAIN = frozenset((outcome.PICKLE, outcome.BLOB, outcome.ERROR))
"""What others refer to was held here for the caller's node, and was let go with the link."""


_Replies = tuple[ProcessId, Sequence[int], Sequence[bytes], int]
"""Of one message: who it is for, numbers and outcomes, and what it costs to keep them."""


class Answers:
    """The calls of one worker whose callers are elsewhere.

    Args:
        node: of this worker.
    """

    def __init__(self, node: NodeId) -> None:
        self.running: dict[ProcessId, dict[int, None]] = {}
        """By caller, of other nodes alone: the numbers of its calls that have no outcome. Who takes
        a call adds it."""
        self._node = node
        self._left: deque[_Replies] = deque()
        self._nbytes = 0

    def met(self, client: ProcessId) -> None:
        """Somebody calls an actor for the first time."""
        if node_of(client) != self._node:
            self.running.setdefault(client, {})

    def left(self, client: ProcessId, numbers: Sequence[int], outcomes: Sequence[bytes]) -> None:
        """A message with outcomes is on its way. The caller holds the lock for sending."""
        running = self.running.get(client)
        if running is None:
            return
        if len(numbers) == 1:  # A caller who waits for it.
            running.pop(numbers[0], None)
            nbytes = len(outcomes[0]) + _EACH_BYTES
        else:
            deque(map(running.pop, numbers, repeat(None)), maxlen=0)
            nbytes = sum(map(len, outcomes)) + _EACH_BYTES * len(outcomes)
        while len(running) > RUNNING_MAX:  # Their actors may have been killed.
            del running[next(iter(running))]
        self._left.append((client, numbers, outcomes, nbytes))
        self._nbytes += nbytes
        while self._nbytes > KEPT_BYTES_MAX:
            _client, _numbers, _outcomes, evicted_bytes = self._left.popleft()
            self._nbytes -= evicted_bytes

    def again(
        self, client: ProcessId, number: int, returns: int, *, lost: Callable[[], bytes]
    ) -> list[tuple[int, bytes]]:
        """A call has come once more: return what to answer, by object number.

        Args:
            client: who calls.
            number: of its call.
            returns: how many outcomes it has; less than 0: it is a generator.
            lost: makes the outcome of one whose own is not here any more.
        """
        running = self.running.get(client)
        if running is None or (number in running and returns >= 0):
            return []
        if returns < 0:
            return [(number, lost())]  # Nobody knows which of its items have arrived.
        numbers = [return_number(number, index) for index in range(max(1, returns))]
        return [(each, self._kept(client, each) or lost()) for each in numbers]

    def _kept(self, client: ProcessId, number: int) -> bytes | None:
        for receiver, numbers, outcomes, _nbytes in list(self._left):
            if receiver == client and number in numbers:
                found = outcomes[numbers.index(number)]
                return found if found[0] in _TRAVEL_AGAIN else None
        return None
