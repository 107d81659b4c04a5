"""The dashboard's HTTP routes: the static files, the event stream, queries and /metrics."""

import asyncio
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, Response, StreamingResponse
from starlette.routing import Route
from starlette.types import ASGIApp, Receive, Scope, Send

from zray import errors

from .auth import HEADERS, Authorizer
from .subscribers import VIEWERS_MAX, Subscribers

FILES = {
    "/": ("page.html", "text/html"),
    "/page.css": ("page.css", "text/css"),
    "/page.js": ("page.js", "text/javascript"),
    "/actors.js": ("actors.js", "text/javascript"),
}

Query = Callable[[Mapping[str, str]], Any]


class _AuthMiddleware:
    """ASGI middleware that authorizes each request before routing."""

    def __init__(self, app: ASGIApp, authorizer: Authorizer) -> None:
        self._app = app
        self._authorizer = authorizer

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http":
            request = Request(scope)
            # request.url.path would depend on the client's Host header.
            path: str = scope["path"]
            rejection = self._authorizer.rejection(request.method, path, request.headers.items())
            if rejection is not None:
                status, reason = rejection
                await _text(reason, status)(scope, receive, send)
                return
        await self._app(scope, receive, send)


def _text(text: str, status: int) -> Response:
    return PlainTextResponse(text + "\n", status, HEADERS)


def application(
    authorizer: Authorizer,
    subscribers: Subscribers,
    metrics: Callable[[], tuple[bytes, str]],
    queries: Mapping[str, Query],
) -> ASGIApp:
    """Return the ASGI application.

    Args:
        metrics: returns the Prometheus metrics as text, with its media type.
        queries: by path, a blocking function that takes the URL's parameters and returns JSON data.
    """
    directory = Path(__file__).parent
    files = {
        path: Response((directory / name).read_bytes(), media_type=kind, headers=HEADERS)
        for path, (name, kind) in FILES.items()
    }

    async def file(request: Request) -> Response:
        return files[request.url.path]

    async def live(_request: Request) -> Response:
        if subscribers.is_full:
            return _text(
                f"the dashboard already has {VIEWERS_MAX} viewers: close a tab, or wait", 503
            )
        return StreamingResponse(
            subscribers.messages(), media_type="text/event-stream", headers=HEADERS
        )

    async def measured(_request: Request) -> Response:
        try:
            text, kind = await asyncio.to_thread(metrics)
        except errors.ZrayError as error:
            return _text(str(error), 503)
        return Response(text, media_type=kind, headers=HEADERS)

    async def queried(request: Request) -> Response:
        try:
            async with one_query:
                query = queries[request.scope["path"]]
                result = await asyncio.to_thread(query, request.query_params)
        except errors.ZrayError as error:
            return _text(str(error), 404 if isinstance(error, errors.OptionError) else 503)
        return JSONResponse(result, headers=HEADERS)

    one_query = asyncio.Lock()  # Bounds the load that many viewers put on the node.
    routes = [Route(path, file) for path in FILES] + [Route(path, queried) for path in queries]
    routes += [Route("/live", live), Route("/metrics", measured)]
    return _AuthMiddleware(Starlette(routes=routes), authorizer)
