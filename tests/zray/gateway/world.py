"""Drives the gateway's state machine with plain Python objects, without sockets.

World acts as the I/O layer: it looks up actors, decodes arguments as a worker does, runs methods
and collects replies. A coroutine that blocks stays open until its call is cancelled.
"""

import inspect
from collections.abc import Callable, Iterator
from typing import Any

from zray import errors
from zray.gateway.calls import Gateway
from zray.gateway.clients import Call, Frames
from zray.gateway.exports import Exports
from zray.serialization import blob


class World:
    """One gateway. ``actors`` maps names to objects."""

    def __init__(self, actors: dict[str, Any], exports: Exports, *, timeout_s: float = 60) -> None:
        self.actors = actors
        self.gateway = Gateway(exports, timeout_s=timeout_s)
        self.running: dict[Call, Any] = {}
        """Calls whose coroutines are blocked."""
        self.begun = 0
        self.notes: list[str] = []
        self.cuts: list[bytes] = []
        self.got: dict[bytes, list[list[bytes]]] = {}
        """The messages that each client has received, without the routing id."""
        self.takes: Callable[[bytes], bool] = lambda routing_id: True
        """Whether a client's connection accepts another message."""

    def say(self, routing_id: bytes, *messages: list[bytes]) -> None:
        """Deliver these messages from a client in one batch."""
        if routing_id not in self.gateway.clients:
            self.gateway.on_connected(routing_id, 0.0)
        self.gateway.on_messages([[routing_id, *frames] for frames in messages])

    def hear(self, routing_id: bytes) -> list[list[bytes]]:
        """Run all pending work, and return the client's new messages."""
        self.work()
        return self.got.pop(routing_id, [])

    def work(self) -> None:
        """Execute the state machine's commands until none are left."""
        gateway, commands = self.gateway, self.gateway.commands
        while commands.lookups or commands.calls or commands.cancels:
            finds, commands.lookups = commands.lookups, []
            for name in finds:
                self.find(name)
            calls, commands.calls = commands.calls, []
            for call, data in calls:
                self.begun += 1
                self.run(call, data)
            cancels, commands.cancels = commands.cancels, []
            for call in cancels:
                self.cancel(call)
            gateway.check()
        gateway.deliver(self.send)
        if gateway.has_work:  # The replies have made room for held calls.
            self.work()
        self.notes += commands.log_lines
        self.cuts += commands.disconnects
        commands.log_lines, commands.disconnects = [], []
        gateway.check()

    def find(self, name: str) -> None:
        actor = self.actors.get(name)
        methods = None if actor is None else dict(inspect.getmembers(actor, callable))
        self.gateway.on_actor_found(name, methods)

    def run(self, call: Call, data: bytes) -> None:
        """Run a method as a worker does, until it returns or blocks."""
        assert call.method is not None
        try:
            args, kwargs = blob.decode(data)
            value = call.method.handle(*args, **kwargs)
            if inspect.iscoroutine(value):
                value.send(None)
                self.running[call] = value
                return
            if isinstance(value, Iterator):
                for item in value:
                    self.gateway.on_yielded(call, item)
                value = None
        except Exception as error:
            self.gateway.on_failed(call, reported(error))
        else:
            self.gateway.on_returned(call, value)

    def cancel(self, call: Call) -> None:
        if call in self.running:  # Otherwise the call has finished.
            self.running.pop(call).close()
            self.gateway.on_failed(call, errors.TaskCancelledError("cancelled while it ran"))

    def send(self, frames: Frames) -> bool:
        routing_id = bytes(frames[0])
        if not self.takes(routing_id):
            return False
        self.got.setdefault(routing_id, []).append([bytes(frame) for frame in frames[1:]])
        return True

    def close(self) -> None:
        for coroutine in self.running.values():
            coroutine.close()


def reported(error: Exception) -> errors.ZrayError:
    """Wrap a method's exception as its caller would receive it."""
    if isinstance(error, errors.ZrayError):
        return error
    return errors.TaskError.from_exception(
        error, function_name="method", pid=1, node_id="aa"
    ).as_instanceof_cause()
