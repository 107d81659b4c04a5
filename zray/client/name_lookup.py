"""Finds the actor that has a name, or one of the name's replicas.

NameResolver does that for the calls that wait on unbound routes (zray/session/actor_submitter.py).
It uses a thread, because those calls may have been made on an event loop.
"""

from __future__ import annotations

import contextlib
import os
import queue
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING

from zray import errors
from zray.net.retry import start_thread
from zray.protocol import knobs, messages, outcome
from zray.protocol.codec import convert
from zray.protocol.end_reasons import NODE_LOST
from zray.protocol.replicas import replica_namespace
from zray.protocol.specs import HandleSpec
from zray.refs import ObjectRef
from zray.serialization.exceptions import encode_exception, report_of
from zray.session.routes import DEAD, UNBOUND, ActorRoute

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker
    from zray.client.rpc import RpcClient

_POLL_MIN_S = 0.02
_POLL_MAX_S = knobs.tunes(0.5)
"""The first and the longest pause between two lookups of a name."""


Found = tuple[bytes, HandleSpec]


def find_named(rpc: RpcClient, namespace: str, name: str, holder: bytes) -> Found | None:
    """Return the live actor that has a name, or None. `holder` then references it."""
    reply = rpc.request(messages.NamedActor(name, namespace, holder))
    return None if reply is None else (reply[0], convert(reply[1], HandleSpec))


def find_actor(rpc: RpcClient, namespace: str, name: str, holder: bytes) -> Found | None:
    """Do as find_named() does, and fall back on the name's replicas."""
    if found := find_named(rpc, namespace, name, holder):
        return found
    replicas = rpc.request(messages.ListNamed(replica_namespace(namespace, name)))
    # A random order spreads the callers. The random module's state belongs to the program.
    replicas.sort(key=lambda _replica: os.urandom(4))
    unreachable = None
    for space, replica in replicas:
        try:
            if found := find_named(rpc, space, replica, holder):
                return found
        except errors.ClusterError as error:
            unreachable = error
    if unreachable is not None:
        raise unreachable
    return None


class NameResolver:
    """Looks up the names of unbound routes. `reply_holder` and `route_of` are ActorClient's."""

    def __init__(
        self,
        client: CoreWorker,
        reply_holder: Callable[[], AbstractContextManager[bytes]],
        route_of: Callable[..., ActorRoute],
        serve_durable: Callable[[ActorRoute], None],
    ) -> None:
        self._serve_durable = serve_durable
        self._client, self._reply_holder, self._route_of = client, reply_holder, route_of
        self._submitter = client.session.actors
        self._thread: threading.Thread | None = None
        self._wakeups: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._is_closed = False
        self.keeps_thread = False
        """Whether the thread outlives the lookups. An embedding program expects none to stay."""
        self._submitter.on_unbound_call = self.wake
        self._submitter.last_accepted = self._last_accepted

    def route_after(self, lost: ActorRoute) -> ActorRoute:
        """Return the unbound route that replaces a named route of a lost session."""
        assert lost.name is not None
        namespace, name = lost.name
        reason = "its node was lost, and no actor has its name now"
        text = f"actor {name!r} in namespace {namespace!r} is dead: {reason}; create it again"
        error = errors.ActorDiedError(text, actor_id=lost.actor.hex(), reason=reason)
        cause = outcome.error(encode_exception(error, where="zray"))
        with self._client.lock:
            route = self._submitter.route_by_name(lost.name, lost.actor, cause)
            route.data_only = lost.data_only
        return route

    def _last_accepted(self, cause: bytes) -> int | None:
        try:
            error = report_of(cause[1:])
        except errors.SerializationError:
            return None
        accepted = error._last_accepted if isinstance(error, errors.ActorDiedError) else None
        return None if accepted is None else accepted.get(self._client.connection.process, 0)

    def wake(self) -> None:
        """Start or wake the thread. The caller holds the session's lock."""
        self._wakeups.put(None)
        if self._thread is None or not self._thread.is_alive():
            self._thread = threading.Thread(target=self._run, name="zray-names", daemon=True)
            start_thread(self._thread, self._client.connection.retry_s)

    def close(self) -> None:
        self._is_closed = True
        self._wakeups.put(None)

    def _run(self) -> None:
        delay_s = _POLL_MIN_S
        while not self._has_ended():
            with self._client.lock:
                waiting = self._submitter.awaiting_lookup()
                if not (waiting or self.keeps_thread):
                    self._thread = None
                    return
            timeout_s = delay_s if waiting else None
            delay_s = min(2 * delay_s, _POLL_MAX_S) if waiting else _POLL_MIN_S
            while waiting:  # A loop variable would keep the last route's actor alive.
                self._serve(waiting.pop(0))
            with contextlib.suppress(queue.Empty):
                self._wakeups.get(timeout=timeout_s)
                while True:
                    self._wakeups.get_nowait()

    def _has_ended(self) -> bool:
        connection = self._client.connection
        return self._is_closed or connection.closed or connection.node_died is not None

    def _serve(self, route: ActorRoute) -> None:
        """Bind a route or fail its calls. If the lookup itself fails, the calls get its error."""
        client = self._client
        with client.lock:  # A later call gets a lookup of its own.
            numbers = [call.number for call in route.outgoing]
        try:
            if route.durable is None:
                self._resolve(route, numbers)
            else:
                self._serve_durable(route)
        except (errors.ZrayError, OSError) as error:
            if route.state == UNBOUND and not self._has_ended():
                self._fail(route, numbers, outcome.error(encode_exception(error, where="zray")))
        try:
            client.sender.flush()
            client.connection.wake_waiters()
        except (errors.ZrayError, OSError):
            if not self._has_ended():
                raise

    def _resolve(self, route: ActorRoute, numbers: list[int]) -> None:
        successor = self._look_up(route)
        if successor is None:
            self._fail(route, numbers, route.cause)
            assert route.name is not None
            if route.is_stored and not self._client.rpc.request(messages.MayRevive(*route.name)):
                with self._client.lock:
                    route.end_reason = NODE_LOST
                    self._submitter.on_death()  # This ends the timers that call the name.
            return
        with self._client.lock:
            route.end_reason = None
            if successor.state != DEAD:
                route.successor = successor
                self._submitter.pass_on_outgoing(route)
            self._client.session.after_arrival()

    def _fail(self, route: ActorRoute, numbers: list[int], cause: bytes) -> None:
        with self._client.lock:
            death = route.cause
            route.cause = cause
            # A journaled actor's call to a durable one must take effect, so it keeps waiting.
            self._submitter.fail_calls(route, numbers, even_persistent=route.durable is None)
            route.cause = death
            self._client.session.after_arrival()

    def _look_up(self, route: ActorRoute) -> ActorRoute | None:
        assert route.name is not None
        client, references = self._client, self._client.session.references
        with self._reply_holder() as holder:
            reply = find_actor(client.rpc, *route.name, holder)
            if reply is None:
                return None
            actor, spec = reply
            with client.lock:  # The handles keep only their original actor alive.
                references.restore(key := references.ref_key_of(actor))
                route.keepalive = ObjectRef(client, key)
        return self._route_of(actor, spec, route.name)
