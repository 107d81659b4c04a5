"""`zray-node keygen`, and the cluster settings of `zray-node start`: keys, host and directory."""

import json
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Mapping
from typing import Any

from zray import errors
from zray.cli.keys import dir_option
from zray.host import node_directory, node_port, seed_addresses
from zray.launch.discovery import NO_KEYS

_CONNECT_TIMEOUT_S = 2.0


def keygen(directory: str | None, *, as_json: bool) -> int:
    """Create the keys of a new cluster, and return the exit code.

    Raises SecurityError if the directory already holds keys or is accessible to others.
    """
    from zray.net.curve import ClusterKeys, Role

    keys = ClusterKeys.create(directory)
    public = keys.pair(Role.NODE).public.decode()
    if as_json:
        print(json.dumps({"directory": keys.directory, "public_key": public}))
        return 0
    print(
        f"The keys of a new cluster are in {keys.directory}; its head presents {public}.\n\n"
        "  This directory is for the head, and controls the membership. Each further machine gets\n"
        f"  keys of its own: zray-node keys issue NAME --out NAME{dir_option(keys.directory)}\n"
        f"  Then: zray-node start --head{_keys_option(keys.directory)}"
    )
    return 0


def node_settings(resolved: Mapping[str, Any]) -> dict[str, Any]:
    """Complete a node's cluster settings with its keys and the host to bind.

    Raises:
        SecurityError: the keys are missing or unsafe, or a public port would have no keys.
        NodeStartError: there is no route to the node to join, or none back from it.
    """
    from zray.launch.advertising import choose_binding
    from zray.net.addresses import check_binding
    from zray.net.curve import ClusterKeys

    join = list(resolved.get("join", ()))
    keys = None
    if resolved.get("keys") != NO_KEYS:
        load_keys = ClusterKeys.load if join else ClusterKeys.ensure
        keys = load_keys(resolved.get("keys"))
    host, advertise, note = choose_binding(resolved.get("host"), resolved.get("advertise"), join)
    check_binding(host, keys)
    if note:
        print(f"zray-node: {note}", file=sys.stderr, flush=True)
    settings = {"host": host, "port": resolved.get("port", 0), "join": join, "head": not join}
    if keys is not None:
        settings["keys"] = keys.directory
        known = seed_addresses.load(keys.directory, join) if join else []
        settings["join"] = list(dict.fromkeys((*join, *known)))
    if advertise:
        settings["advertise"] = advertise
    for name in (
        *("bulk_port", "bulk_advertise", "voter", "drain_s"),
        *("transfer_lanes", "encrypt_objects", "plain_port", "direct_links", "direct_port"),
    ):
        if name in resolved:
            settings[name] = resolved[name]
    if leases := {name: resolved[name] for name in ("lease_s", "grace_s") if name in resolved}:
        settings["leases"] = leases
    if resolved.get("bootstrap"):
        settings |= _bootstrap_settings(settings, list(dict.fromkeys(join)))
    return settings


def _bootstrap_settings(settings: Mapping[str, Any], voters: list[str]) -> dict[str, Any]:
    """Return the role that a node's place among the initial voters gives it."""
    from zray.net.addresses import advertised, resolve_ip

    try:
        own = advertised(resolve_ip(settings["host"]), settings["port"], settings.get("advertise"))
    except OSError as error:
        raise errors.NodeStartError(f"--host {settings['host']}: {error.strerror}") from None
    if own not in voters:
        name = own.removeprefix("tcp://")
        print(f"zray-node: --join lacks {name}, so this node is no initial voter", file=sys.stderr)
        return {"initial_voters": voters}
    others = [each for each in settings["join"] if each != own]
    return {"initial_voters": voters, "join": others, "voter": True, "head": own == voters[0]}


def refuse_second_cluster(directory: str, settings: Mapping[str, Any], *, is_restore: bool) -> None:
    """Raise NodeStartError if a head would start a second cluster with a live cluster's keys.

    A head whose directory already holds GCS tables resumes its cluster, and is allowed. With
    --bootstrap the node decides by itself (brokers/gcs_client/bootstrap.py).
    """
    if not settings["head"] or "keys" not in settings or "initial_voters" in settings:
        return
    tables = os.path.join(directory, "cluster-gcs")
    if os.path.isdir(tables) and os.listdir(tables):
        return
    known = seed_addresses.load(settings["keys"])
    if not known:
        return
    from zray.net.connectivity_check import handshake_errors
    from zray.net.curve import ClusterKeys, Role

    failures = handshake_errors(
        known, ClusterKeys.load(settings["keys"]), Role.NODE, _CONNECT_TIMEOUT_S
    )
    reachable = [each.removeprefix("tcp://") for each in known if each not in failures]
    if reachable:
        raise errors.NodeStartError(
            f"the cluster of these keys is still running at {', '.join(reachable)}, and"
            f" {directory} has none of its tables: join it with `zray-node start --join"
            f" {reachable[0]} --voter`. If it has no leader any more (see `zray-node gcs`"
            " there), start over from the remaining tables with `zray-node gcs recover`."
            " For another cluster, create new keys with `zray-node keygen --dir DIR`"
        )
    if not is_restore:  # A refusal would break the scripts that reuse keys for a new cluster.
        voters = ", ".join(each.removeprefix("tcp://") for each in known)
        print(
            f"zray-node: warning: this head creates a new, empty cluster, although its keys had one"
            f" with voters at {voters}. If this machine has lost its disk, stop this node, delete"
            f" {tables}, and use --join with --voter. --bootstrap prevents this",
            file=sys.stderr,
        )


def refuse_taken_port(settings: Mapping[str, Any]) -> None:
    """Raise NodeStartError if a node of this user has the port. ssh-launch matches the message."""
    from zray.launch.advertising import node_at_port
    from zray.net.connectivity_check import bind_error

    port = settings["port"]
    if (path := node_at_port(port)) and (reason := bind_error(settings["host"], port)):
        raise errors.NodeStartError(
            f"cannot bind {settings['host']}:{port} ({reason}). A node runs in {path} already, and"
            f" listens on port {port}: use it, stop it with `zray-node stop --dir {path}`, or start"
            " another one with --dir and --port"
        )


def verify_addresses(
    directory: str, settings: Mapping[str, Any], node: subprocess.Popen[bytes]
) -> None:
    """Warn of the ports that a new node can't reach. Stop it if the cluster's address is wrong."""
    from zray.launch.advertising import verify_cluster

    # A voter stays, because the cluster's quorum may already depend on it.
    tables = os.path.join(directory, "cluster-gcs")
    is_voter = settings.get("voter") or (os.path.isdir(tables) and os.listdir(tables))
    for problem in verify_cluster(directory) if settings["join"] else ():
        if problem.is_fatal and not is_voter:
            node.send_signal(signal.SIGINT)
            node.wait()
            raise errors.NodeStartError(problem.text)
        print(f"zray-node: warning: {problem.text}", file=sys.stderr, flush=True)


def free_directory(base: str, joins: list[str]) -> str:
    """Return the first of ``base``, ``base-2``, ``base-3`` and so on that no other node uses.

    The directory of a dead local node in ``joins`` counts as used, because that node will restart.
    """
    from zray.net.addresses import is_local

    ports = {int(each.rpartition(":")[2]) for each in joins if is_local(each)}
    number, candidate = 1, base
    while node_directory.running_pid(candidate) is not None or node_port.load(candidate) in ports:
        number += 1
        candidate = f"{base}-{number}"
    return candidate


def join_command(address: str, keys: str | None) -> str:
    """Return the command that joins the node at ``address``. ``keys`` is None without keys."""
    option = f" --keys {NO_KEYS}" if keys is None else _keys_option(keys)
    return f"zray-node start --join {address.removeprefix('tcp://')}{option}"


def driver_address(address: str) -> str:
    """Return the address for zray.init() of the node at "tcp://HOST:PORT"."""
    return f"zray://{address.removeprefix('tcp://')}"


def _keys_option(directory: str) -> str:
    from zray.net.curve import default_directory

    if os.path.abspath(directory) == os.path.abspath(default_directory()):
        return ""
    return f" --keys {shlex.quote(directory)}"


def join_instructions(address: str, keys: str | None) -> str:
    """Return the instructions for adding a node, which `zray-node start` prints."""
    from zray.net.addresses import is_loopback

    command = join_command(address, keys)
    host = address.removeprefix("tcp://").rpartition(":")[0]
    if is_loopback(host):
        heading = (
            "Further nodes on this machine join with (for other machines, restart it with --host)"
        )
    else:
        issue = "zray-node keys issue NAME --out NAME"
        option = "" if keys is None else dir_option(keys)
        heading = f"Further nodes join with (each with keys of its own: {issue}{option})"
    return f"{heading}\n\n  {command}"
