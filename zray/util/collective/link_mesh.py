"""One leader's TLS connections to the other leaders: the sockets below link_protocol.py.

The nodes open the connections in the background (zray/client/direct_links.py). The TLS handshake is
a part of the first round.
"""

import contextlib
import hashlib
import select
import socket
import ssl
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from threading import Lock
from typing import TYPE_CHECKING

from zray.protocol import knobs, messages
from zray.util.collective.link_protocol import Agreement, Phase, Swap, Vote

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker
    from zray.client.direct_links import Endpoint

_CHUNK_BYTES = knobs.tunes(128 << 10)
"""The size of one read or write of a link between leaders."""
_TURN_CHUNKS = 8
"""The reads and the writes of one link before the next link has its turn."""
_BRIEF_WAIT_MS = 2
"""A shorter wait for the links does nothing else."""
_WAIT_SLICE_MS = 20
"""The interval at which a longer wait handles the messages of its process."""


def may_link(runtime: CoreWorker) -> bool:
    """Return whether the calling code can have links.

    The keys of a shard must wait in zray.get(), and a journal must see what its actor exchanges.
    """
    running = None if runtime.hooks.worker is None else runtime.hooks.worker.execution()
    return (
        bool(runtime.connection.welcome.get("direct_links"))
        and runtime.hooks.turns is None
        and not (running is not None and running.info.journal_path)
    )


class Wire:
    """The connection to one peer."""

    def __init__(self, endpoint: Endpoint, scratch: memoryview) -> None:
        self.link = endpoint.link
        self.socket = endpoint.socket
        self._scratch = scratch
        self._tls = endpoint.tls
        self._ciphertext = memoryview(b"")
        """The bytes that the kernel has not accepted yet."""

    def pump(self, swap: Swap) -> int:
        """Move the swap's bytes, and return the poll events to wait for. Raises OSError."""
        if not self._tls.is_secured:
            self._shake_hands()
        if self._tls.is_secured:
            self._write(swap)
            self._read(swap)
            self._write(swap)  # The acknowledgement.
        must_write = self._ciphertext or (swap.unsent and self._tls.is_secured)
        return (select.POLLIN if swap.space else 0) | (select.POLLOUT if must_write else 0)

    def _shake_hands(self) -> None:
        self._receive()
        self._ciphertext = memoryview(bytes(self._ciphertext) + self._tls.shake_hands())
        self._send()

    def _write(self, swap: Swap) -> None:
        unsent = swap.unsent
        for _ in range(_TURN_CHUNKS):
            if not self._ciphertext:
                if not unsent:
                    return
                self._ciphertext = memoryview(self._tls.encrypt(unsent[0][:_CHUNK_BYTES]))
                unsent[0] = unsent[0][_CHUNK_BYTES:]
                if not unsent[0]:
                    unsent.popleft()
            if not self._send():
                return
            swap.on_written(time.monotonic())

    def _send(self) -> int:
        try:
            count = self.socket.send(self._ciphertext, socket.MSG_NOSIGNAL)
        except BlockingIOError:
            return 0
        self._ciphertext = self._ciphertext[count:]
        return count

    def _read(self, swap: Swap) -> None:
        """Stop only with a full swap or empty buffers, so that poll() tells when to continue."""
        for _ in range(_TURN_CHUNKS):
            self._decrypt(swap)
            if not swap.space or not self._receive():
                return
        self._decrypt(swap)

    def _decrypt(self, swap: Swap) -> None:
        while (space := swap.space) and self._tls.has_input:
            swap.on_read(self._tls.decrypt_into(space), time.monotonic())

    def _receive(self) -> bool:
        try:
            count = self.socket.recv_into(self._scratch)
        except BlockingIOError:
            return False
        if not count:
            raise ssl.SSLEOFError(ssl.SSL_ERROR_EOF, "the peer has closed the link")
        self._tls.incoming.write(self._scratch[:count])
        return True


class Mesh:
    """The links of one leader. Of each pair, the lower rank dials.

    Args:
        key: the group's secret, from which the labels of the links derive.
        peers: the process of each other leader, by rank.
    """

    def __init__(
        self, runtime: CoreWorker, key: bytes, rank: int, peers: Mapping[int, bytes]
    ) -> None:
        self.agreement = Agreement(time.monotonic())
        self.wires: dict[int, Wire] = {}
        self._runtime = runtime
        self._key = key
        self._rank = rank
        self._peers = peers
        self._scratch = memoryview(bytearray(_CHUNK_BYTES))
        self._lock = Lock()
        """Keeps the I/O thread from adding a link to an epoch that has ended."""
        self._labels: dict[int, bytes] = {}
        self._has_lost_link = False
        self._expect()

    def vote(self) -> Vote:
        return self.agreement.vote(
            time.monotonic(),
            has_all_links=len(self.wires) == len(self._peers),
            has_lost_link=self._has_lost_link,
        )

    def on_votes(self, votes: Sequence[int]) -> None:
        """Act on the votes of all leaders in a round."""
        phase = self.agreement.on_votes(votes, time.monotonic())
        if phase is Phase.IDLE:
            self.close()
            self._expect()
        elif phase is Phase.DIALING:
            for peer, process in self._peers.items():
                if peer > self._rank:
                    self._runtime.sender.notify(messages.OpenLink(process, self._labels[peer]))

    def _expect(self) -> None:
        self._has_lost_link = False
        for peer in self._peers:
            name = f"{self.agreement.epoch} {sorted((self._rank, peer))}".encode()
            label = hashlib.blake2b(name, key=self._key, digest_size=16).digest()
            self._labels[peer] = label
            self._runtime.direct_links.expected[label] = partial(self._on_opened, peer, label)

    def _on_opened(self, peer: int, label: bytes, endpoint: Endpoint | None) -> None:
        """Take a connection (I/O thread)."""
        with self._lock:
            if self._labels.get(peer) == label:
                if endpoint is not None:
                    self.wires[peer] = Wire(endpoint, self._scratch)
                    return
                self._has_lost_link = True
        if endpoint is not None:
            self._release(endpoint)

    def cut(self, peer: int) -> None:
        if (wire := self.wires.pop(peer, None)) is not None:
            self._has_lost_link = True
            self._release(wire)

    def close(self) -> None:
        with self._lock:
            while self._labels:
                self._runtime.direct_links.expected.pop(self._labels.popitem()[1], None)
        for peer in list(self.wires):
            self.cut(peer)

    def _release(self, end: Endpoint | Wire) -> None:
        end.socket.close()
        if not self._runtime.connection.closed:
            self._runtime.sender.notify(messages.CloseLink(end.link, has_ended=True))

    def wait(self, events: Mapping[int, int], ready: Callable[[], bool], until: float) -> None:
        """Wait for poll events on the links to these peers, or for ready(), as zray.get() waits.

        The thread handles its process's messages, can be cancelled, and releases its CPU.
        """
        runtime = self._runtime
        began = time.monotonic()
        if not events:
            runtime.receiver.wait_until(ready, max(0.0, until - began))
            return
        poller = select.poll()
        for peer, mask in events.items():
            poller.register(self.wires[peer].socket, mask)
        self._check_interrupt()
        if poller.poll(_BRIEF_WAIT_MS) or runtime.receiver.wait_until(ready, 0):
            return
        worker = runtime.hooks.worker
        delay_s = None if worker is None else worker.blocked_after_s(False, True)
        with contextlib.ExitStack() as blocked:
            while (now := time.monotonic()) < until and not ready():
                if worker is not None and delay_s is not None and now >= began + delay_s:
                    delay_s = None
                    worker.on_blocked(True)
                    blocked.callback(worker.on_blocked, False)
                if poller.poll(_WAIT_SLICE_MS if delay_s is None else _BRIEF_WAIT_MS):
                    return
                self._check_interrupt()
                runtime.connection.check_usable()
                runtime.receiver.read_pending()

    def _check_interrupt(self) -> None:
        if (check := self._runtime.hooks.check_interrupt) is not None:
            check()
