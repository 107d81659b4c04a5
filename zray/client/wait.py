"""Waits for some of many refs: zray.wait(), and results in the order they come.

split() and Arrivals watch the session for arrivals, so n outcomes cost n steps and not n scans.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from functools import partial
from itertools import compress, count
from typing import TYPE_CHECKING, Any

from zray.protocol.purposes import Purpose
from zray.refs import ObjectRef, ObjectRefGenerator
from zray.session.wait_set import Watch

if TYPE_CHECKING:
    from zray.client.core_worker import Runtime


class Arrivals:
    """Refs whose outcomes are awaited, taken in the order the outcomes come."""

    def __init__(self, client: Runtime) -> None:
        self._client = client
        self._watch = Watch()
        self._refs: dict[Any, ObjectRef[Any]] = {}

    def __len__(self) -> int:
        return len(self._refs)

    def add(self, refs: list[ObjectRef[Any]]) -> None:
        """Follow these as well; those that are ready have arrived, in this order.

        Raises ValueError where one is there already.
        """
        keys = [ref.key for ref in refs]
        before = len(self._refs)
        self._refs.update(zip(keys, refs, strict=True))
        if len(self._refs) != before + len(refs):
            raise ValueError("the same ref is there twice: its result comes only once")
        client = self._client
        with client.lock:
            client.session.follow(self._watch, keys)

    def take(self, count_max: int, timeout_s: float | None = None) -> list[ObjectRef[Any]]:
        """Wait until one has arrived; return up to ``count_max`` of those that have, [] if late."""
        arrived = self._watch.arrived
        if not arrived:
            self._client.receiver.wait_until(partial(self._watch.has, 1), timeout_s)
        ready = min(count_max, len(arrived))
        return [self._refs.pop(arrived.popleft()) for _ in range(ready)]

    def end_with_error(self, taken: list[ObjectRef[Any]]) -> None:
        """One error is raised, and stands for these and for all that is under way."""
        self._client.getter.heard_for([*taken, *self._refs.values()])

    def close(self) -> None:
        """Follow nothing any more."""
        self._watch.closed = True


def split(
    client: Runtime,
    refs: list[Any],
    keys: list[Any],
    generators: list[ObjectRefGenerator[Any]],
    num_returns: int,
    timeout_s: float | None,
    *,
    fetch: bool = True,
) -> tuple[list[Any], list[Any]]:
    """Split refs into ready and not, num_returns ready unless time is over; order kept.

    Args:
        client: the runtime of all the refs.
        refs: ObjectRefs and generators.
        keys: the key of each ref, a generator itself.
        generators: those among the refs.
        num_returns: how many to wait for, and how many to return as ready at most.
        timeout_s: seconds to wait at most, None: for ever.
        fetch: a ref is ready when its value is on this node; False: when it is anywhere.

    Raises ValueError where a ref is there twice.
    """
    distinct = set(keys)
    if len(distinct) != len(refs):
        raise ValueError("zray.wait() was given the same ref twice")
    wait = _Wait(client, keys, distinct, generators, num_returns, fetch=fetch)
    deadline = None if timeout_s is None else time.monotonic() + timeout_s
    left, in_time = timeout_s, True
    positions = wait.ready_at()
    if len(positions) < num_returns and client.session.tasks.are_open_and_quick():
        _read_first(client)
        positions = wait.ready_at()
    while in_time and len(positions) < num_returns:
        in_time = wait.enough(left)
        positions = wait.ready_at()
        left = None if deadline is None else max(0.0, deadline - time.monotonic())
    return [refs[position] for position in positions], _others(refs, positions)


def _read_first(client: Runtime) -> None:
    """Take in what has come before a wait sends the tasks that have gathered: none may be needed.

    Who submits another one for each that ends would else send ever fewer at a time.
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
        client: Runtime,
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

    def ready_at(self) -> list[int]:
        """Return where the first ready ones are, at most num_returns."""
        # Whoever waits for one of n refs at a time comes here n times: C code looks at the n.
        results = self.client.results
        if self.generators:
            looks: Iterable[bool] = map(self._is_ready, self.keys)
        elif results.keys().isdisjoint(self.distinct):
            return []
        else:
            looks = map(results.__contains__, self.keys)
        positions: list[int] = []
        for position in compress(count(), looks):
            if self._is_ready(self.keys[position]):
                positions.append(position)
                if len(positions) == self.num_returns:
                    break
        return positions

    def _is_ready(self, key: Any) -> bool:
        if type(key) is ObjectRefGenerator:
            return key.next_ready()
        return self.client.waiter.is_ready(key) if self.fetch else key in self.client.results

    def enough(self, timeout_s: float | None) -> bool:
        """Wait until num_returns may be ready; False when the time is over.

        No ref is looked at until as many outcomes have come as are wanted, so that a wait for k
        of n refs costs n looks, not n a message.
        """
        client, watch = self.client, Watch(Purpose.GET if self.fetch else Purpose.PLACE)
        awaited = self.distinct
        if self.generators:
            awaited = awaited.difference(self.generators)
            for generator in self.generators:
                awaited.update(generator.next_keys())
        with client.lock:
            client.session.follow(watch, awaited)
        wanted = self.num_returns
        if self.generators:
            # An item and the end may both be here, and are one ready generator.
            wanted += len(watch.arrived) - len(self.ready_at())
        try:
            return client.receiver.wait_until(partial(watch.has, wanted), timeout_s)
        finally:
            watch.closed = True


def _others(refs: list[Any], positions: list[int]) -> list[Any]:
    others: list[Any] = []
    low = 0
    for position in positions:
        others += refs[low:position]
        low = position + 1
    others += refs[low:]
    return others
