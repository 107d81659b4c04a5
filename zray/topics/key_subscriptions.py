"""Passes subscribe() and unsubscribe() for a key of KeyedActors on to its shard.

The shard stores the subscriptions, and writes their rows in the GCS. Both functions run inside
observe(). Their calls therefore have no idempotency key, and a journal has the same records as for
any other subscriber. actors/keyed/subscriptions.py is the other side.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.actor.handle import ActorMethod, wait_for_shard
from zray.client.hooks import Library
from zray.refs import ObjectRef
from zray.serialization.routing_keys import unpack_key
from zray.session.routes import UNBOUND, ActorRoute, persistent

from .kept_prefixes import warn_of_kept
from .subscriptions import Row, await_leases

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker

_LIBRARY = "own shard"
_warned: set[tuple[str, str]] = set()
"""The topics and methods with a warning of kept prefixes. One key stands for all others."""


class OwnShard(Library, ABC):
    """The subscriptions of the shard that runs in this process. Its keys need no call for them."""

    def install(self, runtime: CoreWorker) -> None:
        runtime.libraries[_LIBRARY] = self

    @abstractmethod
    def is_local(self, route: ActorRoute) -> bool:
        """Return whether a route leads to this shard, and the calling thread may change it."""

    @abstractmethod
    def subscribe(self, name: str, namespace: str, fields: Sequence[Any]) -> list[bytes]:
        """Store the fields of a Row, in place of any other for its method and prefix.

        Returns:
            The prefixes of an earlier run to warn of.
        """

    @abstractmethod
    def unsubscribe(
        self, name: str, namespace: str, key: bytes, method: str, prefix: bytes | None
    ) -> bool:
        """Delete a method's subscription to one prefix or to all. Return whether there was any."""

    @abstractmethod
    def finish_local_change(self) -> None:
        """Schedule a commit, and wait until all publishers know the changes so far."""


def subscribe_key(name: str, namespace: str, method: ActorMethod, row: Row) -> None:
    if (shard := _own_shard(method)) is not None:
        kept = shard.subscribe(name, namespace, row)
        shard.finish_local_change()
    else:
        kept = _call_shard(method, "__zray_subscribe__", name, namespace, [*row])
    if kept and (subscriber := (name, method._name)) not in _warned:
        _warned.add(subscriber)
        assert method._key is not None
        label = f"{method._name} of key {unpack_key(method._key)!r}, and perhaps of other keys,"
        warn_of_kept(label, name, row.prefix, kept)


def unsubscribe_key(name: str, namespace: str, method: ActorMethod, prefix: bytes | None) -> bool:
    assert method._key is not None
    arguments = name, namespace, method._key, method._name, prefix
    if (shard := _own_shard(method)) is not None:
        has_removed = shard.unsubscribe(*arguments)
        shard.finish_local_change()
        return has_removed
    try:
        return bool(_call_shard(method, "__zray_unsubscribe__", *arguments))
    except errors.ActorDiedError:
        if method._route.state == UNBOUND:
            raise  # The subscription would come back with the shard.
        return False


def _own_shard(method: ActorMethod) -> OwnShard | None:
    shard = method._runtime.libraries.get(_LIBRARY)
    return shard if isinstance(shard, OwnShard) and shard.is_local(method._route) else None


def _call_shard(method: ActorMethod, name: str, *args: Any) -> Any:
    runtime, route, recorder = method._runtime, method._route, method._runtime.hooks.recorder
    # A journaled actor waits for a shard that is away, as in its other calls.
    waits = route.address is not None and recorder is not None and recorder.is_in_actor()
    number = runtime.actors.call(
        route, name, 1, args, {}, persistent(0) if waits else 0, method._ref
    )
    result = wait_for_shard(ObjectRef(runtime, number))
    await_leases(runtime)
    return result
