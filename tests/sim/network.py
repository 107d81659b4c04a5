"""The simulated network between nodes: FIFO streams with delays, partitions and resets.

As with TCP and ZMTP, a stream never reorders or duplicates messages. A partition holds messages
back until it heals. A broken stream loses a random suffix of the messages in flight.
"""

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from tests.sim.world import World


class Connection:
    """One direction of one connection.

    Args:
        network: the network that carries it.
        source: the sending host.
        target: the receiving host.
        arrived: called with each message, in order.
        ended: called once at the target, after the last message.
        lost: called with each message that is dropped.
    """

    def __init__(
        self,
        network: Network,
        source: bytes,
        target: bytes,
        arrived: Callable[[Any], None],
        ended: Callable[[], None],
        lost: Callable[[Any], None] | None = None,
    ) -> None:
        self.network = network
        self.source = source
        self.target = target
        self.is_open = True
        self._arrived = arrived
        self._ended = ended
        self._lost = lost
        self._queue: deque[Any] = deque()
        self._last = 0.0
        network.connections.append(self)

    def send(self, message: Any) -> None:
        """Queue a message, or drop it if the connection is closed."""
        if self.is_open:
            self._queue.append(message)
            self._expect()

    def _expect(self) -> None:
        world = self.network.world
        delay_s = self.network.delay_s((self.source, self.target))
        self._last = max(self._last, world.now + delay_s)
        world.at(self._last, "link", self._next)

    def _next(self) -> None:
        if self._queue and not self.network.is_cut(self.source, self.target):
            message = self._queue.popleft()
            if message is _END:
                self.network.connections.remove(self)
                self._ended()
            else:
                self._arrived(message)

    def healed(self) -> None:
        """Resume delivery after a partition."""
        for _ in self._queue:
            self._expect()

    def abort(self) -> None:
        """Let the target give up on the connection at once, even across a partition."""
        if self in self.network.connections:
            self.is_open = False
            self._queue.clear()
            self.network.connections.remove(self)
            self._ended()

    def end(self, *, lose: bool = True) -> None:
        """Close the connection. With `lose`, drop a random suffix of the messages in flight."""
        if not self.is_open:
            return
        self.is_open = False
        if lose and self._queue:
            kept = self.network.world.rng.randint(0, len(self._queue))
            while len(self._queue) > kept:
                message = self._queue.pop()
                if self._lost is not None:
                    self._lost(message)
        self._queue.append(_END)
        self._expect()


_END = object()


class Network:
    """All connections, partitions and link latencies."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.connections: list[Connection] = []
        self.breakable: list[Callable[[], tuple[bytes, bytes] | None]] = []
        self._cuts: dict[tuple[bytes, bytes], int] = {}
        self.slow = world.rng.choice((0.0, 0.0, 0.02, 0.15))
        self.lags: dict[tuple[bytes, bytes], float] = {}
        """The mean latency of the slow links, by (source, target)."""

    def delay_s(self, connection: tuple[bytes, bytes] = (b"", b"")) -> float:
        """Draw the latency of the next message."""
        rng = self.world.rng
        if connection in self.lags:
            return rng.uniform(0.5, 1.5) * self.lags[connection]
        if rng.random() < self.slow:
            return rng.uniform(0.001, 0.1)
        return rng.expovariate(1 / 0.0003)

    def is_cut(self, source: bytes, target: bytes) -> bool:
        """Return whether a partition blocks messages from one host to another."""
        return bool(self._cuts) and (source, target) in self._cuts

    def can_connect(self, one: bytes, other: bytes) -> bool:
        """Return whether two hosts can reach each other in both directions."""
        return not self.is_cut(one, other) and not self.is_cut(other, one)

    def cut(self, source: bytes, target: bytes) -> None:
        """Partition one direction. Partitions nest, so each cut() needs its own heal()."""
        self._cuts[source, target] = self._cuts.get((source, target), 0) + 1

    def heal(self, source: bytes, target: bytes) -> None:
        """Remove one partition, and resume delivery if it was the last."""
        left = self._cuts[source, target] - 1
        if left:
            self._cuts[source, target] = left
            return
        del self._cuts[source, target]
        for connection in list(self.connections):
            if (connection.source, connection.target) == (source, target):
                connection.healed()
