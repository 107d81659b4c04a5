"""`zray-node gateway`, which serves the exported actors of a running cluster."""

import contextlib
import logging
import os
import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.cli import nodes
from zray.gateway.exports import Exports

if TYPE_CHECKING:
    from zray.net.curve import ClusterKeys


def gateway(
    bind: str | None,
    names: list[str],
    allowed: list[str],
    *,
    bridged: Mapping[str, Sequence[str] | None],
    timeout_s: float,
    drain_s: float,
    namespace: str,
    directory: str | None,
    address: str | None,
    keys: str | None,
) -> int:
    """Serve clients until SIGTERM or Ctrl-C, and return the exit code."""
    from zray.gateway.bridges import Bridges, BridgeSpec
    from zray.gateway.process import BridgeProcess, GatewayProcess, serve_until_signal
    from zray.net.gateway_router import is_local_only

    if directory is not None and address is not None:
        raise errors.OptionError("--dir and --address exclude each other", option="dir")
    specs = [BridgeSpec.parse(flag, each) for flag in bridged for each in bridged[flag] or ()]
    if (bind is None) != (not names) or not (names or specs):
        raise errors.OptionError(
            "give --bind with at least one --export, or --publish, --subscribe, --push or --pull",
            option="bind",
        )
    by_member = _by_member(allowed)
    of_bridges = {each.permission for each in specs if each.authenticates}
    exports = Exports(names, {member: {*each} - of_bridges for member, each in by_member.items()})
    cluster: dict[str, Any] = {"address": address or nodes.running_directory(directory)}
    if address is not None:
        cluster["keys"] = keys
    has_keys = bool(allowed) or not (bind is None or is_local_only(bind))
    needs_keys = has_keys or any(each.needs_keys for each in specs)
    is_curve_client = any(each.server_key for each in specs) and _has_keys(keys)
    members = _members(keys, needs_keys or is_curve_client, allowed)

    logging.basicConfig(stream=sys.stderr, format="%(asctime)s %(message)s")
    with contextlib.closing(Bridges(specs, members, by_member)) as bridges:
        lines = bridges.describe()
        process: GatewayProcess | BridgeProcess
        if bind is None:
            process = BridgeProcess(bridges, namespace=namespace, cluster=cluster)
        else:
            try:
                process = GatewayProcess(
                    bind,
                    exports,
                    timeout_s=timeout_s,
                    drain_s=drain_s,
                    namespace=namespace,
                    keys=members if has_keys else None,
                    cluster=cluster,
                    bridges=bridges,
                )
            except OSError as error:
                if isinstance(error, errors.ClusterError):
                    raise
                raise errors.OptionError(f"--bind {bind}: {error}", option="bind") from None
            key = f" with the server key {process.server_key}" if process.server_key else ""
            lines.insert(0, f"clients connect to {process.address}{key}")
        print(*lines, sep="\n", flush=True)
        serve_until_signal(process)
    return 0


def _has_keys(keys: str | None) -> bool:
    from zray.net import curve, key_files

    return keys is not None or key_files.has_keys(curve.default_directory())


def _members(keys: str | None, is_needed: bool, allowed: list[str]) -> ClusterKeys | None:
    """Return the keys that authenticate clients, if any port needs them."""
    from zray.launch.discovery import NO_KEYS
    from zray.net.curve import ClusterKeys

    if keys != NO_KEYS and is_needed:
        return ClusterKeys.load(None if keys is None else os.path.expanduser(keys))
    if allowed:
        raise errors.OptionError(
            "--allow needs keys, because members are identified by their keys", option="allow"
        )
    return None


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
