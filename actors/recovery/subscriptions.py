"""The subscriptions of a single actor, which its journal stores so that they outlast the GCS.

Callers write the index in the GCS themselves, and queue each change for this side
(zray/topics/stored_subscriptions.py). The actor writes the index only when it starts under a new
id, and only the rows that are missing. Those rows have keys of their own, so that the actor can
withdraw one without a race against a caller.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from threading import get_ident

from zray import errors
from zray.client.core_worker import CoreWorker
from zray.groups.fan_out import Table
from zray.journal.journal import Journal
from zray.journal.journal_reader import SUBSCRIPTIONS, SubscriptionChange
from zray.protocol import messages
from zray.protocol.packing import packb, unpackb
from zray.protocol.specs import is_anonymous
from zray.topics.stored_subscriptions import ChangeQueue
from zray.topics.subscriptions import Row, await_leases, digest, stem_of

from .. import current_task
from ..methods.instance import Instance

_RETRY_S = 1.0
_RESTORED = b"restored"
"""The end of the key of a row that the actor has written."""
_log = logging.getLogger("zray")


class StoredSubscriptions:
    """The subscriptions of one incarnation. `sync` waits for the disk and the replica."""

    def __init__(
        self, runtime: CoreWorker, instance: Instance, journal: Journal, sync: Callable[[], None]
    ) -> None:
        self._runtime, self._instance, self._journal, self._sync = runtime, instance, journal, sync
        self._index = Table(runtime, messages.TOPICS_NAMESPACE)
        self._queue = ChangeQueue(runtime, instance.info.identity)
        self._stored: dict[bytes, SubscriptionChange] = {}
        """Each subscription by the stem of its rows."""
        self._thread = get_ident()
        instance.info.store_subscriptions = self._store_own

    def load(self, changes: list[SubscriptionChange], *, has_new_id: bool) -> None:
        """Load the subscriptions. Under a new id, register them before the actor takes calls."""
        for change in changes:
            self._apply(change)
        while has_new_id:
            try:
                self._resume()
                return
            except errors.GcsError as error:
                text = "zray: %s cannot register its subscriptions yet, and will retry: %s"
                _log.warning(text, self._instance.description, error)
                time.sleep(_RETRY_S)

    def write_snapshot(self) -> None:
        """Append all subscriptions, because the journal is about to drop its earlier records."""
        if self._stored:
            self._journal.append(SUBSCRIPTIONS, packb((True, [*self._stored.values()])))

    def store(self) -> None:
        """Move the queued changes into the journal. This is __zray_store_subscriptions__."""
        self._store({})

    def _store_own(self) -> bool:
        """Do as store() does, for the actor's own code. No other thread may write the journal."""
        if is_own := get_ident() == self._thread and not current_task.is_background():
            self.store()
        return is_own

    def _store(self, renamed: dict[str, str]) -> None:
        if not (queued := self._queue.read()):
            return
        own, changes, outdated = self._runtime.job.namespace, [], []
        for _key, change in queued:
            namespace = renamed.get(change.namespace, change.namespace)
            follows_job = namespace == own and is_anonymous(own)
            changes.append(change._replace(namespace=namespace, follows_job=follows_job))
            outdated += self._apply(changes[-1])
        record = (True, [*self._stored.values()]) if renamed else (False, changes)
        self._journal.append(SUBSCRIPTIONS, packb(record))
        self._sync()
        for stem in outdated:
            keys = self._index.keys(stem)
            restored = [each for each in keys if each.endswith(_RESTORED)]
            if stem not in self._stored or len(restored) < len(keys):
                self._delete(restored)
        self._queue.remove(queued)

    def _stem(self, change: SubscriptionChange) -> bytes:
        topic = digest(change.namespace, change.topic)
        return stem_of(topic, self._instance.info.identity, change.method, change.prefix)

    def _apply(self, change: SubscriptionChange) -> list[bytes]:
        """Apply a change, and return the stems of the subscriptions that it has replaced."""
        stem = self._stem(change)
        candidates = self._stored if change.prefix is None else self._stored.keys() & {stem}
        replaced = [each for each in candidates if each.startswith(stem)]
        for each in replaced:
            del self._stored[each]
        if change.row is not None:
            self._stored[stem] = change
        return replaced

    def _delete(self, keys: list[bytes]) -> None:
        for key in keys:
            self._index.delete(key)

    def _resume(self) -> None:
        own, renamed = self._runtime.job.namespace, dict[str, str]()
        for stem, each in [*self._stored.items()]:
            if each.follows_job and each.namespace != own:
                self._delete(self._index.keys(stem))
                del self._stored[stem]
                self._apply(each._replace(namespace=own))
                renamed[each.namespace] = own
        self._store(renamed)
        for stem, each in [*self._stored.items()]:
            if each.method not in self._instance.spec.methods:
                text = "zray: %s leaves topic %r, because its class has no method %s any more"
                _log.warning(text, self._instance.description, each.topic, each.method)
                del self._stored[stem]  # The checkpoint of a successful resume records that.
                self._delete(self._index.keys(stem))
            elif not self._index.keys(stem):
                self._register(stem, each)
        if self._stored:
            await_leases(self._runtime)

    def _register(self, stem: bytes, subscription: SubscriptionChange) -> None:
        assert subscription.row is not None
        row = Row(*unpackb(subscription.row))
        route = self._runtime.actors.own_route(self._instance.info)
        _route_fields, *options = row.method
        route_fields = route.actor, route.max_pending_calls, *route.row()
        value = packb(row._replace(method=[route_fields, *options]))
        self._index.put(stem + digest(value) + _RESTORED, value)
