"""Reports subscribe() and unsubscribe() to a single actor that has an address.

Such an actor stores its subscriptions in its journal (actors/recovery/subscriptions.py), and the
rows of the GCS are their index. A caller must not wait for the actor, which may be busy, away, or
waiting for that caller. So the caller appends the change to the actor's queue in the GCS, updates
the index itself, and sends a one-way call that makes the actor read its queue.
"""

from __future__ import annotations

import os
from collections.abc import Generator
from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple

from zray.actor.handle import ActorMethod
from zray.client import global_state
from zray.groups.fan_out import Table, unmetered
from zray.journal.journal_reader import SubscriptionChange
from zray.protocol import addresses, version
from zray.protocol.method_names import STORE_SUBSCRIPTIONS
from zray.protocol.packing import packb, unpackb
from zray.session.routes import DEAD, from_timer

from .subscriptions import digest

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker

_TABLE = "zray-subscription-changes"
_SEQUENCE_BYTES = 8


class Queued(NamedTuple):
    """A change, and its key in the GCS."""

    key: bytes
    change: SubscriptionChange


class ChangeQueue:
    """The changes that one actor has not stored yet. Applying its tail again does no harm."""

    def __init__(self, runtime: CoreWorker, identity: bytes) -> None:
        self._table, self._start = Table(runtime, _TABLE), digest(identity)

    def append(self, change: SubscriptionChange) -> None:
        last = max(self._table.keys(self._start), default=b"").removeprefix(self._start)
        sequence = int.from_bytes(last[:_SEQUENCE_BYTES]) + 1
        key = self._start + sequence.to_bytes(_SEQUENCE_BYTES) + os.urandom(8)
        self._table.put(key, packb(change))

    def read(self) -> list[Queued]:
        values = ((key, self._table.get(key)) for key in sorted(self._table.keys(self._start)))
        return [Queued(key, SubscriptionChange(*unpackb(value))) for key, value in values if value]

    def remove(self, changes: list[Queued]) -> None:
        for each in changes:
            self._table.delete(each.key)

    def clear(self) -> None:
        self.remove(self.read())


@contextmanager
def storing(method: ActorMethod, change: SubscriptionChange) -> Generator[None]:
    """Have a method's actor store the change that the block makes to the index."""
    runtime, route = method._runtime, method._route
    has_address = route.address is not None and not route.is_inferred and route.state != DEAD
    if not has_address or version.in_use() < addresses.SINCE:
        yield
        return
    ChangeQueue(runtime, route.identity).append(change)
    yield
    own = global_state.execution()
    store = own.info.store_subscriptions if own and own.info.identity == route.identity else None
    if store is not None and store():
        return
    with from_timer():  # It overtakes the calls that wait for their arguments.
        number = unmetered(
            runtime.actors.call, route, STORE_SUBSCRIPTIONS, 0, (), {}, -1, method._ref
        )
    with runtime.lock:  # An actor that is away reads its queue when it starts.
        runtime.session.references.unhandled_errors.ignore(number)
    runtime.garbage.append(number)
    runtime.sender.flush()
