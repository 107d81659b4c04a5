"""Tests the futures behind `await ref`, with a fake client that completes them in a thread."""

import asyncio
import contextlib
import threading
from collections.abc import Callable
from typing import Any, cast

import pytest

from tests.offline import AllParts
from zray.client.asyncio_futures import asyncio_future_of


class Client(AllParts):
    """A fake client whose results arrive on demand."""

    def __init__(self) -> None:
        self.waiting: list[Callable[[], None]] = []
        self.send_soon: list[Callable[[Any], None]] = []
        self.heard_of: list[int] = []
        self.flushes = 0
        self.closed = False

    def is_ready(self, _key: int) -> bool:
        return False

    def when_ready(
        self, _key: int, callback: Callable[[], None], *, send_soon: Callable[[Any], None]
    ) -> bool:
        self.waiting.append(callback)
        self.send_soon.append(send_soon)
        return False

    def come(self) -> None:
        """Deliver all results at once, from another thread."""
        reader = threading.Thread(target=lambda: [callback() for callback in self.waiting])
        reader.start()
        reader.join()

    def get_one(self, ref: Ref, _timeout_s: None) -> int:
        return ref.key

    def notify_resumed(self) -> None: ...

    def cork(self) -> bool:
        return False

    def flush_submissions(self) -> None:
        self.flushes += 1

    def mark_retrieved(self, key: int) -> None:
        self.heard_of.append(key)


class Ref:
    """A fake ObjectRef."""

    def __init__(self, client: Client, key: int) -> None:
        self.client, self.key = client, key


def futures(client: Client, keys: range) -> list[asyncio.Future[Any]]:
    """Return futures for these keys in the running loop."""
    return [asyncio_future_of(cast("Any", Ref(client, key))) for key in keys]


def test_the_loop_is_woken_once_for_a_batch_of_results(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        client, loop = Client(), asyncio.get_running_loop()
        calls: list[Callable[..., object]] = []
        call = loop.call_soon_threadsafe

        def count(callback: Callable[..., object], *args: Any, **others: Any) -> asyncio.Handle:
            calls.append(callback)
            return call(callback, *args, **others)

        monkeypatch.setattr(loop, "call_soon_threadsafe", count)
        waiting = futures(client, range(100))
        client.come()
        assert await asyncio.gather(*waiting) == list(range(100))
        assert len(calls) == 1

    asyncio.run(main())


def test_futures_after_an_interrupted_one_still_get_their_values() -> None:
    client = Client()
    interrupts = [KeyboardInterrupt()]

    def goes_on() -> None:
        if interrupts:
            raise interrupts.pop()

    client.notify_resumed = goes_on  # type: ignore[method-assign]
    with contextlib.closing(asyncio.new_event_loop()) as loop:

        async def begin() -> list[asyncio.Future[Any]]:
            return futures(client, range(3))

        _first, second, third = loop.run_until_complete(begin())
        client.come()
        with pytest.raises(KeyboardInterrupt):
            loop.run_until_complete(third)
        assert loop.run_until_complete(third) == 2
        assert loop.run_until_complete(second) == 1


def test_results_for_a_closed_loop_count_as_retrieved() -> None:
    client = Client()

    async def main() -> None:
        futures(client, range(3))

    asyncio.run(main())
    client.come()
    assert client.heard_of == [0, 1, 2]


def test_submissions_of_one_loop_iteration_are_flushed_together() -> None:
    async def main() -> None:
        client = Client()
        futures(client, range(3))
        for send_soon in client.send_soon:
            send_soon(client)
        assert client.flushes == 0
        await asyncio.sleep(0)
        assert client.flushes == 1

    asyncio.run(main())
