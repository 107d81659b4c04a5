"""Tests what one process() call of an embedded session polls, with a fake client."""

from types import SimpleNamespace
from typing import Any

from tests.offline import AllParts
from tests.waiting import wait_until
from zray.client.hooks import Hooks
from zray.embedding.embedded import Embedded
from zray.net.poller import is_readable
from zray.net.wakeup_fd import WakeupFd


class _Lifeline(WakeupFd):
    """A fake control channel."""

    __slots__ = ("socket",)

    def __init__(self) -> None:
        super().__init__()
        self.socket = SimpleNamespace(setblocking=bool)


class Client(AllParts):
    """A fake client that always has one more message to read."""

    def __init__(self) -> None:
        self.wakeup, self.messages, self.control = WakeupFd(), WakeupFd(), _Lifeline()
        self.read = 0
        self.heard = 0
        self.hooks = Hooks()
        self.transport = SimpleNamespace(
            descriptor=self.messages.fileno(), has_message=lambda: False, set_spinning=self._spin
        )
        self.is_spinning = True
        self.node_died, self.closed, self.session = None, False, None
        self.armed, self.unsent = 0, ()
        self.turns_ended = 0
        self.messages.set()

    def _spin(self, is_enabled: bool) -> None:
        self.is_spinning = is_enabled

    def read_once(self, _end: float) -> int:
        self.read += 1
        return 1

    def read_control(self) -> None:
        self.heard += 1
        self.control.clear()

    def end_iteration(self) -> None:
        self.turns_ended += 1

    def sleep_ms(self) -> None: ...


def test_an_embedded_session_never_spins() -> None:
    client: Any = Client()
    Embedded(client)
    assert not client.is_spinning


def test_a_stream_of_calls_does_not_starve_the_control_channel() -> None:
    client: Any = Client()
    embedded = Embedded(client)
    embedded.process()
    client.control.set()
    read = client.read
    wait_until(lambda: embedded.process() or client.heard, 20)
    assert client.read > read, "calls are still being read"


def test_periodic_work_is_deferred_briefly_after_a_single_call() -> None:
    client: Any = Client()
    embedded = Embedded(client)
    embedded.process()
    ended = client.turns_ended
    embedded._next_poll_at = float("inf")
    embedded.process()
    assert client.turns_ended == ended, "the reply was sent, and nothing else is urgent"
    client.messages.clear()
    client.wakeup.clear()
    client.read_once = lambda _end: 0
    assert is_readable(embedded.fileno(), 5), (
        "the descriptor is readable although no message has arrived"
    )
    embedded.process()
    assert client.turns_ended == ended + 1
