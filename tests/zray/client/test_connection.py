"""Tests that the sender and the I/O thread send each message once and in order."""

import math
import threading
from types import SimpleNamespace
from typing import Any

from tests.offline import NODE, OfflineClient
from zray.protocol import messages
from zray.protocol.limits import TICK_S
from zray.session.session import Session

WORKER, CALLER = b"worker-1", b"far-away"


class Streams:
    """Fake RPC stream and transport. Writing to the stream queues another message."""

    unsent = False

    def __init__(self, session: Session) -> None:
        self.session = session
        self.sent: list[bytes] = []

    def send(self, peer: Any, *_frames: Any) -> bool:
        then = _frames[-1]
        if type(peer) is list:  # An RPC write: meanwhile another thread queues a message.
            self.session.outbox.message(WORKER, messages.Ping())
        else:
            self.sent.append(peer)
        if callable(then):
            then() if type(peer) is list else then(0)
        return True


def test_a_message_added_while_calls_are_written_is_sent_once() -> None:
    """Regression: both this flush and the next sent it, so tasks ran twice."""
    client = OfflineClient()
    client.connection.rpc_stream = client.connection.transport = streams = Streams(client.session)
    client.session.outbox.call(messages.Goodbye(False, True, False))
    client.sender.flush()
    client.sender.flush()
    assert streams.sent == [WORKER]


def test_remote_results_are_sent_before_the_node_is_told_that_the_task_finished() -> None:
    """Regression: if a worker stalled between the two messages, its caller ran the task again."""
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
    client.session.outbox.message(CALLER, messages.Ping())
    client.session.outbox.message(NODE, messages.ActorStarted([]))
    client.session.outbox.message(CALLER, messages.Ping())
    client.sender.flush()
    assert left == ["results", "report", "results"]


def test_a_finalizer_in_the_reader_thread_does_not_wait_for_the_send_lock() -> None:
    """Regression: the sender waited for a lock of the reader thread, and the two deadlocked."""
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
        assert client.timers.armed, "the I/O thread flushes the message soon"
    finally:
        over.set()
        sender.join()


def test_a_follower_woken_to_read_gets_time_to_start() -> None:
    """Regression: the I/O thread took over reading again immediately, and the two livelocked."""
    client = OfflineClient()
    client.session.needs_reader = ([1],)
    served: list[bool] = []

    def once(_poller: Any, serve: bool, _left_s: float | None) -> None:
        if not served:  # Another thread starts waiting while this one reads.
            gate = threading.Lock()
            gate.acquire()
            client.connection.followers.waiting[1] = (gate, None)
        served.append(serve)

    client.io_thread._poll = once
    for _ in range(3):
        client.io_thread._iterate(None)
    assert served == [True, False, True]
    assert not client.connection.followers.waiting


def test_delayed_results_are_collected_before_the_flush() -> None:
    happened: list[str] = []
    client = OfflineClient()
    client.hooks.worker = SimpleNamespace(
        on_results_delayed=lambda: happened.append("asked"), on_tick=bool, before_flush=bool
    )
    client.sender.flush = lambda: happened.append("sent")
    timers = client.timers
    client.periodic.run()
    assert happened == []
    timers.arm_late()
    assert timers._session_timeout_ms() == 8.0
    client.periodic.run()
    assert happened == ["asked", "sent"]
    timers.arm()
    timers.flush_began = math.inf  # Other threads flush constantly.
    client.periodic.run()
    assert timers.armed, "the timer may have been armed earlier"
    client.periodic.run()
    assert not timers.armed
    assert happened == ["asked", "sent"] * 2, (
        "other threads do not send the messages that it holds back"
    )


def test_the_flush_delay_grows_for_a_stream_of_calls_but_not_for_other_timers() -> None:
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
