"""The subscriptions of topics: their rows in the GCS, and a process's cache of them.

A row's key consists of digests of the topic, the method, the prefix and the row's value. A cached
row therefore never changes, and renewing a lease reads only the rows that were added or deleted
(brokers/gcs_client/topic_index.py). The first process that sees that a subscriber has ended deletes
its rows. The rows for the keys of KeyedActors are written by their shards (key_subscriptions.py).
A row names an address, so it outlives the id of its actor.
"""

import hashlib
import random
import threading
import time
from collections import OrderedDict, deque
from collections.abc import Iterable
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple

from zray.actor.handle import ActorMethod, _restore_weak_method
from zray.client.kv_table import Table
from zray.protocol import messages
from zray.protocol.limits import TOPIC_BACKLOG_MAX
from zray.protocol.method_names import PINNED, STAMP, with_options
from zray.protocol.packing import packb, unpackb
from zray.protocol.specs import BRIDGES_NAMESPACE
from zray.refs import ObjectRef
from zray.serialization.routing_keys import unpack_key
from zray.session.routes import DEAD, UNBOUND

from .conflation import Conflation, Held
from .kept_prefixes import KeptPrefixes

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker

_TABLE = messages.TOPICS_NAMESPACE
_DIGEST_BYTES = messages.TOPIC_DIGEST_BYTES
METHOD_STEM_BYTES = 2 * _DIGEST_BYTES
"""The start of a row's key that names its topic and its method."""
RESTORED = b"restored"
"""The end of the key of a row that a resume has written."""
_LEASE_S, _CLUSTER_LEASE_S = 0.005, 0.02
"""A longer lease means fewer requests to the node, and a longer wait in subscribe()."""
_CLOCK_DRIFT = 1.05
_LOOKUP_INTERVAL_S = 1.0
_SAMPLE_LEN = 4
_NO_ROWS: dict[bytes, Subscription] = {}


class Row(NamedTuple):
    """The stored form of a subscription."""

    prefix: bytes
    backlog: float
    """The limit, from stored_backlog()."""
    method: Any
    """The arguments from which zray.actor rebuilds a weak method."""
    is_journaled: bool
    """An actor's handle to itself lacks this flag."""
    conflates: bool = False
    """The rows of release 0.3 lack this field."""

    @property
    def may_lose(self) -> bool:
        """Whether a publisher drops a message at the limit. Otherwise publish() raises."""
        is_declared = self.backlog != TOPIC_BACKLOG_MAX or isinstance(self.backlog, float)
        return is_declared or self.conflates or not self.is_journaled

    @property
    def actor(self) -> bytes:
        """The id that the subscriber had when it subscribed."""
        (actor, *_route_fields), *_options = self.method
        return bytes(actor)

    def restore_method(self) -> ActorMethod:
        method = _restore_weak_method(*self.method)
        if self.is_journaled and not method._route.is_journaled:
            method._route.is_journaled = True
            return _restore_weak_method(*self.method)  # A method reads the flag when it is built.
        return method


def stored_backlog(backlog: int | None) -> float:
    """Return the `backlog` field of a Row for the argument of subscribe().

    The rows of all releases have the default as an int. An explicit value that equals the default
    is therefore stored as a float, which earlier releases read as the same limit.
    """
    if backlog is None:
        return TOPIC_BACKLOG_MAX
    return float(backlog) if backlog == TOPIC_BACKLOG_MAX else backlog


class Delivery(NamedTuple):
    """A message that a subscriber has not answered yet."""

    number: int
    nbytes: int
    result: ObjectRef[Any]
    """The call's first result, whose error tells whether the message was lost."""
    conflated_key: bytes | None = None


class Subscription:
    """One row, and this process's backlog for it."""

    def __init__(self, key: bytes, row: Row) -> None:
        self.key, self.row = key, row
        self.method = row.restore_method()
        self.route = self.method._route
        if self.route.follows_after or self.route.is_inferred:  # A successor has its own rows.
            self.method._call_name = with_options(self.method._call_name, {PINNED: True})
        self.is_bridge = self.route.name is not None and self.route.name[0] == BRIDGES_NAMESPACE
        """Whether the subscriber is a gateway, which has none of the application's modules."""
        self.conflation = Conflation(int(row.backlog)) if row.conflates else None
        self.backlog: deque[Delivery] = deque()
        self.backlog_bytes = 0
        self.checked_at = 0.0
        self.sought_at = 0.0
        self.abandoned = 0
        """The messages that were unanswered when the actor's last handle was dropped."""

    @property
    def has_ended(self) -> bool:
        """Whether the actor has ended for good. A creation may reuse a durable address."""
        return self.route.current().state == DEAD

    @property
    def held_count(self) -> int:
        return 0 if self.conflation is None else len(self.conflation.held)

    def stamped_name(self, message: Held) -> bytes:
        """Return the method field of a conflated message, by which the subscriber orders it."""
        stamp = digest(self.key[:METHOD_STEM_BYTES], message.key), message.published_at
        return with_options(self.method._call_name, {STAMP: stamp})

    def __str__(self) -> str:
        key = "" if self.method._key is None else f"key {unpack_key(self.method._key)!r} of "
        return f"{self.method._name} of {key}actor {self.route.actor.hex()}"


def digest(*fields: Any) -> bytes:
    return hashlib.blake2b(packb(fields), digest_size=_DIGEST_BYTES).digest()


def stem_of(topic: bytes, subscriber: bytes, method: str, prefix: bytes | None) -> bytes:
    """Return the start of the keys of a method's rows, for one prefix or for all."""
    stem = topic + digest(subscriber, method)
    return stem if prefix is None else stem + digest(prefix)


def rows_of(table: Table, subscriber: bytes, methods: Iterable[str]) -> dict[bytes, str]:
    """Return the method of each row of a single actor, by the row's key. This lists all topics."""
    names = {digest(subscriber, each): each for each in methods}
    found = ((key, names.get(key[_DIGEST_BYTES:METHOD_STEM_BYTES])) for key in table.keys(b""))
    return {key: method for key, method in found if method is not None}


def await_leases(runtime: CoreWorker) -> None:
    """Wait until every later message is published with the rows that the GCS has now."""
    runtime.rpc.request(messages.AwaitTopicReplicas())
    time.sleep(_lease_s(runtime) * _CLOCK_DRIFT)


def _lease_s(runtime: CoreWorker) -> float:
    return _CLUSTER_LEASE_S if runtime.connection.welcome["in_cluster"] else _LEASE_S


class Subscriptions:
    """The subscriptions of one topic, as one session has cached them.

    Args:
        lock: guards the cache. The caller of matching() holds it, and that of renew() does not.
    """

    def __init__(
        self, runtime: CoreWorker, lock: threading.RLock, name: str, namespace: str
    ) -> None:
        self.name, self.namespace = name, namespace
        self.valid_until = 0.0
        """The end of the lease. A message of an earlier time may use the cached rows."""
        self.by_key: OrderedDict[bytes, Subscription] = OrderedDict()
        """The subscriptions, in the order in which renew() checks whether they have ended."""
        self.removed: deque[Subscription] = deque()
        """The subscriptions that were removed or replaced while values were held for them."""
        self._by_prefix: dict[int, dict[bytes, dict[bytes, Subscription]]] = {}
        """The subscriptions by the length of their prefix, ascending, then by prefix and by key."""
        self._suspects: dict[bytes, Subscription] = {}
        """The ended or absent subscribers that have matched a message since the last renewal."""
        self._kept: dict[bytes, KeptPrefixes] = {}
        self._revision = 0
        self._lock = lock
        self._runtime, self._table = runtime, Table(runtime, _TABLE)
        self._topic = digest(namespace, name)

    def matching(self, key: bytes) -> list[Subscription]:
        """Return the subscriptions for a message's key: one for each method, as in ZeroMQ.

        A method's longest matching prefix wins, which the shard of a key relies on. Those that
        are away are included, so that their loss is counted.
        """
        matches: dict[bytes, Subscription] = {}
        for length, by_prefix in self._by_prefix.items():
            for each in by_prefix.get(key[:length], _NO_ROWS).values():
                has_ended = each.has_ended
                if has_ended or each.route.state == UNBOUND:
                    self._suspects[each.key] = each
                if not has_ended:
                    matches[each.key[:METHOD_STEM_BYTES]] = each
        return [*matches.values()]

    def renew(self, key: bytes | None = None, *, checks_all: bool = False) -> list[Subscription]:
        """Read the changes of the rows, delete some that have ended, and start a new lease.

        It checks the new rows, the suspects and a few others in turn, and returns those that stay.

        Args:
            key: the key of the message that needs the lease.
        """
        valid_until = time.monotonic() + _lease_s(self._runtime)
        changes = self._read_changes()
        rows: dict[bytes, Subscription | None] = {}
        checked = self._take_due(key, len(self.by_key) if checks_all else _SAMPLE_LEN)
        for row_key, value in changes.rows:
            rows[row_key] = None if value is None else self.by_key.get(row_key)
            if value is not None and rows[row_key] is None:
                rows[row_key] = checked[row_key] = Subscription(row_key, Row(*unpackb(value)))
        for each in [*checked.values()]:
            is_deleted = rows.get(each.key, None if changes.is_snapshot else each) is None
            if is_deleted or _delete_if_ended(self._runtime, each):
                rows[each.key] = None
                del checked[each.key]
        with self._lock:
            if (changes.revision, valid_until) > (self._revision, self.valid_until):
                self._apply(dict.fromkeys(self.by_key) | rows if changes.is_snapshot else rows)
                self._revision = changes.revision  # After an interrupt, the changes come again.
                self.valid_until = valid_until
            else:  # Another thread has read the rows later.
                self.valid_until = max(self.valid_until, valid_until)
        return [*checked.values()]

    def _read_changes(self) -> messages.SubscriptionChanges:
        request = messages.ReadSubscriptionChanges(self._topic, self._revision)
        return messages.SubscriptionChanges(*self._runtime.rpc.request(request))

    def _take_due(self, key: bytes | None, sample_len: int) -> dict[bytes, Subscription]:
        with self._lock:
            if key is not None:
                self.matching(key)
            due, self._suspects = self._suspects, {}
            for each in [*islice(self.by_key.values(), sample_len)]:
                self.by_key.move_to_end(each.key)
                due[each.key] = each
        return due

    def _apply(self, rows: dict[bytes, Subscription | None]) -> None:
        for key, each in rows.items():
            if each is not None:
                self._insert(self.by_key.setdefault(key, each))
            elif key in self.by_key:
                self._discard(self.by_key[key])

    def _insert(self, subscription: Subscription) -> None:
        prefix = subscription.row.prefix
        if len(prefix) not in self._by_prefix:
            self._by_prefix = dict(sorted([*self._by_prefix.items(), (len(prefix), {})]))
        self._by_prefix[len(prefix)].setdefault(prefix, {})[subscription.key] = subscription

    def _discard(self, subscription: Subscription) -> None:
        prefix = subscription.row.prefix
        by_prefix = self._by_prefix.get(len(prefix), {})
        by_prefix.get(prefix, {}).pop(subscription.key, None)
        if not by_prefix.get(prefix):
            by_prefix.pop(prefix, None)
        if not by_prefix:
            self._by_prefix.pop(len(prefix), None)
        if subscription.held_count:
            self.removed.append(subscription)
        del self.by_key[subscription.key]

    def find_absent(self, subscriptions: Iterable[Subscription]) -> None:
        """Look up those of these subscribers that are away."""
        now = time.monotonic()
        for each in subscriptions:
            if each.route.state == UNBOUND and now - each.sought_at >= _LOOKUP_INTERVAL_S:
                each.sought_at = now
                self._runtime.actors.resolver.resolve(each.route)

    def add(self, method: ActorMethod, row: Row) -> bool:
        """Store a row, in place of any other for its method and prefix. Return if it is new."""
        value, stem = packb(row), self._stem(method, row.prefix)
        key = stem + digest(value)
        earlier = self._table.keys(stem)  # Listed first, or two writers could delete each other.
        self._table.put(key, value)
        for other in earlier:
            if other != key:
                self._table.delete(other)
        await_leases(self._runtime)
        return not earlier

    def kept_in_index(self, method: ActorMethod) -> KeptPrefixes:
        """Return the prefixes whose rows have outlasted an earlier id of a method's actor."""
        if (stem := self._stem(method, None)) not in self._kept:
            keys = [each for each in self._table.keys(stem) if not each.endswith(RESTORED)]
            rows = [Row(*unpackb(each)) for each in map(self._table.get, keys) if each]
            earlier = [row.prefix for row in rows if row.actor != method._route.actor]
            self._kept[stem] = KeptPrefixes(earlier)
        return self._kept[stem]

    def remove(self, method: ActorMethod, prefix: bytes | None) -> bool:
        """Delete a method's row for one prefix or for all. Return whether there was any."""
        deleted = [self._table.delete(key) for key in self._table.keys(self._stem(method, prefix))]
        await_leases(self._runtime)
        return any(deleted)

    def _stem(self, method: ActorMethod, prefix: bytes | None) -> bytes:
        return stem_of(self._topic, method._route.identity, method._name, prefix)


class Sweeper:
    """Deletes the rows of ended subscribers from topics that may have no publisher any more.

    For each row that a process adds, it checks a random sample of the others, so garbage stays
    proportional to the live rows.
    """

    def __init__(self, runtime: CoreWorker) -> None:
        self._runtime, self._table = runtime, Table(runtime, _TABLE)
        self._unchecked: list[bytes] | None = None
        self._sample: list[Subscription] = []

    def sample(self) -> None:
        """Load some rows, which makes the node report the state of their actors."""
        if self._unchecked is None:
            self._unchecked = self._table.keys(b"")
            random.Random().shuffle(self._unchecked)
        keys = self._unchecked[-_SAMPLE_LEN:]
        del self._unchecked[-_SAMPLE_LEN:]
        self._sample = [*self._sample[-_SAMPLE_LEN:], *filter(None, map(self._load, keys))]

    def _load(self, key: bytes) -> Subscription | None:
        return _load(self._table, key)

    def sweep(self) -> None:
        self._sample = [each for each in self._sample if not _delete_if_ended(self._runtime, each)]


def _load(table: Table, key: bytes) -> Subscription | None:
    value = table.get(key)
    return None if value is None else Subscription(key, Row(*unpackb(value)))


def _delete_if_ended(runtime: CoreWorker, subscription: Subscription) -> bool:
    if runtime.actors.sends_data_only:
        return False  # A gateway's key may not write.
    route, resolver, now = subscription.route, runtime.actors.resolver, time.monotonic()
    if route.state == UNBOUND and now - subscription.checked_at >= _LOOKUP_INTERVAL_S:
        subscription.checked_at = now
        if resolver.may_return(route):
            return False
        resolver.resolve(route)  # A new actor may be running before it has written any state.
        if not route.has_ended:
            return False
    elif not subscription.has_ended:
        return False
    Table(runtime, _TABLE).delete(subscription.key)
    return True
