"""One turn of a session that a program's loop drives: what it looks at, and how often.

What    Embedded on descriptors of its own, with a client that does as the test says.
Never   starts a node.
"""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from tests.offline import AllParts
from tests.waiting import wait_until
from zray.client.hooks import Hooks
from zray.embedding.embedded import Embedded
from zray.net.poller import is_readable
from zray.net.wakeup_fd import WakeupFd


class _Lifeline(WakeupFd):
    """What the node says comes this way."""

    __slots__ = ("socket",)

    def __init__(self) -> None:
        super().__init__()
        self.socket = SimpleNamespace(setblocking=bool)


class Client(AllParts):
    """A session in whose inbox there is always one more message."""

    def __init__(self) -> None:
        self.wakeup, self.messages, self.control = WakeupFd(), WakeupFd(), _Lifeline()
        self.read = 0
        self.heard = 0
        self.hooks = Hooks()
        self.transport = SimpleNamespace(
            descriptor=self.messages.fileno(), has_message=lambda: False
        )
        self.node_died, self.closed = None, False
        self.armed, self.unsent = 0, ()
        self.turns_ended = 0
        self.messages.set()

    def read_once(self, _end: float) -> int:
        self.read += 1
        return 1

    def read_control(self) -> None:
        self.heard += 1
        self.control.clear()

    def end_iteration(self) -> None:
        self.turns_ended += 1

    def sleep_ms(self) -> None: ...


def test_a_line_of_calls_does_not_keep_away_what_the_node_says() -> None:
    client: Any = Client()
    embedded = Embedded(client)
    embedded.process()
    client.control.set()
    read = client.read
    wait_until(lambda: embedded.process() or client.heard, 20)
    assert client.read > read, "calls are read all the while"


def test_what_is_due_in_time_is_looked_at_soon_after_calls_that_came_one_by_one() -> None:
    client: Any = Client()
    embedded = Embedded(client)
    embedded.process()
    ended = client.turns_ended
    embedded._next_poll_at = float("inf")
    embedded.process()
    assert client.turns_ended == ended, "the reply has left, and nothing else is urgent"
    client.messages.clear()
    client.wakeup.clear()
    client.read_once = lambda _end: 0
    assert is_readable(embedded.fileno(), 5), "though nothing has arrived"
    embedded.process()
    assert client.turns_ended == ended + 1
