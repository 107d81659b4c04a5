"""The stored subscriptions of a single actor that has an address.

Such an actor stores its subscriptions in its journal (actors/recovery/subscriptions.py), and the
rows of the GCS are their index. A caller must not wait for the actor, which may be busy, away, or
waiting for that caller. So the caller appends the change to the actor's queue in the GCS, updates
the index itself, and sends a one-way call that makes the actor read its queue.

A resume writes the rows that the index lacks. Those have keys of their own, so that the actor can
withdraw one without a race against a caller.
"""

import os
from collections.abc import Generator, Iterable
from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple

from zray.actor.handle import ActorMethod
from zray.client import global_state
from zray.client.kv_table import Table
from zray.groups.fan_out import unmetered
from zray.journal.journal_reader import SubscriptionChange
from zray.protocol.journal_records import SUBSCRIPTION_CHANGES, change_queue_prefix
from zray.protocol.messages import TOPICS_NAMESPACE
from zray.protocol.method_names import STORE_SUBSCRIPTIONS
from zray.protocol.packing import packb, unpackb
from zray.protocol.specs import ActorSpec, is_anonymous
from zray.session.route_fields import RouteFields
from zray.session.routes import DEAD, from_timer

from .subscriptions import RESTORED, Row, await_leases, digest, rows_of, stem_of

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker

_SEQUENCE_BYTES = 8


class SubscriptionSet(dict[bytes, SubscriptionChange]):
    """One actor's subscriptions in one job, by the stems of their rows. It does no I/O."""

    def __init__(self, identity: bytes, stored: Iterable[SubscriptionChange] = ()) -> None:
        super().__init__()
        self._identity = identity
        self._earlier_namespaces: set[str] = set()
        for each in stored:
            self.apply(each)

    def apply(self, change: SubscriptionChange) -> list[bytes]:
        """Apply a change, and return the stems of the subscriptions that it has replaced."""
        topic = digest(change.namespace, change.topic)
        stem = stem_of(topic, self._identity, change.method, change.prefix)
        candidates = self if change.prefix is None else self.keys() & {stem}
        replaced = [each for each in candidates if each.startswith(stem)]
        for each in replaced:
            del self[each]
        if change.row is not None:
            self[stem] = change
        return replaced

    def enter_job(self, namespace: str) -> list[bytes]:
        """Move those of an earlier job's anonymous namespace, and return their old stems."""
        moved = [
            stem for stem, each in self.items() if each.follows_job and each.namespace != namespace
        ]
        for each in [*map(self.pop, moved)]:
            self._earlier_namespaces.add(each.namespace)
            self.apply(each._replace(namespace=namespace))
        return moved

    def in_job(self, change: SubscriptionChange, namespace: str) -> SubscriptionChange:
        """Return the stored form of a queued change, which an earlier job may have made."""
        is_own = change.namespace == namespace and is_anonymous(namespace)
        if is_own or change.namespace in self._earlier_namespaces:
            return change._replace(namespace=namespace, follows_job=True)
        return change


class Queued(NamedTuple):
    """A change, and its key in the GCS."""

    key: bytes
    change: SubscriptionChange


class ChangeQueue:
    """The changes that one actor has not stored yet. Applying its tail again does no harm."""

    def __init__(self, runtime: CoreWorker, identity: bytes) -> None:
        self._table = Table(runtime, SUBSCRIPTION_CHANGES)
        self._start = change_queue_prefix(identity)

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


def register(runtime: CoreWorker, stored: SubscriptionSet, spec: ActorSpec) -> None:
    """Write the rows that the index lacks, and wait until all publishers have them."""
    index, fields = (
        Table(runtime, TOPICS_NAMESPACE),
        RouteFields.of(spec, (spec.namespace, spec.name or "")),
    )
    for stem, each in stored.items():
        if each.row is not None and each.method in spec.methods and not index.keys(stem):
            row = Row(*unpackb(each.row))
            (actor, *_earlier_fields), *options = row.method
            route_fields = actor, spec.max_pending_calls, *fields.row()
            value = packb(row._replace(method=[route_fields, *options]))
            index.put(stem + digest(value) + RESTORED, value)
    if stored:
        await_leases(runtime)


def register_early(runtime: CoreWorker, changes: list[SubscriptionChange], spec: ActorSpec) -> None:
    """Register for an actor that is about to resume, because its creator may publish at once."""
    assert spec.durable is not None
    identity, namespace = spec.durable.identity, runtime.job.namespace
    stored = SubscriptionSet(identity, changes)
    stored.enter_job(namespace)
    for each in ChangeQueue(runtime, identity).read():
        stored.apply(stored.in_job(each.change, namespace))
    register(runtime, stored, spec)


def forget(runtime: CoreWorker, identity: bytes, methods: Iterable[str]) -> None:
    """Delete the rows and the queue of an address that has ended, before a creation reuses it."""
    queue, index = ChangeQueue(runtime, identity), Table(runtime, TOPICS_NAMESPACE)
    queue.remove(queue.read())
    rows = rows_of(index, identity, methods)
    for key in rows:
        index.delete(key)
    if rows:
        await_leases(runtime)


@contextmanager
def storing(method: ActorMethod, change: SubscriptionChange) -> Generator[None]:
    """Have a method's actor store the change that the block makes to the index."""
    runtime, route = method._runtime, method._route
    has_address = route.address is not None and not route.is_inferred and route.state != DEAD
    if not has_address:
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
