"""Generators in a program that must not wait: each goes on when its consumer has room.

What    run() begins a generator and returns; go_on() has the generators make their next values, one
        each in turns, as often as the program's loop comes by. Other calls run in between.
Never   waits for a consumer, or leaves a generator unclosed.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Container, Iterator
from typing import Any

from zray.client.task_context import Execution
from zray.protocol.ids import return_number

from .. import current_task
from ..generators import Streams, iterator_of
from ..result_batcher import Outbound
from ..tasks.cancellation import END, advance
from ..values import Values

_Key = tuple[bytes, int]


class _Stream:
    """One generator, and how far it is."""

    __slots__ = ("backlog", "index", "iterator", "running")

    def __init__(self, iterator: Iterator[Any], running: Execution, backlog: int) -> None:
        self.iterator = iterator
        self.running = running
        self.backlog = backlog
        self.index = 0


class PacedStreams(Streams):
    """The generators of one program.

    Args:
        values: of the program.
        outbound: the ways out.
        wake: called (any thread) when a generator may go on that had to wait.
        failed: called with what a generator has raised.
    """

    def __init__(
        self,
        values: Values,
        outbound: Outbound,
        *,
        wake: Callable[[], None],
        failed: Callable[[Execution, BaseException], None],
    ) -> None:
        super().__init__(values, outbound)
        self._wake = wake
        self._failed = failed
        self._open: dict[_Key, _Stream] = {}
        self.ready: deque[_Key] = deque()
        """Those that can go on, as their consumers have room, in the order of their turns."""

    def run(self, produced: Any, client: bytes, number: int, backlog: int) -> None:
        """Begin a generator; how many values it had is sent at its end."""
        caller = current_task.current()
        assert caller is not None, "it was made by a method"
        # Of its own: that of the actor is the next call's as soon as we return.
        running = Execution(client, number, caller.name, caller.place)
        key = client, number
        stream = _Stream(iterator_of(produced), running, backlog)
        self.outbound.begin_stream(client, number)
        self.outbound.on_consumed(client, number, lambda: self._moved(key))
        self._open[key] = stream
        self.ready.append(key)

    def _moved(self, key: _Key) -> None:
        """The consumer has taken something, or has gone (any thread)."""
        if key in self._open:
            self.ready.append(key)  # Perhaps once more: it finds no room then.
            self._wake()

    def go_on(self, until: float) -> None:
        """Have each that can make its next value, again and again, until then."""
        while self.ready:
            key = self.ready.popleft()
            stream = self._open.get(key)
            if stream is not None and self._step(key, stream):
                self.ready.append(key)
            if time.monotonic() >= until:
                return

    def _step(self, key: _Key, stream: _Stream) -> bool:
        """Make and send one value; returns whether there is room for the next."""
        outbound, running = self.outbound, stream.running
        client, number = key
        if not outbound.has_room(client, number, stream.index, stream.backlog):
            return False  # Its consumer has moved, and not far enough.
        token = current_task.local.set(running)
        try:
            if not outbound.is_abandoned(client, number):
                value = advance(stream.iterator)
                if value is not END:
                    item = return_number(number, stream.index + 1)
                    found = self.values.make_outcome(value, client, item)
                    outbound.send_item(client, number, stream.index, found)
                    stream.index += 1
                    return outbound.has_room(client, number, stream.index, stream.backlog)
            self._close(key)
            found = self.values.make_outcome(stream.index, client, number)
            outbound.reply(client, number, found, False)
        except BaseException as error:
            self._close(key)
            self._failed(running, error)
        finally:
            current_task.local.reset(token)
        return False

    def _close(self, key: _Key) -> None:
        stream = self._open.pop(key, None)
        if stream is None:
            return
        self.outbound.end_stream(*key)
        close = getattr(stream.iterator, "close", None)
        if close is not None:
            close()

    def cancel(self, client: bytes, number: int) -> Execution | None:
        """End a generator before its time; returns its execution, None where there is none."""
        stream = self._open.get((client, number))
        if stream is None:
            return None
        stream.running.cancel(number)
        self._close((client, number))
        return stream.running

    def keep_those_of(self, actors: Container[bytes]) -> None:
        """End the generators of all other actors: their consumers hear of it from the node."""
        for key, stream in list(self._open.items()):
            if stream.running.place.actor_id not in actors:
                self._close(key)
