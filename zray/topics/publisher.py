"""Sends the messages of one session, bounds the backlog of each subscriber and counts drops.

Renewing a lease waits for the node. An embedding loop and a signal handler must not wait, so they
queue a message that has no lease, and a short-lived thread renews it.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections import Counter, deque
from contextvars import ContextVar, copy_context
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from zray import errors
from zray.actor import ActorMethod
from zray.client.hooks import Library
from zray.groups.fan_out import (
    Poller,
    SharedArguments,
    is_disconnected,
    is_interrupting,
    observe,
    small_size,
    unmetered,
)
from zray.protocol.limits import INLINE_BYTES_MAX, TOPIC_BACKLOG_BYTES_MAX, TOPIC_BACKLOG_MAX
from zray.refs import ObjectRef
from zray.remote_function import refs_of
from zray.serialization import blob
from zray.session.routes import UNBOUND

from .subscriptions import Delivery, Row, Subscription, Subscriptions, Sweeper

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker

TopicId = tuple[str, str]
"""The name and the namespace."""
_log = logging.getLogger("zray")
_WARNING_INTERVAL_S = 10.0
_IDLE_S = 60.0
"""A topic without messages leaves the cache after this time."""
_CLOSE_WAIT_S = 5.0
_RETRY_S = 0.1
_STEP_S = 0.01
_METRIC = "topic_dropped", "Messages of topics that a publisher has dropped."

dropped: Counter[TopicId] = Counter()
"""The drops of this process. They outlast a session, because embed() may reconnect."""
_warned: dict[TopicId, tuple[float, int]] = {}
"""The time of each topic's last warning, and the count of drops in it."""

_is_publishing = ContextVar("zray_is_publishing", default=False)
"""Tells a signal handler or a finalizer that it has interrupted publish()."""


class _Queued(NamedTuple):
    """A message that waits for a lease."""

    published_at: float
    topic: Subscriptions
    key: str | bytes
    value: Any
    nbytes: int


class Publisher(Library):
    """The topics of one session. Any thread may publish."""

    def __init__(self, runtime: CoreWorker) -> None:
        self.sweeper = Sweeper(runtime)
        self._runtime, self.poller = runtime, Poller(runtime)
        self._topics: dict[TopicId, Subscriptions] = {}
        self._lock = threading.RLock()
        """Guards the backlogs and the head of the queue. Its holder never waits for the GCS."""
        self._queue: deque[_Queued] = deque()
        self._bytes_in = self._bytes_out = 0
        self._renewing = threading.Lock()
        """Held by the thread that renews leases for the queue."""
        self._evicted_at = 0.0

    @staticmethod
    def of(runtime: CoreWorker) -> Publisher:
        known = runtime.libraries.get("topics")
        return cast(
            "Publisher", known or runtime.libraries.setdefault("topics", Publisher(runtime))
        )

    def subscriptions(self, topic: TopicId) -> Subscriptions:
        known = self._topics.get(topic)
        return known or self._topics.setdefault(topic, Subscriptions(self._runtime, *topic))

    # -- Publishing ------------------------------------------------------------------------------

    def publish(self, topic: Subscriptions, key: str | bytes, value: Any) -> None:
        runtime = self._runtime
        if is_disconnected(runtime):
            self._drop(topic, "the node is lost")
        elif _is_publishing.get() or is_interrupting(runtime):
            self._enqueue(topic, key, value)
            runtime.connection.wakeup.set()  # tick() starts the thread.
        else:
            # A copy of the context needs no reset, which an asynchronous exception could skip.
            copy_context().run(self._publish, topic, key, value)

    def _publish(self, topic: Subscriptions, key: str | bytes, value: Any) -> None:
        runtime = self._runtime
        _is_publishing.set(True)
        if runtime.hooks.embedding is not None:
            with self._lock:
                self._send_queued()
                if not self._queue and time.monotonic() < topic.valid_until:
                    self._send(topic, key, value, may_renew=False)
                    return
                self._enqueue(topic, key, value)
            self._start_renewing()
        else:
            try:
                while self._queue:
                    self._renew_for_queue()
                self._send(topic, key, value, may_renew=True)
            except errors.ReentrantWaitError:  # A signal handler has interrupted a request.
                self._enqueue(topic, key, value)
                runtime.connection.wakeup.set()

    def _send(self, topic: Subscriptions, key: str | bytes, value: Any, *, may_renew: bool) -> None:
        runtime, shared = self._runtime, None
        if (nbytes := small_size(key, value)) is None:
            shared = SharedArguments(runtime, (key, value), {})
            nbytes = shared.nbytes
        admit = partial(self._admit, topic, key, nbytes, may_renew)
        for subscription in observe(runtime, "subscribers", admit, _rows_of, _subscriptions_of):
            is_pickled = not (subscription.route.data_only or runtime.actors.sends_data_only)
            args = (shared.for_call(),) if shared is not None and is_pickled else (key, value)
            try:
                self._deliver(subscription, args, nbytes)
            except (errors.PendingCallsLimitError, errors.SerializationError) as error:
                self._drop(topic, f"{subscription} refuses them ({error})")
            except errors.OptionError as error:  # The value is too large for a data-only call.
                self._drop(topic, f"{subscription} cannot be sent them ({error})")
            except (errors.NodeDiedError, errors.TaskCancelledError) as error:
                if runtime.hooks.embedding is None:
                    raise
                self._drop(topic, str(error))  # An embedding loop must go on.

    def _admit(
        self, topic: Subscriptions, key: str | bytes, nbytes: int, may_renew: bool
    ) -> list[Subscription]:
        """Return the subscriptions that match a message and have room for it."""
        if may_renew and time.monotonic() >= topic.valid_until:
            topic.renew()
        self.poller.poll()
        admitted = []
        with self._lock:
            for each in topic.matching(encoded_key(key)):
                self._settle(topic, each)
                backlog = min(len(each.backlog), len(each.route.pending))
                is_heavy = backlog and each.backlog_bytes + nbytes > TOPIC_BACKLOG_BYTES_MAX
                if is_heavy or backlog >= each.row.backlog:
                    self._drop(topic, f"{each} is {backlog} messages behind")
                else:
                    admitted.append(each)
        return admitted

    def _deliver(self, subscription: Subscription, args: tuple[Any, ...], nbytes: int) -> None:
        method, route, recorder = (
            subscription.method,
            subscription.route,
            self._runtime.hooks.recorder,
        )
        is_unbound = route.state == UNBOUND
        if recorder is not None and method._is_recorded():
            result = recorder.call(route, method._name, partial(_submit, method, args))
            number = result.key
        else:
            number = _submit(method, args)
            result = refs_of(self._runtime, number, method._returns or 1)
        held = result if is_unbound and isinstance(result, ObjectRef) else None
        with self._lock:
            subscription.backlog.append(Delivery(number, nbytes, held))
            subscription.backlog_bytes += nbytes

    def _settle(self, topic: Subscriptions, subscription: Subscription) -> None:
        """Remove the answered messages from the head of a backlog."""
        backlog, route = subscription.backlog, subscription.route
        while backlog and backlog[0].number not in route.pending:
            _number, nbytes, result = backlog.popleft()
            subscription.backlog_bytes -= nbytes
            if result is not None and self._runtime.results.get(result.key) == route.cause:
                self._runtime.getter.mark_retrieved(result.key)
                self._drop(topic, f"{subscription} is durable and not running")
        if len(backlog) > 2 * len(route.pending):  # An async subscriber answers out of order.
            in_order = sorted(backlog, key=lambda each: each.number in route.pending)
            if in_order[0].number not in route.pending:
                subscription.backlog = deque(in_order)
                self._settle(topic, subscription)

    # -- The queue -------------------------------------------------------------------------------

    def _enqueue(self, topic: Subscriptions, key: str | bytes, value: Any) -> None:
        if (nbytes := small_size(key, value)) is None:
            value = blob.encode(value).with_copied_buffers()  # The caller may modify the value.
            nbytes = value.nbytes
        # This takes no lock: a signal handler may hold the session's, which a sender needs.
        is_heavy = (
            self._queue and self._bytes_in - self._bytes_out + nbytes > TOPIC_BACKLOG_BYTES_MAX
        )
        if is_heavy or len(self._queue) >= TOPIC_BACKLOG_MAX:
            self._drop(topic, "the GCS has not sent the list of subscribers yet")
            return
        self._bytes_in += nbytes
        self._queue.append(_Queued(time.monotonic(), topic, key, value, nbytes))

    def _send_queued(self) -> None:
        """Send the messages at the head of the queue that have a lease now."""
        with self._lock:
            queue = self._queue
            while queue and queue[0].published_at < queue[0].topic.valid_until:
                _time, topic, key, value, nbytes = queue.popleft()
                self._bytes_out += nbytes
                try:
                    is_encoded = isinstance(value, blob.Encoded)
                    copy = blob.decode(blob.to_bytes(value)) if is_encoded else value
                    self._send(topic, key, copy, may_renew=False)
                except errors.ZrayError as error:
                    self._drop(topic, f"they cannot be sent ({error})")

    def _renew_for_queue(self) -> None:
        with self._lock:
            topic = self._queue[0].topic if self._queue else None
        if topic is not None:
            topic.renew()
            self._send_queued()

    def _start_renewing(self) -> None:
        if self._queue and self._renewing.acquire(False):
            try:
                threading.Thread(target=self._renew_all, name="zray-topics", daemon=True).start()
            except RuntimeError:  # No thread can start now, so the next tick tries again.
                self._renewing.release()

    def _renew_all(self) -> None:
        try:
            while self._queue:
                try:
                    self._renew_for_queue()
                    self._runtime.sender.flush_submissions()
                except errors.GcsError:
                    time.sleep(_RETRY_S)
        except (errors.ZrayError, OSError) as error:
            self._drop_queued(f"the session has ended ({error})")
        finally:
            self._renewing.release()
        self._start_renewing()  # A message may have arrived before the release.

    def _drop_queued(self, reason: str) -> None:
        with self._lock:
            while self._queue:
                self._drop(self._queue.popleft().topic, reason)
            self._bytes_out = self._bytes_in

    # -- Drops and backlogs ----------------------------------------------------------------------

    def _drop(self, topic: Subscriptions, reason: str) -> None:
        topic_id = topic.name, topic.namespace
        dropped[topic_id] += 1
        self._runtime.metrics.count(*_METRIC, {"Topic": topic.name}, 1)
        warned_at, _count = _warned.get(topic_id, (None, 0))
        if warned_at is None or time.monotonic() - warned_at >= _WARNING_INTERVAL_S:
            self._warn(topic_id, f": {reason}")

    def _warn(self, topic: TopicId, suffix: str) -> None:
        _warned[topic] = time.monotonic(), dropped[topic]
        text = "zray: this process drops messages of topic %r (%d so far)%s"
        _log.warning(text, topic[0], dropped[topic], suffix)

    def backlog(self, topic: Subscriptions) -> int:
        """Return the number of queued messages and unanswered deliveries."""
        with self._lock:
            count = sum(each.topic is topic for each in self._queue.copy())
            for each in topic.by_key.values():
                self._settle(topic, each)
                count += len(each.backlog)
        return count

    def flush(self, topic: Subscriptions, timeout_s: float | None) -> bool:
        """Wait until a topic's messages have been answered. Return whether they have."""
        receiver = self._runtime.receiver
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        while self.backlog(topic):
            left_s = None if deadline is None else deadline - time.monotonic()
            if left_s is not None and left_s <= 0:
                return False
            self._start_renewing()
            if self._queue:  # Sending the queue wakes no waiter.
                receiver.wait_until(lambda: not self._queue, min(_STEP_S, left_s or _STEP_S))
            else:
                deliveries = self._oldest_and_newest(topic)
                numbers = [number for _subscription, number in deliveries]
                receiver.wait_until(partial(_is_answered, deliveries), left_s, keys=numbers)
        return True

    def _oldest_and_newest(self, topic: Subscriptions) -> list[tuple[Subscription, int]]:
        with self._lock:
            backlogged = [each for each in topic.by_key.values() if each.backlog]
            return [(each, each.backlog[end].number) for each in backlogged for end in (0, -1)]

    # -- The Library protocol --------------------------------------------------------------------

    def tick(self, now: float) -> None:
        self._start_renewing()
        if now - self._evicted_at >= _IDLE_S and self._lock.acquire(False):
            try:
                self._evicted_at = now
                for topic_id, topic in self._topics.copy().items():
                    if 0 < topic.valid_until < now - _IDLE_S and not self.backlog(topic):
                        del self._topics[topic_id]
            finally:
                self._lock.release()

    def queued_calls(self) -> int:
        return len(self._queue)

    def unmetered_calls(self) -> int:
        with self._lock:
            count = 0
            for topic in self._topics.copy().values():
                for each in topic.by_key.values():
                    self._settle(topic, each)
                    count += min(len(each.backlog), len(each.route.pending))
        return count

    def finish(self, *, node_ends: bool) -> None:
        """Wait for the messages that would be lost with this process, and report the drops."""
        runtime, deadline = self._runtime, time.monotonic() + _CLOSE_WAIT_S
        with contextlib.suppress(errors.ZrayError, OSError):  # The node has died.
            runtime.connection.check_usable()
            self._start_renewing()
            while not node_ends and any(self._unsafe()) and time.monotonic() < deadline:
                runtime.receiver.wait_until(bool, _STEP_S)
        if not node_ends:
            self._drop_queued("the session has ended")
            for topic in self._unsafe():
                self._drop(topic, "the session has ended before a subscriber has got them")
        for topic_id, (_time, count) in _warned.copy().items():
            if count != dropped[topic_id]:
                self._warn(topic_id, "")
        self._topics.clear()

    def _unsafe(self) -> list[Subscriptions]:
        """Return the topic of each message that still needs this process."""
        with self._lock:
            unsafe = [each.topic for each in self._queue.copy()]
            for topic in self._topics.copy().values():
                for each in topic.by_key.values():
                    self._settle(topic, each)
                    if each.route.process == self._runtime.connection.process:
                        continue  # This program serves the subscriber, which ends too.
                    unsent = {call.number for call in each.route.outgoing[:]}
                    unsafe += [
                        topic
                        for number, nbytes, _result in each.backlog
                        if number in unsent or nbytes > INLINE_BYTES_MAX  # It is in the store.
                    ]
        return unsafe


def encoded_key(key: str | bytes) -> bytes:
    return key.encode(errors="surrogatepass") if isinstance(key, str) else key


def _submit(method: ActorMethod, args: tuple[Any, ...]) -> int:
    """Submit a call that inherits neither the deadline nor the cancellation of its publisher."""
    route, name, timeout_s = method._route, method._call_name, method._timeout_s
    deadline = method._runtime.deadlines.new(timeout_s, inherits=False)
    call = route, name, method._returns, args, dict[str, Any]()
    return unmetered(method._call, *call, method._retries, None, deadline)


def _is_answered(deliveries: list[tuple[Subscription, int]]) -> bool:
    while deliveries and deliveries[-1][1] not in deliveries[-1][0].route.pending:
        deliveries.pop()
    return not deliveries


def _rows_of(subscriptions: list[Subscription]) -> list[Row]:
    return [each.row for each in subscriptions]


def _subscriptions_of(rows: list[Any]) -> list[Subscription]:
    return [Subscription(b"", Row(*row)) for row in rows]
