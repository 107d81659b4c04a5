"""Keeps the handles of durable actors working after the actor has resumed under a new id.

All handles of one durable actor in a process share one route. When the actor dies, that route
becomes *unbound*, and the next call makes NameResolver look the actor up. If it is not running,
the call fails. Only a call from a journaled actor waits, because it must take effect exactly once.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from zray import errors
from zray.client.name_lookup import find_named
from zray.journal import durable_directory
from zray.protocol import messages, outcome
from zray.protocol.limits import HANDOVER_WAIT_S
from zray.protocol.specs import DurableSpec
from zray.refs import ObjectRef, restore
from zray.serialization.exceptions import encode_exception
from zray.session.routes import UNBOUND, ActorRoute

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker
    from zray.client.job_state import JobState

_log = logging.getLogger("zray")
_WARN_AFTER_S = 10.0
_IDLE_EXIT_S, _BUSY_EXIT_S = 120.0, 2.0
"""The longest waits for the last checkpoints: of idle actors, and of busy ones."""


class DurableRoutes:
    """The routes of one process to durable actors. `call` and `reply_holder` are ActorClient's."""

    def __init__(
        self,
        client: CoreWorker,
        job: JobState,
        call: Callable[..., int],
        reply_holder: Callable[[], contextlib.AbstractContextManager[bytes]],
    ) -> None:
        self._client, self._job, self._call, self._reply_holder = client, job, call, reply_holder
        self._submitter = client.session.actors
        self.created: WeakValueDictionary[bytes, ActorRoute] = WeakValueDictionary()
        """The actors of this process that end with its job."""
        self.handle_refs: WeakValueDictionary[int, ObjectRef[Any]] = WeakValueDictionary()
        """The references inside the handles, by id(). They have no value, and need not survive."""
        self._waiting_since: dict[bytes, tuple[int, float]] = {}
        """For each unbound route, its oldest call and the time of that call's first lookup."""

    def route(self, spec: DurableSpec, actor: bytes, *, is_current: bool) -> ActorRoute:
        """Return the route of a durable actor.

        Args:
            actor: an id that the actor has had.
            is_current: whether it is known to be the current one.
        """
        with self._client.lock:
            route = self._submitter.durable_route(spec, actor, _not_running(spec, actor))
            if is_current:
                route.durable = spec
                self._submitter.bind(route, actor)
        if is_current and route.pending:
            self._client.sender.flush()
        return route

    def resolve(self, route: ActorRoute) -> bool:
        """Look up the actor of an unbound route, and return whether it is running."""
        spec = route.durable
        assert spec is not None
        namespaces = {spec.namespace: None, spec.stable_namespace or self._job.namespace: None}
        if spec.directory and spec.stable_namespace == "default":
            namespaces[self._job.namespace] = None  # init() resumes the state of embed().
        for namespace in namespaces:
            with self._reply_holder() as holder:
                reply = find_named(self._client.rpc, namespace, spec.name, holder)
                if reply is None:
                    continue
                actor, found = reply[0], reply[1].durable
                if found is not None and found.identity == spec.identity:
                    # The handles keep only the id alive that they were created with.
                    # A route without handles, such as a subscriber's, keeps nothing alive.
                    is_new = actor != route.actor and bool(self.handle_refs)
                    keepalive = restore(actor) if is_new else route.keepalive
                    self.route(found, actor, is_current=True).keepalive = keepalive
                    return True
        return False

    def has_state(self, spec: DurableSpec) -> bool:
        """Return False if the actor's state is known to have been deleted."""
        if spec.directory:
            return not durable_directory.is_deleted(spec)
        request = self._client.rpc.request
        return bool(request(messages.HasDurableState(spec.namespace, spec.name)))

    def delete_state(self, spec: DurableSpec) -> None:
        """Delete the state of an actor that has been killed."""
        if spec.directory:
            durable_directory.delete_state(spec)
        else:
            self._client.rpc.request(messages.DeleteDurableState(spec.namespace, spec.name))

    def serve(self, route: ActorRoute) -> None:
        """Bind a route on which calls wait, or else fail those that need not wait."""
        client, spec = self._client, route.durable
        assert spec is not None
        with client.lock:
            numbers = [*route.pending]  # A later call gets a lookup of its own.
        try:
            if not numbers or self.resolve(route):
                self._waiting_since.pop(route.identity, None)
                return
            is_deleted = not self.has_state(spec)
        except errors.ClusterError:
            is_deleted = False  # The GCS or the actor's node is unreachable now.
        with client.lock:
            if route.state == UNBOUND:
                self._submitter.fail_calls(route, numbers, even_persistent=is_deleted)
                client.session.after_arrival()
        if route.pending:
            self._warn_if_late(route, spec, numbers[0])
        else:
            self._waiting_since.pop(route.identity, None)

    def _warn_if_late(self, route: ActorRoute, spec: DurableSpec, oldest: int) -> None:
        now = time.monotonic()
        number, since = self._waiting_since.get(route.identity, (0, now))
        if number != oldest:
            self._waiting_since[route.identity] = oldest, now
        elif route.pending and now - since > _WARN_AFTER_S:
            self._waiting_since[route.identity] = oldest, float("inf")
            _log.warning(
                "zray: calls wait for durable actor %r, which is not running. Create it again, or"
                " delete its state with zray.kill(actor, delete_state=True)",
                spec.name,
            )

    # -- The end of the session ------------------------------------------------------------------

    def close(self) -> None:
        """Have the actors that end with this job write a checkpoint."""
        if self._client.connection.closed or self._client.connection.node_died is not None:
            return
        started_at, requests = time.monotonic(), list[Any]()
        for route in [*self.created.values()]:
            if route.state != UNBOUND:
                deadline = started_at + (_BUSY_EXIT_S if route.work_count else _IDLE_EXIT_S)
                route.max_pending_calls = -1
                number = self._call(route, "__zray_checkpoint__", 1, (), {}, 0, None)
                requests.append((route, ObjectRef(self._client, number), deadline))
        for route, ref, deadline in requests:
            try:
                self._await_checkpoint(route, ref, deadline, started_at + HANDOVER_WAIT_S)
            except (errors.ActorDiedError, errors.NodeDiedError):
                continue  # An actor whose last handle was dropped has written one as it ended.
            except errors.ZrayError as error:
                reason = "it is busy" if isinstance(error, errors.GetTimeoutError) else error
                _log.warning(
                    "zray: durable actor %r ends without a last checkpoint (%s), and %d calls of"
                    " this program may not have run. No answered call is lost, and the next run"
                    " replays the calls with the stored code",
                    route.durable.name,
                    reason,
                    route.work_count - (ref.key in route.pending),
                )

    def _await_checkpoint(
        self, route: ActorRoute, ref: ObjectRef[Any], deadline: float, last_deadline: float
    ) -> None:
        """Wait until the deadline, and beyond it while the actor works through earlier calls."""
        while True:
            before = route.work_count
            try:
                self._client.getter.get_one(ref, max(0.0, deadline - time.monotonic()))
                return
            except errors.GetTimeoutError:
                deadline = time.monotonic() + _BUSY_EXIT_S
                if route.work_count >= before or deadline > last_deadline:
                    raise


def _not_running(spec: DurableSpec, actor: bytes) -> bytes:
    reason = "it is not running"
    text = f"durable actor {spec.name!r} can't be called: {reason}; create it again"
    error = errors.ActorDiedError(text, actor_id=actor.hex(), reason=reason)
    return outcome.error(encode_exception(error, where="zray"))
