"""`zray-node gateway`, which serves the exported actors of a running cluster."""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Iterable
from typing import Any

from zray import errors
from zray.cli import nodes
from zray.gateway.exports import Exports


def gateway(
    bind: str,
    names: list[str],
    allowed: list[str],
    *,
    timeout_s: float,
    namespace: str,
    directory: str | None,
    address: str | None,
    keys: str | None,
) -> int:
    """Serve clients until SIGTERM or Ctrl-C, and return the exit code."""
    if directory is not None and address is not None:
        raise errors.OptionError("--dir and --address exclude each other", option="dir")
    exports = Exports(names, _by_member(allowed))
    cluster: dict[str, Any] = {"address": address or nodes.running_directory(directory)}
    if address is not None:
        cluster["keys"] = keys
    from zray.gateway.process import GatewayProcess, serve_until_signal
    from zray.launch.discovery import NO_KEYS
    from zray.net.curve import ClusterKeys
    from zray.net.gateway_router import is_local_only

    members = None
    # --allow needs authenticated clients.
    if keys != NO_KEYS and (allowed or not is_local_only(bind)):
        members = ClusterKeys.load(None if keys is None else os.path.expanduser(keys))
    elif allowed:
        raise errors.OptionError(
            "--allow needs keys, because members are identified by their keys", option="allow"
        )

    logging.basicConfig(stream=sys.stderr, format="%(asctime)s %(message)s")
    try:
        process = GatewayProcess(
            bind, exports, timeout_s=timeout_s, namespace=namespace, keys=members, cluster=cluster
        )
    except OSError as error:
        raise errors.OptionError(f"--bind {bind}: {error}", option="bind") from None
    key = f" with the server key {process.server_key}" if process.server_key else ""
    print(f"clients connect to {process.address}{key}", flush=True)
    serve_until_signal(process)
    return 0


def _by_member(allowed: Iterable[str]) -> dict[str, list[str]]:
    """Parse ["MEMBER=NAME", ...] into the names that each member may call."""
    by_member: dict[str, list[str]] = {}
    for each in allowed:
        member, equals, name = each.partition("=")
        if not (member and equals and name):
            raise errors.OptionError(
                f"--allow {each}: give MEMBER=ACTOR or MEMBER=ACTOR.METHOD", option="allow"
            )
        by_member.setdefault(member, []).append(name)
    return by_member
