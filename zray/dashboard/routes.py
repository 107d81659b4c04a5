"""What the page's process answers: files, the stream of what is new, /metrics.

What    application() puts the guard before everything else. Files are read once: they are the same
        for everybody, and have no data.
Never   asks the node: subscribers.py and metrics.py do.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response, StreamingResponse
from starlette.routing import Route
from starlette.types import ASGIApp, Receive, Scope, Send

from zray import errors

from .auth import HEADERS, Guard
from .subscribers import VIEWERS_MAX, Viewers

FILES = {
    "/": ("page.html", "text/html"),
    "/page.css": ("page.css", "text/css"),
    "/page.js": ("page.js", "text/javascript"),
}


class _Guarded:
    """Refuses what the guard refuses, before any route is looked for."""

    def __init__(self, app: ASGIApp, guard: Guard) -> None:
        self._app = app
        self._guard = guard

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http":
            request = Request(scope)
            # Not that of request.url: what the client says in Host is a part of that.
            path: str = scope["path"]
            refusal = self._guard.refusal(request.method, path, request.headers.items())
            if refusal is not None:
                status, reason = refusal
                await _text(reason, status)(scope, receive, send)
                return
        await self._app(scope, receive, send)


def _text(text: str, status: int) -> Response:
    return PlainTextResponse(text + "\n", status, HEADERS)


def application(
    guard: Guard, viewers: Viewers, metrics: Callable[[], tuple[bytes, str]]
) -> ASGIApp:
    """Return what uvicorn serves.

    Args:
        guard: says who may look.
        viewers: all who do.
        metrics: asks for the numbers; returns them as text, and its media type.
    """
    folder = Path(__file__).parent
    files = {
        path: Response((folder / name).read_bytes(), media_type=kind, headers=HEADERS)
        for path, (name, kind) in FILES.items()
    }

    async def file(request: Request) -> Response:
        return files[request.url.path]

    async def live(_request: Request) -> Response:
        if viewers.is_full:
            return _text(f"{VIEWERS_MAX} look at this page already: close one, or wait", 503)
        return StreamingResponse(
            viewers.messages(), media_type="text/event-stream", headers=HEADERS
        )

    async def measured(_request: Request) -> Response:
        try:
            text, kind = await asyncio.to_thread(metrics)
        except errors.ZrayError as error:
            return _text(str(error), 503)
        return Response(text, media_type=kind, headers=HEADERS)

    routes = [Route(path, file) for path in FILES]
    routes += [Route("/live", live), Route("/metrics", measured)]
    return _Guarded(Starlette(routes=routes), guard)
