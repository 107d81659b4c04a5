"""Sends the messages of one session, bounds the backlog of each subscriber and counts drops.

Renewing a lease waits for the node. An embedding loop and a signal handler must not wait, so they
queue a message that has no lease, and a short-lived thread renews it.

A subscriber with a journal loses no message to a full backlog, unless its subscription allows that:
publish() raises before any delivery. An embedding loop must go on, and a queued message has no
caller any more, so those messages are dropped and counted.

Each delivery keeps its result until it is settled, so that a message which has failed with its
subscriber is counted. An alarm settles the deliveries of a process that publishes no more, and
sends the values that conflation holds.
"""

import contextlib
import logging
import threading
import time
from collections import Counter, deque
from contextvars import ContextVar, copy_context
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from zray import errors
from zray.actor import ActorMethod
from zray.client.arguments import Arguments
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
from zray.protocol import knobs, outcome, version
from zray.protocol.end_reasons import UNREFERENCED
from zray.protocol.limits import TOPIC_BACKLOG_BYTES_MAX, TOPIC_BACKLOG_MAX
from zray.refs import ObjectRef
from zray.remote_function import refs_of
from zray.serialization import blob
from zray.serialization.exceptions import report_or_error_of
from zray.serialization.plain_values import argument_for_gateway
from zray.session.routes import PENDING

from .conflation import Held
from .subscriptions import Delivery, Row, Subscription, Subscriptions, Sweeper

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker

TopicId = tuple[str, str]
"""The name and the namespace."""
_log = logging.getLogger("zray")
_AWAITS_REVIVAL = "was lost with its node, and has not been revived"
_WARNING_INTERVAL_S = 10.0
_IDLE_S = 60.0
"""A topic without messages leaves the cache after this time."""
_CLOSE_WAIT_S = 5.0
_RETRY_S = 0.1
_STEP_S = 0.01
_SETTLE_S = 0.25
_STATE_WAIT_S = 0.25
_OFFERED_MAX = knobs.waits(256, tiny=2)
"""The backlog at which offer() refuses a message."""
_REFUSALS_SINCE = 8
"""The cluster version from which a publisher's journal may record a refusal."""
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
        """Guards the rows, backlogs and head of the queue. Its holder never waits for the GCS."""
        self._queue: deque[_Queued] = deque()
        self._bytes_in = self._bytes_out = 0
        self._renewing = threading.Lock()
        """Held by the thread that renews leases for the queue."""
        self._evicted_at = 0.0
        self._unsettled: dict[Subscription, Subscriptions] = {}
        """The subscriptions that may have a backlog, even after their removal, and their topics."""
        self._has_alarm = False
        self._awaited: dict[int, None] = {}
        """The calls whose answers set the alarm, because values are held behind them."""
        self._stale: dict[Subscriptions, None] = {}
        """The topics whose leases offer() needs."""

    @staticmethod
    def of(runtime: CoreWorker) -> Publisher:
        known = runtime.libraries.get("topics")
        return cast(
            "Publisher", known or runtime.libraries.setdefault("topics", Publisher(runtime))
        )

    def subscriptions(self, topic: TopicId) -> Subscriptions:
        known = self._topics.get(topic)
        return known or self._topics.setdefault(
            topic, Subscriptions(self._runtime, self._lock, *topic)
        )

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

    def offer(
        self,
        topic: Subscriptions,
        key: str | bytes,
        value: Any,
        *,
        received_at: float,
        is_last_chance: bool = False,
    ) -> bool:
        """Publish a message if the topic has subscribers and none would drop it; never wait.

        Returns False if the caller must offer it again. This gives a source backpressure.

        Args:
            received_at: the time.monotonic() from which subscriptions count for the message.
            is_last_chance: whether to exceed the backlogs, because the caller is about to exit.
        """
        if is_disconnected(self._runtime):
            return False
        with self._lock:
            self._send_queued()
            matching = topic.matching(encoded_key(key))
            has_lease = received_at < topic.valid_until and not self._queue
            is_ready = all(is_last_chance or self._has_room(topic, each) for each in matching)
            is_heard = matching or any(not each.has_ended for each in topic.by_key.values())
            if not (has_lease and is_ready and is_heard):
                if not has_lease or time.monotonic() - topic.valid_until >= _RETRY_S:
                    self._stale[topic] = None
                    self._start_renewing()
                return False
            if not matching:
                self._drop(topic, "no subscriber has a prefix of their keys")
            self._send(topic, key, value, may_renew=False, is_bounded=False)
        return True

    def _has_room(self, topic: Subscriptions, subscription: Subscription) -> bool:
        self._settle(topic, subscription)
        if subscription.route.process is None:
            return False  # The actor may have ended.
        if subscription.conflation is not None:
            return subscription.held_count < subscription.row.backlog
        if len(subscription.backlog) >= _OFFERED_MAX:
            knobs.reached("_OFFERED_MAX")
            return False
        return (
            len(subscription.backlog) < subscription.row.backlog
            and subscription.backlog_bytes < TOPIC_BACKLOG_BYTES_MAX
        )

    def _send(
        self,
        topic: Subscriptions,
        key: str | bytes,
        value: Any,
        *,
        may_renew: bool,
        is_bounded: bool = True,
    ) -> None:
        runtime, shared = self._runtime, None
        if (nbytes := small_size(key, value)) is None:
            shared = SharedArguments(runtime, (key, value), {})
            nbytes = shared.nbytes
        conflated: list[Subscription] = []  # A replay leaves it empty.
        admit = partial(self._admit, topic, key, nbytes, may_renew, is_bounded, conflated)
        admitted = observe(runtime, "subscribers", admit, _rows_of, _subscriptions_of)
        if isinstance(admitted, str):
            raise errors.PendingCallsLimitError(
                f"no subscriber of topic {topic.name!r} has got this message, because {admitted}."
                " Call flush() and publish the message again, or let that subscriber lose messages"
                f" with subscribe(..., backlog={TOPIC_BACKLOG_MAX})",
                limit=TOPIC_BACKLOG_MAX,
            )
        for subscription in admitted + conflated:
            is_pickled = not (subscription.route.data_only or runtime.actors.sends_data_only)
            args = (shared.for_call(),) if shared is not None and is_pickled else (key, value)
            try:
                if shared is not None and is_pickled and subscription.is_bridge:
                    args = (_for_bridge(runtime, key, value, shared).for_call(),)
                if subscription.conflation is None:
                    self._deliver(topic, subscription, args, nbytes)
                else:
                    self._conflate(topic, subscription, Held(encoded_key(key), args, nbytes, 0.0))
            except (errors.PendingCallsLimitError, errors.SerializationError) as error:
                self._drop(topic, f"{subscription} refuses them ({error})")
            except errors.OptionError as error:  # The value is too large for a data-only call.
                self._drop(topic, f"{subscription} cannot be sent them ({error})")
            except (errors.NodeDiedError, errors.TaskCancelledError) as error:
                if runtime.hooks.embedding is None:
                    raise
                self._drop(topic, str(error))  # An embedding loop must go on.

    def _admit(
        self,
        topic: Subscriptions,
        key: str | bytes,
        nbytes: int,
        may_renew: bool,
        is_bounded: bool,
        conflated: list[Subscription],
    ) -> list[Subscription] | str:
        """Return the subscriptions that match a message and have room, or the reason to refuse it.

        Those with conflation go to `conflated` instead. What they get depends on timing, so a
        journal cannot replay it. A refusal is a result, so that a replay raises it again.
        """
        if may_renew and time.monotonic() >= topic.valid_until:
            topic.renew(encoded_key(key))
        self.poller.poll()
        # Only a publisher that may wait for its lease has a caller that can handle the error.
        may_refuse = may_renew and (
            self._runtime.hooks.recorder is None or version.in_use() >= _REFUSALS_SINCE
        )
        admitted, drops = [], []
        with self._lock:
            while topic.removed:  # Their values must not follow those of a new subscription.
                self._send_held(topic, topic.removed.popleft(), ignores_window=True)
            for each in topic.matching(encoded_key(key)):
                self._settle(topic, each)
                if each.conflation is not None:
                    conflated.append(each)
                elif not (is_bounded and (reason := _why_full(each, nbytes))):
                    admitted.append(each)
                elif may_refuse and not each.row.may_lose:
                    return reason
                else:
                    drops.append(reason)
            for reason in drops:
                self._drop(topic, reason)
        return admitted

    def _deliver(
        self, topic: Subscriptions, subscription: Subscription, args: tuple[Any, ...], nbytes: int
    ) -> None:
        method, recorder = subscription.method, self._runtime.hooks.recorder
        if recorder is not None and method._is_recorded():
            route, submit = subscription.route, partial(_submit, method, args)
            result = recorder.call(route, method._name, submit, (args, {}), is_message=True)
            number = result.key
        else:
            number = _submit(method, args)
            result = _first_result(method, number)
        with self._lock:
            subscription.backlog.append(Delivery(number, nbytes, result))
            subscription.backlog_bytes += nbytes
            self._unsettled[subscription] = topic
        if not self._has_alarm:
            self._set_alarm(_SETTLE_S)

    def _settle(self, topic: Subscriptions, subscription: Subscription) -> None:
        """Remove the answered messages from a backlog, and count those that have failed."""
        backlog, pending = subscription.backlog, subscription.route.pending
        conflation, results = subscription.conflation, self._runtime.results
        while backlog and backlog[0].number not in pending:
            delivery = backlog.popleft()
            subscription.backlog_bytes -= delivery.nbytes
            if conflation is not None and delivery.conflated_key is not None:
                conflation.answered(delivery.conflated_key)
            result = results.get(delivery.number)
            if result and result[0] == outcome.ERROR:
                self._count_failure(topic, subscription, delivery.number, result)
        # An async subscriber answers out of order.
        if len(backlog) > 2 * len(pending) or (
            conflation is not None and any(each.number not in pending for each in backlog)
        ):
            in_order = sorted(backlog, key=lambda each: each.number in pending)
            if in_order[0].number not in pending:
                subscription.backlog = deque(in_order)
                self._settle(topic, subscription)

    def _count_failure(
        self, topic: Subscriptions, subscription: Subscription, number: int, result: bytes
    ) -> None:
        error, route = _error_of(result), subscription.route
        if isinstance(error, errors.TaskError):
            return  # The subscriber has got the message, and its exception is reported as usual.
        if isinstance(error, errors.TaskCancelledError) and subscription.conflation is not None:
            return  # Another publisher's value has superseded it.
        if subscription.has_ended and not route.was_alive:
            self._runtime.getter.mark_retrieved(number)  # The row had outlived its subscriber.
        elif route.end_reason == UNREFERENCED:  # The program has given up this subscriber.
            self._runtime.getter.mark_retrieved(number)
            subscription.abandoned += 1
            if not subscription.backlog:
                text = "zray: %s has missed %d messages of topic %r: its last handle was dropped"
                _log.warning(text, subscription, subscription.abandoned, topic.name)
        elif not subscription.has_ended and result == route.cause:
            self._runtime.getter.mark_retrieved(number)
            why = "is durable and not running" if route.durable else _AWAITS_REVIVAL
            self._drop(topic, f"{subscription} {why}")
        else:
            self._drop(topic, f"{subscription} has not handled them ({error})")

    def _set_alarm(self, delay_s: float) -> None:
        with self._runtime.lock:
            self._runtime.timers.set_alarm(self._on_alarm, time.monotonic() + delay_s)
            self._has_alarm = True

    def _on_alarm(self) -> None:
        """Settle all backlogs, and send the held values whose turn has come."""
        if not self._lock.acquire(False):
            self._set_alarm(_STEP_S)
            return
        try:
            self._has_alarm = False
            for subscription, topic in self._unsettled.copy().items():
                self._settle(topic, subscription)
                self._send_held(topic, subscription)
                if not (subscription.backlog or subscription.held_count):
                    self._unsettled.pop(subscription, None)
            if self._unsettled:
                self._set_alarm(_SETTLE_S)
        finally:
            self._lock.release()

    # -- Conflation ------------------------------------------------------------------------------

    def _conflate(self, topic: Subscriptions, subscription: Subscription, message: Held) -> None:
        runtime, conflation, args = self._runtime, subscription.conflation, message.args
        assert conflation is not None
        # The caller may modify the value, and the alarm cannot wait for the store.
        if isinstance(args[0], Arguments):
            args[0].place(runtime)
        elif small_size(*args) is None:
            args = (runtime.actors.snapshot(subscription.route, "", args, {}),)
        with self._lock:
            if not conflation.has_room(message.key, message.nbytes):
                held = f"{len(conflation.held)} keys with {conflation.held_bytes} bytes"
                self._drop(topic, f"{subscription} is {held} behind")
                return
            conflation.hold(Held(message.key, args, message.nbytes, time.time()))
            self._unsettled[subscription] = topic
            self._send_held_soon(topic, subscription)
        if not self._has_alarm:
            self._set_alarm(_SETTLE_S)

    def _send_held_soon(self, topic: Subscriptions, subscription: Subscription) -> None:
        if self._runtime.hooks.recorder is None:
            self._send_held(topic, subscription)
        elif subscription.held_count:
            self._set_alarm(0.0)  # A journaled actor's own thread may make only replayable calls.

    def _send_held(
        self, topic: Subscriptions, subscription: Subscription, *, ignores_window: bool = False
    ) -> None:
        """Send held values while the window has room. The caller holds the lock."""
        conflation, method = subscription.conflation, subscription.method
        if conflation is None:
            return
        while (message := conflation.take(ignores_window=ignores_window)) is not None:
            try:
                number = _submit_conflated(method, subscription.stamped_name(message), message.args)
            except errors.ZrayError as error:
                conflation.answered(message.key)
                self._drop(topic, f"{subscription} cannot be sent them ({error})")
                continue
            result = _first_result(method, number)
            subscription.backlog.append(Delivery(number, message.nbytes, result, message.key))
            subscription.backlog_bytes += message.nbytes
        for delivery in subscription.backlog if conflation.held else ():
            if delivery.number not in self._awaited:
                self._await_answer(delivery.number)

    def _await_answer(self, number: int) -> None:
        self._awaited[number] = None
        if self._runtime.waiter.add_callback(number, partial(self._on_answer, number)):
            self._on_answer(number)
        else:
            self._runtime.connection.wakeup.set()  # The I/O thread must read the answer.

    def _on_answer(self, number: int) -> None:
        self._awaited.pop(number, None)
        self._set_alarm(0.0)

    def _release_held(self) -> None:
        """Turn all held values into calls, because the session ends."""
        runtime, deadline = self._runtime, time.monotonic() + _CLOSE_WAIT_S
        # An async subscriber could finish a key's older value after the newest one.
        while time.monotonic() < deadline and self._holds_for_concurrent_actor():
            runtime.receiver.wait_until(bool, _STEP_S)
            self._on_alarm()
        with self._lock:
            for subscription, topic in self._unsettled.copy().items():
                self._send_held(topic, subscription, ignores_window=True)

    def _holds_for_concurrent_actor(self) -> bool:
        connection = self._runtime.connection
        if connection.closed or connection.node_died is not None:
            return False
        return any(
            each.held_count
            and not each.route.has_order
            and each.route.process != connection.process
            for each in self._unsettled.copy()
        )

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
            first = self._queue[0] if self._queue else None
        if first is not None:
            first.topic.renew(encoded_key(first.key))
            self._send_queued()

    def _renew_stale(self) -> None:
        for topic in self._stale.copy():
            topic.find_absent(topic.renew())
            self._stale.pop(topic, None)
            self._runtime.connection.wakeup.set()  # The program's loop offers its message again.

    def _start_renewing(self) -> None:
        if (self._queue or self._stale) and self._renewing.acquire(False):
            try:
                threading.Thread(target=self._renew_all, name="zray-topics", daemon=True).start()
            except RuntimeError:  # No thread can start now, so the next tick tries again.
                self._renewing.release()

    def _renew_all(self) -> None:
        try:
            while self._queue or self._stale:
                try:
                    self._renew_for_queue()
                    self._renew_stale()
                    self._runtime.sender.flush_submissions()
                except errors.GcsError:
                    time.sleep(_RETRY_S)
        except (errors.ZrayError, OSError) as error:
            self._stale.clear()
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
            for each in [each for each, of in self._unsettled.items() if of is topic]:
                self._settle(topic, each)
                self._send_held_soon(topic, each)
                if not (each.backlog or each.held_count):
                    self._unsettled.pop(each, None)
            return count + sum(len(each.backlog) + each.held_count for each in self._busy(topic))

    def _busy(self, topic: Subscriptions) -> list[Subscription]:
        """Return the current subscriptions of a topic that may have a backlog."""
        return [each for each in self._unsettled.copy() if topic.by_key.get(each.key) is each]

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
            elif any(each.held_count for each in self._busy(topic)):
                receiver.wait_until(bool, min(_STEP_S, left_s or _STEP_S))
            else:
                deliveries = self._oldest_and_newest(topic)
                numbers = [number for _subscription, number in deliveries]
                receiver.wait_until(partial(_is_answered, deliveries), left_s, keys=numbers)
        return True

    def _oldest_and_newest(self, topic: Subscriptions) -> list[tuple[Subscription, int]]:
        with self._lock:
            backlogged = [each for each in self._busy(topic) if each.backlog]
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
            for each, topic in self._unsettled.copy().items():
                self._settle(topic, each)
                count += min(len(each.backlog), len(each.route.pending))
        return count

    def finish(self, *, node_ends: bool) -> None:
        """Turn the queued and the held messages into calls for the handover; report the drops."""
        runtime, deadline = self._runtime, time.monotonic() + _CLOSE_WAIT_S
        with contextlib.suppress(errors.ZrayError, OSError):  # The node has died.
            runtime.connection.check_usable()
            self._start_renewing()
            while not node_ends and self._queue and time.monotonic() < deadline:
                runtime.receiver.wait_until(bool, _STEP_S)
            if not node_ends:
                self._release_held()  # The queue may have added to them.
                # A message for a stale row must be settled here, or it would be reported as lost.
                runtime.receiver.wait_until(self._knows_subscribers, _STATE_WAIT_S)
        if not node_ends:
            self._drop_queued("the session has ended")
        self._forget_backlogs()
        for topic_id, (_time, count) in _warned.copy().items():
            if count != dropped[topic_id]:
                self._warn(topic_id, "")
        self._topics.clear()

    def _knows_subscribers(self) -> bool:
        routes = [each.route for each in self._unsettled.copy()]
        return all(route.was_alive or route.state != PENDING for route in routes)

    def _forget_backlogs(self) -> None:
        """Release the results, and count the messages that the death of the node has lost."""
        runtime = self._runtime
        with self._lock:
            unsettled, self._unsettled = self._unsettled, {}
            for each, topic in unsettled.items():
                self._settle(topic, each)
                if runtime.connection.node_died is not None:
                    for _ in range(len(each.backlog) + each.held_count):
                        self._drop(topic, f"the node was lost before {each} had answered")
                each.backlog.clear()
        with runtime.lock:
            while self._awaited:  # close() of embed() would cancel a call that has a callback.
                runtime.session.callbacks.pop(self._awaited.popitem()[0], None)


def encoded_key(key: str | bytes) -> bytes:
    return key.encode(errors="surrogatepass") if isinstance(key, str) else key


def _why_full(subscription: Subscription, nbytes: int) -> str:
    """Return why a subscription has no room for a message of this size, or "" if it has room."""
    backlog = min(len(subscription.backlog), len(subscription.route.pending))
    if backlog and subscription.backlog_bytes + nbytes > TOPIC_BACKLOG_BYTES_MAX:
        knobs.reached("TOPIC_BACKLOG_BYTES_MAX")
    elif backlog >= subscription.row.backlog:
        knobs.reached("TOPIC_BACKLOG_MAX")
    else:
        try:
            subscription.route.check_limits(subscription.method._call_name)
        except errors.PendingCallsLimitError as error:
            return f"{subscription} refuses messages ({error})"
        return ""
    return f"{subscription} is {backlog} messages behind"


def _for_bridge(
    runtime: CoreWorker, key: str | bytes, value: Any, shared: SharedArguments
) -> SharedArguments:
    """Return a message without the application's classes, which a gateway cannot import."""
    plain = argument_for_gateway(value)
    if plain is value and type(key) in blob.PLAIN:
        return shared
    return SharedArguments(runtime, (bytes(encoded_key(key)), plain), {})


def _submit(method: ActorMethod, args: tuple[Any, ...]) -> int:
    """Submit a call that inherits neither the deadline nor the cancellation of its publisher."""
    route, name, timeout_s = method._route, method._call_name, method._timeout_s
    deadline = method._runtime.deadlines.new(timeout_s, inherits=False)
    call = route, name, method._returns, args, dict[str, Any]()
    return unmetered(method._call, *call, method._retries, None, deadline)


def _submit_conflated(method: ActorMethod, name: bytes, args: tuple[Any, ...]) -> int:
    """Submit a call without an idempotency key, because a retry would send other values."""
    actors, route = method._runtime.actors, method._route
    deadline = method._runtime.deadlines.new(method._timeout_s, inherits=False)
    call = route, name, method._returns, args, dict[str, Any](), method._retries, None, deadline
    return unmetered(actors.call_with_data if route.data_only else actors.call, *call)


def _first_result(method: ActorMethod, number: int) -> ObjectRef[Any]:
    if method._returns <= 1:
        return ObjectRef(method._runtime, number)
    return cast("ObjectRef[Any]", refs_of(method._runtime, number, method._returns)[0])


@lru_cache(maxsize=1)  # One death fails a whole backlog with the same outcome.
def _error_of(result: bytes) -> errors.ZrayError:
    return report_or_error_of(result[1:])


def _is_answered(deliveries: list[tuple[Subscription, int]]) -> bool:
    while deliveries and deliveries[-1][1] not in deliveries[-1][0].route.pending:
        deliveries.pop()
    return not deliveries


def _rows_of(admitted: list[Subscription] | str) -> list[Row] | str:
    return admitted if isinstance(admitted, str) else [each.row for each in admitted]


def _subscriptions_of(rows: list[Any] | str) -> list[Subscription] | str:
    return rows if isinstance(rows, str) else [Subscription(b"", Row(*row)) for row in rows]
