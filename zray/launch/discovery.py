"""Decides whether a driver connects to a running node or starts its own.

The address may be absent, "local", "auto", a directory or zray://HOST:PORT. For the last form, the
driver uses a node of that cluster on this host if there is one. Otherwise it becomes a remote
driver: it starts an embedded node without resources, which joins the cluster with the most suitable
key in the key directory.
"""

import contextlib
import os
import socket
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from zray import errors
from zray.alias.activation import is_active as is_alias_active
from zray.alias.variables import warn_if_address_is_ignored
from zray.host import node_directory, seed_addresses
from zray.launch import node_address
from zray.launch.config import Resolved, refuse_node_settings
from zray.net.curve import ClusterKeys, default_directory
from zray.protocol.roles import Role

NO_KEYS = "none"
"""The value of ``keys`` that disables authentication, and so limits a cluster to one host."""

PROBE_S = 3.0
"""The connect timeout after which an address counts as unreachable."""

_ROLES = (Role.CLIENT, Role.GATEWAY, Role.NODE)
"""The roles whose key a driver presents, in order of preference."""
_INBOUND_SETTINGS = ("driver_host", "driver_port", "driver_bulk_port", "driver_advertise")
"""With any of these, the nodes connect to a remote driver as they do to each other."""
_STORE_SETTINGS = ("object_store_memory", "spill_directory")
"""The only node settings that apply to a remote driver's node, which offers no resources."""


@dataclass(frozen=True, slots=True)
class NodeChoice:
    """The node that a driver is to use.

    Args:
        directory: the directory of a running node, or None to start a node with ``settings``.
        reason: a human-readable explanation of the choice.
    """

    directory: str | None
    settings: dict[str, Any] = field(default_factory=dict)
    reason: str = ""


def choose_node(settings: Resolved, explicit: Mapping[str, Any]) -> NodeChoice:
    """Return the node that a driver with these settings is to use.

    Args:
        explicit: the node settings given in the code; None values are unset.

    Raises:
        OptionError: the address is malformed, or node settings were given for a running node.
        NodeStartError: no node answers at the address.
        SecurityError: the keys are missing, or other users can read them.
    """
    address = settings.values.get("address")
    warn_if_address_is_ignored(address)
    if address is None:
        return _recent_or_embedded(settings, explicit)
    if address == "local":
        return NodeChoice(None, settings.node(), "a node of its own: address='local'")
    address = resolve_localhost(address)
    joins = None if address == "auto" else node_address.cluster_endpoints(address)
    if joins is not None:
        joins = list(dict.fromkeys((*joins, *_cached_voters(joins, settings.values.get("keys")))))
    if joins is None:
        directory = node_address.resolve_address(address)
        assert directory is not None
        refuse_node_settings(explicit, directory)
        return NodeChoice(directory, reason=f"the node at {directory}: address={address!r}")
    refuse_node_settings(
        {
            name: value
            for name, value in explicit.items()
            if name not in (*_STORE_SETTINGS, "_temp_dir")
        },
        address,
    )
    local_node = None if _must_use_own_keys(settings) else local_member(joins)
    if local_node is not None:
        refuse_node_settings(explicit, local_node)
        return NodeChoice(
            local_node,
            reason=f"the node at {local_node}, which belongs to the cluster of {address}",
        )
    return NodeChoice(
        None, _remote_driver_settings(settings, joins), f"a node of its own that joins {address}"
    )


def _cached_voters(joins: list[str], keys: str | None) -> list[str]:
    """Return the cached voter addresses of the cluster that these addresses belong to."""
    if keys == NO_KEYS:
        return []
    return seed_addresses.load(os.path.expanduser(keys or default_directory()), joins)


def _must_use_own_keys(settings: Resolved) -> bool:
    """Return whether the driver must use its own keys instead of a local node's privileges.

    That is so if the keys were given explicitly, or if the configured keys lack the node role.
    """
    if settings.is_explicit("keys"):
        return True
    setting = settings.values.get("keys")
    if setting is None or setting == NO_KEYS:
        return False
    try:
        keys = ClusterKeys.load(os.path.expanduser(setting))
    except errors.SecurityError:
        return False
    try:
        keys.pair(Role.NODE)
    except errors.SecurityError:
        return True
    return False


def _recent_or_embedded(settings: Resolved, explicit: Mapping[str, Any]) -> NodeChoice:
    """Without an address, use this user's most recent running node, unless settings are given."""
    explicit_names = [name for name, value in explicit.items() if value is not None]
    if explicit_names:
        return NodeChoice(
            None, settings.node(), f"a node of its own: {explicit_names[0]} was given"
        )
    last = node_address.last_started()
    reason = "no node of this user runs" + (f": the one at {last} is gone" if last else "")
    for directory in node_address.running_nodes():
        try:
            node_directory.check_private(directory)
        except errors.NodeStartError as error:
            reason = str(error)
        else:
            return NodeChoice(directory, reason=f"the last node started here, at {directory}")
    return NodeChoice(None, settings.node(), f"a node of its own: {reason}")


def private_node_warning(settings: Resolved, choice: NodeChoice) -> str:
    """Return a warning if a driver without an address does not use the node that was started."""
    if choice.directory is not None or settings.values.get("address") is not None:
        return ""
    running = node_address.running_nodes()
    if (directory := next(iter(running), None) or node_address.last_started()) is None:
        return ""
    advice = "" if running else ", or run `zray-node start` or `zray-node doctor --clean`"
    return (
        f"this program does not use the node that was started in {directory}, but {choice.reason}."
        f" Its actors end with it. To confirm that, set the address 'local'{advice}"
    )


# -- finding a local node of the cluster ---------------------------------------------------------


def resolve_localhost(address: str) -> str:
    """Under the alias, replace localhost:PORT with the address of the local node on that port.

    Ray replaces localhost with the machine's address, and a zray node may listen only on that.
    """
    host, _colon, port = address.rpartition(":")
    if host not in ("localhost", "127.0.0.1") or not is_alias_active():
        return address
    from zray.net.addresses import is_local

    for directory in node_address.running_nodes():
        with contextlib.suppress(errors.NodeStartError):  # The node may be starting or exiting.
            endpoint: str = node_directory.read_report(directory).get("address") or ""
            if endpoint.endswith(f":{port}") and is_local(endpoint):
                return endpoint.removeprefix("tcp://")
    return address


def local_member(joins: list[str]) -> str | None:
    """Return the directory of a local node of this user in the cluster at ``joins``, or None."""
    targets = {pair for address in joins for pair in _resolve(address)}
    for directory in node_address.running_nodes():
        with contextlib.suppress(errors.ZrayError, OSError):
            node_directory.check_private(directory)
            node_endpoint = node_directory.read_report(directory).get("address")
            if node_endpoint is not None and (
                _resolve(node_endpoint) & targets or _cluster_addresses(directory) & targets
            ):
                return directory
    return None


def _cluster_addresses(directory: str) -> set[tuple[str, int]]:
    from zray.launch.admin_client import AdminClient

    with AdminClient(directory) as client:
        rows = client.query("nodes")
    return {(row["NodeManagerAddress"], row["NodeManagerPort"]) for row in rows}


def _resolve(address: str) -> set[tuple[str, int]]:
    """Resolve "tcp://HOST:PORT" to numeric (address, port) pairs."""
    host, _colon, port = address.removeprefix("tcp://").rpartition(":")
    try:
        results = socket.getaddrinfo(host.strip("[]"), int(port), type=socket.SOCK_STREAM)
    except OSError:
        return set()
    return {(str(address[0]), int(port)) for *_, address in results}


# -- the embedded node of a remote driver --------------------------------------------------------


def _remote_driver_settings(settings: Resolved, joins: list[str]) -> dict[str, Any]:
    from zray.net.addresses import address_towards, check_binding

    _probe(joins)
    keys, key_role = _credentials(settings.values.get("keys"))
    values = settings.values
    try:
        host = values.get("driver_host") or address_towards(joins[0])
    except OSError as error:
        raise errors.NodeStartError(
            f"there is no route to {_format_addresses(joins[:1])} ({error.strerror}): check the"
            " address, or set driver_host to the address at which the nodes reach this"
            " machine"
        ) from None
    check_binding(host, keys)
    is_outbound_only = not any(values.get(name) for name in _INBOUND_SETTINGS)
    if is_outbound_only:
        host = "::1" if ":" in host else "127.0.0.1"  # No other machine will connect.
    role = Role.GATEWAY if key_role is Role.GATEWAY else Role.CLIENT
    cluster = {
        "join": joins,
        "host": host,
        "outbound_only": is_outbound_only,
        "port": values.get("driver_port", 0),
        "bulk_port": values.get("driver_bulk_port", 0),
        "role": role,
        "key_role": key_role,
        "keys": None if keys is None else keys.directory,
    }
    if "transfer_lanes" in values:
        cluster["transfer_lanes"] = values["transfer_lanes"]
    if "driver_advertise" in values:
        cluster["advertise"] = values["driver_advertise"]
    store = {name: values[name] for name in _STORE_SETTINGS if name in values}
    return {"num_cpus": 0, "num_gpus": 0, "memory": 0, **store, "cluster": cluster}


def _credentials(setting: str | None) -> tuple[ClusterKeys | None, Role]:
    if setting == NO_KEYS:
        return None, Role.NODE
    directory = os.path.expanduser(setting or default_directory())
    try:
        keys = ClusterKeys.load(directory)
    except errors.SecurityError as error:
        raise errors.SecurityError(
            f"a remote driver needs a key of its cluster: {error}. Name the key directory"
            " with keys=, ZRAY_KEYS or zray-node run --keys; use keys='none' if the"
            " cluster was started without keys"
        ) from None
    for role in _ROLES:
        with contextlib.suppress(errors.SecurityError):
            keys.pair(role)
            return keys, role
    raise errors.SecurityError(
        f"{directory} has no secret key of any role: create one on the head with `zray-node"
        " keys issue`"
    )


def _probe(joins: list[str]) -> None:
    """Raise NodeStartError if none of the addresses accepts a connection."""
    reasons = []
    for address in joins:
        host, _colon, port = address.removeprefix("tcp://").rpartition(":")
        try:
            socket.create_connection((host.strip("[]"), int(port)), PROBE_S).close()
        except OSError as error:
            reasons.append(f"{_format_addresses([address])} ({error.strerror or error})")
        else:
            return
    raise errors.NodeStartError(
        f"no node answers at {', '.join(reasons)}: does a node run there (`zray-node"
        " status` on that machine shows its address), and may this machine connect to it?"
    )


def _format_addresses(addresses: list[str]) -> str:
    return ", ".join(each.removeprefix("tcp://") for each in addresses)
