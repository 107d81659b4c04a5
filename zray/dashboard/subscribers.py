"""Polls the node once a second while browsers are connected, and broadcasts the updates.

Each subscriber has its own bounded queue, so a slow one never delays the others. It normally
receives only the changed sections, and a full snapshot after it has missed a message. An
unresponsive node is reported within three seconds, and polled until it answers again.
"""

import asyncio
import json
import time
from collections.abc import AsyncIterator, Callable
from typing import Any, Protocol

from zray import errors
from zray.protocol import knobs

from .view_model import ViewModel

VIEWERS_MAX = knobs.raises(32)
"""The number of browsers that one dashboard serves. A further one gets an HTTP error."""
ROUND_S = 1.0
SILENT_S = 2.0
"""The time without a reply after which the node is reported as unresponsive."""
_QUEUE_LEN = knobs.rebuilds(4)
"""The updates queued for one browser. If it misses one, it gets a snapshot."""
_DUTY_CYCLE_MAX = knobs.tunes(0.1)
"""The largest fraction of its time that the dashboard spends on queries."""
PAUSE_S_MAX = knobs.tunes(3.0)
"""The limit on the pause between rounds, because a stalled node also makes a round slow."""


class Source(Protocol):
    """The interface of Poller, which tests replace."""

    def poll(self) -> dict[str, Any]:
        """Return the results of one round of queries."""
        ...

    def explain(self, task_id: str) -> list[dict[str, Any]]:
        """Return the reasons why a task waits."""
        ...

    def close(self) -> None:
        """Disconnect."""
        ...


class _Subscriber:
    def __init__(self) -> None:
        self.queue: asyncio.Queue[bytes] = asyncio.Queue(_QUEUE_LEN)
        self.needs_snapshot = True
        """The next message must be a full snapshot."""


class Subscribers:
    """The browsers that are connected to one dashboard.

    Args:
        source: the blocking source of data, which is called in a thread.
        clock: returns the Unix time.
    """

    def __init__(self, source: Source, clock: Callable[[], float] = time.time) -> None:
        self._source = source
        self._clock = clock
        self._subscribers: set[_Subscriber] = set()
        self._model = ViewModel()
        self._sections: dict[str, Any] = {}
        self._poll_task: asyncio.Task[None] | None = None

    @property
    def is_full(self) -> bool:
        if len(self._subscribers) < VIEWERS_MAX:
            return False
        knobs.reached("VIEWERS_MAX")
        return True

    async def messages(self) -> AsyncIterator[bytes]:
        """Subscribe, and yield server-sent events until the consumer stops."""
        subscriber = _Subscriber()
        self._subscribers.add(subscriber)
        if self._poll_task is None:
            self._poll_task = asyncio.create_task(self._poll_loop())
        try:
            while message := await subscriber.queue.get():
                yield message
        finally:
            self._subscribers.discard(subscriber)

    def end(self) -> None:
        """End all event streams, because the server is shutting down."""
        for subscriber in self._subscribers:
            if subscriber.queue.full():
                subscriber.queue.get_nowait()
            subscriber.queue.put_nowait(b"")

    async def _poll_loop(self) -> None:
        """Poll and broadcast until no subscriber is left."""
        try:
            while self._subscribers:
                started_at = time.monotonic()
                await self._round()
                took_s = time.monotonic() - started_at
                pause_s = min(took_s / _DUTY_CYCLE_MAX - took_s, PAUSE_S_MAX)
                await asyncio.sleep(max(ROUND_S - took_s, pause_s))
        finally:
            self._poll_task = None
            await asyncio.to_thread(self._source.close)

    async def _round(self) -> None:
        polling = asyncio.create_task(asyncio.to_thread(self._poll))
        while not (await asyncio.wait({polling}, timeout=SILENT_S))[0]:
            self._broadcast({"lost": f"the node has not answered for {SILENT_S:g} s"})
        try:
            sections, spans, cost_ms = polling.result()
        except errors.ZrayError as error:
            self._broadcast({"lost": str(error)})
            return
        changed = {
            name: section
            for name, section in sections.items()
            if self._sections.get(name) != section
        }
        self._sections = sections
        history = list(self._model.history)
        metadata = {"at": self._clock(), "cost_ms": cost_ms}
        self._broadcast(
            {**metadata, **changed, "spans": spans, "past": history[-1:]},
            lambda: {
                **metadata,
                **sections,
                "all_spans": list(self._model.spans.recent),
                "past": history,
            },
        )

    def _poll(self) -> tuple[dict[str, Any], list[Any], float]:
        started_at = time.perf_counter()
        model, now = self._model, self._clock()
        results = self._source.poll()
        for name, task_id in model.tasks_to_explain(results, now):
            try:
                model.on_explained(name, self._source.explain(task_id), now)
            except errors.UserError:
                # The task has started or finished in the meantime.
                model.on_explained(name, [], now)
        sections, spans = model.sections(results, now)
        return sections, spans, round(1000 * (time.perf_counter() - started_at), 1)

    def _broadcast(self, message: Any, snapshot: Callable[[], Any] | None = None) -> None:
        """Queue a message for all subscribers, or the snapshot for those that have missed one."""
        packed: dict[bool, bytes] = {}
        for subscriber in self._subscribers:
            if subscriber.queue.full():
                knobs.reached("_QUEUE_LEN")
                subscriber.needs_snapshot = True
                continue
            use_snapshot = subscriber.needs_snapshot and snapshot is not None
            if use_snapshot not in packed:
                packed[use_snapshot] = _event(snapshot() if use_snapshot and snapshot else message)
            subscriber.queue.put_nowait(packed[use_snapshot])
            subscriber.needs_snapshot = subscriber.needs_snapshot and not use_snapshot


def _event(message: Any) -> bytes:
    return b"data: " + json.dumps(message, separators=(",", ":")).encode() + b"\n\n"
