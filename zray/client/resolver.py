"""Gives each address one route, and asks the node where the actor of an unbound route is.

The decisions are in zray/session/actor_submitter.py. The lookups for waiting calls run in a thread,
because those calls may have been made on an event loop.
"""

import contextlib
import logging
import queue
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from math import inf
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary, WeakValueDictionary

from zray import errors
from zray.client.name_lookup import find_replica
from zray.net.retry import start_thread
from zray.protocol import knobs, messages, outcome
from zray.protocol.addresses import INFERRED, Address
from zray.protocol.codec import convert
from zray.protocol.end_reasons import ANY_END, LOSS
from zray.protocol.specs import DurableSpec, Found, Resolution
from zray.refs import ObjectRef
from zray.serialization import bindings, earlier_run
from zray.serialization.exceptions import encode_exception, report_of
from zray.session.route_fields import RouteFields
from zray.session.routes import UNBOUND, ActorName, ActorRoute

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker
    from zray.client.job_state import JobState

_log = logging.getLogger("zray")
POLL_MIN_S = 0.02
POLL_MAX_S = knobs.tunes(0.5)
"""The first and the longest pause between two lookups of a name."""
WARN_AFTER_S = 10.0


class Resolver:
    """The routes of one process. `reply_holder` is ActorClient's."""

    def __init__(
        self,
        client: CoreWorker,
        job: JobState,
        reply_holder: Callable[[], AbstractContextManager[bytes]],
    ) -> None:
        self._client, self._job, self._reply_holder = client, job, reply_holder
        self._submitter = client.session.actors
        self.handle_refs: WeakValueDictionary[int, ObjectRef[Any]] = WeakValueDictionary()
        """The references in handles with an address, by id(). They need not survive."""
        self.aliases: dict[bytes | tuple[str, ...], ActorRoute] = {}
        """See zray/compat/legacy_revivals.py."""
        self._inherited: WeakKeyDictionary[ActorRoute, ActorRoute] = WeakKeyDictionary()
        """Keeps the route of a name for as long as a lost session's handles use it."""
        self._waiting_since: WeakKeyDictionary[ActorRoute, tuple[int, float]] = WeakKeyDictionary()
        """For each unbound route, its oldest call and the time of that call's first lookup."""
        self._thread: threading.Thread | None = None
        self._wakeups: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._is_closed = False
        self._keeps_thread = False
        """Whether the thread outlives the lookups. An embedding program expects none to stay."""
        self._submitter.on_unbound_call = self._wake
        self._submitter.last_accepted = self._last_accepted

    # -- Routes ----------------------------------------------------------------------------------

    def route(self, actor: bytes, limit: int, fields: RouteFields, is_current: bool) -> ActorRoute:
        """Do the work of ActorClient.route_to(). The caller holds the session's lock."""
        name = fields.served_name or fields.name
        if self.aliases and not (is_current or fields.address or fields.durable):
            # The row of a key may be from any earlier life, of which only the name is known.
            stored_name = (*name,) if name and bindings.load.kind else ()
            if own := self.aliases.get(actor) or self.aliases.get(stored_name):
                return own
        if fields.durable:
            route = self._durable_route(DurableSpec(*fields.durable), actor, is_current)
            route.max_pending_calls = limit
        elif name and fields.is_journaled and (fields.address or fields.address is None):
            given = fields.address or (*name, actor.hex(), INFERRED)
            route = self._submitter.revivable_route(Address._make(given), actor, limit, is_current)
            route.cause = route.cause or _not_running(route)
        else:
            route = self._submitter.watch(actor, limit)
        if name:
            self._set_name(route, (name[0], name[1]), fields, is_current)
        route.was_alive = route.was_alive or is_current
        # An actor's handle to itself has had the defaults, which must not reset these.
        route.data_only = route.data_only or fields.data_only
        route.is_journaled = route.is_journaled or fields.is_journaled
        route.has_order = route.has_order and (fields.has_order or bool(fields.durable))
        return route

    def _durable_route(self, spec: DurableSpec, actor: bytes, is_current: bool) -> ActorRoute:
        route = self._submitter.address_route(spec.address, actor)
        if is_current or route.durable is None:
            route.durable = spec
        route.cause = route.cause or _not_running(route)
        if is_current:
            self._submitter.bind(route, actor)
        if not self._keeps_thread:
            self._keeps_thread = True  # None can start while the interpreter exits.
            self._wake()
        return route

    def _set_name(
        self, route: ActorRoute, name: ActorName, fields: RouteFields, is_current: bool
    ) -> None:
        """Record a route's name, and after which ends its calls go to that name's next holder."""
        is_earlier = not is_current and earlier_run.is_loading()
        if is_current:
            route.name = name
        elif is_earlier or route.name is None:
            route.name = earlier_run.current_namespace(name[0]), name[1]
        is_stored = bool(bindings.load.kind) and not is_current
        # A journaled actor's handle must behave in the same way before and after a restart.
        may_be_stored = fields.is_journaled and self._client.hooks.recorder is not None
        if is_earlier or fields.served_name:
            route.follows_after = ANY_END
        elif (is_stored or may_be_stored) and not (route.follows_after or route.durable):
            route.follows_after = LOSS
        if fields.served_name and route.address is None:
            route.returns_after = route.returns_after or LOSS  # Its program may reconnect.

    def route_after(self, lost: ActorRoute) -> ActorRoute:
        """Return the unbound route that replaces a named route of a lost session."""
        assert lost.name is not None
        with self._client.lock:
            if (route := self._inherited.get(lost)) is None:
                namespace, name = lost.name
                reason = "its node was lost, and no actor has its name now"
                text = f"actor {name!r} in namespace {namespace!r} is dead: {reason}"
                cause = _death(lost, f"{text}; create it again", reason)
                route = self._submitter.holder_route(lost.name, lost.actor, cause)
                route.data_only, self._inherited[lost] = lost.data_only, route
        return route

    def _last_accepted(self, cause: bytes) -> int | None:
        try:
            error = report_of(cause[1:])
        except errors.SerializationError:
            return None
        accepted = error._last_accepted if isinstance(error, errors.ActorDiedError) else None
        return None if accepted is None else accepted.get(self._client.connection.process, 0)

    # -- Lookups ---------------------------------------------------------------------------------

    def refreshed(self, route: ActorRoute) -> ActorRoute:
        """Return the route with the actor's latest id, for a request that names an id."""
        if (route := route.current()).may_be_outdated:
            self.resolve(route)
        return route.current()

    def is_in_catalog(self, address: Address) -> bool:
        return self._request(address, None).may_return

    def may_return(self, route: ActorRoute) -> bool:
        """Return whether the journal of an address still exists. This waits for no revival."""
        assert route.address is not None
        if route.durable is None or not route.durable.directory:
            return self.is_in_catalog(route.address)
        from zray.journal import durable_directory

        return not durable_directory.is_deleted(route.durable)

    def resolve(self, route: ActorRoute) -> None:
        """Look a route's address up. The route is then bound, away or ended."""
        client = self._client
        with client.lock:  # A later call gets a lookup of its own.
            numbers, binding = self._submitter.waiting_calls(route), route.bindings
        with contextlib.ExitStack() as holders:
            found, may_return = self._ask(route, holders)
            with client.lock:
                if route.bindings != binding:
                    return  # Another thread has had a later answer.
                if found is None:
                    self._submitter.on_absent(route, numbers, may_return=may_return)
                else:
                    self._on_found(route, found)
                client.session.after_arrival()
        client.sender.flush()
        client.connection.wake_waiters()

    def _on_found(self, route: ActorRoute, found: Found) -> None:
        assert route.address is not None
        actor, spec = found
        # Handles keep only their original id alive, and a subscriber's route keeps nothing alive.
        is_held = route.is_holder or (route.durable and route.has_handles and actor != route.actor)
        name = None if route.durable else (route.address.namespace, route.address.name)
        target = self.route(actor, spec.max_pending_calls, RouteFields.of(spec, name), True)
        if is_held:
            references = self._client.session.references
            references.restore(key := references.ref_key_of(actor))
            route.keepalive = ObjectRef(self._client, key)
        if target is not route:
            self._submitter.forward(route, target)

    def _ask(self, route: ActorRoute, holders: contextlib.ExitStack) -> Resolution:
        """Return the live actor of a route's address. `holders` then reference it."""
        address, spec = route.address, route.durable
        assert address is not None
        if spec is not None and spec.directory:
            found = self._find_in_directory(spec, holders)
            return Resolution(found, found is not None or self.may_return(route))
        found, may_return = self._request(address, holders)
        if found is None and route.is_holder:
            holder = holders.enter_context(self._reply_holder())
            found = find_replica(self._client.rpc, address.namespace, address.name, holder)
        if found is None or found.has(address) or (address.kind == INFERRED and may_return):
            return Resolution(found, may_return)
        return Resolution(None, may_return)

    def _find_in_directory(self, spec: DurableSpec, holders: contextlib.ExitStack) -> Found | None:
        """Try each namespace in which a job may have opened a directory's actor."""
        namespaces = {spec.namespace: None, spec.stable_namespace or self._job.namespace: None}
        if spec.stable_namespace == "default":
            namespaces[self._job.namespace] = None  # init() resumes the state of embed().
        for namespace in namespaces:
            found = self._request(spec.address._replace(namespace=namespace), holders).found
            if found is not None and found.has(spec.address):
                return found
        return None

    def _request(self, address: Address, holders: contextlib.ExitStack | None) -> Resolution:
        rpc = self._client.rpc
        holder = None if holders is None else holders.enter_context(self._reply_holder())
        reply: Resolution = convert(rpc.request(messages.Resolve(address, holder)), Resolution)
        return reply

    # -- The thread ------------------------------------------------------------------------------

    def _wake(self) -> None:
        """Start or wake the thread. The caller holds the session's lock."""
        self._wakeups.put(None)
        if self._thread is None or not self._thread.is_alive():
            self._thread = threading.Thread(target=self._run, name="zray-names", daemon=True)
            start_thread(self._thread, self._client.connection.retry_s)

    def close(self) -> None:
        self._is_closed = True
        self._wakeups.put(None)

    def _run(self) -> None:
        delay_s = POLL_MIN_S
        while not self._has_ended():
            with self._client.lock:
                waiting = self._submitter.awaiting_lookup()
                if not (waiting or self._keeps_thread):
                    self._thread = None
                    return
            timeout_s = delay_s if waiting else None
            delay_s = min(2 * delay_s, POLL_MAX_S) if waiting else POLL_MIN_S
            try:
                while waiting:  # A loop variable would keep the last route's actor alive.
                    self._serve(waiting.pop(0))
            except errors.ZrayError, OSError:
                if not self._has_ended():
                    raise
            with contextlib.suppress(queue.Empty):
                self._wakeups.get(timeout=timeout_s)
                while True:
                    self._wakeups.get_nowait()

    def _has_ended(self) -> bool:
        connection = self._client.connection
        return self._is_closed or connection.closed or connection.node_died is not None

    def _serve(self, route: ActorRoute) -> None:
        """Resolve a route. If the lookup fails, so do the calls that need not wait."""
        client = self._client
        with client.lock:
            if not (numbers := self._submitter.waiting_calls(route)):
                return
        try:
            self.resolve(route)
        except (errors.ZrayError, OSError) as error:
            if self._has_ended():
                return
            # An unreachable GCS or node leaves the actor's last end as the best explanation.
            is_away = isinstance(error, errors.ClusterError) and not route.is_holder
            cause = route.cause if is_away else outcome.error(encode_exception(error, where="zray"))
            with client.lock:
                if route.state == UNBOUND:
                    self._submitter.fail_calls(route, numbers, cause, even_persistent=False)
                    client.session.after_arrival()
            client.sender.flush()
            client.connection.wake_waiters()
        if route.state == UNBOUND and numbers[0] in route.pending:
            self._warn_if_late(route, numbers[0])

    def _warn_if_late(self, route: ActorRoute, oldest: int) -> None:
        now = time.monotonic()
        number, since = self._waiting_since.get(route, (0, now))
        if number != oldest:
            self._waiting_since[route] = oldest, now
        elif now - since > WARN_AFTER_S:
            self._waiting_since[route] = oldest, inf
            assert route.address is not None
            warn_of_wait(route.address.name, is_durable=bool(route.durable))


def warn_of_wait(name: str, *, is_durable: bool) -> None:
    advice = "Start the node with its journal, or give it up with zray.kill(actor)"
    if is_durable:
        advice = "Create it again, or delete its state with zray.kill(actor, delete_state=True)"
    _log.warning(
        "zray: calls wait for %s, which is not running. %s", _label(name, is_durable), advice
    )


def _label(name: str, is_durable: bool) -> str:
    return f"{'durable ' if is_durable else ''}actor {name!r}"


def _not_running(route: ActorRoute) -> bytes:
    assert route.address is not None
    label, reason = _label(route.address.name, bool(route.durable)), "it is not running"
    advice = "create it again" if route.durable else "call it again when its node is back"
    return _death(route, f"{label} can't be called: {reason}; {advice}", reason)


def _death(route: ActorRoute, text: str, reason: str) -> bytes:
    error = errors.ActorDiedError(text, actor_id=route.actor.hex(), reason=reason)
    return outcome.error(encode_exception(error, where="zray"))
