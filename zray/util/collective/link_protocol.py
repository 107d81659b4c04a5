"""The protocol of the direct links between leaders: two state machines without I/O.

In a *round*, each leader sends one message to every other leader. A Swap carries the two messages
of one pair, and an Agreement decides whether the next round uses the links at all.

A link never decides whether a message arrives. A leader does not end a swap before the peer has
acknowledged its message, or the rendezvous actor holds a copy, the *deposit*. A leader that lacks
the peer's message has not acknowledged it, so the peer deposits it, and the leader fetches it.
"""

import math
import struct
from collections import deque
from collections.abc import Collection
from enum import Enum, IntEnum, auto
from typing import NamedTuple

import numpy as np

from zray.protocol import knobs
from zray.util.collective.buffers import BYTES, Array

SILENCE_S = knobs.tunes(0.5)
"""A leader deposits its message after a link has carried nothing for this time."""
_DIAL_S = 15.0
"""The time for all links of a leader to open. An accepting leader may not hear of a failure."""
_PAUSE_S_MAX = knobs.tunes(30.0)
"""The longest pause between two attempts to link the leaders of a group."""
_PAUSE_STEP_S = 0.25
_JOINED_BYTES = knobs.tunes(16 << 10)
"""Data up to this size is copied behind its header, which saves a write."""
_HEADER = struct.Struct("<BIQ")
"""The vote, and the lengths of the call and of the data, which follow in that order."""
_ACK = memoryview(b"\x06")
_NO_SPACE = memoryview(b"")


class Vote(IntEnum):
    """A leader's view of its links, which it sends to all other leaders in each round."""

    FAILED = 0
    WAITING = 1
    READY = 2


class Phase(Enum):
    """The state of a group's links. Only the rounds of the last phase use them."""

    IDLE = auto()
    """The leader expects the links of its epoch, and no leader dials yet."""
    DIALING = auto()
    LINKED = auto()


class Agreement:
    """Moves all leaders through the same phases, because all count the same votes.

    A failure starts a new epoch with new links, after an exponential backoff.
    """

    def __init__(self, now: float) -> None:
        self.phase = Phase.IDLE
        self.epoch = 0
        self._since = now
        self._pause_s = 0.0

    def vote(self, now: float, *, has_all_links: bool, has_lost_link: bool) -> Vote:
        if self.phase is Phase.IDLE:
            return Vote.READY if now >= self._since + self._pause_s else Vote.WAITING
        if has_all_links:
            return Vote.READY
        return Vote.FAILED if has_lost_link or now >= self._since + _DIAL_S else Vote.WAITING

    def on_votes(self, votes: Collection[int], now: float) -> Phase | None:
        """Count the votes of all leaders in one round, and return the new phase, if any."""
        if Vote.FAILED in votes:
            if self.phase is Phase.LINKED and now >= self._since + _PAUSE_S_MAX:
                self._pause_s = 0.0
            self._pause_s = min(2 * self._pause_s + _PAUSE_STEP_S, _PAUSE_S_MAX)
            self.epoch += 1
            self.phase = Phase.IDLE
        elif Vote.WAITING in votes or self.phase is Phase.LINKED:
            return None
        else:
            self.phase = Phase.DIALING if self.phase is Phase.IDLE else Phase.LINKED
        self._since = now
        return self.phase


class Message(NamedTuple):
    """A leader's message to one peer in a round. The data is an array of bytes."""

    vote: int
    call: str
    data: Array


class Command(Enum):
    """The commands that a Swap returns to its I/O layer."""

    CUT = auto()
    """Close the link, whose two ends may be out of step."""
    DEPOSIT = auto()
    """Send the message to the rendezvous actor, which answers with the peer's deposit."""
    CONFIRM = auto()
    """Ask the actor to confirm that it has the deposit."""
    WITHDRAW = auto()
    """Remove the deposit, because the peer has acknowledged the message."""


class _Part(Enum):
    HEADER = auto()
    CALL = auto()
    DATA = auto()
    ACK = auto()
    NOTHING = auto()


class Swap:
    """One leader's side of a round with one peer.

    Each direction of the link carries a message, and then the acknowledgement of the opposite
    message. A silent peer may only be late, so the link stays open beside the deposit.

    Args:
        into: receives the peer's data if that has the same length. Other data gets a new array.
    """

    def __init__(self, message: Message, into: Array | None, now: float) -> None:
        self.message = message
        self.received: Message | None = None
        call = message.call.encode()
        head = _HEADER.pack(message.vote, len(call), message.data.size) + call
        self.unsent: deque[memoryview] = deque()
        """The bytes for the link. The I/O layer removes what it has written."""
        if message.data.size <= _JOINED_BYTES:
            self.unsent.append(memoryview(head + message.data.tobytes()))
        else:
            self.unsent += memoryview(head), message.data.data
        self._header = bytearray(_HEADER.size)
        self.space = memoryview(self._header)
        """The place for the next bytes from the link."""
        self.active_at = now
        """The last time at which the link carried bytes."""
        self.is_linked = True
        self.is_done = False
        self._part = _Part.HEADER
        self._call = bytearray()
        self._into = into
        self._is_deposited = False
        self._is_confirming = False

    # -- events ----------------------------------------------------------------------------------

    def on_written(self, now: float) -> None:
        self.active_at = now

    def on_read(self, count: int, now: float) -> None:
        """Record that the link has filled the first bytes of `space`."""
        self.active_at = now
        self.space = self.space[count:]
        while not self.space and self._part is not _Part.NOTHING:
            self._part, self.space = self._next_part()

    def _next_part(self) -> tuple[_Part, memoryview]:
        vote, call_bytes, data_bytes = _HEADER.unpack(self._header)
        if self._part is _Part.HEADER:
            self._call = bytearray(call_bytes)
            return _Part.CALL, memoryview(self._call)
        if self._part is _Part.CALL:
            return _Part.DATA, self._array_for(data_bytes).data
        if self._part is _Part.DATA:
            self.received = Message(vote, self._call.decode(), self._array_for(data_bytes))
            self.unsent.append(_ACK)
            return _Part.ACK, memoryview(bytearray(len(_ACK)))
        return _Part.NOTHING, _NO_SPACE

    def _array_for(self, nbytes: int) -> Array:
        if self._into is None or self._into.size != nbytes:
            self._into = np.empty(nbytes, BYTES)
        return self._into

    def on_broken(self) -> None:
        self.is_linked = False

    def on_fetched(self, message: Message) -> list[Command]:
        """Take the peer's deposit. The actor has also given this leader's deposit to the peer."""
        if self._into is not None and self._into.size == message.data.size:
            self._into[:] = message.data
            message = message._replace(data=self._into)
        self.received = message
        self.is_linked = False
        self.is_done = True
        return [Command.CUT]

    def on_confirmed(self) -> None:
        assert self._is_confirming
        self.is_done = True

    def advance(self, now: float) -> list[Command]:
        """Return the next commands. The I/O layer calls this after it has tried the link."""
        if self.is_done:
            return []
        if self.is_linked and self._part is _Part.NOTHING and not self.unsent:
            self.is_done = True
            return [Command.WITHDRAW] if self._is_deposited else []
        if self.is_linked and now < self.active_at + SILENCE_S:
            return []
        commands: list[Command] = []
        if not self._is_deposited:
            self._is_deposited = True
            commands.append(Command.DEPOSIT)
        if self.received is not None and not self._is_confirming:
            # Only an acknowledgement may be lost, and then the peer never comes to the actor.
            self._is_confirming = True
            self.is_linked = False
            commands += Command.CUT, Command.CONFIRM
        return commands

    # -- queries ---------------------------------------------------------------------------------

    @property
    def advance_at(self) -> float:
        """The time at which advance() has commands, unless an event comes first."""
        awaits_reply = not self.is_linked or (self._is_deposited and self.received is None)
        return math.inf if awaits_reply else self.active_at + SILENCE_S

    def check(self) -> None:
        assert self.received is not None or not self.is_done
        assert not self.is_done or self._part is _Part.NOTHING or self._is_deposited
        assert not self._is_confirming or (self._is_deposited and not self.is_linked)
