"""Queries the drivers and workers of this node for their state and their latest events.

A request goes over the control channel, whose reader thread never runs user code and inspects the
other threads' frames. A busy process can therefore reply, and tasks pay nothing for being
observable. The node collects the replies until all have arrived or the timeout expires.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from msgspec import Struct, field

from zray.errors import RemoteProtocolError
from zray.protocol import messages
from zray.protocol.codec import matches
from zray.protocol.fields import Count, ObjectId, Seconds
from zray.protocol.ids import OBJECT_ID_BYTES
from zray.protocol.limits import (
    CONTROL_BACKLOG_BYTES_MAX,
    EVENTS_REPLY_S,
    PROCESS_STATE_S,
    QUERIES_MAX,
)

from ..processes.loop import Loop
from ..processes.registry import Process, Processes
from ..processes.sender import ProcessSender
from .scatter_gather import GatherResult, ScatterGather

StatesCallback = Callable[[dict[bytes, Mapping[str, Any]], dict[bytes, str]], None]
"""A callback that is called once, with the state of each process and the reasons for the
missing."""
_DIED = "it has died"


class ProcessQueries:
    """The queries of one node to its own processes."""

    def __init__(self, processes: Processes, sender: ProcessSender, loop: Loop) -> None:
        self._processes = processes
        self._sender = sender
        self._loop = loop
        self._scatter_gather = ScatterGather(
            reply_s=PROCESS_STATE_S, timeout_s=PROCESS_STATE_S, open_max=4 * QUERIES_MAX
        )
        self._callbacks: dict[int, StatesCallback] = {}

    def __bool__(self) -> bool:
        return bool(self._scatter_gather)

    def query_all(self, callback: StatesCallback) -> None:
        """Query every driver and worker. One that exits meanwhile is not reported as missing.

        Raises:
            ClusterError: too many queries are in progress.
        """
        processes = self._processes.by_id.values()

        def on_states(states: dict[bytes, Mapping[str, Any]], missing: dict[bytes, str]) -> None:
            callback(states, {each: reason for each, reason in missing.items() if reason != _DIED})

        self.query(
            [each.process_id for each in processes if each.role != "observer"], None, on_states
        )

    def query(
        self, processes: Iterable[bytes], about: bytes | None, callback: StatesCallback
    ) -> None:
        """Query some processes, optionally ``about`` one object (zray/client/debug_state.py).

        Raises:
            ClusterError: too many queries are in progress.
        """
        sources = list(processes)
        number = self._scatter_gather.start(sources, rows_max=len(sources), now=self._loop.now)
        self._callbacks[number] = callback
        for process_id in sources:
            process = self._processes.by_id.get(process_id)
            if process is None or process.role == "observer":
                self._scatter_gather.failed(number, process_id, "it does not exist (any more)")
            elif process.control_channel.outbound_bytes > CONTROL_BACKLOG_BYTES_MAX:
                self._scatter_gather.failed(
                    number, process_id, "it is not reading its control channel"
                )
            else:
                self._sender.notify(process_id, messages.StateRequest(number, about))

    def request_events(self, then: Callable[[], None]) -> None:
        """Ask the workers for their events, and call ``then`` on completion or timeout.

        Raises:
            ClusterError: too many queries are in progress.
        """
        processes = self._processes.by_id.values()
        workers = [each.process_id for each in processes if each.role == "worker"]
        number = self._scatter_gather.start(
            workers, rows_max=len(workers), now=self._loop.now, reply_s=EVENTS_REPLY_S
        )
        self._callbacks[number] = lambda _states, _missing: then()
        for process_id in workers:
            self._sender.notify(process_id, messages.EventsRequest(number))

    def on_events_sent(self, worker: Process, number: int) -> None:
        """Record that a worker has sent the last EVENTS message for a request."""
        self._scatter_gather.add_page(
            number, worker.process_id, [{}], more=False, now=self._loop.now
        )

    def on_state(self, process: Process, number: int, state: dict[str, Any]) -> None:
        """Handle STATE.

        Raises:
            RemoteProtocolError: the state is malformed.
        """
        error = state.get("error")
        if error is not None:
            self._scatter_gather.failed(
                number, process.process_id, f"it could not report its state: {error}"
            )
            return
        check_state(state)
        now = self._loop.now
        self._scatter_gather.add_page(number, process.process_id, [state], more=False, now=now)

    def process_died(self, process_id: bytes) -> None:
        """Stop waiting for a process that has exited."""
        self._scatter_gather.source_lost(process_id, _DIED)

    def tick(self, now: float) -> None:
        """Apply timeouts and complete the finished queries."""
        self._scatter_gather.tick(now)
        while self._scatter_gather.commands:
            commands, self._scatter_gather.commands = self._scatter_gather.commands, []
            for command in commands:
                if isinstance(command, GatherResult):
                    states = {source: rows[0] for source, rows in command.rows.items()}
                    self._callbacks.pop(command.number)(states, command.missing)


def check_state(state: dict[str, Any]) -> None:
    """Raise RemoteProtocolError if a process's state report is malformed."""
    if not matches(state, _State):
        raise RemoteProtocolError("STATE with malformed rows")


class _Wait(Struct, kw_only=True):
    name: str
    waits_for: list[ObjectId] = []
    stack: list[str] = []
    since_s: float | None = None


class _Work(_Wait, kw_only=True):
    task: ObjectId
    actor: bytes
    count: int = 1

    def __post_init__(self) -> None:
        if len(self.actor) not in (0, OBJECT_ID_BYTES):
            raise ValueError("a malformed actor id")


class _Running(_Work, kw_only=True):
    direct: bool


class _About(_Wait, kw_only=True):
    name: str = ""
    state: str = ""
    how: str = ""
    worker: bytes = b""
    actor: bytes = b""
    ahead: int = 0
    first: int = 0


class _State(Struct):
    """The keys of a state report on which the queries rely."""

    running: list[_Running] = []
    queued: list[_Work] = []
    queued_count: int = 0
    held: list[_Work] = []
    unsent: list[_Work] = []
    unread: list[ObjectId] = []
    awaited: list[ObjectId] = []
    threads: list[_Wait] = []
    timers: list[tuple[str, Seconds | None, Seconds | None, Count]] = []
    about: _About = field(default_factory=_About)
