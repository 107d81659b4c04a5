"""Caches the replies to remote callers, because a broken peer link may lose them.

After reconnecting, a caller resends every call that has no outcome. The cache answers those, so
that no call runs twice and no caller waits forever. Local calls are not tracked, because messages
within a node are never lost.
"""

from collections import deque
from collections.abc import Callable, Sequence, Set
from itertools import repeat

from zray.protocol import knobs, outcome
from zray.protocol.ids import NodeId, ProcessId, node_of, return_number
from zray.protocol.limits import INLINE_BYTES_MAX

RUNNING_MAX = knobs.raises(50_000, tiny=4)
"""The number of unanswered calls that a worker tracks for one caller on another node. If a broken
link makes the caller send an older one again, that call gets ActorUnavailableError."""
CACHE_BYTES_MAX = knobs.raises(4 << 20, tiny=1024)
"""The size of the replies to other nodes that a worker keeps. If a broken link has lost an older
one, its call gets ActorUnavailableError, and does not run again."""
_ENTRY_BYTES = 100
_RESENDABLE = frozenset((outcome.PICKLE, outcome.BLOB, outcome.ERROR))
"""Outcomes that can be resent. Others name objects that were released when the link broke."""


_Replies = tuple[ProcessId, Sequence[int], Sequence[bytes], int]
"""One sent message: its receiver, numbers, outcomes and size in the cache."""


class ReplyCache:
    """The running calls and the recent replies of one worker's remote callers."""

    def __init__(self, node: NodeId) -> None:
        self.running: dict[ProcessId, dict[int, None]] = {}
        """The numbers of each remote caller's unanswered calls. The executor adds them."""
        self._node = node
        self._sent: deque[_Replies] = deque()
        self._nbytes = 0

    def add_caller(self, client: ProcessId) -> None:
        """Start tracking a new caller if it is remote."""
        if node_of(client) != self._node:
            self.running.setdefault(client, {})

    def forget(self, gone: Set[ProcessId]) -> None:
        """Drop the calls and replies of dead callers. The caller holds the send lock."""
        if remote := self.running.keys() & gone:
            for client in remote:
                del self.running[client]
            self._sent = deque(each for each in self._sent if each[0] not in remote)
            self._nbytes = sum(nbytes for *_reply, nbytes in self._sent)

    def record_sent(
        self, client: ProcessId, numbers: Sequence[int], outcomes: Sequence[bytes]
    ) -> None:
        """Cache the outcomes of an outgoing message. The caller holds the send lock."""
        running = self.running.get(client)
        if running is None:
            return
        if len(numbers) == 1:  # Fast path for a synchronous caller.
            running.pop(numbers[0], None)
            nbytes = len(outcomes[0]) + _ENTRY_BYTES
        else:
            deque(map(running.pop, numbers, repeat(None)), maxlen=0)
            nbytes = sum(map(len, outcomes)) + _ENTRY_BYTES * len(outcomes)
        if nbytes > INLINE_BYTES_MAX:  # A few eager results would evict all other replies.
            outcomes = [
                outcome.REMOTE_OUTCOME if outcome.is_medium(each) else each for each in outcomes
            ]
            nbytes = sum(map(len, outcomes)) + _ENTRY_BYTES * len(outcomes)
        while len(running) > RUNNING_MAX:  # Their actors may have been killed.
            knobs.reached("RUNNING_MAX")
            del running[next(iter(running))]
        self._sent.append((client, numbers, outcomes, nbytes))
        self._nbytes += nbytes
        while self._nbytes > CACHE_BYTES_MAX:
            _client, _numbers, _outcomes, evicted_bytes = self._sent.popleft()
            self._nbytes -= evicted_bytes

    def replies_for_duplicate(
        self, client: ProcessId, number: int, returns: int, *, lost: Callable[[], bytes]
    ) -> list[tuple[int, bytes]]:
        """Return the (object number, outcome) pairs that answer a duplicate call.

        Args:
            returns: the number of its outcomes; negative for a generator.
            lost: creates the error outcome for a reply that is no longer cached.
        """
        running = self.running.get(client)
        if running is None or (number in running and returns >= 0):
            return []
        if returns < 0:
            return [(number, lost())]  # It is unknown which items arrived.
        numbers = [return_number(number, index) for index in range(max(1, returns))]
        return [(each, self._lookup(client, each) or lost()) for each in numbers]

    def _lookup(self, client: ProcessId, number: int) -> bytes | None:
        for receiver, numbers, outcomes, _nbytes in list(self._sent):
            if receiver == client and number in numbers:
                result = outcomes[numbers.index(number)]
                return result if result[0] in _RESENDABLE else None
        knobs.reached("CACHE_BYTES_MAX")  # Evictions are common, and matter only here.
        return None
