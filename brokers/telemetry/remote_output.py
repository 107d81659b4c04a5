"""Sends printed lines to the nodes of their drivers, as output_window.py allows.

Results overtake the lines that wait. The node of an exiting driver therefore asks for the rest,
and waits for it under an idle timeout.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from math import inf

from zray.errors import ClusterError
from zray.protocol.codec import encode
from zray.protocol.ids import NodeId, node_of
from zray.protocol.limits import GOODBYE_TIMEOUT_S
from zray.protocol.peer_messages import FlushOutput, Output, OutputAck, OutputProbe

from ..peers.members import LocalNode
from ..processes.loop import SWEEP_S
from .output_window import CHUNK_BYTES, Chunk, OutputWindow

Line = tuple[str, bool, str]
"""The label of the worker, whether the line went to stderr, and the text."""

POLL_S = 0.01
IDLE_S = 0.9 * GOODBYE_TIMEOUT_S
"""The node gives up before an exiting driver does, so that the driver learns what it has missed."""
_RECENT_S = 4.0
"""A node that has sent no line for this long is not asked for its queue."""


class RemoteOutput:
    """Both ends of the flow control of printed lines, on one node.

    Args:
        end_job: queues the last lines of a job whose driver exits on another node.
    """

    def __init__(self, local: LocalNode, end_job: Callable[[str], Awaitable[None]]) -> None:
        self._end_job = end_job
        self._kept_alive: set[str] = set()
        self._members, self._loop = local.members, local.loop
        self._windows: dict[str, OutputWindow] = {}
        """By job, while any of its lines is unacknowledged."""
        self._heard_at: dict[NodeId, float] = {}
        """The nodes that have sent lines lately. Only those can have more in a queue."""
        self._members.on_request(OutputProbe, self._on_probe)
        self._members.on_request(FlushOutput, self._on_flush)
        self._loop.call_every(SWEEP_S, self._forget_silent)

    # -- the node of the workers -----------------------------------------------------------------

    def send(self, job: str, lines: list[Line]) -> None:
        node, is_new = node_of(bytes.fromhex(job)), job not in self._windows
        if is_new and node not in self._members:
            self._members.send(node, Output(job, lines))
            return
        window = self._windows.setdefault(job, OutputWindow())
        for part in _chunks(lines):
            window.put(Chunk(encode(Output(job, part)), len(part), self._loop.now))
        self._transmit(job, window.take(self._loop.now))
        if is_new:
            self._loop.spawn(self._await_acks(node, job, window))

    def keep_alive(self, job: str, has_lines: Callable[[], bool]) -> None:
        """Probe the driver's node while this one holds lines back, so that it asks for them."""
        node = node_of(bytes.fromhex(job))

        async def probe() -> None:
            while has_lines():
                with suppress(ClusterError):  # The next probe may find a new link.
                    await self._members.request(node, OutputProbe(), OutputAck)
                await self._loop.sleep(SWEEP_S)
            self._kept_alive.remove(job)

        if job not in self._kept_alive:
            self._kept_alive.add(job)
            self._loop.spawn(probe())

    def close(self) -> None:
        """Send the last lines of a stopping node, and the count of the others."""
        for job, window in self._windows.items():
            self._transmit(job, window.take_last())

    def _transmit(self, job: str, chunks: list[bytes]) -> None:
        node, window = node_of(bytes.fromhex(job)), self._windows[job]
        if chunks and window.dropped_lines:
            note = f"{window.dropped_lines} lines were dropped on a slow link: see workers.log"
            self._members.send(node, Output(job, [("node", True, note)]))
            window.dropped_lines = 0
        for packed in chunks:
            self._members.send_header(node, packed, ())

    async def _await_acks(self, node: NodeId, job: str, window: OutputWindow) -> None:
        try:
            while nbytes := window.in_flight_bytes:
                due_at = self._loop.now + self._members.round_trip_s(node)
                await self._members.request(node, OutputProbe(), OutputAck)
                window.on_ack(nbytes, self._loop.now - due_at)
                self._transmit(job, window.take(self._loop.now))
        except ClusterError:  # The link has ended. A new one may still deliver the count.
            self._transmit(job, window.take_last())
        del self._windows[job]

    async def _on_flush(self, _peer: NodeId, message: FlushOutput) -> OutputAck:
        """Send the lines that are queued now. Later ones get one window, as they may never end."""
        await self._end_job(message.job)
        if (window := self._windows.get(message.job)) is not None:
            window.begin_flush()
            while window.is_flushing:
                await self._loop.sleep(POLL_S)
            if last := window.take_last():
                self._transmit(message.job, last)
        return OutputAck()

    # -- the node of the driver ------------------------------------------------------------------

    async def _on_probe(self, peer: NodeId, _message: OutputProbe) -> OutputAck:
        self._heard_at[peer] = self._loop.now
        return OutputAck()

    def on_lines(self, peer: NodeId) -> None:
        """Restart the idle timeout of a node that uses flow control."""
        if peer in self._heard_at:
            self._heard_at[peer] = self._loop.now

    def _forget_silent(self) -> None:
        oldest = self._loop.now - _RECENT_S
        self._heard_at = {node: at for node, at in self._heard_at.items() if at > oldest}

    async def fetch_rest(self, job: str) -> list[NodeId]:
        """Wait for a job's queued lines while they arrive. Return the nodes that may have more."""
        waiting = {node: self._loop.now for node in self._heard_at if node in self._members}
        unlinked: list[NodeId] = []
        self._heard_at.update(waiting)

        async def fetch(node: NodeId) -> None:
            try:
                await self._members.request(node, FlushOutput(job=job), OutputAck)
            except ClusterError:
                unlinked.append(node)
            del waiting[node]

        for node in list(waiting):
            self._loop.spawn(fetch(node))
        while any(self._heard_at.get(node, -inf) > self._loop.now - IDLE_S for node in waiting):
            await self._loop.sleep(POLL_S)
        return [*unlinked, *waiting]


def _chunks(lines: list[Line]) -> Iterator[list[Line]]:
    begin = nbytes = 0
    for end, (label, _is_stderr, text) in enumerate(lines, 1):
        nbytes += len(label) + len(text)
        if nbytes >= CHUNK_BYTES or end == len(lines):
            yield lines[begin:end]
            begin, nbytes = end, 0
