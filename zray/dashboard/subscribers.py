"""Polls the node once a second while browsers are connected, and broadcasts the updates.

Each subscriber has its own bounded queue, so a slow one never delays the others. It normally
receives only the changed sections, and a full snapshot after it has missed a message. An
unresponsive node is reported within three seconds, and polled until it answers again.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncIterator, Callable
from typing import Any, Protocol

from zray import errors

from .view_model import Picture

VIEWERS_MAX = 32
ROUND_S = 1.0
SILENT_S = 2.0
"""The time without a reply after which the node is reported as unresponsive."""
_QUEUE_LEN = 4
_SHARE = 0.1
"""The largest fraction of its time that the dashboard spends on queries."""
REST_S_MAX = 3.0
"""The limit on the pause between rounds, because a stalled node also makes a round slow."""


class Source(Protocol):
    """The interface of Poller, which tests replace."""

    def look(self) -> dict[str, Any]:
        """Return the results of one round of queries."""
        ...

    def why(self, task_id: str) -> list[dict[str, Any]]:
        """Return the reasons why a task waits."""
        ...

    def close(self) -> None:
        """Disconnect."""
        ...


class _Viewer:
    def __init__(self) -> None:
        self.queue: asyncio.Queue[bytes] = asyncio.Queue(_QUEUE_LEN)
        self.is_behind = True
        """The next message must be a full snapshot."""


class Viewers:
    """The browsers that are connected to one dashboard.

    Args:
        source: the blocking source of data, which is called in a thread.
        clock: returns the Unix time.
    """

    def __init__(self, source: Source, clock: Callable[[], float] = time.time) -> None:
        self._source = source
        self._clock = clock
        self._viewers: set[_Viewer] = set()
        self._picture = Picture()
        self._sections: dict[str, Any] = {}
        self._looking: asyncio.Task[None] | None = None

    @property
    def is_full(self) -> bool:
        return len(self._viewers) >= VIEWERS_MAX

    async def messages(self) -> AsyncIterator[bytes]:
        """Subscribe, and yield server-sent events until the consumer stops."""
        subscriber = _Viewer()
        self._viewers.add(subscriber)
        if self._looking is None:
            self._looking = asyncio.create_task(self._look())
        try:
            while message := await subscriber.queue.get():
                yield message
        finally:
            self._viewers.discard(subscriber)

    def end(self) -> None:
        """End all event streams, because the server is shutting down."""
        for subscriber in self._viewers:
            if subscriber.queue.full():
                subscriber.queue.get_nowait()
            subscriber.queue.put_nowait(b"")

    async def _look(self) -> None:
        """Poll and broadcast until no subscriber is left."""
        try:
            while self._viewers:
                started_at = time.monotonic()
                await self._round()
                took_s = time.monotonic() - started_at
                pause_s = min(took_s / _SHARE - took_s, REST_S_MAX)
                await asyncio.sleep(max(ROUND_S - took_s, pause_s))
        finally:
            self._looking = None
            await asyncio.to_thread(self._source.close)

    async def _round(self) -> None:
        polling = asyncio.create_task(asyncio.to_thread(self._ask))
        while not (await asyncio.wait({polling}, timeout=SILENT_S))[0]:
            self._tell({"lost": f"the node has not answered for {SILENT_S:g} s"})
        try:
            sections, spans, cost_ms = polling.result()
        except errors.ZrayError as error:
            self._tell({"lost": str(error)})
            return
        changed = {
            name: section
            for name, section in sections.items()
            if self._sections.get(name) != section
        }
        self._sections = sections
        history = list(self._picture.past)
        metadata = {"at": self._clock(), "cost_ms": cost_ms}
        self._tell(
            {**metadata, **changed, "spans": spans, "past": history[-1:]},
            lambda: {
                **metadata,
                **sections,
                "all_spans": list(self._picture.spans.kept),
                "past": history,
            },
        )

    def _ask(self) -> tuple[dict[str, Any], list[Any], float]:
        started_at = time.perf_counter()
        model, now = self._picture, self._clock()
        results = self._source.look()
        for name, task_id in model.wonders(results, now):
            try:
                model.explained(name, self._source.why(task_id), now)
            except errors.UserError:
                # The task has started or finished in the meantime.
                model.explained(name, [], now)
        sections, spans = model.sections(results, now)
        return sections, spans, round(1000 * (time.perf_counter() - started_at), 1)

    def _tell(self, message: Any, snapshot: Callable[[], Any] | None = None) -> None:
        """Queue a message for all subscribers, or the snapshot for those that have missed one."""
        packed: dict[bool, bytes] = {}
        for subscriber in self._viewers:
            if subscriber.queue.full():
                subscriber.is_behind = True
                continue
            use_snapshot = subscriber.is_behind and snapshot is not None
            if use_snapshot not in packed:
                packed[use_snapshot] = _event(snapshot() if use_snapshot and snapshot else message)
            subscriber.queue.put_nowait(packed[use_snapshot])
            subscriber.is_behind = subscriber.is_behind and not use_snapshot


def _event(message: Any) -> bytes:
    return b"data: " + json.dumps(message, separators=(",", ":")).encode() + b"\n\n"
