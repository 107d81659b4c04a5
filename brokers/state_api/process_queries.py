"""Queries the drivers and workers of this node for their state and their latest events.

A request goes over the control channel, whose reader thread never runs user code and inspects the
other threads' frames. A busy process can therefore reply, and tasks pay nothing for being
observable. The node collects the replies until all have arrived or the timeout expires.
"""

from collections.abc import Mapping
from typing import Any

from msgspec import Struct, field

from zray.errors import ClusterError, RemoteProtocolError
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
from zray.protocol.rows import QueueWait, ShardCounts

from ..processes.loop import Loop
from ..processes.registry import Process, Processes
from ..processes.requests import PendingRequests
from ..processes.sender import ProcessSender
from .scatter_gather import GatherResult, ScatterGather

States = tuple[dict[bytes, Mapping[str, Any]], dict[bytes, str]]
"""The state of each process that has replied, and the reason for each one that has not."""
_DIED = "it has died"


class ProcessQueries:
    """The queries of one node to its own processes."""

    def __init__(self, processes: Processes, sender: ProcessSender, loop: Loop) -> None:
        self._processes = processes
        self._sender = sender
        self._requests = PendingRequests(loop)
        self._scatter_gather = ScatterGather(loop, 4 * QUERIES_MAX)

    async def query_all(self) -> States:
        """Query every driver and worker. One that exits meanwhile is not reported as missing."""
        processes = [key for key, each in self._processes.by_id.items() if each.role != "observer"]
        states, missing = await self.query(processes, None)
        return states, {each: reason for each, reason in missing.items() if reason != _DIED}

    async def query(self, processes: list[bytes], about: bytes | None) -> States:
        """Query some processes, optionally ``about`` one object (zray/client/debug_state.py)."""

        async def read(process_id: bytes, result: GatherResult) -> None:
            process = self._processes.by_id.get(process_id)
            if process is None or process.role == "observer":
                raise ClusterError("it does not exist (any more)")
            if process.control_channel.outbound_bytes > CONTROL_BACKLOG_BYTES_MAX:
                raise ClusterError("it is not reading its control channel")
            state = await self._requests.request(
                process_id,
                lambda number: self._sender.notify(
                    process_id, messages.StateRequest(number, about)
                ),
                PROCESS_STATE_S,
            )
            if state.get("error") is not None:
                raise ClusterError(f"it could not report its state: {state['error']}")
            result.add_page(process_id, [state])

        result = await self._scatter_gather.run(processes, read, rows_max=len(processes))
        return {source: rows[0] for source, rows in result.rows.items()}, result.missing

    async def flush_events(self) -> None:
        """Wait until each worker has sent its latest events, has died or has timed out."""

        async def read(worker: bytes, _result: GatherResult) -> None:
            await self._requests.request(
                worker,
                lambda number: self._sender.notify(worker, messages.EventsRequest(number)),
                EVENTS_REPLY_S,
            )

        workers = [key for key, each in self._processes.by_id.items() if each.role == "worker"]
        await self._scatter_gather.run(workers, read, rows_max=0)

    def on_events_sent(self, worker: Process, number: int) -> None:
        """Record that a worker has sent the last EVENTS message for a request."""
        self._requests.on_reply(worker.process_id, number, {})

    def on_state(self, process: Process, number: int, state: dict[str, Any]) -> None:
        """Handle STATE.

        Raises:
            RemoteProtocolError: the state is malformed.
        """
        check_state(state)
        self._requests.on_reply(process.process_id, number, state)

    def process_died(self, process_id: bytes) -> None:
        """Stop waiting for a process that has exited."""
        self._requests.peer_lost(process_id, _DIED)


def check_state(state: dict[str, Any]) -> None:
    """Raise RemoteProtocolError if a process's state report is malformed."""
    if not matches(state, _State):
        raise RemoteProtocolError("STATE with malformed rows")


class _Awaited(Struct, kw_only=True):
    waits_for: list[ObjectId] = []
    unlisted: Count = 0


class _Wait(_Awaited, kw_only=True):
    name: str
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


class _Edges(Struct):
    objects: list[list[ObjectId]] = []
    calls: list[list[ObjectId]] = []
    signal: str = ""


class _State(Struct):
    """The keys of a state report on which the queries rely."""

    running: list[_Running] = []
    queued: list[_Work] = []
    queued_count: int = 0
    held: list[_Work] = []
    unsent: list[_Work] = []
    unread: list[ObjectId] = []
    awaited: _Awaited = field(default_factory=_Awaited)
    threads: list[_Wait] = []
    timers: list[tuple[str, Seconds | None, Seconds | None, Count]] = []
    shards: list[ShardCounts] = []
    queue_waits: list[QueueWait] = []
    loop_stack: list[str] = []
    about: _About = field(default_factory=_About)
    edges: _Edges = field(default_factory=_Edges)
