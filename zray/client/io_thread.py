"""The background thread of a client: what has to happen while nobody calls.

What    Does what is due (periodic.py), and reads the inbox while something needs it and nobody
        waits.
Never   runs user code. Dies alone: what it can't survive ends the session, and a worker's process.
"""

from __future__ import annotations

import select
import threading
import time

from zray.client.periodic import Duties, _Client
from zray.protocol.limits import UNREAD_S

_WAY_S = 0.001
_READ_MAX = 64
_MORE_S = 0.005
"""After results that nobody waited for: who sends large ones has waited for room. Where it has not
sent more by then, it is looked again after twice the time, and so on."""


class Background(Duties):
    """The thread, where there is no other loop.

    Args:
        client: whose it is.
    """

    def __init__(self, client: _Client) -> None:
        super().__init__(client)
        self.thread = threading.Thread(target=self._run, name="zray-io", daemon=True)
        self.serves = False
        """Whether it reads the inbox."""
        self._look_at: float | None = None
        self._pause_s = UNREAD_S
        """Between the last look and the next."""
        self._made_way = False
        """A thread that waits was woken to read: it needs a moment to begin."""
        self._reads = 0
        """Of the client, when it was last looked at them."""

    def _run(self) -> None:
        client = self.client
        try:
            poller = select.poll()
            poller.register(client.lifeline.fileno(), select.POLLIN)
            poller.register(client.wake.fileno(), select.POLLIN)
            client.lifeline.socket.setblocking(False)
            while not client.closed:
                self._turn(poller)
        except BaseException as error:
            if not client.closed:
                client.thread_failed(error)

    def _turn(self, poller: select.poll) -> None:
        client = self.client
        look = self._look_left() == 0
        if look:
            self._look_at = None
        needed = any(client.session.served) or client.inbox.stuck or client.was_cut_off
        made_way, self._made_way = self._made_way, False
        # Said before it is so: who finds the lock taken, and this not, need not wake us.
        may_serve = not made_way and not client.turns.waiting and client.inbox_loop is None
        self.serves = may_serve and bool(needed or look)
        self.serves = serve = self.serves and client.io_lock.acquire(False)
        try:
            left_s = _WAY_S if made_way else 0 if look else self._look_left()
            self._once(poller, serve, left_s)
        finally:
            if serve:
                self.serves = False
                client.io_lock.release()
                self._made_way = client.turns.pass_on()

    def _look_left(self) -> float | None:
        """Return the time until results that nobody waits for are taken in; None: there are none.

        Else whoever makes them would have to keep them, and to stop when they are too many.
        """
        if not self.client.session.expects_results:
            self._look_at = None
            return None
        now = time.monotonic()
        if self._look_at is None:
            self._look_at = now + UNREAD_S
        left = self._look_at - now
        if left <= 0 and self._reads != self.client.reads:
            # Whoever waits reads what comes: a look in between would only be in the way.
            self._reads = self.client.reads
            self._look_at, left = now + UNREAD_S, UNREAD_S
        return max(0.0, left)

    def _once(self, poller: select.poll, serve: bool, look_left_s: float | None) -> None:
        client = self.client
        timeout = self.left_ms(look_left_s)
        if serve:
            poller.register(client.inbox.descriptor, select.POLLIN)
            if client.inbox.has_message() or client.was_cut_off:
                client.was_cut_off = False
                timeout = 0
        try:
            events = dict(poller.poll(timeout))
        finally:
            if serve:
                poller.unregister(client.inbox.descriptor)
        if client.wake.fileno() in events:
            client.wake.clear()
        if client.lifeline.fileno() in events:
            self.read_lifeline()
        if serve:
            if not client.read_all(_READ_MAX):
                self._look_at = 0.0  # There may be more.
            elif look_left_s == 0:
                came = client.inbox.descriptor in events
                self._pause_s = _MORE_S if came else min(2 * self._pause_s, UNREAD_S)
                self._look_at = time.monotonic() + self._pause_s
        self.duties()
