"""Checks that a process gets the messages of a remote one in order, and exactly once.

The sessions tolerate some duplicates and losses, so the result of a program would hide those. A gap
is allowed only if one of the two nodes has lost the other.
"""

from collections import defaultdict, deque
from collections.abc import Sequence
from typing import TYPE_CHECKING

from zray.protocol import messages
from zray.protocol.codec import kind_of
from zray.protocol.ids import node_of

if TYPE_CHECKING:
    from tests.sim.member import NodesWorld

_KINDS = frozenset(map(kind_of, (messages.Call, messages.Replies, messages.Yielded)))
"""The messages that only processes send. A node sends some others on behalf of a process."""


class OrderOracle:
    """The messages in flight between the real processes of different nodes."""

    def __init__(self, world: NodesWorld) -> None:
        self._world = world
        self._in_flight: dict[tuple[bytes, bytes], deque[bytes]] = defaultdict(deque)
        self._parted: set[frozenset[bytes]] = set()
        self.lost = 0
        """The messages in the allowed gaps."""

    def node_lost(self, one: bytes, other: bytes) -> None:
        self._parted.add(frozenset((one, other)))

    def sent(self, sender: bytes, receiver: bytes, header: bytes) -> None:
        if header[1] in _KINDS:
            self._in_flight[sender, receiver].append(header)

    def received(self, receiver: bytes, arrived: Sequence[tuple[bytes, bytes, object]]) -> None:
        for sender, header, _payloads in arrived:
            if header[1] in _KINDS and (sender, receiver) in self._in_flight:
                self._check(sender, receiver, header)

    def undelivered(self) -> int:
        """Return the number of messages that live processes have yet to get."""
        processes = self._world.processes
        return sum(len(e) for (_, to), e in self._in_flight.items() if not processes[to].dead)

    def _check(self, sender: bytes, receiver: bytes, header: bytes) -> None:
        queue = self._in_flight[sender, receiver]
        if frozenset((node_of(sender), node_of(receiver))) in self._parted and header in queue:
            while queue[0] != header:
                queue.popleft()
                self.lost += 1
        if queue and queue[0] == header:
            queue.popleft()
            return
        name = self._world.name
        what = "before an earlier one" if header in queue else "twice, or after a later one"
        raise AssertionError(f"{name(receiver)} gets a message of {name(sender)} {what}")
