"""One round of questions a second for all who look, and none while nobody does.

What    Viewers has a queue for each. Who has read all gets what has changed; who reads too slowly
        misses messages, and gets all of it again. A node that does not answer is told of within
        three seconds, and asked again until it does.
Never   lets one viewer wait for another.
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
"""A node that has not answered for so long is said to be silent, in the message after it."""
_QUEUE_LEN = 4
_SHARE = 0.1
"""Of its time that the page spends asking, at most."""
REST_S_MAX = 3.0
"""A round is also long where a node stood still: then the next one is to come soon."""


class Source(Protocol):
    """What is asked: Asker, or what stands for it in a test."""

    def look(self) -> dict[str, Any]:
        """Return the answers of one round."""
        ...

    def why(self, identity: str) -> list[dict[str, Any]]:
        """Return why something waits."""
        ...

    def close(self) -> None:
        """Disconnect."""
        ...


class _Viewer:
    def __init__(self) -> None:
        self.queue: asyncio.Queue[bytes] = asyncio.Queue(_QUEUE_LEN)
        self.is_behind = True
        """It is to get all sections with the next message."""


class Viewers:
    """All who look at one page.

    Args:
        source: what is asked, in a thread.
        clock: seconds since 1970.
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
        """Whether nobody else can look."""
        return len(self._viewers) >= VIEWERS_MAX

    async def messages(self) -> AsyncIterator[bytes]:
        """Yield server-sent events as long as somebody reads them."""
        viewer = _Viewer()
        self._viewers.add(viewer)
        if self._looking is None:
            self._looking = asyncio.create_task(self._look())
        try:
            while message := await viewer.queue.get():
                yield message
        finally:
            self._viewers.discard(viewer)

    def end(self) -> None:
        """End the messages of all who look: the page is served no more."""
        for viewer in self._viewers:
            if viewer.queue.full():
                viewer.queue.get_nowait()
            viewer.queue.put_nowait(b"")

    async def _look(self) -> None:
        """Ask and tell until nobody looks any more."""
        try:
            while self._viewers:
                began = time.monotonic()
                await self._round()
                took_s = time.monotonic() - began
                rest_s = min(took_s / _SHARE - took_s, REST_S_MAX)
                await asyncio.sleep(max(ROUND_S - took_s, rest_s))
        finally:
            self._looking = None
            await asyncio.to_thread(self._source.close)

    async def _round(self) -> None:
        asking = asyncio.create_task(asyncio.to_thread(self._ask))
        while not (await asyncio.wait({asking}, timeout=SILENT_S))[0]:
            self._tell({"lost": f"the node has not answered for {SILENT_S:g} s"})
        try:
            sections, spans, cost_ms = asking.result()
        except errors.ZrayError as error:
            self._tell({"lost": str(error)})
            return
        changed = {
            name: section
            for name, section in sections.items()
            if self._sections.get(name) != section
        }
        self._sections = sections
        past = list(self._picture.past)
        about = {"at": self._clock(), "cost_ms": cost_ms}
        self._tell(
            {**about, **changed, "spans": spans, "past": past[-1:]},
            lambda: {
                **about,
                **sections,
                "all_spans": list(self._picture.spans.kept),
                "past": past,
            },
        )

    def _ask(self) -> tuple[dict[str, Any], list[Any], float]:
        began = time.perf_counter()
        picture, now = self._picture, self._clock()
        found = self._source.look()
        for name, identity in picture.wonders(found, now):
            try:
                picture.explained(name, self._source.why(identity), now)
            except errors.UserError:
                picture.explained(name, [], now)  # It has begun or ended meanwhile.
        sections, spans = picture.sections(found, now)
        return sections, spans, round(1000 * (time.perf_counter() - began), 1)

    def _tell(self, message: Any, whole: Callable[[], Any] | None = None) -> None:
        """Queue a message for all; who has missed one gets the whole where there is one."""
        packed: dict[bool, bytes] = {}
        for viewer in self._viewers:
            if viewer.queue.full():
                viewer.is_behind = True
                continue
            is_whole = viewer.is_behind and whole is not None
            if is_whole not in packed:
                packed[is_whole] = _event(whole() if is_whole and whole else message)
            viewer.queue.put_nowait(packed[is_whole])
            viewer.is_behind = viewer.is_behind and not is_whole


def _event(message: Any) -> bytes:
    return b"data: " + json.dumps(message, separators=(",", ":")).encode() + b"\n\n"
