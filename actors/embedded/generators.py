"""Runs generators in an embedding program, which must never block on a consumer.

run_call() only registers a generator. Each iteration of the program's loop calls advance_all(),
which takes one item from each ready generator in round-robin order, so other calls run in between.
"""

import time
from collections import deque
from collections.abc import Callable, Container, Iterator
from typing import Any

from zray.client.task_context import Execution

from .. import current_task
from ..actor_call import ActorCall
from ..generators import GeneratorRunner, ItemSender, iterator_of
from ..methods.instance import Method
from ..result_batcher import ResultBatcher
from ..tasks.cancellation import END, advance
from ..values import ValueIO

_CallId = tuple[bytes, int]


class _Stream:
    """One running generator and its position."""

    __slots__ = ("backlog", "call", "items", "iterator", "running")

    def __init__(
        self,
        iterator: Iterator[Any],
        call: ActorCall,
        running: Execution,
        backlog: int,
        items: ItemSender,
    ) -> None:
        self.call = call
        self.iterator = iterator
        self.running = running
        self.backlog = backlog
        self.items = items


class NonBlockingGeneratorRunner(GeneratorRunner):
    """The generators of one embedding program.

    Args:
        wake: called from any thread when a paused generator may continue.
        failed: called with a generator's call, its execution and its exception.
    """

    def __init__(
        self,
        values: ValueIO,
        outbound: ResultBatcher,
        *,
        wake: Callable[[], None],
        failed: Callable[[ActorCall, Execution, BaseException], None],
    ) -> None:
        super().__init__(values, outbound)
        self._wake = wake
        self._failed = failed
        self._open: dict[_CallId, _Stream] = {}
        self._advancing: set[_CallId] = set()
        """The generators whose code is running. It may run a nested event loop."""
        self.ready: deque[_CallId] = deque()
        """The generators whose consumers have credit, in round-robin order."""

    def run_call(self, generator: Any, call: ActorCall, method: Method) -> None:
        """Register a generator. Its item count is sent after it has finished."""
        caller, client, number = call.execution, call.client, call.number
        assert caller is not None, "a generator is started outside of a method"
        # It needs its own execution, because the actor's is reused for the next call.
        running = Execution(client, number, caller.name, caller.info)
        running.method = call.method
        call_id = client, number
        items = ItemSender(self, client, number, call, method, method.backlog)
        running.origins = caller.origins
        stream = _Stream(iterator_of(generator), call, running, method.backlog, items)
        self.outbound.begin_stream(client, number)
        self.outbound.on_consumed(client, number, lambda: self._on_consumed(call_id))
        self._open[call_id] = stream
        self.ready.append(call_id)

    def _on_consumed(self, call_id: _CallId) -> None:
        """Wake a generator whose consumer has advanced or has gone (any thread)."""
        if call_id in self._open:
            self.ready.append(call_id)  # A duplicate entry is harmless.
            self._wake()

    def advance_all(self, until: float) -> None:
        """Advance the ready generators in turn until none is ready or the deadline has passed."""
        while self.ready:
            call_id = self.ready.popleft()
            stream = self._open.get(call_id)
            if (
                stream is not None
                and call_id not in self._advancing
                and self._step(call_id, stream)
            ):
                self.ready.append(call_id)
            if time.monotonic() >= until:
                return

    def _step(self, call_id: _CallId, stream: _Stream) -> bool:
        """Produce and send one item; return whether there is credit for the next."""
        outbound, running = self.outbound, stream.running
        client, number = call_id
        if not outbound.has_credit(client, number, stream.items.count, stream.backlog):
            return False  # The consumer has not advanced far enough.
        if outbound.fills_store(client, number):
            return False
        token = current_task.local.set(running)
        try:
            if not outbound.is_abandoned(client, number):
                self._advancing.add(call_id)
                value = advance(stream.iterator)
                self._advancing.discard(call_id)
                if call_id not in self._open:  # It was cancelled meanwhile.
                    _close_iterator(stream.iterator)
                    return False
                if value is not END:
                    stream.items.send(value)
                    return outbound.has_credit(client, number, stream.items.count, stream.backlog)
                stream.items.end()
            self._close(call_id)
            result = self.values.make_outcome(stream.items.count, client, number)
            outbound.reply(client, number, result, False)
        except BaseException as error:
            self._advancing.discard(call_id)
            self._close(call_id)
            self._failed(stream.call, running, error)
        finally:
            current_task.local.reset(token)
        return False

    def _close(self, call_id: _CallId) -> None:
        stream = self._open.pop(call_id, None)
        if stream is None:
            return
        self.outbound.end_stream(*call_id)
        if call_id not in self._advancing:
            _close_iterator(stream.iterator)

    def cancel(self, client: bytes, number: int) -> Execution | None:
        """Close a generator early; return its execution, or None if it is not running."""
        stream = self._open.get((client, number))
        if stream is None:
            return None
        stream.running.cancel(number)
        self._close((client, number))
        return stream.running

    def count(self, actor: bytes) -> int:
        return sum(stream.running.info.actor_id == actor for stream in self._open.values())

    def close_all_except(self, actors: Container[bytes]) -> None:
        """Close the generators of all other actors. The node notifies their consumers."""
        for call_id, stream in list(self._open.items()):
            if stream.running.info.actor_id not in actors:
                self._close(call_id)


def _close_iterator(iterator: Iterator[Any]) -> None:
    if (close := getattr(iterator, "close", None)) is not None:
        close()
