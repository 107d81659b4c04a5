"""A program of its own as the place of its actors: what process() runs for the cluster.

What    Service takes calls as a worker does, and runs them in the turns that the program's loop
        gives it, by the same runner as a worker's. Its actors are the objects that serve() was
        given; they stay the program's when they end.
Never   ends the process, changes its environment or where it looks for modules, or waits for a
        consumer or caller. Unpickles what is sent to an object that takes data only.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from zray import errors
from zray.actor import ActorExit, ActorHandle
from zray.client.actor_client import STREAMING
from zray.client.core_worker import Runtime
from zray.client.debug_state import install
from zray.client.task_context import Execution
from zray.protocol import messages, outcome
from zray.protocol.packing import unpackb
from zray.store.started_calls import Notes

from .. import current_task
from ..execution_context import Workplace
from ..methods.actor_executor import ActorRunner
from ..telemetry.events import Stretch
from ..telemetry.stack_dump import Running
from ..work_queue import ActorCall, ActorEnd, ActorStart
from .argument_wait import AbsentArguments
from .generators import PacedStreams

_log = logging.getLogger("zray")
_OVER = object()
_ONLY_LIFE = 0
"""The incarnation of an object that is served: it has no other."""


class Service(Workplace):
    """The actors that live in this program.

    Args:
        runtime: of the process, which the program's loop drives.
        wake: called (any thread) when there is something to run.
    """

    def __init__(self, runtime: Runtime, wake: Callable[[], None]) -> None:
        super().__init__(runtime, Notes(-1, -1))
        self.shared = True
        self.paced = self.streams = PacedStreams(
            self.values, self.outbound, wake=wake, failed=self._stream_failed
        )
        self._wake = wake
        self._absent = AbsentArguments(runtime, wake)
        self._events: deque[Iterator[None]] = deque()
        """Events on their way: one message of them in a turn."""
        self.actors = ActorRunner(self)
        self._offered: dict[bytes, Any] = {}
        """Objects whose actors have not begun, by what stands for their class."""
        self._handles: dict[bytes, ActorHandle] = {}
        """One of each actor here: it lives on when nobody else has any."""
        self._data_only: set[bytes] = set()
        self._raised: BaseException | None = None
        runtime.hooks.on_work = self._on_message
        runtime.hooks.before_flush = self.outbound.gather
        runtime.sender.unsent += (self.outbound.unsent,)
        runtime.hooks.send_reports = self._send_events
        runtime.hooks.before_kill = self._on_kill
        runtime.hooks.execution = self._execution
        runtime.hooks.on_submitted = lambda number: current_task.note_child(runtime, number)
        runtime.connection.control_handlers[messages.END_ACTOR] = self._on_end_actor
        runtime.connection.control_handlers[messages.INTERRUPT] = self._on_interrupt
        runtime.connection.control_handlers[messages.EVENTS_WANTED] = self._send_events
        install(runtime, Running(self, self.actors).details)

    def run_async_on(self, loop: asyncio.AbstractEventLoop) -> None:
        """Run async methods on the loop that runs in the calling thread."""
        here = self.actors.loop
        if here is None or here.loop.is_closed():
            self.actors.make_loop(loop)

    # -- which objects ---------------------------------------------------------------------------

    def offer(self, value: Any) -> bytes:
        """Take an object that is to be an actor; returns what stands for its class."""
        identity = os.urandom(16)
        self._offered[identity] = value
        return identity

    def withdraw(self, identity: bytes) -> None:
        """It is to be none after all."""
        self._offered.pop(identity, None)

    def keep(self, actor: bytes, handle: ActorHandle) -> None:
        """An object is an actor from here on, until it is killed or our session ends."""
        living = self.runtime.session.actors.routes
        self._handles = {each: its for each, its in self._handles.items() if each in living}
        self._handles[actor] = handle

    # -- the program's turns ---------------------------------------------------------------------

    def work(self, until: float) -> bool:
        """Run what has arrived, for so long; returns whether there is more to do now.

        Raises what the program itself is to get: Ctrl-C, or sys.exit() in the handler of a signal.

        Args:
            until: in the time of time.monotonic(). What has begun then is ended.
        """
        self.main_thread = threading.get_ident()  # That of the last turn may have ended.
        items, kept, stretch = (
            self.queue.items,
            self.runtime.connection.transport.kept,
            self.events.stretch,
        )
        if self._events and next(self._events[0], _OVER) is _OVER:
            self._events.popleft()
        while self._absent.ready and time.monotonic() < until:
            call, held = self._absent.take()
            self.actors.call(call)
            self.runtime.garbage.extend(held)
        while items and not (kept and self.is_full):
            self._perform(items.popleft())
            if self._raised is not None or time.monotonic() >= until:
                break
        if self.paced.ready and self._raised is None:
            self.paced.go_on(until)
        ended = time.monotonic()
        if self.outbound.unsent:
            self.outbound.flush()  # Somebody may be waiting for it: all else can wait for that.
        if stretch.count:
            stretch.close(ended)
        if self._raised is not None:
            self._raise()
        if self.paced.ready or self._absent.ready or self._events:
            return True
        return bool(items) and not self.is_full

    def _perform(self, item: Any) -> None:
        actors, absent = self.actors, self._absent
        if type(item) is ActorCall:
            if item.actor in self._data_only and self._is_refused(item):
                return
            takes_others = item.arguments[0] == outcome.RECORD
            if not ((takes_others or absent.lines) and absent.holds_back(item)):
                actors.call(item)
        elif type(item) is ActorStart:
            if item.details.get("data_only"):
                self._data_only.add(item.actor)
            actors.start(item)
            self.withdraw(item.class_id)
            self.runtime.sender.flush()  # The call behind it may take a minute.
        elif type(item) is ActorEnd:
            actors.end(item)

    def _execution(self) -> Execution | None:
        """Return what the caller is part of: other threads are the program's own."""
        running = current_task.local.get()
        if running is None and threading.get_ident() == self.main_thread:
            return current_task.main
        return running

    def _raise(self) -> None:
        error, self._raised = self._raised, None
        assert error is not None
        self.runtime.sender.flush()
        self.runtime.connection.wakeup.set()  # If the program goes on, so do we.
        raise error

    # -- what arrives ----------------------------------------------------------------------------

    def _on_message(self, sender: bytes, message: list[Any], _payloads: list[bytes]) -> None:
        _version, kind, _payload_count, *fields = message
        items = self.queue.items
        if kind == messages.CALL:
            (rows, incarnation), now = fields, time.monotonic()
            items.extend([ActorCall(sender, row, incarnation, now) for row in rows])
        elif kind == messages.START_ACTOR:
            items.extend(map(ActorStart, *fields))
        elif kind == messages.CONSUMED:
            self.outbound.consumed(sender, *fields)
        self._wake()  # It may have been read by a thread that waits for something else.

    def _send_events(self, question: int | None = None) -> None:
        """To pack those of half a second at once would hold up the program for milliseconds."""
        self._events.append(self.events.send_in_parts(question))

    def _is_refused(self, call: ActorCall) -> bool:
        """Whether a call has more in it than data; its caller is told, and nothing is unpickled."""
        overrides: dict[str, Any] = {}
        if isinstance(call.method, bytes):
            _name, _group, overrides, *_key = unpackb(call.method)
        if outcome.is_data(call.arguments) and "retry" not in overrides:
            return False
        error = errors.SecurityError(
            "this actor takes data only, and the call has pickles in it, which are code: call it by"
            " a handle that zray.get_actor() returns"
        )
        self.actors.calls.reply_all(call, self.values.make_error(error, "the call"))
        return True

    # -- ends ------------------------------------------------------------------------------------

    def _on_end_actor(self, actor: bytes, incarnation: int, killed: bool) -> None:
        end = ActorEnd(actor, incarnation, killed=bool(killed))
        if end.killed:
            self._end_killed(end)  # Now, not behind the calls that it is to prevent.
            self.runtime.sender.notify(messages.ACTOR_KILLED, end.actor, end.incarnation)
        else:
            self.runtime.receiver.read_pending()
            self.queue.items.append(end)

    def _on_kill(self, actor: bytes, cause: bytes) -> None:
        """This program kills an actor: one of its own ends here, or the node would wait for us."""
        if actor in self._handles:
            self._end_killed(ActorEnd(actor, _ONLY_LIFE, killed=True))
            self.runtime.sender.notify(messages.ACTOR_EXIT, actor, cause)

    def _end_killed(self, end: ActorEnd) -> None:
        self.actors.kill(end)
        self.paced.keep_those_of(self.actors.instances)

    def _on_interrupt(self, client: bytes, first: int, item: int, recursive: bool) -> None:
        self.runtime.receiver.read_pending()
        running = self.paced.cancel(client, first + item)
        if running is None:
            self.actors.cancel(client, first + item, recursive)
            return
        its = client, first + item, running.name
        found = self.actors.calls.cancelled_outcome(*its, had_begun=True)
        self.outbound.reply(client, first + item, found, True)
        if recursive:
            current_task.cancel_children(self.runtime, running.unwanted)

    def _stream_failed(self, running: Execution, error: BaseException) -> None:
        instance = self.actors.instances.get(running.place.actor_id)
        if instance is not None:
            row = [instance.actor, running.number, running.name, STREAMING, b""]
            call = ActorCall(running.client, row, instance.incarnation)
            self.actors.calls.failed(instance, call, running, running.name, error)

    def close(self) -> None:
        """End all actors here: their callers hear why. The objects stay as they are."""
        for instance in list(self.actors.instances.values()):
            reason = "the program that served it has closed its session"
            executor = instance.executor
            self.actors.dismiss(instance, reason, where="close()")
            if executor is not None:
                executor.abandon(instance)
        self.paced.keep_those_of(())
        self._handles.clear()

    # -- what runners ask ------------------------------------------------------------------------

    def load_code(self, identity: bytes) -> Any:
        """Return what makes the instance of an actor: it is there."""
        value = self._offered[identity]
        return lambda: value

    def linger(self, _stretch: Stretch | None = None, *, more: bool = False) -> None:
        """Results leave at the end of the turn."""

    def tell_failure(self, label: str, error: BaseException) -> None:
        """Say in the program's log what nobody waits for."""
        _log.error("zray: %s raised", label, exc_info=error)

    def show_held(self, _resources: Mapping[str, int], _gpus: list[str]) -> None:
        """A program sees what it sees."""

    def run_exit_functions(self) -> None:
        """The program goes on."""

    def passes_on(self, error: BaseException) -> bool:
        """Ctrl-C and sys.exit() are the program's, but for exit_actor(): work() raises them."""
        if not isinstance(error, (KeyboardInterrupt, SystemExit)) or isinstance(error, ActorExit):
            return False
        self._raised = error
        self._wake()  # An async method is not run by work().
        return True

    def crash(self, status: int) -> None:
        """Raise: a program ends when it likes."""
        raise AssertionError(f"a node ends no program: status {status}")

    def leave(self, reason: str) -> None:
        """Raise: a program ends when it likes."""
        raise AssertionError(f"a node ends no program: {reason}")
