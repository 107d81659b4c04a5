"""The requests of a client that its node has not yet replied to."""

from collections.abc import Callable
from functools import partial
from typing import Any

from zray.interrupts.atomic import atomically
from zray.protocol import messages
from zray.protocol.codec import Decoder, encode
from zray.serialization.exceptions import decode_exception

_REPLIES = Decoder([messages.RpcReply])


class Request:
    """One request, and its reply once that has been read."""

    __slots__ = ("is_prefetch", "reply")

    def __init__(self) -> None:
        self.reply: bytes | None = None
        self.is_prefetch = False
        """No thread waits for the reply, and the node sends it at once."""

    def value(self) -> Any:
        """Return the value of the reply, or raise its error."""
        assert self.reply is not None
        reply = _REPLIES.decode(self.reply)
        if reply.error is not None:
            raise decode_exception(reply.error)
        return reply.value


class RequestQueue:
    """Shared by RpcClient, which reads the replies, and Sender, which sends the prefetches."""

    def __init__(self) -> None:
        self.in_flight: list[Request] = []
        """In the order of sending, which is the order of the replies."""
        self.prefetches: list[tuple[bytes, Request]] = []
        """These are sent with the next flush, so they do not wake the node an extra time."""
        self.refused_reentry = False
        """A signal handler's request was refused during the current one, and may be deferred."""

    def prefetch(
        self, request: Request, rpc: messages.Request, *, then: Callable[[], object]
    ) -> None:
        """Queue a request for the next flush, atomically with `then`, a function written in C."""
        request.is_prefetch = True
        atomically(partial(self.prefetches.append, (encode(rpc), request)), then)

    def is_unsent(self, request: Request) -> bool:
        """Return whether a prefetch is still waiting for a flush."""
        return any(request is other for _packed, other in self.prefetches)

    def take_prefetches(self) -> tuple[list[bytes], list[Callable[[], object]]]:
        """Return the packed prefetches, and the steps to run atomically with sending them.

        None leave while an ordinary request is in flight: its reply may be slow, and theirs would
        be mistaken for it.
        """
        outgoing = self.prefetches[:] if all(each.is_prefetch for each in self.in_flight[:]) else []
        mark_sent = partial(self.in_flight.extend, [request for _packed, request in outgoing])
        dequeue = partial(self.prefetches.__delitem__, slice(0, len(outgoing)))
        return [packed for packed, _request in outgoing], [mark_sent, dequeue]
