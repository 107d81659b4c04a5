"""The page's process: its port, its certificate, its token.

What    serve() opens the port, prints the address, and serves until SIGTERM or Ctrl-C. The token
        lies in the node's folder, which is its user's alone, and stays the same for as long.
Never   listens where others reach it without a certificate.
"""

from __future__ import annotations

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

from .auth import LOOPBACK, Guard
from .metrics import Growing, measured
from .poller import Asker
from .routes import FILES, application
from .subscribers import Viewers

TOKEN_FILE = "page.token"
PORT = 6390
_EVERYWHERE = ("0.0.0.0", "::")


def serve(
    directory: str,
    *,
    port: int | None,
    host: str,
    certificate: str | None,
    key: str | None,
    tell: Callable[[str], None],
    opens: bool = False,
) -> None:
    """Serve the page of the node in ``directory``.

    Args:
        directory: of the node.
        port: None: 6390, or a free one where that is taken.
        host: a name or an address of this machine.
        certificate: a file, for others than this machine's users.
        key: that of the certificate.
        tell: called with the address, when it answers.
        opens: show it in this machine's browser.

    Raises:
        OptionError: others could reach it unencrypted, or the certificate can't be used.
        ClusterError: it can't listen there.
    """
    is_local = is_loopback(host)
    if not is_local and not (certificate and key):
        raise errors.OptionError(_unencrypted(host, port or PORT), option="host")
    token = token_of(directory)
    names = [*LOOPBACK, host]
    if not is_local:
        names += [os.uname().nodename, socket.getfqdn()]
        names += ["*"] if host in _EVERYWHERE else []
    viewers, metrics = Viewers(Asker(directory)), partial(measured, directory, Growing())
    app = application(Guard(token, names, tuple(FILES)), viewers, metrics)
    config = _config(app, certificate, key)
    listener = _listen(host, port)
    shown = os.uname().nodename if host in _EVERYWHERE else host
    shown = f"[{shown}]" if ":" in shown else shown
    scheme = "https" if certificate else "http"
    address = f"{scheme}://{shown}:{listener.getsockname()[1]}/#{token}"
    tell(address)
    if opens:
        webbrowser.open(address)
    with contextlib.suppress(KeyboardInterrupt):  # It has ended in good order by then.
        _Server(config, viewers).run(sockets=[listener])


class _Server(uvicorn.Server):
    """It ends at once although a browser is open, and says nothing of that."""

    def __init__(self, config: uvicorn.Config, viewers: Viewers) -> None:
        super().__init__(config)
        self._viewers = viewers

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Close all connections, those of viewers too."""
        self._viewers.end()
        await super().shutdown(sockets)


def _config(app: Any, certificate: str | None, key: str | None) -> uvicorn.Config:
    """Return how to serve, with a certificate that was read.

    Raises OptionError where it can't be used.
    """
    if key and not certificate:
        raise errors.OptionError("--key is that of a --certificate: give both", option="key")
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
            f"--certificate {certificate} with --key {key} can't be used: {error}. Both are files"
            " in the format PEM",
            option="certificate",
        ) from None
    return config


def is_loopback(host: str) -> bool:
    """Return whether only this machine reaches a name or an address."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _unencrypted(host: str, port: int) -> str:
    there = os.uname().nodename
    return (
        f"others reach {host}, and would read names and tracebacks on the way: give --certificate"
        f" and --key, or leave --host away and come through a tunnel:\n"
        f"  ssh -L {port}:127.0.0.1:{port} {there}\n"
        f"  kubectl port-forward POD {port}:{port}"
    )


def _listen(host: str, port: int | None) -> socket.socket:
    """Return a socket that listens; where no port is asked for, any that is free will do."""
    if port is not None and not 0 <= port < 1 << 16:
        raise errors.OptionError(f"--port {port}: ports are numbers up to 65535", option="port")
    reason = ""
    for wanted in (PORT, 0) if port is None else (port,):
        try:
            family = socket.AF_INET6 if ":" in host else socket.AF_INET
            return socket.create_server((host, wanted), family=family, backlog=64)
        except OSError as error:
            reason = error.strerror or str(error)
    raise errors.ClusterError(
        f"the page can't listen at {host}:{port}: {reason}; choose another --port, or leave it"
        " away for one that is free"
    )


def token_of(directory: str) -> str:
    """Return the token of a node's page, made when it is asked for first."""
    path = os.path.join(directory, TOKEN_FILE)
    with open(os.open(path, os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600), "r+") as file:
        # Another page may be writing it, and an empty one would let everybody in: that is what a
        # full disk leaves.
        fcntl.flock(file, fcntl.LOCK_EX)
        token = file.read().strip()
        if not token:
            token = secrets.token_urlsafe(24)
            file.write(token)
    return token
