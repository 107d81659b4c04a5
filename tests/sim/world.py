"""The discrete-event core of the simulation: virtual clock, seeded RNG, messaging and trace.

World runs events in time order and never reads a real clock, so a seed always gives the same trace.
Messages between two processes are FIFO with random delays, so different pairs overtake each other.
A crash loses a random suffix of the sender's messages in flight.
"""

import hashlib
import heapq
import random
from collections import Counter, deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from tests.sim.crash_points import CrashPoints
from tests.sim.placement_oracle import PlacementOracle
from tests.sim.reply_oracle import ReplyOracle
from zray.protocol import messages, peer_messages
from zray.protocol.codec import kind_of, kinds_of, name_of
from zray.protocol.ids import node_of
from zray.protocol.packing import unpack_plain

if TYPE_CHECKING:
    from tests.sim.losses import LossOracle
    from tests.sim.node import SimNode
    from tests.sim.process import SimProcess

TRACE_LINES = 6000
DELIVERIES = b"deliveries"
"""The channel on which a node relays messages from remote processes to local ones."""
_KINDS = (*kinds_of(peer_messages.PeerMessage), *kinds_of(messages.LocalMessage))
_NAMES = {kind_of(each): name_of(each) for each in _KINDS}


Line = tuple[float, str, bytes | None]
"""A trace entry: the time, the text, and an optional message header to print after it."""


class Envelope:
    """A message in flight between two processes."""

    __slots__ = ("arrived", "header", "lost", "number", "payloads", "receiver", "sender")

    def __init__(
        self, sender: bytes, receiver: bytes, header: bytes, payloads: tuple[bytes, ...]
    ) -> None:
        self.sender = sender
        self.receiver = receiver
        self.header = header
        self.payloads = payloads
        self.lost = False
        self.arrived = False
        self.number = 0


class World:
    """The state of one run. ``had_faults`` becomes true once anything is killed, cancelled or
    lost."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.rng = random.Random(seed)
        self.now = 0.0
        self.boot_id = bytes(16)
        """The boot id of each node that starts. A new one stands for a reboot."""
        self.had_faults = False
        self.loss_oracle: LossOracle | None = None
        """The oracle for object loss, in runs with several nodes."""
        self.trace: deque[Line] = deque(maxlen=TRACE_LINES)
        self._lines = self.trace
        self.nodes: dict[bytes, SimNode] = {}
        self.processes: dict[bytes, SimProcess] = {}
        self.names: dict[bytes, str] = {}
        self.placement_oracle = PlacementOracle(self)
        self.reply_oracle = ReplyOracle(self)
        self.crash_points = CrashPoints()
        self.directory = "/nonexistent"
        """The parent of the nodes' directories, in runs with journals."""
        self.attempts: dict[int, int] = {}
        """By script id, the number of times that the script has crashed its worker."""
        self.slow = self.rng.choice((0.0, 0.0, 0.02, 0.1))
        self.events = 0
        self.notes: list[Any] = []
        """What the programs of a scenario have reported."""
        self.printed: list[str] = []
        self.coverage: Counter[str] = Counter()
        """Counts rare paths, so that tests can assert that the seeds reach them."""
        self._heap: list[tuple[float, int, str, Callable[[], None]]] = []
        self._count = 0
        self._in_flight: dict[tuple[bytes, bytes], deque[Envelope]] = {}
        self._arrivals: dict[tuple[bytes, bytes], float] = {}

    def node_of(self, identity: bytes) -> SimNode:
        """Return the node of a process."""
        return self.nodes[node_of(identity)]

    # -- time ------------------------------------------------------------------------------------

    def after(self, delay_s: float, what: str, action: Callable[[], None]) -> None:
        """Schedule an action after a delay."""
        self.at(self.now + delay_s, what, action)

    def at(self, when: float, what: str, action: Callable[[], None]) -> None:
        """Schedule an action. Actions with the same time run in the order they were scheduled."""
        self._count += 1
        heapq.heappush(self._heap, (when, self._count, what, action))

    def step(self) -> None:
        """Run the next event."""
        when, _count, _what, action = heapq.heappop(self._heap)
        self.now = max(self.now, when)
        self.events += 1
        action()

    @property
    def idle(self) -> bool:
        """Whether no events are scheduled."""
        return not self._heap

    def delay_s(self) -> float:
        """Draw the latency of the next message from a distribution with a long tail."""
        if self.rng.random() < self.slow:
            return self.rng.uniform(0.001, 0.08)
        return self.rng.expovariate(1 / 0.0002)

    # -- messages --------------------------------------------------------------------------------

    def post(
        self,
        sender: bytes,
        receiver: bytes,
        header: bytes,
        payloads: tuple[bytes, ...],
        channel: bytes = b"",
    ) -> None:
        """Send a message, in FIFO order for this sender and receiver.

        Args:
            sender: the sender's id.
            receiver: the receiver's id.
            header: the packed header.
            payloads: the remaining frames.
            channel: the channel, if it is not the sender's own; DELIVERIES for a relayed message.
        """
        envelope = Envelope(sender, receiver, header, payloads)
        self._count += 1
        envelope.number = self._count
        pair = (channel or sender, receiver)
        self._in_flight.setdefault(pair, deque()).append(envelope)
        arrival = max(self._arrivals.get(pair, 0.0), self.now + self.delay_s())
        self._arrivals[pair] = arrival
        self.at(arrival, "mail", lambda: self._deliver(pair, envelope))

    def _deliver(self, pair: tuple[bytes, bytes], envelope: Envelope) -> None:
        if envelope.lost or envelope.arrived:
            return
        first = self._in_flight[pair].popleft()
        assert first is envelope, "the network reordered a pair"
        envelope.arrived = True
        node = self.nodes.get(envelope.receiver)
        if node is not None:
            node.on_envelope(envelope)
            return
        process = self.processes.get(envelope.receiver)
        if process is None or process.dead:
            return
        channel = (DELIVERIES, envelope.receiver)
        if envelope.sender in self.nodes:
            # A process reads its direct channels before it reads a later message from its node.
            delivered = self._in_flight.get(channel)
            while delivered and delivered[0].number < envelope.number:
                self._deliver(channel, delivered[0])
        process.on_envelope(envelope)

    def has_in_flight(self, sender: bytes) -> bool:
        """Return whether the sender has messages in flight, which a crash could lose."""
        return any(queue for (source, _to), queue in self._in_flight.items() if source == sender)

    def lose_suffixes(self, sender: bytes) -> None:
        """Drop a random suffix of a crashed sender's messages to each receiver."""
        for (source, receiver), queue in self._in_flight.items():
            if source != sender or not queue:
                continue
            kept = self.rng.randint(0, len(queue))
            while len(queue) > kept:
                queue.pop().lost = True
                self.log(f"    lost: a message from {self.name(sender)} to {self.name(receiver)}")

    # -- the trace -------------------------------------------------------------------------------

    def name(self, identity: bytes) -> str:
        """Return the short name of a process or object."""
        known = self.names.get(identity[:8], identity[:8].hex())
        return known if len(identity) == 8 else f"{known}.{int.from_bytes(identity[8:], 'big'):x}"

    def log(self, line: str) -> None:
        """Append a line to the trace."""
        self.trace.append((self.now, line, None))

    def log_message(self, prefix: str, header: bytes) -> None:
        """Append a message to the trace."""
        self.trace.append((self.now, prefix, header))  # Formatted lazily: few traces are read.

    def close_trace(self) -> None:
        """Keep the cleanup after a run out of the trace."""
        self.trace = deque(maxlen=0)

    def lines(self) -> list[str]:
        """Return the trace, with ids replaced by names."""
        return [self._format_line(*line) for line in self._lines]

    def digest(self) -> str:
        """Return a hash of the trace, for checking determinism."""
        return hashlib.sha256("\n".join(self.lines()).encode()).hexdigest()

    def _format_line(self, when: float, text: str, header: bytes | None) -> str:
        if header is not None:
            number, *values = unpack_plain(header)
            kind = _NAMES.get(number, str(number))
            fields = ", ".join(self._format_field(field) for field in values)
            text = f"{text} {kind} {fields}"[:240]
        return f"{when * 1000:10.3f}  {text}"

    def _format_field(self, field: Any) -> str:
        if isinstance(field, bytes):
            return self.name(field) if len(field) in (8, 16) else f"<{field[:14]!r}>"
        if isinstance(field, list | tuple):
            return "[" + " ".join(self._format_field(part) for part in field) + "]"
        if isinstance(field, dict):
            return "{}"
        # The journal directory has a different name in each run.
        return repr(field.replace(self.directory, "") if isinstance(field, str) else field)
