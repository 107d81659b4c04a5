"""The subscriptions of a single actor, which its journal stores so that they outlast the GCS.

Callers write the index in the GCS themselves, and queue each change for this side
(zray/topics/stored_subscriptions.py). The actor writes the index only when it starts under a new
id, and only the rows that are missing.
"""

import logging
import time
from collections import defaultdict
from collections.abc import Callable
from threading import get_ident
from typing import NamedTuple

from zray import errors
from zray.client.core_worker import CoreWorker
from zray.client.kv_table import Table
from zray.journal.journal import Journal
from zray.journal.journal_reader import SUBSCRIPTIONS, SubscriptionChange
from zray.protocol import messages
from zray.protocol.packing import packb, unpackb
from zray.topics.kept_prefixes import KeptPrefixes, warn_of_kept
from zray.topics.stored_subscriptions import ChangeQueue, SubscriptionSet, register
from zray.topics.subscriptions import RESTORED, Row

from .. import current_task
from ..methods.instance import Instance

_RETRY_S = 1.0
_log = logging.getLogger("zray")


class _Subscriber(NamedTuple):
    topic: str
    namespace: str
    """Empty for the job's anonymous namespace, whose name changes with each run."""
    method: str


def _subscriber_of(change: SubscriptionChange) -> _Subscriber:
    return _Subscriber(change.topic, "" if change.follows_job else change.namespace, change.method)


class StoredSubscriptions:
    """The subscriptions of one incarnation. `sync` waits for the disk and the replica."""

    def __init__(
        self, runtime: CoreWorker, instance: Instance, journal: Journal, sync: Callable[[], None]
    ) -> None:
        self._runtime, self._instance, self._journal, self._sync = runtime, instance, journal, sync
        self._index = Table(runtime, messages.TOPICS_NAMESPACE)
        self._queue = ChangeQueue(runtime, instance.info.identity)
        self._stored = SubscriptionSet(instance.info.identity)
        self._kept: dict[_Subscriber, KeptPrefixes] = {}
        self._removals: list[SubscriptionChange] = []
        """The last unsubscribe(), if any. It stays in the journal as a tombstone."""
        self._thread = get_ident()
        instance.info.store_subscriptions = self._store_own

    def load(self, changes: list[SubscriptionChange], *, has_new_id: bool) -> None:
        """Load the subscriptions. Under a new id, register them before the actor takes calls."""
        self._stored = SubscriptionSet(self._instance.info.identity, changes)
        self._removals = [each for each in changes if each.row is None][-1:]
        if not self._removals:
            self._find_kept()
        while has_new_id:
            try:
                self._resume()
                return
            except errors.GcsError as error:
                text = "zray: %s cannot register its subscriptions yet, and will retry: %s"
                _log.warning(text, self._instance.description, error)
                time.sleep(_RETRY_S)

    def _find_kept(self) -> None:
        """Note the subscriptions that were made for an earlier id of this actor."""
        prefixes = defaultdict[_Subscriber, list[bytes]](list)
        for each in self._stored.values():
            row = Row(*unpackb(each.row or b""))
            if row.actor != self._instance.actor:
                prefixes[_subscriber_of(each)].append(row.prefix)
        self._kept = {subscriber: KeptPrefixes(each) for subscriber, each in prefixes.items()}

    def _apply(self, change: SubscriptionChange) -> list[bytes]:
        replaced = self._stored.apply(change)
        prefixes = self._kept.get(_subscriber_of(change))
        if change.row is None or change.prefix is None:
            self._removals, self._kept = [change], {}
        elif prefixes and (kept := prefixes.on_subscribe(change.prefix, is_new=not replaced)):
            subscriber = f"{change.method} of {self._instance.description}"
            warn_of_kept(subscriber, change.topic, change.prefix, kept)
        return replaced

    def write_snapshot(self) -> None:
        """Append all subscriptions, because the journal is about to drop its earlier records."""
        if rows := self._snapshot():
            self._journal.append(SUBSCRIPTIONS, packb((True, rows)))

    def _snapshot(self) -> list[SubscriptionChange]:
        return [*self._removals, *self._stored.values()]

    def store(self, *, as_snapshot: bool = False) -> None:
        """Move the queued changes into the journal. This is __zray_store_subscriptions__."""
        if not (queued := self._queue.read()):
            return
        stored, namespace = self._stored, self._runtime.job.namespace
        changes = [stored.in_job(each.change, namespace) for each in queued]
        outdated = [stem for each in changes for stem in self._apply(each)]
        rows = self._snapshot() if as_snapshot else changes
        self._journal.append(SUBSCRIPTIONS, packb((as_snapshot, rows)))
        self._sync()
        for stem in outdated:
            keys = self._index.keys(stem)
            restored = [each for each in keys if each.endswith(RESTORED)]
            if stem not in stored or len(restored) < len(keys):
                self._delete(restored)
        self._queue.remove(queued)

    def _store_own(self) -> bool:
        """Do as store() does, for the actor's own code. No other thread may write the journal."""
        if is_own := get_ident() == self._thread and not current_task.is_background():
            self.store()
        return is_own

    def _delete(self, keys: list[bytes]) -> None:
        for key in keys:
            self._index.delete(key)

    def _resume(self) -> None:
        """Adapt to the new job and class. The checkpoint of a successful resume records that."""
        spec, outdated = self._instance.spec, self._stored.enter_job(self._runtime.job.namespace)
        self.store(as_snapshot=True)
        for stem, each in [*self._stored.items()]:
            if each.method not in spec.methods:
                text = "zray: %s leaves topic %r, because its class has no method %s any more"
                _log.warning(text, self._instance.description, each.topic, each.method)
                del self._stored[stem]
                outdated.append(stem)
        for stem in outdated:
            self._delete(self._index.keys(stem))
        register(self._runtime, self._stored, spec)
