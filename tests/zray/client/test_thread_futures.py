"""Tests when concurrent.futures futures flush their submissions, with a fake client."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

from tests.offline import AllParts
from zray.client.hooks import Hooks
from zray.client.thread_futures import future_of


class Client(AllParts):
    """A fake client that counts flushes and completes its futures on each one."""

    def __init__(self) -> None:
        self.hooks = Hooks()
        self._timers = self
        self.armed = self.sent = 0
        self.waiting: list[Callable[[], None]] = []

    def when_ready(
        self, _key: int, callback: Callable[[], None], *, send_soon: Callable[[Any], None]
    ) -> bool:
        self.waiting.append(callback)
        send_soon(self)
        return False

    def arm(self) -> None:
        self.armed += 1

    def flush_submissions(self) -> None:
        self.sent += 1
        waiting, self.waiting = self.waiting, []
        for callback in waiting:
            callback()

    def notify_resumed(self) -> None: ...

    def get_one(self, ref: Any, _timeout_s: None) -> int:
        return int(ref.key)


def test_futures_do_not_flush_until_one_is_waited_for() -> None:
    client = Client()
    futures = [future_of(cast("Any", SimpleNamespace(client=client, key=key))) for key in range(9)]
    assert (client.armed, client.sent) == (9, 0)
    assert futures[3].result(20) == 3
    assert client.sent >= 1
    assert [future.result(20) for future in futures] == list(range(9))
