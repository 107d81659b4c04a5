"""A FIFO queue that tasks, actors and drivers can share.

The items are stored in an actor. A blocked get() or put() waits inside that actor, without polling.
"""

import asyncio
import queue
from collections.abc import Iterable
from typing import Any

from zray import api
from zray.decorators import remote
from zray.options.timeout import seconds


class Empty(queue.Empty):
    """The queue has too few items. This is a subclass of queue.Empty."""


class Full(queue.Full):
    """The queue has too little free space. This is a subclass of queue.Full."""


class Queue:
    """A FIFO queue with the methods of queue.Queue, and async variants of put() and get().

    Pass it to tasks and actors as an argument. Its actor exits when the last copy is gone.

    Args:
        maxsize: the maximum number of items, or 0 for no limit.
        actor_options: options for the queue's actor, such as a name.
    """

    def __init__(self, maxsize: int = 0, actor_options: dict[str, Any] | None = None) -> None:
        self.maxsize = maxsize
        options = {"num_cpus": 0, "max_concurrency": 10_000, **(actor_options or {})}
        self.actor: Any = remote(_Items).options(**options).remote(maxsize)

    def __len__(self) -> int:
        return self.size()

    def size(self) -> int:
        """Return the current number of items."""
        count: int = api.get(self.actor.size.remote())
        return count

    def qsize(self) -> int:
        """Return the current number of items."""
        return self.size()

    def empty(self) -> bool:
        """Return whether the queue is currently empty."""
        return self.size() == 0

    def full(self) -> bool:
        """Return whether the queue is currently full."""
        return 0 < self.maxsize <= self.size()

    # -- putting -------------------------------------------------------------------------------

    def put(self, item: Any, block: bool = True, timeout: float | None = None) -> None:
        """Add an item to the queue.

        Args:
            item: any picklable value, including an ObjectRef.
            block: whether to wait for free space.
            timeout: the maximum time to wait, in seconds. None waits forever.

        Raises:
            Full: the queue is full, and ``block`` is false or the timeout expired.
        """
        if not api.get(self.actor.put.remote(item, _timeout_s(block, timeout))):
            raise Full("the queue is full")

    async def put_async(self, item: Any, block: bool = True, timeout: float | None = None) -> None:
        """Add an item like put(), without blocking the event loop."""
        if not await self.actor.put.remote(item, _timeout_s(block, timeout)):
            raise Full("the queue is full")

    def put_nowait(self, item: Any) -> None:
        """Add an item, or raise Full if the queue is full."""
        self.put(item, block=False)

    def put_nowait_batch(self, items: Iterable[Any]) -> None:
        """Add all items atomically, or raise Full if they do not all fit."""
        batch = list(items)
        if not api.get(self.actor.put_all.remote(batch)):
            raise Full(f"the queue has no room for {len(batch)} items")

    # -- getting -------------------------------------------------------------------------------

    def get(self, block: bool = True, timeout: float | None = None) -> Any:
        """Remove and return the oldest item.

        Args:
            block: whether to wait for an item.
            timeout: the maximum time to wait, in seconds. None waits forever.

        Raises:
            Empty: the queue is empty, and ``block`` is false or the timeout expired.
        """
        return _unwrap(api.get(self.actor.get.remote(_timeout_s(block, timeout))))

    async def get_async(self, block: bool = True, timeout: float | None = None) -> Any:
        """Remove and return the oldest item like get(), without blocking the event loop."""
        return _unwrap(await self.actor.get.remote(_timeout_s(block, timeout)))

    def get_nowait(self) -> Any:
        """Remove and return the oldest item, or raise Empty if there is none."""
        return self.get(block=False)

    def get_nowait_batch(self, num_items: int) -> list[Any]:
        """Remove and return ``num_items`` items atomically, or raise Empty if there are fewer."""
        if isinstance(num_items, bool) or not isinstance(num_items, int):
            raise TypeError(f"num_items={num_items!r}: it must be an int")
        if num_items < 0:
            raise ValueError(f"num_items={num_items}: it must be 0 or more")
        items: list[Any] | None = api.get(self.actor.get_all.remote(num_items))
        if items is None:
            raise Empty(f"the queue holds fewer than {num_items} items")
        return items

    def shutdown(self, force: bool = False, grace_period_s: float = 5.0) -> None:
        """Kill the queue's actor. Its items are lost, and later calls raise ActorDiedError.

        Args:
            force: if true, do not wait for blocked put() and get() calls.
            grace_period_s: the maximum time to wait for those calls, in seconds.
        """
        if not force:
            api.wait([self.actor.settle.remote(grace_period_s)], timeout=grace_period_s)
        api.kill(self.actor)


def _timeout_s(block: bool, timeout: float | None) -> float | None:
    """Return the time to wait in seconds: None for no limit, and 0 for a non-blocking call."""
    if not block:
        return 0.0
    return seconds(timeout)


def _unwrap(items: list[Any]) -> Any:
    if not items:
        raise Empty("the queue is empty")
    return items[0]


class _Items:
    """The actor of a Queue. It reports full and empty by return value, to avoid tracebacks."""

    def __init__(self, maxsize: int) -> None:
        self.maxsize = maxsize
        self.items: asyncio.Queue[Any] = asyncio.Queue(maxsize)
        self.waiting = 0

    async def size(self) -> int:
        return self.items.qsize()

    async def put(self, item: Any, timeout_s: float | None) -> bool:
        if timeout_s == 0:
            if self.items.full():
                return False
            self.items.put_nowait(item)
            return True
        self.waiting += 1
        try:
            await asyncio.wait_for(self.items.put(item), timeout_s)
        except TimeoutError:
            return False
        finally:
            self.waiting -= 1
        return True

    async def put_all(self, items: list[Any]) -> bool:
        if self.maxsize > 0 and self.items.qsize() + len(items) > self.maxsize:
            return False
        for item in items:
            self.items.put_nowait(item)
        return True

    async def get(self, timeout_s: float | None) -> list[Any]:
        if timeout_s == 0:
            return [] if self.items.empty() else [self.items.get_nowait()]
        self.waiting += 1
        try:
            return [await asyncio.wait_for(self.items.get(), timeout_s)]
        except TimeoutError:
            return []
        finally:
            self.waiting -= 1

    async def get_all(self, count: int) -> list[Any] | None:
        if count > self.items.qsize():
            return None
        return [self.items.get_nowait() for _ in range(count)]

    async def settle(self, timeout_s: float) -> None:
        """Wait until no put() or get() is blocked, or until the timeout expires."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        while self.waiting and loop.time() < deadline:
            await asyncio.sleep(0.01)
