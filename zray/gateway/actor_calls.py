"""Executes the gateway's commands through this process's session, and reports the results.

Nothing here waits for a result. Actor names are looked up in a separate thread, so calls continue
while the GCS is unavailable. A method handle belongs to the session in which it was looked up, and
counts as dead once that session is lost.
"""

from __future__ import annotations

import queue
import threading
import time
from collections import deque
from functools import partial
from typing import Any

from zray import errors
from zray.actor import ActorMethod, named_handle
from zray.client import global_state
from zray.client.hooks import CallbackLoop
from zray.protocol.ids import number_of, return_number
from zray.refs import ObjectRef, ObjectRefGenerator
from zray.remote_function import refs_of
from zray.session.routes import DEAD

from .calls import Gateway
from .clients import Call, Method
from .group_targets import GroupTarget, methods_of
from .keyed_targets import KeyedTarget, keyed_methods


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
        self._paused: list[Call] = []
        """The generator calls that are paused by backpressure from their client."""
        self.delivered_refs: list[ObjectRef[Any]] = []
        """The refs of delivered results. The event loop drops them after the session's iteration,
        because a ref that is dropped during it causes an extra flush."""
        self._is_closed = False
        self._names: queue.SimpleQueue[str | None] = queue.SimpleQueue()
        threading.Thread(target=self._lookup_loop, name="zray-names", daemon=True).start()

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
                self._names.put(name)
        if commands.cancels:
            cancels, commands.cancels = commands.cancels, []
            for call in cancels:
                self._cancel(call)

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
        runtime, returns, timeout_s = method._runtime, method._returns, method._timeout_s
        if call.expires_at is not None:
            left_s = call.expires_at - time.monotonic()
            if left_s <= 0:
                self._gateway.on_expired(call)
                return
            timeout_s = left_s if timeout_s is None else min(timeout_s, left_s)
        try:
            number = runtime.actors.call_packed(
                method._route,
                method._call_name,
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
        if method._route.is_served:
            self._resendable[call] = data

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
            if runtime.waiter.add_callback(result.completed().key, on_ready):
                on_ready()
            self._await_item(call, result)
        else:
            for ref in result:
                if runtime.waiter.add_callback(ref.key, on_ready):
                    on_ready()

    def _cancel(self, call: Call) -> None:
        result = self._awaited.get(call)
        if result is None:
            return  # The call has finished.
        assert call.method is not None
        call.method.handle._runtime.tasks.cancel(_first_ref(result), force=False, recursive=True)

    def settle(self) -> None:
        """Pass the results that have arrived to the state machine."""
        arrived = self._arrived
        while arrived:
            call = arrived.popleft()
            result = self._awaited.get(call)
            if type(result) is ObjectRef:
                del self._awaited[call]
                self._report_result(call, result)
                self.delivered_refs.append(result)
            elif isinstance(result, ObjectRefGenerator):
                self._forward_items(call, result)
            elif result is not None and all(map(_is_ready, result)):
                del self._awaited[call]
                self._report_result(call, result)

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
        stream = generator._stream
        item = return_number(stream.number, stream.consumed + 1)
        if generator._client.waiter.add_callback(item, partial(self._arrived.append, call)):
            self._arrived.append(call)

    def _forward_items(self, call: Call, generator: ObjectRefGenerator[Any]) -> None:
        """Pass on the available items, until the client applies backpressure."""
        gateway, runtime, stream = self._gateway, generator._client, generator._stream
        has_yielded = False
        while stream.arrived > stream.consumed:
            if gateway.must_pause(call):
                self._paused.append(call)
                return
            try:
                value = runtime.getter.get_one(next(generator), None)
            except Exception as error:
                self._end_items(call, generator)
                gateway.on_failed(call, error)
                return
            gateway.on_yielded(call, value)
            has_yielded = True
        end = generator.completed()
        if _is_ready(end):
            try:
                count = runtime.getter.get_one(end, None)
            except Exception as error:
                data = self._resendable.get(call)
                self._end_items(call, generator)
                self._report_error(call, end, error, data)
                return
            if stream.consumed >= count:
                self._end_items(call, generator)
                gateway.on_returned(call)
                return
        if has_yielded:
            self._await_item(call, generator)

    def _end_items(self, call: Call, generator: ObjectRefGenerator[Any]) -> None:
        del self._awaited[call]
        self._resendable.pop(call, None)
        stream, runtime = generator._stream, generator._client
        with runtime.lock:  # No item follows the last one, so drop its callback.
            runtime.session.callbacks.pop(return_number(stream.number, stream.consumed + 1), None)

    def resume_generators(self) -> bool:
        """Resume the generators whose clients have caught up; return whether settle() has work."""
        if self._paused:
            paused, self._paused = self._paused, []
            for call in paused:
                is_blocked = self._gateway.must_pause(call)
                (self._paused if is_blocked else self._arrived).append(call)
        return bool(self._arrived)

    # -- names -------------------------------------------------------------------------------------

    def evict_dead_actors(self, *, only_if_changed: bool = False) -> None:
        """Have the state machine forget dead actors. Each death removes a route of the session."""
        runtime = global_state.runtime_if_ready()
        count = 0 if runtime is None else len(runtime.session.actors.routes)
        if count != self._route_count or not only_if_changed:
            self._route_count = count
            self._gateway.evict_dead(_is_dead)

    def _lookup_loop(self) -> None:
        """Look up the queued actor names one by one. This runs in its own thread."""
        while (name := self._names.get()) is not None and not self._is_closed:
            try:
                handle = named_handle(name, self._namespace)
                if handle is not None and handle._route.is_served:
                    handle._route.name = None  # The gateway follows names itself, with new methods.
                methods = (
                    keyed_methods(name, self._namespace) if handle is None else methods_of(handle)
                )
            except Exception as error:
                self._loop.call_soon(self._gateway.on_lookup_failed, name, error)
            else:
                self._loop.call_soon(self._gateway.on_actor_found, name, methods)

    def close(self) -> None:
        """Stop the lookup thread."""
        self._is_closed = True  # A lookup without a session would start a node.
        self._names.put(None)


def _is_dead(method: ActorMethod | GroupTarget | KeyedTarget) -> bool:
    if isinstance(method, (GroupTarget, KeyedTarget)):
        return method.is_outdated
    return method._route.state == DEAD or method._runtime.connection.node_died is not None


def _is_ready(ref: ObjectRef[Any]) -> bool:
    return ref.client.waiter.is_ready(ref.key) or ref.client.connection.node_died is not None


def _first_ref(result: Any) -> ObjectRef[Any]:
    if isinstance(result, ObjectRefGenerator):
        return result.completed()
    ref: ObjectRef[Any] = result[0] if isinstance(result, list) else result
    return ref
