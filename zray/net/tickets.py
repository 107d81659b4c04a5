"""The tickets of the plain port, and the ZAP handler (RFC 27) that checks them.

A node sends a ticket to a source over an encrypted connection. The source presents it as the
password of ZeroMQ's PLAIN mechanism (RFC 24). A ticket admits one connection, so it is worthless
once an eavesdropper has seen it.
"""

import secrets
from collections import Counter

import zmq

from .curve import ZAP_DOMAIN, ZAP_ENDPOINT

_TICKET_BYTES = 16


class TicketHandler:
    """Issues tickets, and admits their holders to the sockets of one context."""

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]]) -> None:
        self._tickets: dict[bytes, bytes] = {}
        self._socket = context.socket(zmq.REP)
        self._socket.setsockopt(zmq.LINGER, 0)
        self._socket.bind(ZAP_ENDPOINT)
        self.descriptor = int(self._socket.get(zmq.FD))
        self.refused: Counter[str] = Counter()
        """The number of rejected handshakes, by reason."""

    def ticket_for(self, peer: bytes) -> bytes:
        """Return the ticket for a node's next connection."""
        if peer not in self._tickets:
            self._tickets[peer] = secrets.token_bytes(_TICKET_BYTES)
        return self._tickets[peer]

    def withdraw(self, peer: bytes) -> None:
        self._tickets.pop(peer, None)

    def serve(self) -> bool:
        """Answer all pending requests, and return whether there were any."""
        had_requests = False
        while True:
            try:
                request = self._socket.recv_multipart(zmq.DONTWAIT)
            except zmq.Again:
                return had_requests
            had_requests = True
            self._socket.send_multipart([b"1.0", request[1], *self._verdict(*request[5:]), b""])

    def _verdict(self, mechanism: bytes, *credentials: bytes) -> tuple[bytes, bytes, bytes]:
        """Return the status, its text, and the User-Id, which is the node's name in hex."""
        if mechanism == b"PLAIN":
            peer, ticket = credentials
            if peer in self._tickets and secrets.compare_digest(self._tickets[peer], ticket):
                del self._tickets[peer]
                return b"200", b"OK", peer.hex().encode()
        self.refused["no ticket"] += 1
        return b"400", b"no ticket", b""

    def close(self) -> None:
        """Close the handler. Close the sockets that it guards first."""
        self._socket.close(0)


def require_ticket(socket: zmq.Socket[bytes]) -> None:
    """Configure an unbound socket to admit only what a TicketHandler admits."""
    socket.setsockopt(zmq.PLAIN_SERVER, 1)
    socket.setsockopt(zmq.ZAP_DOMAIN, ZAP_DOMAIN)
    socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)


def present_ticket(socket: zmq.Socket[bytes], own_name: bytes, ticket: bytes) -> None:
    """Configure an unconnected socket to present a ticket."""
    socket.setsockopt(zmq.PLAIN_USERNAME, own_name)
    socket.setsockopt(zmq.PLAIN_PASSWORD, ticket)
