"""The machine's commands, obeyed by the session of this process.

What    Calls actors with what clients have sent, and tells the machine what has become of it. Names
        are looked up in a thread of their own: while the GCS does not answer, calls go on.
Never   waits for an outcome; reads what a client has sent.
"""

from __future__ import annotations

import queue
import threading
from collections import deque
from functools import partial
from typing import Any

from zray import errors
from zray.actor import ActorMethod, named_handle
from zray.client.core_worker import Runtime
from zray.client.hooks import CallbackLoop
from zray.protocol.ids import return_number
from zray.refs import ObjectRef, ObjectRefGenerator
from zray.remote_function import refs_of

from .calls import Gateway
from .clients import Call


class ActorCalls:
    """Stands between the machine and the cluster.

    Args:
        gateway: the machine.
        runtime: the session, whose inbox somebody else reads.
        loop: makes calls in the thread that drives the machine.
        namespace: where the names are.
    """

    def __init__(
        self, gateway: Gateway, runtime: Runtime, loop: CallbackLoop, *, namespace: str
    ) -> None:
        self._gateway = gateway
        self._runtime = runtime
        self._loop = loop
        self._namespace = namespace
        self._awaited: dict[Call, Any] = {}
        """What each call has returned here: a ref, several, or a generator of them."""
        self._arrived: deque[Call] = deque()
        """Calls of which something is here."""
        self._held: list[Call] = []
        """Generators with items for clients that have not read all."""
        self.told: list[ObjectRef[Any]] = []
        """What the machine has been told of, for the loop to drop when the session's turn is over:
        what is dropped within it is settled at once, by a flush of its own."""
        self._names: queue.SimpleQueue[str | None] = queue.SimpleQueue()
        threading.Thread(target=self._look_up, name="zray-names", daemon=True).start()

    def obey(self) -> None:
        """Do what the machine wants done in the cluster."""
        commands = self._gateway.commands
        if commands.calls:
            calls, commands.calls = commands.calls, []
            for call, data in calls:
                self._begin(call, data)
            self._runtime.sender.flush()
            # Behind that: the actors work meanwhile. call_back() says what is here by then.
            for call, _data in calls:
                self._await(call)
        if commands.finds:
            finds, commands.finds = commands.finds, []
            for name in finds:
                self._names.put(name)
        if commands.cancels:
            cancels, commands.cancels = commands.cancels, []
            for call in cancels:
                self._cancel(call)

    # -- calls -------------------------------------------------------------------------------------

    def _begin(self, call: Call, data: bytes) -> None:
        assert call.method is not None
        method: ActorMethod = call.method.how
        runtime, returns = self._runtime, method._returns
        try:
            number = runtime.actors.call_packed(
                method._route,
                method._call_name,
                returns,
                data,
                keepalive=method._ref,
                retries=method._retries,
            )
        except errors.ZrayError as error:
            self._gateway.failed(call, error)
            return
        found = refs_of(runtime, number, returns)
        if found is None:
            self._gateway.returned(call)
            return
        self._awaited[call] = found

    def _await(self, call: Call) -> None:
        """Have settle() look at a call as soon as something of it is here."""
        found, runtime = self._awaited.get(call), self._runtime
        came = partial(self._arrived.append, call)
        if type(found) is ObjectRef:
            if runtime.waiter.call_back(found.key, came):
                came()
        elif isinstance(found, ObjectRefGenerator):
            if runtime.waiter.call_back(found.completed().key, came):
                came()
            self._await_item(call, found)
        elif found is not None:
            for ref in found:
                if runtime.waiter.call_back(ref.key, came):
                    came()

    def _cancel(self, call: Call) -> None:
        found = self._awaited.get(call)
        if found is None:
            return  # It has ended.
        if isinstance(found, ObjectRefGenerator):
            found = found.completed()
        ref: ObjectRef[Any] = found[0] if isinstance(found, list) else found
        self._runtime.tasks.cancel(ref, force=False, recursive=True)

    def settle(self) -> None:
        """Tell the machine what has come."""
        arrived = self._arrived
        while arrived:
            call = arrived.popleft()
            found = self._awaited.get(call)
            if type(found) is ObjectRef:
                del self._awaited[call]
                self._tell(call, found)
                self.told.append(found)
            elif isinstance(found, ObjectRefGenerator):
                self._take_items(call, found)
            elif found is not None and all(map(self._is_ready, found)):
                del self._awaited[call]
                self._tell(call, found)

    def _is_ready(self, ref: ObjectRef[Any]) -> bool:
        return self._runtime.waiter.is_ready(ref.key)

    def _tell(self, call: Call, found: Any) -> None:
        try:
            if type(found) is ObjectRef:
                value = self._runtime.getter.get_one(found, None)
            else:
                value = self._runtime.getter.get_many(found, None)
        except Exception as error:
            self._gateway.failed(call, error)
        else:
            self._gateway.returned(call, value)

    # -- generators --------------------------------------------------------------------------------

    def _await_item(self, call: Call, generator: ObjectRefGenerator[Any]) -> None:
        stream = generator._stream
        item = return_number(stream.number, stream.consumed + 1)
        if self._runtime.waiter.call_back(item, partial(self._arrived.append, call)):
            self._arrived.append(call)

    def _take_items(self, call: Call, generator: ObjectRefGenerator[Any]) -> None:
        """Pass on the items that are here, as long as the client reads."""
        gateway, runtime, stream = self._gateway, self._runtime, generator._stream
        has_taken = False
        while stream.arrived > stream.consumed:
            if gateway.is_behind(call):
                self._held.append(call)
                return
            try:
                value = runtime.getter.get_one(next(generator), None)
            except Exception as error:
                self._end_items(call, generator)
                gateway.failed(call, error)
                return
            gateway.yielded(call, value)
            has_taken = True
        end = generator.completed()
        if runtime.waiter.is_ready(end.key):
            try:
                count = runtime.getter.get_one(end, None)
            except Exception as error:
                self._end_items(call, generator)
                gateway.failed(call, error)
                return
            if stream.consumed >= count:
                self._end_items(call, generator)
                gateway.returned(call)
                return
        if has_taken:
            self._await_item(call, generator)

    def _end_items(self, call: Call, generator: ObjectRefGenerator[Any]) -> None:
        del self._awaited[call]
        stream, runtime = generator._stream, self._runtime
        with runtime.lock:  # The item after the last one never comes.
            runtime.session.callbacks.pop(return_number(stream.number, stream.consumed + 1), None)

    def go_on(self) -> bool:
        """Look at the generators that wait for readers; returns whether settle() has work."""
        if self._held:
            held, self._held = self._held, []
            for call in held:
                is_behind = self._gateway.is_behind(call)
                (self._held if is_behind else self._arrived).append(call)
        return bool(self._arrived)

    # -- names -------------------------------------------------------------------------------------

    def _look_up(self) -> None:
        """In a thread: ask the node for one name after the other."""
        while (name := self._names.get()) is not None:
            try:
                handle = named_handle(name, self._namespace)
                methods = None
                if handle is not None:
                    methods = {each: getattr(handle, each) for each in handle._specs}
            except Exception as error:
                self._loop.call_soon(self._gateway.not_asked, name, error)
            else:
                self._loop.call_soon(self._gateway.found, name, methods)

    def close(self) -> None:
        """Look up no more names."""
        self._names.put(None)
