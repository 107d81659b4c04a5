"""Two processes with real link tables and resend logs, between models of a wire and of two nodes.

Nothing moves until a test moves it. A message passes the sender's `stream` to its node, and then
the receiver's `relay`; or it passes a `Wire`. The reference model is a list of the sent messages.
"""

import os
import sys
from collections import deque
from collections.abc import Callable
from types import FrameType
from typing import Any

import zray
from zray.net.link_table import Link, LinkTable, end_marker, resent_frames
from zray.net.resend_log import LogReader, LogWriter, log_bytes
from zray.protocol import messages
from zray.protocol.codec import Decoder, encode, kind_of
from zray.protocol.limits import LINK_ID_BYTES

_RPCS = Decoder([messages.OpenLink, messages.CloseLink, messages.AddRef])
_SOURCE = os.path.dirname(zray.__file__)
_LOG_BYTES = 2500


class Interrupted(BaseException):
    """The injected asynchronous exception."""


def is_interrupted(call: Callable[[], object], line: int) -> bool:
    """Run a call, and raise before the given line of zray that it executes. 0 means never."""

    def trace(frame: FrameType, event: str, _argument: object) -> Any:
        nonlocal line
        if not frame.f_code.co_filename.startswith(_SOURCE):
            return None
        line -= event == "line"
        if event == "line" and not line:
            raise Interrupted
        return trace

    before = sys.gettrace()
    sys.settrace(trace if line else before)
    try:
        call()
    except Interrupted:
        return True
    finally:
        sys.settrace(before)
    return False


class Wire:
    """One end of a link, with its connection and the node's view of its log."""

    other: Wire

    def __init__(self, side: Side, link_id: bytes, nbytes: int) -> None:
        memory = bytearray(nbytes)
        self.side = side
        self.log = LogReader(memory, seed=7)
        self.link = Link(link_id, side.other.id, LogWriter(memory))
        self.link.wire = self
        self.input = bytearray()
        self.is_closed = False
        self.is_cut = False
        """Written bytes vanish."""
        self.is_watched = True
        """The node reads the log."""
        side.table.by_id[link_id] = self.link

    def write(self, data: bytes) -> None:
        if not (self.is_closed or self.is_cut):
            self.other.input += data

    def read(self, nbytes: int = 1 << 30, line: int = 0) -> bool:
        """Pass bytes to the table, and recover from an interrupt as the transport does."""
        table, data = self.side.table, bytes(self.input[:nbytes])
        del self.input[:nbytes]
        if self.is_closed or not data:
            return False
        if was_interrupted := is_interrupted(lambda: table.on_data(self.link, [data]), line):
            table.close(self.link)
            table.deliver_early(self.link)
        return was_interrupted

    def reserve(self, _nbytes: int) -> bool:
        return True

    def drain(self) -> None:
        if self.input and not self.is_closed:
            data = bytes(self.input)
            self.input.clear()
            try:
                self.side.table.on_data(self.link, [data])
            except Interrupted:
                self.side.table.close(self.link)
                raise

    def close(self) -> None:
        self.is_closed = True

    def cut(self, kept_bytes: int = 0) -> None:
        """Lose all but a prefix of the bytes that this end has written, and all later ones."""
        self.is_cut = True
        del self.other.input[kept_bytes:]

    def resend(self) -> None:
        for record in self.log.take_unacknowledged():
            self.side.other.relay.append(resent_frames(self.link.id, record))

    def revoke(self) -> None:
        self.log.header.is_revoked = True
        self.is_watched = False
        self.is_cut = self.other.is_cut = True


class Side:
    """A process and its node."""

    other: Side

    def __init__(self, name: bytes) -> None:
        self.id = name.ljust(8, b"\0")
        self.now = 0.0
        self.has_unread_output = False
        self.arrived: deque[Any] = deque()
        self.stream: deque[bytes | list[bytes]] = deque()
        """The RPCs and the messages that the node has yet to read."""
        self.relay: deque[list[bytes]] = deque()
        """The relayed messages on their way to this process."""
        self.wires: list[Wire] = []
        self.sent: list[list[bytes]] = []
        self.requests = 0
        """The OPEN_LINKs that the node has read."""
        self._barriers: deque[int] = deque()
        """For each RPC in the stream, the number of messages that were sent before it."""
        self.table = LinkTable(
            self.id,
            self.arrived,
            relay=self._forward,
            tell_node=self.stream.append,
            on_closed=bool,
            has_unread_output=lambda: self.has_unread_output,
            clock=lambda: self.now,
        )

    def _forward(self, _peer: bytes, frames: list[bytes], on_sent: Callable[[int], Any]) -> bool:
        self.stream.append(frames)
        on_sent(0)
        return True

    @property
    def received(self) -> list[list[bytes]]:
        assert all(source == self.other.id for source, _header, _payloads in self.arrived)
        return [[header, *payloads] for _source, header, payloads in self.arrived]

    # -- the process -----------------------------------------------------------------------------

    def send(self, nbytes: int = 0, kind: type = messages.Replies, line: int = 0) -> bool:
        """Send a unique message. After an interrupt, send it again if it is still queued."""
        header = bytes((0x92, kind_of(kind))) + b"%d" % len(self.sent)
        frames = [header, b"x" * nbytes] if nbytes else [header]
        self.sent.append(frames)
        queued = [frames]

        def flush() -> None:
            self.table.send(self.other.id, frames, queued.pop)

        was_interrupted = is_interrupted(flush, line)
        if queued:
            assert was_interrupted
            flush()
        return was_interrupted

    def call_node(self) -> None:
        """Send an RPC that the node must handle before any later message arrives."""
        packed = encode(messages.AddRef([], certain=False))
        self.table.before_rpcs([packed])
        self.stream.append(packed)
        self._barriers.append(len(self.sent))

    def read_relay(self, count: int = 1 << 30, line: int = 0) -> bool:
        for _ in range(min(count, len(self.relay))):
            header, *payloads = self.relay.popleft()
            self.table.relayed.append((self.other.id, header, payloads))
        if was_interrupted := is_interrupted(self.table.sort_relayed, line):
            for link in list(self.table.by_id.values()):
                self.table.deliver_early(link)
            self.table.sort_relayed()
        return was_interrupted

    # -- the node --------------------------------------------------------------------------------

    def read_stream(self, count: int = 1 << 30) -> None:
        for _ in range(min(count, len(self.stream))):
            item = self.stream.popleft()
            match item if isinstance(item, list) else _RPCS.decode(item):
                case list(frames):
                    self.other.relay.append(frames)
                case messages.CloseLink(link_id):
                    self._finish(next(each for each in self.wires if each.link.id == link_id))
                case messages.OpenLink():
                    self.requests += 1
                case messages.AddRef():
                    self._barriers.popleft()

    def _finish(self, wire: Wire) -> None:
        if wire.is_watched:
            wire.revoke()
            wire.resend()
            self.other.relay.append(end_marker(wire.link.id))

    def resend(self) -> None:
        """Resend as at a stall, which the node notices only by the header."""
        for wire in self.wires:
            if wire.is_watched and wire.log.header.last > wire.log.settled:
                wire.resend()

    def die(self) -> None:
        self.read_stream()
        for wire in self.wires:
            self._finish(wire)

    def check(self) -> None:
        self.table.check()
        received = self.other.received
        assert received == self.sent[: len(received)]
        assert not self._barriers or len(received) <= self._barriers[0], "an RPC is overtaken"


class Pair:
    """Two sides."""

    def __init__(self) -> None:
        self.sides = self.one, self.other = Side(b"one"), Side(b"two")
        self.one.other = self.other
        self.other.other = self.one

    def connect(self, nbytes: int = _LOG_BYTES) -> tuple[Wire, Wire]:
        """Open a link, whose greetings are then in flight."""
        link_id = bytes([len(self.one.wires) + 1]) * LINK_ID_BYTES
        one, other = (Wire(side, link_id, nbytes) for side in self.sides)
        one.other = other
        other.other = one
        for wire in (one, other):
            wire.side.wires.append(wire)
            wire.side.table.on_secured(wire.link)
        return one, other

    def settle(self) -> None:
        """Move everything that is in flight. No node resends at a stall."""
        for _ in range(6):
            for side in self.sides:
                side.table.report_closed()
                side.read_stream()
                side.other.read_relay()
                for wire in side.wires:
                    wire.other.read()
                side.check()


def linked_pair(*, has_real_log: bool = False) -> tuple[Pair, Wire, Wire]:
    """Return a pair whose next messages take their link, and the two ends of that."""
    pair = Pair()
    wires = pair.connect(log_bytes() if has_real_log else _LOG_BYTES)
    pair.settle()
    for side in pair.sides:
        side.send()
    pair.settle()
    return pair, *wires
