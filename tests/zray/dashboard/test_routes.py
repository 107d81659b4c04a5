"""Tests the dashboard's routes by calling the ASGI application directly."""

import asyncio

import pytest

from zray import errors

pytest.importorskip("starlette", reason="starlette is not installed")

from zray.dashboard import routes
from zray.dashboard.auth import HEADERS, Authorizer
from zray.dashboard.routes import FILES, application
from zray.dashboard.subscribers import VIEWERS_MAX

TOKEN = "right"


class Viewers:
    """A fake set of subscribers with a given size."""

    def __init__(self, count):
        self.is_full = count >= VIEWERS_MAX

    async def messages(self):
        yield b"data: {}\n\n"


def gone():
    raise errors.NodeStartError("no node answers there")


def ask(path, *, viewers=0, metrics=gone, shows=TOKEN):
    """Return status, headers and body of a GET."""
    app = application(
        Authorizer(TOKEN, ("localhost",), tuple(FILES)), Viewers(viewers), metrics, {}
    )
    headers = {"host": "localhost:6390", "authorization": f"Bearer {shows}"}
    scope = {
        **{"type": "http", "method": "GET", "path": path, "query_string": b"", "root_path": ""},
        **{"scheme": "http", "server": ("localhost", 6390), "http_version": "1.1"},
        "headers": [(name.encode(), value.encode()) for name, value in headers.items()],
    }
    sent = []

    async def receive():
        await asyncio.Event().wait()
        return {"type": "http.disconnect"}

    async def send(message):
        sent.append(message)

    asyncio.run(app(scope, receive, send))
    body = b"".join(message.get("body", b"") for message in sent[1:])
    found = {name.decode(): value.decode() for name, value in sent[0]["headers"]}
    return sent[0]["status"], found, body.decode()


def test_static_files_need_no_token_and_have_security_headers():
    for path in FILES:
        status, headers, body = ask(path, shows="wrong")
        assert status == 200
        assert body
        assert headers.items() >= HEADERS.items()
    assert ask("/live", shows="wrong")[0] == 401
    assert ask("/elsewhere")[0] == 404


def test_a_viewer_over_the_limit_gets_503():
    assert ask("/live", viewers=VIEWERS_MAX - 1)[::2] == (200, "data: {}\n\n")
    status, _headers, body = ask("/live", viewers=VIEWERS_MAX)
    assert status == 503
    assert str(VIEWERS_MAX) in body


def test_metrics_of_a_dead_node_are_an_error_with_the_reason():
    assert ask("/metrics")[::2] == (503, "no node answers there\n")
    assert ask("/metrics", metrics=lambda: (b"zray_nodes 1\n", "text/plain"))[2] == "zray_nodes 1\n"


def test_the_dashboard_loads_no_external_resources():
    folder = routes.Path(routes.__file__).parent
    for name, _kind in FILES.values():
        text = (folder / name).read_text(encoding="utf-8")
        # XML namespace names, which are never fetched.
        text = text.replace("http://www.w3.org/", "")
        assert "http:" not in text
        assert "https:" not in text
        assert "innerHTML" not in text
