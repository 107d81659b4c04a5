"""The client shell: what is sent, once and in order.

What    flush() while another thread adds to what is sent.
Never   opens a socket.
"""

from __future__ import annotations

import math
import threading
from types import SimpleNamespace
from typing import Any

from zray.client.connection import Client
from zray.client.io_thread import Background
from zray.client.leader_follower import Turns
from zray.client.rpc import Questions
from zray.interrupts.locks import OwnLock, StateLock
from zray.protocol import messages
from zray.protocol.limits import TICK_S
from zray.session.session import Session

ME, NODE, WORKER, CALLER = b"a-client", b"the-node", b"worker-1", b"far-away"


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
    client = Client.__new__(Client)
    client.session = Session(ME, NODE, lambda _what, _reason: b"\x02")
    client.lock, client.send_lock = StateLock(), OwnLock()
    client.background = Background(client)
    client.before_flush = client.inbox_loop = None
    client.forwarded = []
    client.questions = Questions(client)
    client.calls = client.peers = streams = Streams(client.session)  # type: ignore[assignment]
    client.session.outbox.call(messages.GOODBYE, False, True)
    client.flush()
    client.flush()
    assert streams.sent == [WORKER]


def test_results_for_another_node_leave_before_the_node_hears_that_their_task_has_ended() -> None:
    """A worker that stood still between the two had its caller run the task once more."""
    left: list[str] = []

    def send(peer: bytes, _header: bytes, _payloads: Any, then: Any) -> None:
        then(0)
        if peer == CALLER:  # As Client._forward() does.
            client.forwarded.append(b"results")
        else:
            left.append("report")

    client: Any = Client.__new__(Client)
    client.session = Session(ME, NODE, lambda _what, _reason: b"\x02")
    client.lock, client.send_lock = StateLock(), OwnLock()
    client.background = Background(client)
    client.before_flush = client.inbox_loop = None
    client.forwarded = []
    client.questions = Questions(client)
    client.peers = SimpleNamespace(send=send)
    client.calls = SimpleNamespace(
        unsent=False, send=lambda rows, then: (left.extend(map(bytes.decode, rows)), then())
    )
    client.session.outbox.message(CALLER, messages.PING)
    client.session.outbox.message(NODE, messages.FINISHED, [])
    client.session.outbox.message(CALLER, messages.PING)
    client.flush()
    assert left == ["results", "report", "results"]


def test_a_finalizer_in_a_thread_that_reads_waits_for_no_sender() -> None:
    """Who sends may wait for what the reading thread has locked: both waited for ever."""
    client: Any = Client.__new__(Client)
    client.session = Session(ME, NODE, lambda _what, _reason: b"\x02")
    client.lock, client.send_lock = StateLock(), OwnLock()
    client.wake = SimpleNamespace(set=lambda: None)
    client.background = Background(client)
    client.inbox = SimpleNamespace(is_mine=True)
    sending, over = threading.Event(), threading.Event()

    def send() -> None:
        with client.send_lock:
            sending.set()
            over.wait()

    sender = threading.Thread(target=send)
    sender.start()
    sending.wait()
    try:
        client.flush()
        assert client.background.armed, "the background thread sends it soon"
    finally:
        over.set()
        sender.join()


def test_who_was_woken_to_read_has_a_moment_to_begin() -> None:
    """The background thread took the inbox again at once, and both ran in circles."""
    client: Any = SimpleNamespace(
        turns=Turns(), io_lock=OwnLock(), inbox_loop=None, was_cut_off=False
    )
    client.session = SimpleNamespace(served=([1],), expects_results=False)
    client.inbox = SimpleNamespace(stuck=0)
    background: Any = Background(client)
    served: list[bool] = []

    def once(_poller: Any, serve: bool, _left_s: float | None) -> None:
        if not served:  # Another thread comes while this one reads.
            gate = threading.Lock()
            gate.acquire()
            client.turns.waiting[1] = (gate, None)
        served.append(serve)

    background._once = once
    for _ in range(3):
        background._turn(None)
    assert served == [True, False, True]
    assert not client.turns.waiting


def test_a_worker_is_asked_for_what_a_long_task_holds_up_before_that_is_sent() -> None:
    happened: list[str] = []
    client: Any = SimpleNamespace(wake=SimpleNamespace(set=lambda: None))
    client.session = Session(ME, NODE, lambda _what, _reason: b"\x02")
    client.inbox = SimpleNamespace(is_short=False)
    client.run_duties = lambda _now: None
    client.on_held_up = lambda: happened.append("asked")
    client.on_look = None
    client.flush = lambda: happened.append("sent")
    background: Any = Background(client)
    background.duties()
    assert happened == []
    background.arm_late()
    assert background._timeout_ms() == 8.0
    background.duties()
    assert happened == ["asked", "sent"]
    background.arm()
    background.last_flush = math.inf  # Others send all the time.
    background.duties()
    assert background.armed, "that may have been before"
    background.duties()
    assert not background.armed
    assert happened == ["asked", "sent"] * 2, "others do not send what it holds up"


def test_a_stream_of_calls_gathers_for_longer_and_nothing_else_waits_for_that() -> None:
    client: Any = SimpleNamespace(wake=SimpleNamespace(set=lambda: None))
    client.session = Session(ME, NODE, lambda _what, _reason: b"\x02")
    client.inbox = SimpleNamespace(is_short=False)
    client.flush, client.run_duties = lambda: None, lambda _now: None
    client.on_held_up = client.on_look = None
    background: Any = Background(client)
    waits_ms: list[float | None] = []
    for _ in range(4):
        background.arm()
        waits_ms.append(background._timeout_ms())
        background.duties()
    assert waits_ms == [2.0, 4.0, 8.0, 8.0]
    background.arm()
    background._tick_at = 0.0
    assert background._timeout_ms() == TICK_S * 1000
    background._tick_at, background.reconcile_at = None, 0.0
    assert background._timeout_ms() == 2.0
    background.reconcile_at = None
    assert background.was_quiet()
    assert background._timeout_ms() == 2.0
