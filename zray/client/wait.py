"""Waits for some of many refs: zray.wait(), and results in order of completion.

Both register a wait set with the session, so n outcomes cost n steps instead of n scans.
"""

import time
from collections.abc import Iterable
from functools import partial
from itertools import compress, count
from typing import TYPE_CHECKING, Any

from zray.protocol.purposes import Purpose
from zray.refs import ObjectRef, ObjectRefGenerator
from zray.session.wait_set import WaitSet

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker


class CompletionQueue:
    """A set of pending refs, which are taken in order of completion."""

    def __init__(self, client: CoreWorker) -> None:
        self._client = client
        self._wait_set = WaitSet()
        self._refs: dict[Any, ObjectRef[Any]] = {}

    def __len__(self) -> int:
        return len(self._refs)

    def add(self, refs: list[ObjectRef[Any]]) -> None:
        """Add refs. Ready ones are queued in the given order. A duplicate raises ValueError."""
        keys = [ref.key for ref in refs]
        before = len(self._refs)
        self._refs.update(zip(keys, refs, strict=True))
        if len(self._refs) != before + len(refs):
            raise ValueError("the same ref is there twice: its result comes only once")
        client = self._client
        client.hooks.on_unreplayable()
        with client.lock:
            client.session.add_to_wait_set(self._wait_set, keys)

    def take(self, count_max: int, timeout_s: float | None = None) -> list[ObjectRef[Any]]:
        """Wait for a ref to complete, and return up to ``count_max``; return [] on timeout."""
        arrived = self._wait_set.arrived
        if not arrived:
            if timeout_s is None and (check := self._client.hooks.check_wait) is not None:
                check(self._refs.keys(), None, 1)
            self._client.receiver.wait_until(
                partial(self._wait_set.has_at_least, 1),
                timeout_s,
                keys=self._wait_set.keys,
                needs_all=len(self._refs) == 1,
            )
        ready = min(count_max, len(arrived))
        return [self._refs.pop(arrived.popleft()) for _ in range(ready)]

    def mark_all_retrieved(self, taken: list[ObjectRef[Any]]) -> None:
        """Mark the errors of `taken` and of all pending refs as retrieved, after one was raised."""
        self._client.getter.mark_all_retrieved([*taken, *self._refs.values()])

    def close(self) -> None:
        self._wait_set.closed = True


def split(
    client: CoreWorker,
    refs: list[Any],
    keys: list[Any],
    generators: list[ObjectRefGenerator[Any]],
    num_returns: int,
    timeout_s: float | None,
    *,
    fetch: bool = True,
) -> tuple[list[Any], list[Any]]:
    """Implement zray.wait(): return the ready refs and the others, each in their order.

    Args:
        keys: the key of each ref. A generator is its own key.
        generators: the generators among the refs.
        fetch: whether a ref is ready only when its value is on this node.

    Raises:
        ValueError: a ref occurs twice.
    """
    distinct = set(keys)
    if len(distinct) != len(refs):
        raise ValueError("zray.wait() was given the same ref twice")
    wait = _Wait(client, keys, distinct, generators, num_returns, fetch=fetch)
    deadline = None if timeout_s is None else time.monotonic() + timeout_s
    left_s, in_time = timeout_s, True
    positions = wait.ready_positions()
    if len(positions) < num_returns and client.session.tasks.has_short_open_tasks():
        _read_first(client)
        positions = wait.ready_positions()
    if len(positions) < num_returns and timeout_s is None and client.hooks.check_wait is not None:
        awaited = [wait.key_of(key) for key in keys] if generators else keys
        client.hooks.check_wait(awaited, None, num_returns)
    while in_time and len(positions) < num_returns:
        in_time = wait.wait_for_enough(left_s)
        positions = wait.ready_positions()
        left_s = None if deadline is None else max(0.0, deadline - time.monotonic())
    return [refs[position] for position in positions], _others(refs, positions)


def _read_first(client: CoreWorker) -> None:
    """Read pending results before a wait flushes the open batch, which may then be unnecessary.

    Otherwise a program that submits one task per finished task would send ever smaller batches.
    """
    locks = (client.lock, client.connection.send_lock, client.connection.read_lock)
    if not (client.connection.closed or any(lock._is_owned() for lock in locks)):
        try:
            client.receiver.read_pending()
        except BaseException:
            client.connection.after_interrupt()
            raise


class _Wait:
    """One call of split()."""

    def __init__(
        self,
        client: CoreWorker,
        keys: list[Any],
        distinct: set[Any],
        generators: list[ObjectRefGenerator[Any]],
        num_returns: int,
        *,
        fetch: bool,
    ) -> None:
        self.client = client
        self.fetch = fetch
        self.keys = keys
        self.distinct = distinct
        self.generators = generators
        self.num_returns = num_returns

    def ready_positions(self) -> list[int]:
        """Return the positions of the first ready refs, at most num_returns."""
        # A program that waits for n refs one by one gets here n times, so C code does the scan.
        results = self.client.results
        if self.generators:
            candidates: Iterable[bool] = map(self._is_ready, self.keys)
        elif results.keys().isdisjoint(self.distinct):
            return []
        else:
            candidates = map(results.__contains__, self.keys)
        positions: list[int] = []
        for position in compress(count(), candidates):
            if self._is_ready(self.keys[position]):
                positions.append(position)
                if len(positions) == self.num_returns:
                    break
        return positions

    @staticmethod
    def key_of(key: Any) -> Any:
        """Replace a generator with the key of its completion, or with none if it is ready."""
        if type(key) is not ObjectRefGenerator:
            return key
        return b"" if key.next_ready() else key._completion.key

    def _is_ready(self, key: Any) -> bool:
        if type(key) is ObjectRefGenerator:
            return key.next_ready()
        return self.client.waiter.is_ready(key) if self.fetch else key in self.client.results

    def wait_for_enough(self, timeout_s: float | None) -> bool:
        """Wait until num_returns refs may be ready. Return False on timeout.

        The refs are checked only after enough outcomes have arrived, so a wait for k of n refs
        costs n checks in total instead of n per message.
        """
        client, wait_set = self.client, WaitSet(Purpose.GET if self.fetch else Purpose.PLACE)
        awaited = self.distinct
        if self.generators:
            awaited = awaited.difference(self.generators)
            for generator in self.generators:
                awaited.update(generator.next_keys())
        with client.lock:
            client.session.add_to_wait_set(wait_set, awaited)
        needed = self.num_returns
        if self.generators:
            # A generator counts once, even if both an item and its completion have arrived.
            needed += len(wait_set.arrived) - len(self.ready_positions())
        try:
            return client.receiver.wait_until(
                partial(wait_set.has_at_least, needed),
                timeout_s,
                keys=wait_set.keys,
                needs_all=self.num_returns == len(self.keys),
            )
        finally:
            wait_set.closed = True


def _others(refs: list[Any], positions: list[int]) -> list[Any]:
    others: list[Any] = []
    low = 0
    for position in positions:
        others += refs[low:position]
        low = position + 1
    others += refs[low:]
    return others
