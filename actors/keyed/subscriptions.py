"""The subscriptions of a shard's keys to topics, which are rows of the shard.

The rows are the source of truth. The GCS has an index of them for the publishers
(zray/topics/subscriptions.py), and only the shard writes its entries. The key of each entry ends
with a digest of the shard, so the shard can reconcile the index with its rows when it starts, and
after a failed write. A stale entry does no harm, because each message names its subscription, and
the shard looks for that row before it delivers the message.

A change stands like a call that its turn has waited for: it takes effect at once, even if the turn
is undone, and it makes the turn open (open_calls.py).

Release 0.3 stored only digests. The shard converts a digest if the GCS still has its entries, and
otherwise warns at each start.
"""

import logging
from collections import defaultdict
from collections.abc import Generator, Iterable, Sequence
from contextlib import contextmanager, suppress
from threading import get_ident
from typing import Any, NamedTuple

from zray import errors
from zray.client.kv_table import Table
from zray.protocol import knobs, messages
from zray.protocol.method_names import IF_EXISTS, SUBSCRIPTION, key_of, with_options
from zray.protocol.packing import packb, unpackb
from zray.protocol.specs import DurableSpec, is_anonymous
from zray.session.route_fields import RouteFields
from zray.session.routes import ActorRoute
from zray.topics.kept_prefixes import KeptPrefixes
from zray.topics.key_subscriptions import OwnShard
from zray.topics.subscriptions import METHOD_STEM_BYTES, Row, await_leases, digest, stem_of

from ..execution_context import ExecutionContext
from ..methods.instance import Instance
from ..recovery.commit_watchdog import CommitWatchdog
from ..recovery.commits import Commits
from ..recovery.recorded_clocks import monotonic as _now
from .database import HAS_UNSUBSCRIBED, STATE, SUBSCRIPTION_DIGESTS, SUBSCRIPTIONS, slot_of
from .fibers import Fibers
from .open_calls import OpenCalls
from .run_queue import RunQueue
from .shard_store import ShardStore

_FORMAT = 2
"""The format of a row. Format 1 is the list of digests."""
_RETRY_S = 1.0
_NAMED_KEYS = knobs.tunes(10)
"""The number of keys that the warning about digests names."""
_COMPARED_MAX = knobs.tunes(1000)
"""A shard looks for the kept prefixes of this many methods of keys, which spares a large one's
memory. An edited prefix shows in the first of them."""
_log = logging.getLogger("zray")

StoredTopic = str | bytes
"""The digest of a topic, or its name if it is in the anonymous namespace of the shard's job. A name
follows the shard into its next job, as a stored Topic does."""


class SubscriptionRow(NamedTuple):
    """One stored subscription."""

    format: int
    topic: StoredTopic
    prefix: bytes
    backlog: float
    conflates: bool
    spec: list[Any]
    """ActorMethod._spec()."""
    call_name: bytes
    """The method field of its messages, which has the key."""

    @property
    def key(self) -> bytes:
        key = key_of(self.call_name)
        assert key is not None
        return key

    @property
    def method(self) -> str:
        return str(self.spec[0])


def _row_of(topic: StoredTopic, entry: Row) -> SubscriptionRow:
    _route_fields, spec, call_name = entry.method
    call_name = with_options(call_name, {IF_EXISTS: True, SUBSCRIPTION: (topic, entry.prefix)})
    fields = entry.prefix, entry.backlog, entry.conflates, spec, call_name
    return SubscriptionRow(_FORMAT, topic, *fields)


def subscriber_of(entry: Row) -> bytes:
    """Return the packed key that a new subscription calls."""
    return _row_of(b"", entry).key


def _row_key(key: bytes, topic: StoredTopic, method: str, prefix: bytes | None) -> bytes:
    """Return the key of a row, or the start of the keys for all prefixes."""
    start = SUBSCRIPTIONS + slot_of(key) + digest(topic, method)
    return start if prefix is None else start + digest(prefix)


def _decode(value: bytes) -> SubscriptionRow:
    fields = unpackb(value)
    if fields[0] != _FORMAT:
        reason = f"a subscription has format {fields[0]}, and this release reads format {_FORMAT}"
        text = f"a shard can't start: {reason}. Use the release that has written it"
        raise errors.DurabilityError(text, reason=reason)
    return SubscriptionRow(*fields)


def _namespace_of(entry: Row) -> str:
    """Return the namespace that a durable shard had when an entry was written."""
    route_fields, _spec, _call_name = entry.method
    return DurableSpec(*route_fields[-1]).namespace


class KeySubscriptions(OwnShard):
    """The subscriptions of one incarnation of a shard."""

    def __init__(
        self,
        context: ExecutionContext,
        instance: Instance,
        store: ShardStore,
        queue: RunQueue,
        fibers: Fibers,
        open_calls: OpenCalls,
        commits: Commits,
        watchdog: CommitWatchdog,
    ) -> None:
        self._watchdog = watchdog
        self._context, self._instance, self._store = context, instance, store
        self._queue, self._fibers, self._open_calls = queue, fibers, open_calls
        self._commits = commits
        self._runtime, self._info, self._hub = context.runtime, instance.info, fibers.hub
        self._index = Table(self._runtime, messages.TOPICS_NAMESPACE)
        durable = self._info.spec.durable
        # A copy of a durable directory has the same identity, and may run at the same time.
        self._suffix = digest(self._info.identity, durable and durable.location)
        self._is_stale = False
        """Whether the index may differ from the rows."""
        self._has_changed = False
        """Whether a publisher may still have a lease from before the last change of the index."""
        self._kept: dict[bytes, KeptPrefixes] | None = None
        """By the start of a method's row keys. It is None unless the shard has resumed rows."""

    def start(self) -> None:
        """Register the rows, before the shard answers any call."""
        self.install(self._runtime)
        is_resumed = not self._info.is_restarted and self._has_rows(b"")
        if is_resumed and self._store.read(HAS_UNSUBSCRIBED) is None:
            self._kept = {}
        # A new actor may find the entries of deleted state. Another restart needs no GCS.
        if not self._info.is_restarted or self._has_rows(b""):
            self._is_stale = True
            self._try_to_reconcile()

    # -- Rows ------------------------------------------------------------------------------------

    def _scan(self, start: bytes) -> list[SubscriptionRow]:
        return [_decode(value) for _rest, value in self._store.scan(start)]

    def _has_rows(self, slot: bytes) -> bool:
        kinds = SUBSCRIPTIONS, SUBSCRIPTION_DIGESTS
        return any(next(self._store.scan(kind + slot), None) for kind in kinds)

    def _write(self, row: SubscriptionRow, *, deletes: bool = False) -> None:
        row_key = _row_key(row.key, row.topic, row.method, row.prefix)
        self._store.put(row_key, None if deletes else packb(row))

    def _forget_digests(self, key: bytes) -> None:
        if self._store.read(row_key := SUBSCRIPTION_DIGESTS + slot_of(key)) is not None:
            self._store.put(row_key, None)

    def _find(
        self, name: str, namespace: str, key: bytes, method: str, prefix: bytes | None
    ) -> list[SubscriptionRow]:
        """Return a method's rows for one prefix or for all, under either form of the topic."""
        topics: list[StoredTopic] = [digest(namespace, name)]
        if namespace == self._runtime.job.namespace:
            topics.append(name)
        return [row for each in topics for row in self._scan(_row_key(key, each, method, prefix))]

    # -- Deliveries ------------------------------------------------------------------------------

    def has_any(self, key: bytes) -> bool:
        return self._has_rows(slot_of(key))

    def covers(self, key: bytes, method: str, topic: StoredTopic, prefix: bytes) -> bool:
        """Return whether a method still wants a message that was sent for this prefix.

        The publisher has chosen the longest matching prefix, so only a shorter one can match too.
        """
        if self._store.read(_row_key(key, topic, method, prefix)) is not None:
            return True
        rows = self._scan(_row_key(key, topic, method, None))
        return any(prefix.startswith(row.prefix) for row in rows)

    # -- Changes ---------------------------------------------------------------------------------

    def is_local(self, route: ActorRoute) -> bool:
        is_main = get_ident() == self._context.main_thread
        return is_main and route.identity == self._info.identity

    def subscribe(self, name: str, namespace: str, fields: Sequence[Any]) -> list[bytes]:
        self._reconcile()
        entry = Row(*fields)
        is_relative = is_anonymous(namespace) and namespace == self._runtime.job.namespace
        row = _row_of(name if is_relative else digest(namespace, name), entry)
        earlier = self._find(name, namespace, row.key, row.method, row.prefix)
        kept = self._kept_of(name, namespace, row).on_subscribe(row.prefix, is_new=not earlier)
        if earlier:  # The messages in flight have its form of the topic.
            row = _row_of(earlier[0].topic, entry)
        if packb(earlier) != packb([row]):
            with self._changing_index():
                self._register(row)
            self._write(row)
            self._unregister(earlier)
        self._forget_digests(row.key)
        return [each for each in kept if self._find(name, namespace, row.key, row.method, each)]

    def _kept_of(self, name: str, namespace: str, row: SubscriptionRow) -> KeptPrefixes:
        """Return the prefixes that a method had before its first subscription of this run."""
        if self._kept is None:
            return KeptPrefixes()
        start = _row_key(row.key, digest(namespace, name), row.method, None)
        if start not in self._kept and len(self._kept) < _COMPARED_MAX:
            rows = self._find(name, namespace, row.key, row.method, None)
            self._kept[start] = KeptPrefixes(each.prefix for each in rows)
        return self._kept.get(start) or KeptPrefixes()

    def unsubscribe(
        self, name: str, namespace: str, key: bytes, method: str, prefix: bytes | None
    ) -> bool:
        self._reconcile()
        rows = self._find(name, namespace, key, method, prefix)
        self._remove(key, rows)
        if rows and self._store.read(HAS_UNSUBSCRIBED) is None:
            self._store.put(HAS_UNSUBSCRIBED, packb([]))
            self._kept = None
        return bool(rows)

    def delete_all(self, key: bytes) -> None:
        """End the subscriptions of a key, in the step that deletes its state."""
        rows = self._scan(SUBSCRIPTIONS + slot_of(key))
        self._remove(key, rows)
        if rows and not self._is_stale:
            with suppress(errors.GcsError):  # Only subscriber_count() depends on this.
                self._runtime.rpc.request(messages.AwaitTopicReplicas())

    def _remove(self, key: bytes, rows: list[SubscriptionRow]) -> None:
        for row in rows:
            self._write(row, deletes=True)
        self._forget_digests(key)
        self._unregister(rows)

    def finish_local_change(self) -> None:
        self._watchdog.reclaim()
        if (turn := self._fibers.journaled_turn()) is not None:
            self._open_calls.open(turn)  # After a crash, the state must catch up with the row.
        self._commits.add()  # A background task has no turn that would commit.
        if self._fibers.running is not None:
            self._watchdog.lend()
        self._queue.run_soon()
        self._await_leases()

    # -- The index -------------------------------------------------------------------------------

    def _entry_key(self, row: SubscriptionRow) -> bytes:
        """Return a key without an actor's id, so that its entries outlast that id."""
        topic, spec = row.topic, self._info.spec
        if isinstance(topic, str):
            topic = digest(self._runtime.job.namespace, topic)
        stem = stem_of(topic, self._info.identity + row.key, row.method, row.prefix)
        return (
            stem + digest(row, spec.max_pending_calls, spec.durable or spec.address) + self._suffix
        )

    def _register(self, row: SubscriptionRow) -> None:
        spec = self._info.spec
        actor, name = self._info.actor_id, spec.address and (spec.namespace, spec.address.name)
        fields = RouteFields(
            is_journaled=True, durable=spec.durable, name=name, address=spec.address
        )
        route_fields = actor, spec.max_pending_calls, *fields.row()
        method = route_fields, row.spec, row.call_name
        entry = Row(row.prefix, row.backlog, method, is_journaled=True, conflates=row.conflates)
        self._index.put(self._entry_key(row), packb(entry))
        self._has_changed = True

    def _unregister(self, rows: Iterable[SubscriptionRow]) -> None:
        with suppress(errors.GcsError), self._changing_index():
            for row in rows:
                self._index.delete(self._entry_key(row))
                self._has_changed = True

    @contextmanager
    def _changing_index(self) -> Generator[None]:
        """Schedule a reconciliation after a failed request, which the GCS may have applied."""
        try:
            yield
        except errors.GcsError:
            self._is_stale = True
            self._hub.at(_now() + _RETRY_S, self._try_to_reconcile)
            raise

    def _await_leases(self) -> None:
        if self._has_changed:
            await_leases(self._runtime)
            self._has_changed = False

    def _try_to_reconcile(self) -> None:
        try:
            self._reconcile()
        except errors.GcsError as error:
            text = "zray: %s cannot register the subscriptions of its keys yet, and will retry: %s"
            _log.warning(text, self._instance.description, error)

    def _reconcile(self) -> None:
        """Make a stale index equal to the rows."""
        if not self._is_stale:
            return
        with self._changing_index():
            listed = self._index.keys(b"")
            present = {each for each in listed if each.endswith(self._suffix)}
            present.update(self._convert_digests(listed))
            wanted = {self._entry_key(row): row for row in self._scan(SUBSCRIPTIONS)}
            for entry_key, row in wanted.items():
                if entry_key not in present:
                    self._register(row)
            for entry_key in sorted(present - wanted.keys()):
                self._index.delete(entry_key)
            self._has_changed |= bool(wanted)  # The last incarnation may have died in its wait.
            self._await_leases()
        self._is_stale = False

    # -- The digests of release 0.3 --------------------------------------------------------------

    def _convert_digests(self, listed: list[bytes]) -> list[bytes]:
        """Write a row for each entry that a digest names, and return the keys of those entries."""
        stored = [*self._store.scan(SUBSCRIPTION_DIGESTS)]
        by_stem, converted, lost = defaultdict[bytes, list[bytes]](list), list[bytes](), []
        for entry_key in listed if stored else ():
            by_stem[entry_key[:METHOD_STEM_BYTES]].append(entry_key)
        for slot, value in stored:
            left = []
            for stem in unpackb(value):
                converted += by_stem[stem]
                if not self._convert(stem, by_stem[stem]):
                    left.append(stem)
            self._store.put(SUBSCRIPTION_DIGESTS + slot, packb(left) if left else None)
            if left:
                lost.append(slot)
        if lost:
            self._warn_of_digests(lost)
        return converted

    def _convert(self, stem: bytes, entry_keys: list[bytes]) -> bool:
        """Convert the entries of one method, and return whether its messages are sure to arrive."""
        entries = [Row(*unpackb(each)) for each in map(self._index.get, entry_keys) if each]
        rows = [_row_of(stem[: METHOD_STEM_BYTES // 2], entry) for entry in entries]
        for row in rows:
            self._write(row)
        # If the shard's namespace has changed, so may that of the topic.
        durable = self._info.spec.durable
        assert durable is not None, "only durable state outlives a release"
        return bool(rows) and all(_namespace_of(each) == durable.namespace for each in entries)

    def _warn_of_digests(self, slots: list[bytes]) -> None:
        label = self._store.label
        names = [
            label(slot[1:]) if slot.startswith(STATE) else "a long key"
            for slot in slots[:_NAMED_KEYS]
        ]
        _log.warning(
            "zray: %s cannot restore the subscriptions of %d keys, such as %s, because zray 0.3"
            " stored only their digests. Subscribe those keys again, or call each once if its"
            " __zray_start__ subscribes. Unsubscribe a key that needs none",
            *(self._instance.description, len(slots), ", ".join(names)),
        )
