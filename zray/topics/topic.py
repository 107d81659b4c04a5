"""topic() and Topic: publish and subscribe between actors."""

import logging
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from zray import errors
from zray.actor import ActorHandle, ActorMethod
from zray.client import global_state
from zray.client.method_signature import check_callback
from zray.groups.fan_out import observe, session
from zray.journal.journal_reader import SubscriptionChange
from zray.options.timeout import seconds
from zray.protocol.method_names import REQUEST, options_of
from zray.protocol.packing import packb
from zray.protocol.sizes import check_option_size
from zray.protocol.specs import is_anonymous
from zray.serialization import earlier_run

from .kept_prefixes import warn_of_kept
from .key_subscriptions import subscribe_key, unsubscribe_key
from .publisher import Publisher, dropped, encoded_key
from .stored_subscriptions import storing
from .subscriptions import Row, digest, stored_backlog

_log = logging.getLogger("zray")
_RETRY_S = 1.0


def topic(name: str, *, namespace: str | None = None) -> Topic:
    """Return the topic with this name. A topic needs no creation and has no process.

    Args:
        name: the topic's name.
        namespace: the namespace of the name, as for actors. The default is that of the current job.
    """
    unchecked: Any = name
    if not isinstance(unchecked, str) or not unchecked:
        raise errors.OptionError(
            f"name={name!r}: a topic's name is a nonempty string", option="name"
        )
    unchecked = namespace
    if not isinstance(unchecked, str | None):
        raise errors.OptionTypeError(f"namespace={namespace!r}: give a string", option="namespace")
    check_option_size("a topic's name", [name, namespace], instead="shorten it")
    return Topic(name, namespace or session().job.namespace)


class Topic:
    """A named stream of messages, from zray.topic(). It can be passed to tasks and actors.

    Attributes:
        name: the topic's name.
        namespace: the namespace of the name.
    """

    def __init__(self, name: str, namespace: str) -> None:
        self.name, self.namespace = name, namespace

    def subscribe(
        self,
        method: Any,
        prefix: str | bytes = "",
        *,
        backlog: int | None = None,
        conflate: bool = False,
    ) -> None:
        """Have ``method(key, value)`` called for every later message whose key has this prefix.

        The subscription lasts as long as the actor's address, and does not keep the actor alive.
        Subscribing again changes only the options. A method gets a message once, even if several
        of its prefixes match. A key of KeyedActors keeps its subscriptions until it is deleted.

        Args:
            method: a method of an actor handle, such as ``risk.on_tick``.
            prefix: the start of the wanted keys.
            backlog: the number of unanswered messages from one publisher at which that publisher
                drops further ones for this subscriber. It also drops them at 64 MiB. With None the
                number is 50,000, and publish() raises instead if the subscriber has a journal.
            conflate: whether a slow subscriber skips old values. A publisher then holds only the
                newest value of each key, for up to `backlog` keys and 256 MiB.

        Raises:
            TypeError: `method` is not an actor's method that takes a key and a value.
        """
        method = _checked_method(method)
        check_callback(method._name, method._parameters, caller="a topic", passed=("key", "value"))
        if method._returns < 0:
            raise errors.OptionTypeError(
                f"{method._name} is a generator, whose items no process would read", option="method"
            )
        if method._schedule is not None:
            raise errors.OptionError(
                "a message is not delayed: drop after and every", option="method"
            )
        if backlog is not None and (type(backlog) is not int or backlog < 1):
            raise errors.OptionError(f"backlog={backlog!r}: it must be 1 or more", option="backlog")
        if type(conflate) is not bool:
            raise errors.OptionTypeError(
                f"conflate={conflate!r}: it must be True or False", option="conflate"
            )
        if REQUEST in options_of(method._call_name):
            text = "a subscription takes no request_id, because all its messages would share it"
            raise errors.OptionError(text, option="request_id")
        execution, route = global_state.execution(), method._route
        is_own = execution is not None and execution.info.actor_id == route.actor
        is_journaled = route.is_journaled or bool(
            is_own and execution and execution.info.journal_path
        )
        encoded, runtime = _checked_key("prefix", prefix), global_state.runtime()
        publisher = Publisher.of(runtime)
        weak_method = method._weak()._reduce()[1]
        row = Row(encoded, stored_backlog(backlog), weak_method, is_journaled, conflate)
        # As with a timer, __zray_start__ makes its subscription again, perhaps with new code.
        is_transient = is_own and execution is not None and execution.info.is_in_start_hook

        def add() -> None:
            publisher.sweeper.sample()
            if method._key is not None:
                subscribe_key(self.name, self.namespace, method, row)
            elif is_transient:
                self._add_transient(method, row)
            else:
                change = SubscriptionChange(
                    self.name, self.namespace, method._name, encoded, packb(row)
                )
                with storing(method, change):
                    publisher.subscriptions((self.name, self.namespace)).add(method, row)
            publisher.poller.poll()
            publisher.sweeper.sweep()

        # In a replay, add() could undo a later unsubscribe().
        self._observe_change("subscribe", method, encoded, add)
        renewals = _renewals_of(method)
        renewals[self, method._name, row.prefix] = partial(self._renew, method._name, row)

    def _add_transient(self, method: ActorMethod, row: Row) -> None:
        """Write only the row in the GCS, which a node that outlives the program keeps."""
        subscriptions = Publisher.of(method._runtime).subscriptions((self.name, self.namespace))
        prefixes = subscriptions.kept_in_index(method)
        if kept := prefixes.on_subscribe(row.prefix, is_new=subscriptions.add(method, row)):
            warn_of_kept(method._name, self.name, row.prefix, kept)

    def _renew(self, name: str, row: Row, handle: ActorHandle) -> None:
        """Subscribe a served object again, after a reconnect has made it a new actor."""
        method: ActorMethod = getattr(handle, name)
        route_fields, *_defaults = method._weak()._reduce()[1]
        _old_route_fields, *options = row.method
        subscriptions = Publisher.of(handle._runtime).subscriptions((self.name, self.namespace))
        while True:
            try:
                subscriptions.add(method, row._replace(method=[route_fields, *options]))
                return
            except errors.GcsError as error:
                _log.warning("zray: cannot subscribe to %r yet, will retry: %s", self.name, error)
                time.sleep(_RETRY_S)

    def unsubscribe(self, method: Any, prefix: str | bytes | None = None) -> bool:
        """End a method's subscription to one prefix, or to all. Return whether there was any.

        Messages that were published earlier may still arrive, except at a key of KeyedActors.
        """
        method = _checked_method(method)
        encoded = None if prefix is None else _checked_key("prefix", prefix)
        runtime = global_state.runtime()
        subscriptions = Publisher.of(runtime).subscriptions((self.name, self.namespace))
        renewals = _renewals_of(method)
        for each_topic, name, each_prefix in [*renewals]:
            if (each_topic, name) == (self, method._name) and encoded in (None, each_prefix):
                del renewals[self, name, each_prefix]

        def remove() -> bool:
            if method._key is not None:
                return unsubscribe_key(self.name, self.namespace, method, encoded)
            change = SubscriptionChange(self.name, self.namespace, method._name, encoded, None)
            with storing(method, change):
                return subscriptions.remove(method, encoded)

        return self._observe_change("unsubscribe", method, encoded, remove)

    def _observe_change[T](
        self, label: str, method: ActorMethod, prefix: bytes | None, change: Callable[[], T]
    ) -> T:
        """Return change(), which a replay or a retry of the caller does not call again."""
        runtime = global_state.runtime()
        recorder = runtime.hooks.recorder
        if runtime.hooks.turns is not None:
            runtime.hooks.turns.before_effect(label)
        if method._key is None or recorder is None or runtime.hooks.turns is None:
            return observe(runtime, label, change)
        # The asyncio tasks of a key wait for shards concurrently, so their records have no order.
        namespace = "" if is_anonymous(self.namespace) else self.namespace
        subscription = self.name, namespace, method._route.identity, method._key, method._name
        result = observe(runtime, f"{label} {digest(subscription, prefix).hex()}", change)
        recorder.before_output()  # The turn's records must commit together with the changed row.
        return result

    def publish(self, key: str | bytes, value: Any) -> None:
        """Send a message to the matching subscribers, without waiting for them.

        Each subscriber gets this process's messages in order. If a subscriber without a journal, or
        one with `backlog=`, has a full backlog, the message is dropped for that subscriber, counted
        in `dropped`, and reported in the log.

        Raises:
            PendingCallsLimitError: any other subscriber has a full backlog. No subscriber has got
                the message. A program that uses embed() drops the message instead.
            TypeError: the key is neither a str nor bytes.
            SerializationError: the value cannot be pickled.
        """
        if type(key) is not str:
            _checked_key("key", key)
        if (turns := (runtime := session()).hooks.turns) is not None:
            turns.before_effect("publish")
        publisher = Publisher.of(runtime)
        publisher.publish(publisher.subscriptions((self.name, self.namespace)), key, value)

    def flush(self, timeout: float | None = None) -> bool:
        """Wait until the subscribers have handled this process's messages.

        Returns:
            False if the timeout, in seconds, has expired first.
        """
        runtime, timeout_s = global_state.runtime(), seconds(timeout)
        publisher = Publisher.of(runtime)
        subscriptions = publisher.subscriptions((self.name, self.namespace))
        return observe(runtime, "flush", lambda: publisher.flush(subscriptions, timeout_s))

    @property
    def dropped(self) -> int:
        """The number of messages that this process has dropped, counted for each subscriber."""
        runtime, topic_id = session(), (self.name, self.namespace)
        publisher = Publisher.of(runtime)

        def count() -> int:
            publisher.backlog(publisher.subscriptions(topic_id))  # Counts the failed deliveries.
            return dropped[topic_id]

        return observe(runtime, "dropped", count)

    def subscriber_count(self) -> int:
        """Return the number of subscribed methods. One of an ended actor may count for a moment."""
        runtime = global_state.runtime()
        subscriptions = Publisher.of(runtime).subscriptions((self.name, self.namespace))

        def count() -> int:
            runtime.receiver.wait_until(bool, 0.0)
            subscriptions.renew(checks_all=True)
            living = [each for each in [*subscriptions.by_key.values()] if not each.has_ended]
            return len(
                {(each.route.identity, each.method._key, each.method._name) for each in living}
            )

        return observe(runtime, "subscriber count", count)

    def _reduce_stored(self) -> tuple[Any, ...] | None:
        """Leave out the job's anonymous namespace, because the next run has another."""
        is_relative = is_anonymous(self.namespace) and self.namespace == session().job.namespace
        return (_in_current_job, (self.name,)) if is_relative else None

    def __setstate__(self, state: dict[str, str]) -> None:
        self.name = state["name"]
        self.namespace = earlier_run.current_namespace(state["namespace"])

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Topic) and vars(other) == vars(self)

    def __hash__(self) -> int:
        return hash((self.name, self.namespace))

    def __repr__(self) -> str:
        return f"Topic({self.name!r}, namespace={self.namespace!r})"


def _in_current_job(name: str) -> Topic:
    """Load a stored topic. `zray-node replay` may do that without a session."""
    runtime = global_state.runtime_if_ready()
    return Topic(name, "" if runtime is None else runtime.job.namespace)


def _renewals_of(method: ActorMethod) -> dict[Any, Callable[[Any], None]]:
    embedding = method._runtime.hooks.embedding
    renewals = None if embedding is None else embedding.renewals_of(method._route.actor)
    return {} if renewals is None else renewals


def _checked_method(method: Any) -> ActorMethod:
    if not isinstance(method, ActorMethod):
        raise errors.OptionTypeError(
            f"a subscriber is the method of an actor handle, such as handle.on_message, and not"
            f" {method!r}. Inside an actor, the handle is zray.get_runtime_context().current_actor",
            option="method",
        )
    is_moved = method._route.current() is not method._route
    current = method._renewed() if method._key is not None or is_moved else method
    current._runtime.connection.check_usable()
    return current


def _checked_key(name: str, key: Any) -> bytes:
    if not isinstance(key, str | bytes):
        raise errors.OptionTypeError(f"{name}={key!r}: it must be a str or bytes", option=name)
    return encoded_key(key)
