"""Runs the dashboard's HTTP server.

The server listens on a non-loopback address only with a TLS certificate. Its token is stored in the
node's private directory, and stays valid as long as that directory exists.
"""

import contextlib
import fcntl
import ipaddress
import logging
import os
import secrets
import socket
import webbrowser
from collections.abc import Callable
from functools import partial
from typing import Any

import uvicorn

from zray import errors
from zray.launch.config import stall_threshold_s

from .actor_queries import describe_actor, list_actors
from .auth import LOOPBACK, Authorizer
from .metrics import MonotonicCounters, scrape
from .poller import Poller
from .routes import FILES, application
from .subscribers import Subscribers

TOKEN_FILE = "page.token"
PORT = 6390
_WILDCARD_HOSTS = ("0.0.0.0", "::")


def serve(
    directory: str,
    *,
    port: int | None,
    host: str,
    certificate: str | None,
    key: str | None,
    on_listening: Callable[[str], None],
    open_browser: bool = False,
) -> None:
    """Serve the dashboard of the node in ``directory`` until SIGTERM or Ctrl-C.

    Args:
        port: the port. None selects 6390, or a free port if that one is taken.
        host: a name or address of this host.
        certificate: the TLS certificate file, which a non-loopback host requires.
        key: the certificate's private key file.
        on_listening: called with the URL once the port is open.
        open_browser: whether to open the URL in a local browser.

    Raises:
        OptionError: other hosts could connect without TLS, or the certificate is unusable.
        ClusterError: the port cannot be opened.
    """
    is_local = is_loopback(host)
    if not is_local and not (certificate and key):
        raise errors.OptionError(_needs_tls_message(host, port or PORT), option="host")
    token = load_token(directory)
    names = [*LOOPBACK, host]
    if not is_local:
        names += [os.uname().nodename, socket.getfqdn()]
        names += ["*"] if host in _WILDCARD_HOSTS else []
    stall_s = stall_threshold_s()
    subscribers, metrics = (
        Subscribers(Poller(directory, stall_s)),
        partial(scrape, directory, MonotonicCounters(), stall_s),
    )
    queries = {
        "/actors": partial(list_actors, directory),
        "/actor": partial(describe_actor, directory),
    }
    app = application(Authorizer(token, names, tuple(FILES)), subscribers, metrics, queries)
    config = _config(app, certificate, key)
    listener = _listen(host, port)
    url_host = os.uname().nodename if host in _WILDCARD_HOSTS else host
    url_host = f"[{url_host}]" if ":" in url_host else url_host
    scheme = "https" if certificate else "http"
    address = f"{scheme}://{url_host}:{listener.getsockname()[1]}/#{token}"
    on_listening(address)
    if open_browser:
        webbrowser.open(address)
    with contextlib.suppress(KeyboardInterrupt):  # The server has already shut down cleanly.
        _Server(config, subscribers).run(sockets=[listener])


class _Server(uvicorn.Server):
    """A server that shuts down promptly and quietly, even with a browser connected."""

    def __init__(self, config: uvicorn.Config, subscribers: Subscribers) -> None:
        super().__init__(config)
        self._subscribers = subscribers

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """End the event streams, then close all connections."""
        self._subscribers.end()
        await super().shutdown(sockets)


def _config(app: Any, certificate: str | None, key: str | None) -> uvicorn.Config:
    """Return the loaded uvicorn configuration. Raise OptionError for an unusable certificate."""
    if key and not certificate:
        raise errors.OptionError("--key needs a --certificate: give both", option="key")
    logging.basicConfig(format="%(asctime)s %(message)s")
    config = uvicorn.Config(
        app,
        log_config=None,  # uvicorn's own format has no timestamp.
        log_level="warning",
        access_log=False,
        server_header=False,
        timeout_graceful_shutdown=1,
        lifespan="off",
        ws="none",
        ssl_certfile=certificate,
        ssl_keyfile=key,
    )
    try:
        config.load()
    except OSError as error:
        raise errors.OptionError(
            f"--certificate {certificate} with --key {key} can't be used: {error}. Both"
            " must be PEM files",
            option="certificate",
        ) from None
    return config


def is_loopback(host: str) -> bool:
    """Return whether ``host`` is a loopback address or "localhost"."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _needs_tls_message(host: str, port: int) -> str:
    hostname = os.uname().nodename
    return (
        f"other machines can reach {host}, and names and tracebacks would travel unencrypted: give"
        f" --certificate and --key, or omit --host and use a tunnel:\n"
        f"  ssh -L {port}:127.0.0.1:{port} {hostname}\n"
        f"  kubectl port-forward POD {port}:{port}"
    )


def _listen(host: str, port: int | None) -> socket.socket:
    """Return a listening socket. Without a port, fall back from the default to a free one."""
    if port is not None and not 0 <= port < 1 << 16:
        raise errors.OptionError(f"--port {port}: ports are numbers up to 65535", option="port")
    reason = ""
    for candidate in (PORT, 0) if port is None else (port,):
        try:
            family = socket.AF_INET6 if ":" in host else socket.AF_INET
            return socket.create_server((host, candidate), family=family, backlog=64)
        except OSError as error:
            reason = error.strerror or str(error)
    raise errors.ClusterError(
        f"the dashboard can't listen at {host}:{port}: {reason}; choose another --port, or"
        " omit it to get a free one"
    )


def load_token(directory: str) -> str:
    """Return the token of a node's dashboard, creating it on first use."""
    path = os.path.join(directory, TOKEN_FILE)
    with open(os.open(path, os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600), "r+") as file:
        # Another dashboard may be writing the file. A full disk can leave it empty, and an empty
        # token would admit every request.
        fcntl.flock(file, fcntl.LOCK_EX)
        token = file.read().strip()
        if not token:
            token = secrets.token_urlsafe(24)
            file.write(token)
    return token
