"""Matches replies to requests by a correlation id, for other nodes and for local processes."""

import itertools
from collections.abc import Callable
from typing import Any

from zray.errors import ClusterError

from .futures import Future
from .loop import Loop


def timeout_error(timeout_s: float) -> ClusterError:
    return ClusterError(f"it has not answered within {timeout_s:g} s")


class PendingRequests:
    """The requests that await their replies."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._ids = itertools.count(1)
        self._replies: dict[tuple[bytes, int], Future[Any]] = {}

    async def request(self, peer: bytes, send: Callable[[int], object], timeout_s: float) -> Any:
        """Call `send` with a new id, and return the peer's reply to that id.

        Raises:
            ClusterError: the peer is lost or silent. The caller adds the peer's name to the text.
        """
        request = next(self._ids)
        reply = self._replies[peer, request] = Future[Any]()
        try:
            send(request)
            return await self._loop.wait_for(reply, timeout_s, timeout_error(timeout_s))
        finally:
            del self._replies[peer, request]

    def on_reply(self, peer: bytes, request: int, reply: object) -> None:
        """Resume a request. A late, repeated or unsolicited reply has no effect."""
        if (future := self._replies.get((peer, request))) is not None:
            future.complete(reply)

    def peer_lost(self, peer: bytes, reason: str) -> None:
        for (receiver, _request), future in list(self._replies.items()):
            if receiver == peer:
                future.complete(error=ClusterError(reason))
