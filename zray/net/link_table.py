"""Orders the messages between two processes that have both a direct link and the relay.

The link is a shortcut that may fail at any time, and the relay is the reliable path. A process
numbers its messages to a linked peer, whichever path they take. The receiver delivers them in that
order and drops duplicates. Each message on the link also goes into the sender's resend log
(resend_log.py). The node resends the unacknowledged ones through the relay if the link closes or
stalls, if the process dies, and before an RPC whose effects must follow them.

A message takes the relay if the node may have to act first: after an RPC of the process, and after
it has printed. The node's barriers then hold that message, and later ones wait for it at the
receiver. A link's first message takes the relay too, behind the unnumbered ones.

Any doubt closes the link, such as an exception in the middle of a read or a write. The sender then
tells its node with CLOSE_LINK, and stops numbering. The node resends the rest, and then an *end
marker*, at which the receiver forgets the link. If two nodes lose each other, each gives that
marker to its own process. The link's later messages are then lost like those of the relay.

The caller of send() holds the send lock, and one other thread at a time may receive.
"""

import struct
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from zray.errors import RemoteProtocolError
from zray.interrupts.atomic import called, move, run_all
from zray.protocol import knobs, messages
from zray.protocol.codec import encode, kind_of
from zray.protocol.ids import ProcessId
from zray.protocol.limits import ENVELOPE_BYTES_MAX, LINK_ID_BYTES
from zray.protocol.packing import packb
from zray.protocol.relay import NUMBERED

from .resend_log import LogWriter, Record
from .zmtp import Message, frame, message_frames, ready, split_messages

_OFTEN_CALLS = knobs.tunes(64, tiny=1)
"""The messages with calls to one process, within 4 s, at which the caller asks for a direct link.
By then the relay has cost about as much time as the link's set-up."""
_COUNTED_S = 4.0
_ASK_AGAIN_S = knobs.tunes(5.0, tiny=0.05)
"""The least time between two requests for a link to one process."""
_ENVELOPE_OVERHEAD_BYTES = 128
_FRAME_BYTES = 9
_STAMP = struct.Struct("<QQ")
"""The first frame on a link: the message's number or 0, and the cumulative acknowledgement."""
_TAG = struct.Struct(f"<{LINK_ID_BYTES}sQQ")
"""The last frame but one on the relay: the link, the message's number or 0 for the link's end, and
the cumulative acknowledgement."""

_CALL = kind_of(messages.Call)
_CANCEL = kind_of(messages.CancelRequest)
"""It has no number, because the node sends it again after the loss of a node and its links."""
_ON_LINK = frozenset(
    kind_of(each)
    for each in (
        *(messages.Call, messages.Replies, messages.Yielded),
        *(messages.Consumed, messages.ResultCredit),
    )
)
_INDEPENDENT_RPCS = tuple(
    packb(kind_of(each))
    for each in (
        *(messages.Blocked, messages.Unblocked, messages.Events, messages.Metrics),
        *(messages.LineageRecords, messages.RemoveRef, messages.Free, messages.Unpinned),
        *(messages.Journaled, messages.ProbeConsumer),
    )
)
"""The RPCs on which no later message depends. Output that needs JOURNALED waits for its reply."""
_PING = encode(messages.Ping())

OnSent = Callable[[int], object]


class Wire(Protocol):
    """The encrypted connection of a link. Its methods never block, and never raise OSError."""

    def reserve(self, nbytes: int) -> bool:
        """Return whether the kernel will take a message at once.

        Its rest would otherwise wait for a thread of this process, which may hold the GIL for long.
        """
        ...

    def write(self, data: bytes) -> None:
        """Send or buffer bytes. A closed connection discards them."""

    def drain(self) -> None:
        """Pass the bytes that have arrived to LinkTable.on_data()."""

    def close(self) -> None:
        """Close the connection. This is idempotent."""


class Link:
    """One process's end of a link."""

    wire: Wire

    def __init__(self, link_id: bytes, peer: ProcessId, log: LogWriter) -> None:
        self.id = link_id
        self.peer = peer
        self.log = log
        self.has_greeted = False
        """The peer may have begun to number its messages."""
        self.is_greeted = False
        self.is_closed = False
        self.has_ended = False
        """No further message of the peer has a number of this link."""
        # Sending.
        self.message_bytes_max = (
            min(log.window_bytes, ENVELOPE_BYTES_MAX) - _ENVELOPE_OVERHEAD_BYTES
        )
        """The node must be able to resend a message without fragmentation."""
        self.number = 0
        self.is_sending = False
        """If this is still set at the next send(), an exception has interrupted the last one."""
        self.rpcs = -1
        """LinkTable.rpcs at the last message that took the relay."""
        self.output_reads = 0
        """Header.output_reads at that message."""
        self.acked_on_link = 0
        """The last acknowledgement that has come on the link, and has shown that it works."""
        # Receiving.
        self.delivered = 0
        self.early: dict[int, Message] = {}
        """The messages that wait for an earlier one."""
        self.unacked_bytes = 0
        self.ack_bytes = log.window_bytes // 4
        """A receiver that has nothing to send acknowledges after this many bytes."""
        self.input: list[bytes] = []
        self.missing_bytes = 0
        """The bytes to wait for before the input is parsed again."""


class LinkTable:
    """The direct links of one process.

    Args:
        arrived: the queue that gets the received messages.
        relay: queues a message for the relay, and calls its last argument atomically with that.
        tell_node: queues a packed RPC, in order with those messages.
        on_closed: called in any thread if report_closed() has work.
        has_unread_output: returns whether this process has printed what its node has not read.
    """

    def __init__(
        self,
        own_id: ProcessId,
        arrived: deque[Message],
        *,
        relay: Callable[[ProcessId, list[bytes], OnSent], bool],
        tell_node: Callable[[bytes], None],
        on_closed: Callable[[], None],
        has_unread_output: Callable[[], bool],
        clock: Callable[[], float],
    ) -> None:
        self._own_id = own_id
        self._arrived = arrived
        self._relay = relay
        self._tell_node = tell_node
        self._on_closed = on_closed
        self._has_unread_output = has_unread_output
        self._clock = clock
        self.by_id: dict[bytes, Link] = {}
        self.by_peer: dict[ProcessId, Link] = {}
        """The link that numbers the messages to each peer. Both may have asked for one."""
        self.closed: deque[Link] = deque()
        """The links whose state the node must be told."""
        self.relayed: deque[Message] = deque()
        """The messages from the relay that sort_relayed() has yet to handle."""
        self.rpcs = 0
        """Changes with each RPC that later messages must follow."""
        self._calls: dict[ProcessId, int] = {}
        self._counted_since = 0.0
        self._asked_at: dict[ProcessId, float] = {}

    # -- opening and closing ---------------------------------------------------------------------

    def _count_call(self, peer: ProcessId) -> None:
        now = self._clock()
        if now - self._counted_since > _COUNTED_S:
            self._counted_since = now
            self._calls.clear()
            asked = self._asked_at.items()
            self._asked_at = {each: at for each, at in asked if now - at < _ASK_AGAIN_S}
        count = self._calls[peer] = self._calls.get(peer, 0) + 1
        if count < _OFTEN_CALLS:
            return
        if peer not in self._asked_at or now - self._asked_at[peer] >= _ASK_AGAIN_S:
            self._asked_at[peer] = now
            self._tell_node(encode(messages.OpenLink(peer)))

    def on_secured(self, link: Link) -> None:
        """Greet the peer after the TLS handshake."""
        link.has_greeted = True
        link.wire.write(ready(self._own_id, link.id))

    def close(self, link: Link) -> None:
        """Close a link's connection (any thread). Numbered messages may still come by the relay."""
        link.wire.close()
        link.is_closed = True
        if not link.has_greeted:
            link.has_ended = True
        self.closed.append(link)
        self._on_closed()

    def report_closed(self) -> None:
        """Have the node resend for the closed links. The caller holds the send lock."""
        while self.closed:
            link = self.closed[0]
            has_ended = link.has_ended
            # Unnumbered messages must follow the resent ones, so this comes first.
            self._tell_node(encode(messages.CloseLink(link.id, has_ended)))
            if self.by_peer.get(link.peer) is link:
                del self.by_peer[link.peer]
            if has_ended:
                self.by_id.pop(link.id, None)
            self.closed.popleft()

    # -- sending ---------------------------------------------------------------------------------

    def before_rpcs(self, packed: Sequence[bytes]) -> None:
        """Note RPCs that are about to be sent. The caller holds the send lock."""
        if not all(each.startswith(_INDEPENDENT_RPCS, 1) for each in packed):
            self.rpcs += 1

    def send(self, peer: ProcessId, frames: list[bytes], on_sent: OnSent) -> bool:
        """Send a message to a remote process. The arguments are those of ``relay``."""
        link = self.by_peer.get(peer)
        kind = frames[0][1]
        if link is None or kind == _CANCEL:
            if kind == _CALL:
                self._count_call(peer)
            return self._relay(peer, frames, on_sent)
        header = link.log.header
        if link.is_sending or link.is_closed or header.is_revoked:
            if header.is_revoked:
                del self.by_peer[peer]  # Its input stays readable until the end marker.
            else:
                self.close(link)
                self.report_closed()
            return self._relay(peer, frames, on_sent)
        link.is_sending = True
        link.number += 1
        may_take_link = (
            kind in _ON_LINK
            and link.rpcs == self.rpcs
            and header.resent <= link.acked_on_link  # Otherwise the link may be stalled.
            and not self._has_unread_output()  # First, because the node may read in between.
            and link.output_reads == header.output_reads
        )
        if not (may_take_link and self._write(link, frames, on_sent)):
            link.rpcs = self.rpcs
            link.output_reads = header.output_reads & ~1
            tag = _TAG.pack(link.id, link.number, link.delivered)
            self._relay(peer, [*frames, tag, NUMBERED], on_sent)
        link.is_sending = False
        return True

    def _write(self, link: Link, frames: list[bytes], on_sent: OnSent) -> bool:
        nbytes = sum(map(len, frames)) + _FRAME_BYTES * len(frames)
        if nbytes > link.message_bytes_max or not link.wire.reserve(nbytes):
            return False
        data = message_frames(_STAMP.pack(link.number, link.delivered), frames)
        if not link.log.append(link.number, data, on_sent):
            return False
        link.unacked_bytes = 0
        link.wire.write(data)
        return True

    # -- receiving -------------------------------------------------------------------------------

    def on_data(self, link: Link, chunks: list[bytes]) -> None:
        """Handle decrypted bytes. After any exception, the caller must close the link.

        Raises RemoteProtocolError if the peer is not the expected one, or the bytes are malformed.
        """
        link.input += chunks
        link.missing_bytes -= sum(map(len, chunks))
        if link.missing_bytes > 0:
            return
        data = b"".join(link.input)
        if not link.is_greeted:
            data = self._after_greeting(link, data)
            if not link.is_greeted:
                return
        received, consumed, needed = split_messages(data)
        if needed > link.log.window_bytes:
            raise RemoteProtocolError(f"a message of {needed} bytes on a direct link")
        link.input = [data[consumed:]] if consumed < len(data) else []
        link.missing_bytes = needed - len(data) + consumed
        header = link.log.header
        for frames in received:
            if len(frames[0]) != _STAMP.size:
                raise RemoteProtocolError("a message without a number on a direct link")
            number, acked = _STAMP.unpack(frames[0])
            # Two threads of the peer may write their stamps out of order.
            if acked > link.acked_on_link:
                header.acked = max(acked, header.acked)
                link.acked_on_link = acked
            if len(frames) > 1:
                header.received += 1
                self._accept(link, number, (link.peer, frames[1], frames[2:]))
        link.unacked_bytes += consumed
        if link.unacked_bytes >= link.ack_bytes:
            self._acknowledge(link)

    def _after_greeting(self, link: Link, data: bytes) -> bytes:
        greeting = ready(link.peer, link.id)
        if len(data) >= len(greeting):
            if not data.startswith(greeting):
                raise RemoteProtocolError("another process answers on a direct link")
            link.is_greeted = True
            self.by_peer.setdefault(link.peer, link)
            if link.is_closed:  # Another thread may have reported that already.
                self.close(link)
        return data[len(greeting) :]

    def _acknowledge(self, link: Link) -> None:
        link.unacked_bytes = 0
        link.wire.write(frame(0, _STAMP.pack(0, link.delivered)))

    def sort_relayed(self) -> None:
        """Deliver or hold the messages in ``relayed``. An interrupted call may be repeated."""
        relayed = self.relayed
        to_acknowledge: dict[Link, None] = {}
        while relayed:
            source, header, payloads = relayed[0]
            if len(payloads) < 2 or payloads[-1] or len(payloads[-2]) != _TAG.size:
                move(relayed, self._arrived)
                continue
            link_id, number, acked = _TAG.unpack(payloads[-2])
            link = self.by_id.get(link_id)
            if link is not None and link.peer == source:
                if not number:
                    self._end(link)
                elif not link.has_ended:
                    link.log.header.acked = max(acked, link.log.header.acked)
                    self._accept(link, number, (source, header, payloads[:-2]))
                    if link.unacked_bytes >= link.ack_bytes:
                        to_acknowledge[link] = None
            relayed.popleft()
        for link in to_acknowledge:
            self._acknowledge(link)

    def _accept(self, link: Link, number: int, message: Message) -> None:
        if number <= link.delivered or number in link.early:
            link.unacked_bytes = (
                link.ack_bytes
            )  # Its sender avoids the link until it hears from here.
        elif number == link.delivered + 1:
            self._deliver(link, message)
        else:
            link.early[number] = message
        if link.early:
            self.deliver_early(link)

    def deliver_early(self, link: Link) -> None:
        """Deliver the messages whose turn has come. Call it again after an interrupt."""
        early = link.early
        early.pop(link.delivered, None)
        while (message := early.get(link.delivered + 1)) is not None:
            self._deliver(link, message)
            del early[link.delivered]

    def _deliver(self, link: Link, message: Message) -> None:
        steps = (self._arrived.append, partial(setattr, link, "delivered"))
        run_all(map(called, steps, (message, link.delivered + 1)))

    def _end(self, link: Link) -> None:
        link.wire.drain()  # After the loss of its node, these messages have no other way.
        self.deliver_early(link)
        link.has_ended = True
        self.close(link)

    def check(self) -> None:
        """Assert the invariants that hold between two operations."""
        for link in self.by_id.values():
            assert all(number > link.delivered + 1 for number in link.early), "a message is overdue"
            assert link.log.header.last <= link.number
            assert link.log.header.acked <= link.number, "an unsent message is acknowledged"
        for peer, link in self.by_peer.items():
            assert link.peer == peer
            assert link.is_greeted
            assert not link.is_closed or link in self.closed, "a closed link is not reported"


def resent_frames(link_id: bytes, record: Record) -> list[bytes]:
    """Return a logged message as the relay carries it."""
    ((_stamp, *frames),), _consumed, _needed = split_messages(record.data)
    return [*frames, _TAG.pack(link_id, record.number, 0), NUMBERED]


def end_marker(link_id: bytes) -> list[bytes]:
    """Return the message that ends a link. A process that has never had one takes it for a PING."""
    return [_PING, _TAG.pack(link_id, 0, 0), NUMBERED]
