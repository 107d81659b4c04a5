"""The sender and the I/O thread: each message is sent once and in order."""

from __future__ import annotations

import math
import threading
from typing import Any

from tests.offline import NODE, OfflineClient
from zray.protocol import messages
from zray.protocol.limits import TICK_S
from zray.session.session import Session

WORKER, CALLER = b"worker-1", b"far-away"


class Streams:
    """The node's stream and the ways to peers; while the stream is written, somebody submits."""

    unsent = False

    def __init__(self, session: Session) -> None:
        self.session = session
        self.sent: list[bytes] = []

    def send(self, peer: Any, *_frames: Any) -> bool:
        then = _frames[-1]
        if type(peer) is list:  # Calls: meanwhile somebody else has a message.
            self.session.outbox.message(WORKER, messages.PING)
        else:
            self.sent.append(peer)
        if callable(then):
            then() if type(peer) is list else then(0)
        return True


def test_a_message_added_while_calls_are_written_is_sent_once() -> None:
    """It was sent by this flush and by the next one: tasks ran twice."""
    client = OfflineClient()
    client.connection.rpc_stream = client.connection.transport = streams = Streams(client.session)
    client.session.outbox.call(messages.GOODBYE, False, True)
    client.sender.flush()
    client.sender.flush()
    assert streams.sent == [WORKER]


def test_results_for_another_node_leave_before_the_node_hears_that_their_task_has_ended() -> None:
    """A worker that stood still between the two had its caller run the task once more."""
    left: list[str] = []

    def send(peer: bytes, _header: bytes, _payloads: Any, then: Any) -> None:
        then(0)
        if peer == CALLER:  # As Sender._forward() does.
            client.sender.forwarded.append(b"results")
        else:
            left.append("report")

    client = OfflineClient()
    client.connection.transport.send = send
    client.connection.rpc_stream.send = lambda rows, then: (
        left.extend(map(bytes.decode, rows)),
        then(),
    )
    client.session.outbox.message(CALLER, messages.PING)
    client.session.outbox.message(NODE, messages.FINISHED, [])
    client.session.outbox.message(CALLER, messages.PING)
    client.sender.flush()
    assert left == ["results", "report", "results"]


def test_a_finalizer_in_a_thread_that_reads_waits_for_no_sender() -> None:
    """Who sends may wait for what the reading thread has locked: both waited for ever."""
    client = OfflineClient()
    client.connection.transport.is_held = True
    sending, over = threading.Event(), threading.Event()

    def send() -> None:
        with client.connection.send_lock:
            sending.set()
            over.wait()

    sender = threading.Thread(target=send)
    sender.start()
    sending.wait()
    try:
        client.sender.flush()
        assert client.timers.armed, "the background thread sends it soon"
    finally:
        over.set()
        sender.join()


def test_who_was_woken_to_read_has_a_moment_to_begin() -> None:
    """The background thread took the inbox again at once, and both ran in circles."""
    client = OfflineClient()
    client.session.needs_reader = ([1],)
    served: list[bool] = []

    def once(_poller: Any, serve: bool, _left_s: float | None) -> None:
        if not served:  # Another thread comes while this one reads.
            gate = threading.Lock()
            gate.acquire()
            client.connection.followers.waiting[1] = (gate, None)
        served.append(serve)

    client.io_thread._poll = once
    for _ in range(3):
        client.io_thread._iterate(None)
    assert served == [True, False, True]
    assert not client.connection.followers.waiting


def test_a_worker_is_asked_for_what_a_long_task_holds_up_before_that_is_sent() -> None:
    happened: list[str] = []
    client = OfflineClient()
    client.hooks.on_results_delayed = lambda: happened.append("asked")
    client.sender.flush = lambda: happened.append("sent")
    timers = client.timers
    client.periodic.run()
    assert happened == []
    timers.arm_late()
    assert timers._session_timeout_ms() == 8.0
    client.periodic.run()
    assert happened == ["asked", "sent"]
    timers.arm()
    timers.flush_began = math.inf  # Others send all the time.
    client.periodic.run()
    assert timers.armed, "that may have been before"
    client.periodic.run()
    assert not timers.armed
    assert happened == ["asked", "sent"] * 2, "others do not send what it holds up"


def test_a_stream_of_calls_gathers_for_longer_and_nothing_else_waits_for_that() -> None:
    client = OfflineClient()
    client.sender.flush = lambda: None
    timers = client.timers
    waits_ms: list[float | None] = []
    for _ in range(4):
        timers.arm()
        waits_ms.append(timers._session_timeout_ms())
        client.periodic.run()
    assert waits_ms == [2.0, 4.0, 8.0, 8.0]
    timers.arm()
    timers.resolver_tick_at = 0.0
    assert timers._session_timeout_ms() == TICK_S * 1000
    timers.resolver_tick_at, timers.reconcile_at = None, 0.0
    assert timers._session_timeout_ms() == 2.0
    timers.reconcile_at = None
    assert timers.was_quiet()
    assert timers._session_timeout_ms() == 2.0
