"""What a client sends: calls to its node, and messages to whomever they are for.

Sender writes what the session has queued, calls before messages, and decides when to flush.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

from zray.client.inbox_loop import InboxLoop
from zray.client.io_thread import Background
from zray.client.rpc import Questions
from zray.interrupts.atomic import called, run_all
from zray.interrupts.locks import OwnLock, StateLock
from zray.net.direct_transport import Edges
from zray.net.rpc_stream import Calls
from zray.net.wakeup_fd import Wake
from zray.protocol import frames, messages, relay
from zray.session.routes import ActorRoute
from zray.session.session import Session


class Sender:
    """The half of a Client that sends. The client opens the ways."""

    process: bytes
    session: Session
    calls: Calls
    inbox: Edges
    peers: Edges
    wake: Wake
    background: Background
    inbox_loop: InboxLoop | None
    questions: Questions
    node_lost: Callable[[str], None]

    def __init__(self) -> None:
        self.lock = StateLock()
        """Of the session, whoever reads or changes it."""
        self.send_lock = OwnLock()
        self.io_lock = OwnLock()
        """Of the inbox: held by the thread that reads it."""
        self.before_flush: Callable[[], None] | None = None
        """In a worker: turns finished work into messages, while the session is locked."""
        self.waits_for_each = False
        """A thread has waited for one outcome: it will, it seems, wait for what it submits next."""
        self.forwarded: list[bytes] = []
        """FORWARDs for processes of other nodes, of the flush that is under way."""

    def flush(self) -> None:
        """Send all that has gathered, calls before messages.

        Each leaves its list in the step in which it is sent, so that it is sent once although an
        exception may end us anywhere.
        """
        send_lock = self.send_lock
        if send_lock._is_owned():
            self.background.arm()  # A finalizer or handler has come while this thread sends.
            return
        session, lock = self.session, self.lock
        outbox, references = session.outbox, session.references
        # As "with" does, for less: this is in the way of each call.
        if not send_lock.acquire(False):
            if self.inbox.is_mine:
                # The same while this thread reads: who sends may wait for what it has locked.
                self.background.arm()
                return
            send_lock.acquire()
        began = time.monotonic()
        try:
            lock.acquire()
            try:
                if self.before_flush is not None:
                    self.before_flush()
                session.gather()
                # What others add while we send may refer to calls that we have not sent.
                calls, connections = len(outbox.calls), len(outbox.connections)
                queued = outbox.messages
                count = len(queued)
            except BaseException:
                lock.mend()
                raise
            finally:
                lock.release()
            if session.needs_tick:
                self.background.obeyed()
            if calls or connections or self.calls.unsent or self.questions.ahead:
                self._send_calls(calls, connections)
            elif not (count or self.forwarded or references.garbage or references.voided):
                return
            for _ in range(count):
                peer, header, payloads = queued[0]
                if self.forwarded and peer == session.node:
                    # Results leave before the node hears that their tasks have ended: it would say
                    # that it has no such task, and who submitted it would have it run once more.
                    self.send_forwarded()
                self.peers.send(peer, header, payloads, queued.pop)
            if self.forwarded:
                self.send_forwarded()
            if references.garbage or references.voided:
                self._settle_dropped()
        finally:
            send_lock.release()
        background = self.background
        background.last_flush, background.quiet_since = began, time.monotonic()
        background.is_stream = False
        # Whoever reads looks at what is served when it ends: only where nobody does is it news.
        if (self.inbox_loop is None and any(session.served) and not self.io_lock.locked()) or (
            background.sleeps_forever
            and (session.references.holds_at_node or session.expects_results)
        ):
            background.sleeps_forever = False
            self.wake.set()

    def _settle_dropped(self) -> None:
        """Give up what was dropped, behind all that somebody may wait for."""
        outbox = self.session.outbox
        lock = self.lock
        lock.acquire()
        try:
            self.session.references.collect()
            calls = len(outbox.calls)
        except BaseException:
            lock.mend()
            raise
        finally:
            lock.release()
        if calls:
            self._send_calls(calls, 0)

    def _send_calls(self, calls: int, connections: int) -> None:
        outbox = self.session.outbox
        for _ in range(connections):
            peer, endpoint = outbox.connections[0]
            if endpoint is None:
                self.peers.drop(peer)
            else:
                self.peers.connect(peer, endpoint)
            del outbox.connections[0]
        queued = outbox.calls
        leaving, forget = queued[:calls], partial(queued.__delitem__, slice(0, calls))
        if self.questions.ahead:
            ahead, steps = self.questions.leaving_ahead()
            leaving += ahead
            forget = partial(run_all, map(called, (forget, *steps)))
        try:
            self.calls.send(leaving, forget)
        except OSError as error:
            self.node_lost(f"its socket is closed ({error})")

    def _forward(self, peer: bytes, parts: list[bytes], then: Callable[[int], object]) -> bool:
        """Called in flush(), which sends at its end what has gathered: the node wakes once."""
        envelopes_ = relay.seal(peer, self.process, parts)
        sealed = [frames.pack(messages.FORWARD, envelope) for envelope in envelopes_]
        run_all(map(called, (self.forwarded.extend, then), (sealed, 0)))
        return True

    def send_forwarded(self) -> None:
        """Send what peers of other nodes were said. The caller holds the lock for sending."""
        gathered = self.forwarded
        try:
            self.calls.send(gathered, gathered.clear)
        except OSError as error:
            self.node_lost(f"its socket is closed ({error})")

    def submitted(self) -> None:
        """Something was added: send it now, or let it wait a moment for company."""
        session = self.session
        tasks = session.tasks
        if self.waits_for_each and (tasks.leases.held or not tasks.batches):
            self.waits_for_each = False
            self.flush()
        elif session.outbox.messages:  # A batch is full: more of them are to come, it seems.
            self.flush()
            self.background.is_stream = True
        elif not self.background.armed:
            if self.background.was_quiet():
                self.flush()
            else:
                self.background.arm()

    def call_submitted(self, route: ActorRoute) -> None:
        """Send an actor's calls when they are many, after silence, or when no others follow."""
        if route.process is None:
            self.submitted()
        elif len(route.outgoing) >= route.together:
            route.streams_on()
            self.flush()
        elif len(route.pending) > 1:
            if self.waits_for_each or self.session.outbox.messages or not self.background.armed:
                self.submitted()
        else:
            route.together = route.together_min
            self.submitted()
