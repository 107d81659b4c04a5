"""Weighted fair queueing, with equal weights, for the messages that wait for a link's window.

Each lane is a flow, and so is each *sender*, which is a process whose messages travel in Lane.WORK.
A flow keeps its order. A sender never overtakes the node's own messages in Lane.WORK, because they
announce the references and the values that its messages name. The node's messages may overtake a
sender's, unless the node puts a fence between them.
"""

import heapq
import itertools
from collections import deque
from collections.abc import Iterable
from typing import TYPE_CHECKING, NamedTuple

from .link_packets import Lane

if TYPE_CHECKING:
    from .link_streams import Message

FlowId = Lane | bytes


class _Entry(NamedTuple):
    arrival: int
    message: Message


class _Turn(NamedTuple):
    finish: float
    """The virtual time at which the flow's first message would have left."""
    tiebreak: int
    flow: FlowId


class FairQueue:
    """The waiting messages of one link."""

    def __init__(self) -> None:
        self._flows: dict[FlowId, deque[_Entry]] = {}
        self._turns: list[_Turn] = []
        """A heap with one turn for each flow. An empty flow stays until its turn."""
        self._virtual_time = 0.0
        self._counter = itertools.count()
        self.flow_bytes: dict[FlowId, int] = {}
        self.lane_bytes = dict.fromkeys(Lane, 0)
        self.lane_len = dict.fromkeys(Lane, 0)

    def __bool__(self) -> bool:
        return any(self.lane_len.values())

    def push(self, flow: FlowId, message: Message) -> None:
        arrival = next(self._counter)
        if flow not in self._flows:
            self._flows[flow], self.flow_bytes[flow] = deque(), 0
            heapq.heappush(self._turns, _Turn(self._virtual_time + message.nbytes, arrival, flow))
        self._flows[flow].append(_Entry(arrival, message))
        self._count(flow, message, 1)

    def fence(self, sender: bytes) -> None:
        """Make all later messages of Lane.WORK follow those that a sender has queued."""
        while self._flows.get(sender):
            self.push(Lane.WORK, self._take(sender))

    def first(self) -> tuple[FlowId, Message]:
        """Return the message that leaves next, and its flow. The queue must not be empty."""
        while not self._flows[flow := self._turns[0].flow]:
            self._end_turn(0)
        own = self._flows.get(Lane.WORK)
        if isinstance(flow, bytes) and own and own[0].arrival < self._flows[flow][0].arrival:
            flow = Lane.WORK  # The sender lends its turn to the message that it waits for.
        return flow, self._flows[flow][0].message

    def split_first(self, flow: FlowId, fragments: Iterable[Message]) -> None:
        """Replace the first message of a flow with its fragments."""
        arrival = self._flows[flow][0].arrival
        self._take(flow)
        for each in reversed([*fragments]):
            self._flows[flow].appendleft(_Entry(arrival, each))
            self._count(flow, each, 1)

    def pop(self, flow: FlowId) -> Message:
        """Remove the message of the flow that first() has returned."""
        message, entries = self._take(flow), self._flows[flow]
        self._virtual_time += message.nbytes / len(self._flows)
        is_own_turn = flow == self._turns[0].flow
        self._end_turn((entries[0].message if entries and is_own_turn else message).nbytes)
        return message

    def _end_turn(self, next_bytes: int) -> None:
        finish, _tiebreak, flow = heapq.heappop(self._turns)
        if self._flows[flow]:
            heapq.heappush(self._turns, _Turn(finish + next_bytes, next(self._counter), flow))
        else:
            del self._flows[flow], self.flow_bytes[flow]

    def _take(self, flow: FlowId) -> Message:
        message = self._flows[flow].popleft().message
        self._count(flow, message, -1)
        return message

    def _count(self, flow: FlowId, message: Message, sign: int) -> None:
        lane = Lane.WORK if isinstance(flow, bytes) else flow
        self.flow_bytes[flow] += sign * message.nbytes
        self.lane_bytes[lane] += sign * message.nbytes
        self.lane_len[lane] += sign

    def check(self) -> None:
        assert len(self._turns) == len(self._flows)
        for flow, entries in self._flows.items():
            assert self.flow_bytes[flow] == sum(each.message.nbytes for each in entries)
        assert sum(self.lane_bytes.values()) == sum(self.flow_bytes.values())
        assert sum(self.lane_len.values()) == sum(map(len, self._flows.values()))
