"""Executes the gateway's commands through this process's session, and reports the results.

Nothing here waits for a result. Actor names are looked up in a separate thread, so calls continue
while the GCS is unavailable. A method handle belongs to the session in which it was looked up, and
counts as dead once that session is lost.
"""

import logging
import threading
import time
from collections import defaultdict, deque
from collections.abc import Mapping
from functools import partial
from typing import Any

from zray import errors
from zray.actor import ActorMethod, named_handle
from zray.actor.handle import check_request_id
from zray.client import global_state
from zray.client.actor_client import STREAMING
from zray.client.core_worker import CoreWorker
from zray.client.hooks import CallbackLoop
from zray.protocol.ids import number_of, return_number
from zray.protocol.method_names import (
    CLIENT,
    DISCONNECT_HOOK,
    IF_EXISTS,
    REQUEST,
    MethodField,
    with_options,
)
from zray.protocol.packing import packb
from zray.refs import ObjectRef, ObjectRefGenerator
from zray.remote_function import refs_of
from zray.session.reference_counter import RefKey
from zray.session.routes import DEAD, UNBOUND, ActorRoute

from .calls import Gateway
from .clients import Call, Client, Method
from .group_targets import GroupTarget, methods_of
from .keyed_targets import KeyedTarget, keyed_methods
from .values import call_blob

_log = logging.getLogger("zray.gateway")


class ActorCalls:
    """The I/O layer between the gateway's state machine and the cluster.

    Args:
        loop: runs callbacks in the thread that drives the state machine.
        namespace: the namespace of the actors' names.
    """

    def __init__(self, gateway: Gateway, loop: CallbackLoop, *, namespace: str) -> None:
        self._gateway = gateway
        self._loop = loop
        self._namespace = namespace
        self._awaited: dict[Call, Any] = {}
        """The result of each pending call: a ref, a list of refs, or a generator."""
        self._resendable: dict[Call, bytes] = {}
        """The arguments of the calls to served objects, which may stop without running them."""
        self._route_count = 0
        self._arrived: deque[Call] = deque()
        """The calls for which a result or an item has arrived."""
        self._paused: dict[Call, None] = {}
        """The generator calls that are paused by backpressure from their client."""
        self._parked: dict[Client, dict[Call, None]] = {}
        """The finished calls whose results wait for room in their client's backlog, in order. The
        gateway has not read those results, so the object store may spill them."""
        self._stopping: dict[Call, ObjectRef[Any]] = {}
        """The completion of each dropped stream whose generator may still run."""
        self._notices: list[tuple[Client, ActorMethod]] = []
        """The disconnect hooks that wait for the session to reconnect."""
        self.delivered_refs: list[ObjectRef[Any]] = []
        """The refs of delivered results. The event loop drops them after the session's iteration,
        because a ref that is dropped during it causes an extra flush."""
        self._is_closed = False
        self._shard_counts: defaultdict[str, dict[bytes, int]] = defaultdict(dict)

    def execute_commands(self) -> None:
        commands = self._gateway.commands
        while commands.calls:  # A call to a dead actor may come back with another target.
            calls, commands.calls = commands.calls, []
            for call, data in calls:
                self._submit(call, data)
            if (runtime := global_state.runtime_if_ready()) is not None:
                runtime.sender.flush()
            # Register callbacks after the flush, so that the actors work in the meantime.
            for call, _data in calls:
                self._await(call)
        if commands.lookups:
            finds, commands.lookups = commands.lookups, []
            for name in finds:
                self._start_lookup(name)
        if commands.cancels:
            cancels, commands.cancels = commands.cancels, []
            for call in cancels:
                self._cancel(call)
        if commands.notices or self._notices:
            notices = [*self._notices, *commands.notices]
            commands.notices = []
            self._notices = [each for each in notices if not self._notify(*each)]

    # -- calls -------------------------------------------------------------------------------------

    def _submit(self, call: Call, data: bytes) -> None:
        assert call.method is not None
        target = call.method.handle
        if _is_dead(target):
            self._gateway.on_not_started(call, data)
            return
        if type(target) is GroupTarget:
            call.method = Method(call.method.actor, call.method.target, target.choose())
        method: ActorMethod = call.method.handle
        actor, route = call.method.actor, method._route
        known = actor.incarnations.get(route, -1)
        if known != route.incarnation or actor.methods is None:
            if actor.methods is None or -1 < known < route.incarnation:
                self._gateway.on_restarted(call, data)
                return
            actor.incarnations[route] = route.incarnation
        runtime, returns, timeout_s = method._runtime, method._returns, method._timeout_s
        if call.expires_at is not None:
            left_s = call.expires_at - time.monotonic()
            if left_s <= 0:
                self._gateway.on_expired(call)
                return
            timeout_s = left_s if timeout_s is None else min(timeout_s, left_s)
        client, field = call.client, method._call_name
        try:
            if call.request_id is not None:
                check_request_id(method._name, method._key is not None, returns)
                field = with_options(field, {REQUEST: call.request_id})
            if DISCONNECT_HOOK in actor.methods:
                self._add_callee(call, method, actor.methods[DISCONNECT_HOOK])
            number = runtime.actors.call_packed(
                route,
                client.method_fields.get(field) or _method_field(client, field),
                returns,
                data,
                keepalive=method._ref,
                retries=method._retries,
                deadline=None if timeout_s is None else runtime.deadlines.new(timeout_s),
            )
        except errors.ZrayError as error:
            self._gateway.on_failed(call, error)
            return
        result = refs_of(runtime, number, returns)
        if result is None:
            self._gateway.on_returned(call)
            return
        self._awaited[call] = result
        if route.follows_name:
            self._resendable[call] = data
        if returns == STREAMING:
            self._gateway.on_stream_opened(call)

    def _await(self, call: Call) -> None:
        """Queue a call for settle() as soon as any part of its result is ready."""
        result = self._awaited.get(call)
        if result is None:
            return
        runtime, on_ready = _first_ref(result).client, partial(self._arrived.append, call)
        if type(result) is ObjectRef:
            if runtime.waiter.add_callback(result.key, on_ready):
                on_ready()
        elif isinstance(result, ObjectRefGenerator):
            if runtime.waiter.add_callback(result._completion.key, on_ready):
                on_ready()
            self._await_item(call, result)
        else:
            for ref in result:
                if runtime.waiter.add_callback(ref.key, on_ready):
                    on_ready()

    def _cancel(self, call: Call) -> None:
        result = self._awaited.get(call)
        if result is None:
            if call not in self._stopping:
                call.client.stopping.discard(call)
            return  # The call has finished.
        assert call.method is not None
        runtime = call.method.handle._runtime
        if runtime.connection.node_died is None:
            runtime.tasks.cancel(
                _first_ref(result),
                force=False,
                recursive=True,
                is_implicit=not call.is_cancelled_by_client,
            )
        if isinstance(result, ObjectRefGenerator):
            self._drop_stream(call, result)

    def settle(self) -> None:
        """Pass the results that have arrived to the state machine."""
        arrived = self._arrived
        while arrived:
            call = arrived.popleft()
            result = self._awaited.get(call)
            if result is None:
                if (end := self._stopping.get(call)) is not None and _is_ready(end):
                    end.client.getter.mark_retrieved(self._stopping.pop(call).key)
                    call.client.stopping.discard(call)
            elif call.is_stream:
                self._forward_items(call, result)
            elif (client := call.client) in self._parked or client.is_full:
                refs = result if type(result) is list else (result,)
                if all(ref.key in ref.client.results or _is_ready(ref) for ref in refs):
                    self._parked.setdefault(client, {})[call] = None
            else:
                self._take_result(call, result)

    def _take_result(self, call: Call, result: Any) -> bool:
        """Report a call's result. Return False if it is unfinished, or must be restored first."""
        if type(result) is ObjectRef:
            is_ready = result.client.waiter.is_ready(result.key)  # Inlines the usual case.
            if not (is_ready or self._is_readable(call, result)):
                return False
            self.delivered_refs.append(result)
        elif not all([self._is_readable(call, ref) for ref in result]):
            return False
        del self._awaited[call]
        self._report_result(call, result)
        return True

    def _is_readable(self, call: Call, ref: ObjectRef[Any]) -> bool:
        """Return whether a value is in this node's memory, and otherwise await it."""
        runtime = ref.client
        if runtime.waiter.is_ready(ref.key) or runtime.connection.node_died is not None:
            return True
        self._await_key(call, runtime, ref.key)
        return False

    def _await_key(self, call: Call, runtime: CoreWorker, key: RefKey) -> None:
        is_awaited = key in runtime.session.callbacks
        if not is_awaited and runtime.waiter.add_callback(key, partial(self._arrived.append, call)):
            self._arrived.append(call)

    def resume(self) -> bool:
        """Go on with the calls whose clients have caught up; return whether settle() has work."""
        if self._parked:
            for client, calls in list(self._parked.items()):
                while calls and not client.is_full:
                    call = next(iter(calls))
                    if not self._take_result(call, self._awaited[call]):
                        break
                    del calls[call]
                if not calls:
                    del self._parked[client]
        if self._paused:
            paused, self._paused = self._paused, {}
            for call in paused:
                if self._gateway.must_pause(call):
                    self._paused[call] = None
                else:
                    self._arrived.append(call)
        return bool(self._arrived)

    def _report_result(self, call: Call, result: Any) -> None:
        data = self._resendable.pop(call, None)
        try:
            if type(result) is ObjectRef:
                value = result.client.getter.get_one(result, None)
            else:
                value = result[0].client.getter.get_many(result, None)
        except Exception as error:
            self._report_error(call, _first_ref(result), error, data)
        else:
            self._gateway.on_returned(call, value)

    def _report_error(
        self, call: Call, ref: ObjectRef[Any], error: Exception, data: bytes | None
    ) -> None:
        assert call.method is not None
        route, caller = call.method.handle._route, ref.client.connection.process
        # A method may also have raised the error of another actor.
        is_own_death = route.state == DEAD and ref.client.results.get(ref.key) == route.cause
        if is_own_death and data is not None and isinstance(error, errors.ActorDiedError):
            accepted = error._last_accepted
            if accepted is not None and number_of(ref.id) > accepted.get(caller, 0):
                self._gateway.on_not_started(call, data)
                return
        self._gateway.on_failed(call, error)

    # -- generators --------------------------------------------------------------------------------

    def _await_item(self, call: Call, generator: ObjectRefGenerator[Any]) -> None:
        item, _end = generator.next_keys()
        self._await_key(call, generator._client, item)

    def _forward_items(self, call: Call, generator: ObjectRefGenerator[Any]) -> None:
        """Pass on the available items, until the client applies backpressure."""
        gateway, runtime, stream = self._gateway, generator._client, generator._stream
        while stream.arrived > stream.consumed and not call.is_cancelled:
            item, end_key = generator.next_keys()
            if gateway.must_pause(call):
                is_expired = call.expires_at is not None and call.expires_at <= time.monotonic()
                if is_expired and runtime.waiter.has_error(end_key):
                    self._drop_stream(call, generator)
                    self._report_result(call, generator._completion)
                else:
                    self._paused[call] = None
                return
            if not runtime.waiter.is_ready(item) and runtime.connection.node_died is None:
                self._await_item(call, generator)  # The item is spilled, or on another node.
                return
            try:
                value = runtime.getter.get_one(next(generator), None)
            except Exception as error:
                self._drop_stream(call, generator)
                gateway.on_failed(call, error)
                return
            gateway.on_yielded(call, value)
        if call.is_cancelled:
            return  # _cancel() drops the stream.
        end = generator._completion
        if _is_ready(end):
            try:
                count = runtime.getter.get_one(end, None)
            except Exception as error:
                data = self._resendable.get(call)
                self._drop_stream(call, generator)
                self._report_error(call, end, error, data)
                return
            if stream.consumed >= count:
                self._end_items(call, generator)
                gateway.on_returned(call)
                return
        self._await_item(call, generator)

    def _drop_stream(self, call: Call, generator: ObjectRefGenerator[Any]) -> None:
        """Drop a stream's unread items, and make its generator stop at its next yield."""
        self._end_items(call, generator)
        generator.close()
        if not _is_ready(end := generator._completion):
            self._stopping[call] = end
        else:
            end.client.getter.mark_retrieved(end.key)
            call.client.stopping.discard(call)

    def _end_items(self, call: Call, generator: ObjectRefGenerator[Any]) -> None:
        del self._awaited[call]
        self._resendable.pop(call, None)
        self._paused.pop(call, None)
        stream, runtime = generator._stream, generator._client
        with runtime.lock:  # No item follows the last one, so drop its callback.
            runtime.session.callbacks.pop(return_number(stream.number, stream.consumed + 1), None)

    # -- disconnect hooks ------------------------------------------------------------------------

    def _add_callee(self, call: Call, method: ActorMethod, hook: Any) -> None:
        """Record the hook of the actor, the member of a group or the key that a call goes to."""
        route, key = method._route, method._key
        callee = route.identity, key
        if callee in call.client.callees:
            hook = call.client.callees[callee]
        elif key is not None:
            hook = getattr(hook.actors._handle_of(key), DISCONNECT_HOOK, None)
        elif type(hook) is GroupTarget:
            member = next(each for each in hook.handles if each._route is route)
            hook = getattr(member, DISCONNECT_HOOK, None)
        if hook is not None:  # An upgrade may not have reached this shard or member yet.
            self._gateway.add_callee(call, callee, hook)

    def _notify(self, client: Client, hook: ActorMethod) -> bool:
        """Call a disconnect hook one way. Return False if that must wait for a new session."""
        if hook._runtime.connection.node_died is not None:
            if hook._route.name is None:
                return True  # The actor cannot be found again.
            if (renewed := hook._in_current_session()) is None:
                return False
            hook = renewed
        runtime, field = hook._runtime, _method_field(client, hook._call_name)
        if hook._route.current().state == DEAD:
            return True
        if hook._key is not None:
            field = with_options(field, {IF_EXISTS: True})
        data = call_blob(packb([client.connection_id]))
        try:
            number = runtime.actors.call_packed(
                hook._route, field, 1, data, keepalive=hook._ref, retries=hook._retries
            )
        except errors.NodeDiedError, errors.PendingCallsLimitError:
            return False
        except errors.ZrayError as error:
            _log.warning(
                "%s of %s was not called: %s", DISCONNECT_HOOK, hook._route.class_name, error
            )
            return True
        refs_of(runtime, number, 1)  # An error of a dropped reference is logged as unhandled.
        runtime.sender.flush()
        return True

    # -- names -------------------------------------------------------------------------------------

    def evict_dead_actors(self, *, only_if_changed: bool = False) -> None:
        """Have the state machine forget dead actors. Each death removes a route of the session."""
        runtime = global_state.runtime_if_ready()
        count = 0 if runtime is None else len(runtime.session.actors.routes)
        if count != self._route_count or not only_if_changed:
            self._route_count = count
            self._gateway.evict_dead(_is_dead)

    def _start_lookup(self, name: str) -> None:
        """Look an export up in a thread. Each export has at most one lookup at a time.

        The lookup may wait for a call to a shard or to a group's coordinator. The Resolver cannot
        run it, because that call may itself need the Resolver, and would delay all other names.
        """
        thread = threading.Thread(target=self._look_up, args=(name,), name="zray-export")
        thread.daemon = True
        try:
            thread.start()
        except RuntimeError as error:
            self._loop.call_soon(self._gateway.on_lookup_failed, name, error)

    def _look_up(self, name: str) -> None:
        if self._is_closed:
            return
        try:
            handle = named_handle(name, self._namespace)
            is_served = handle is not None and handle._route.follows_name
            if handle is None:
                methods = keyed_methods(name, self._namespace, self._shard_counts[name])
            else:
                if is_served:
                    handle._route.name = None  # The gateway follows names, with new methods.
                methods = methods_of(handle)
        except Exception as error:
            self._loop.call_soon(self._gateway.on_lookup_failed, name, error)
        else:
            found = (name, methods, _incarnations_of(methods or {}), is_served)
            self._loop.call_soon(self._gateway.on_actor_found, *found)

    def close(self) -> None:
        self._is_closed = True  # A lookup without a session would start a node.
        if self._notices:
            text = "%d calls of %s are lost, because the node is lost or their actors are full"
            _log.warning(text, len(self._notices), DISCONNECT_HOOK)


def _method_field(client: Client, field: MethodField) -> bytes:
    """Add the client to a call's method field. Only the fields without a key are cached."""
    named = with_options(field, {CLIENT: (client.member or None, client.connection_id)})
    if isinstance(field, str):
        client.method_fields[field] = named
    return named


def _incarnations_of(methods: Mapping[str, Any]) -> dict[ActorRoute, int]:
    """Return the current incarnation of each actor behind these methods, or -1 if it is unknown."""
    target = next(iter(methods.values()), None)
    if target is None:
        return {}
    handles = target.handles if isinstance(target, (GroupTarget, KeyedTarget)) else [target]
    return {each._route: each._route.incarnation for each in handles}


def _is_dead(method: ActorMethod | GroupTarget | KeyedTarget) -> bool:
    if isinstance(method, (GroupTarget, KeyedTarget)):
        return method.is_outdated
    route = method._route
    # An export is a name, which another actor may take while this one is away.
    is_away = route.state == UNBOUND and route.durable is None
    return is_away or route.state == DEAD or method._runtime.connection.node_died is not None


def _is_ready(ref: ObjectRef[Any]) -> bool:
    return ref.client.waiter.is_ready(ref.key) or ref.client.connection.node_died is not None


def _first_ref(result: Any) -> ObjectRef[Any]:
    if isinstance(result, ObjectRefGenerator):
        return result._completion
    ref: ObjectRef[Any] = result[0] if isinstance(result, list) else result
    return ref
