"""Gathers the facts about ports, keys and other nodes for `zray-node doctor`.

It examines the node that these settings would start, the node that it would join, and the cluster
of a node that is running here. It joins no cluster and changes no file.
"""

import os
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.cli.cleanup import node_directories
from zray.cli.doctor_checks import (
    FAILURE,
    OK,
    Finding,
    JoinFacts,
    KeyFacts,
    NodeFacts,
    OwnKey,
    PortFacts,
    judge_host,
    judge_joins,
    judge_keys,
    judge_nodes,
    judge_ports,
)
from zray.host import node_directory
from zray.launch import config
from zray.launch.admin_client import AdminClient
from zray.launch.discovery import NO_KEYS
from zray.protocol import knobs

if TYPE_CHECKING:
    from zray.net.curve import ClusterKeys, Role

_CONNECT_TIMEOUT_S = 2.0
"""The connect timeout after which an address counts as unreachable."""
_DIALLED_MAX = knobs.counts(256)
"""The number of nodes that are dialled. For the others, the state of their links is trusted."""


def network_findings(arguments: Mapping[str, Any], directory: str | None) -> Iterator[Finding]:
    """Yield the findings about ports, keys and the cluster. The arguments are as for doctor()."""
    status = None
    if directory is not None:
        try:
            status = _status(directory)
        except errors.ClusterError as error:
            advice = "see its node.log; `zray-node stop --force` ends a node that hangs"
            yield Finding("node", FAILURE, str(error), advice)
    try:
        settings = config.resolve(arguments, called="zray-node doctor").cluster()
    except errors.OptionError:
        return  # The settings check reports this.
    running = None if status is None else status["cluster"]
    if settings is not None:
        yield from _check_planned_node(settings)
    elif running is None:
        yield Finding("port", OK, "none: a standalone node opens no TCP port")
    for keys in _key_directories(settings, running):
        yield from judge_keys(keys)
    if directory is not None and status is not None and running is not None:
        yield from _check_running_cluster(directory, status["node"], running)


def _status(directory: str) -> dict[str, Any]:
    with AdminClient(directory) as client:
        status: dict[str, Any] = client.query("status")
    return status


# -- the node that these settings would start ----------------------------------------------------


def _check_planned_node(settings: Mapping[str, Any]) -> Iterator[Finding]:
    from zray.launch.advertising import choose_binding
    from zray.net.addresses import check_binding, is_loopback

    joins = list(settings.get("join", ()))
    try:
        host, advertise, _note = choose_binding(
            settings.get("host"), settings.get("advertise"), joins
        )
    except errors.NodeStartError as error:
        found, _colon, advice = str(error).rpartition(": ")
        yield Finding("join", FAILURE, found, advice)
        return
    settings = {**settings, "advertise": advertise}
    without_keys = settings.get("keys") == NO_KEYS
    if without_keys:
        try:
            check_binding(host, None)
        except errors.SecurityError as error:
            yield from judge_keys(KeyFacts("", str(error)))
        else:
            yield from judge_keys(KeyFacts(""))
    names = ["port", "bulk_port"]
    if settings.get("direct_port") and settings.get("direct_links", True):
        names.append("direct_port")
    yield from judge_ports([_port_facts(name, host, settings) for name in names])
    facts = _join_facts(
        joins, None if without_keys else _usable_keys(settings.get("keys")), without_keys
    )
    if is_loopback(host):
        yield from judge_host(host, facts)
    yield from judge_joins(facts)


def _usable_keys(key_directory: str | None) -> ClusterKeys | None:
    """Return the keys that a node would present, or None if they are unusable."""
    from zray.net.curve import ClusterKeys

    try:
        return ClusterKeys.load(key_directory)
    except errors.SecurityError:
        return None  # The key check reports the reason.


def _join_facts(
    joins: Sequence[str], keys: ClusterKeys | None, without_keys: bool
) -> list[JoinFacts]:
    from zray.net.addresses import is_loopback

    failures = None if keys is None and not without_keys else _handshake_errors(joins, keys)
    facts = []
    for each in joins:
        address = each.removeprefix("tcp://")
        failure = None if failures is None else failures.get(each, "")
        facts.append(JoinFacts(address, is_loopback(address.rpartition(":")[0]), failure))
    return facts


def _handshake_errors(addresses: Sequence[str], keys: ClusterKeys | None) -> dict[str, str]:
    """Return the handshake errors by address, using the most privileged key."""
    from zray.net.connectivity_check import handshake_errors
    from zray.net.curve import Role

    role = Role.NODE if keys is None or Role.NODE in keys.roles else keys.roles[0]
    try:
        return handshake_errors(addresses, keys, role, _CONNECT_TIMEOUT_S)
    except errors.SecurityError as error:
        return dict.fromkeys(addresses, str(error))


def _port_facts(name: str, host: str, settings: Mapping[str, Any]) -> PortFacts:
    from zray.net.addresses import advertised
    from zray.net.connectivity_check import bind_error, echo_error

    number = int(settings.get(name) or 0)
    holder = _nodes_by_port().get(number, "") if number else ""
    failure = "" if holder else bind_error(host, number)
    advertise = settings.get("advertise")
    if name == "bulk_port":
        # The port in --advertise applies only to the peer port.
        advertise = settings.get("bulk_advertise") or _strip_port(advertise)
    elif name == "direct_port":
        advertise = _strip_port(advertise)
    external = advertised(host, number, advertise)
    if external == advertised(host, number, None) and host not in ("0.0.0.0", "::", "*"):
        return PortFacts(name, host, number, failure, holder)
    unreachable = ""
    if not failure and not holder:
        unreachable = echo_error(host, number, external, _CONNECT_TIMEOUT_S)
    address = external.removeprefix("tcp://").removesuffix(":0")
    return PortFacts(name, host, number, failure, holder, address, unreachable)


def _strip_port(advertise: str | None) -> str | None:
    from zray.net.addresses import advertised

    if not advertise:
        return None
    return advertised("", 0, advertise).removeprefix("tcp://").rpartition(":")[0]


def _nodes_by_port() -> dict[int, str]:
    """Return the directories of this user's nodes, by the TCP ports that they listen on."""
    import psutil

    by_port = {}
    for path in node_directories():
        pid = node_directory.running_pid(path)
        if pid is None:
            continue
        try:
            connections = psutil.Process(pid).net_connections(kind="tcp")
        except psutil.Error:
            continue  # It has exited in the meantime.
        for each in connections:
            if each.status == psutil.CONN_LISTEN:
                by_port[each.laddr.port] = path
    return by_port


# -- keys ------------------------------------------------------------------------------------------


def _key_directories(
    settings: Mapping[str, Any] | None, running: Mapping[str, Any] | None
) -> Iterator[KeyFacts]:
    """Yield the facts for the configured keys and the running node's, or else the default ones."""
    from zray.net import key_files
    from zray.net.curve import default_directory

    seen = set()
    if settings is not None:
        chosen = settings.get("keys") or default_directory()
        key_directory = "" if chosen == NO_KEYS else os.path.abspath(chosen)
        seen.add(key_directory)
        if key_directory:
            yield _key_facts(key_directory, will_create=not settings.get("join"))
    if running is not None:
        key_directory = os.path.abspath(running["keys"]) if running["keys"] else ""
        if key_directory not in seen:
            yield _key_facts(key_directory, will_create=False)
    elif settings is None and key_files.has_keys(default_directory()):
        yield _key_facts(os.path.abspath(default_directory()), will_create=False)


def _key_facts(key_directory: str, *, will_create: bool) -> KeyFacts:
    from zray.net import key_files
    from zray.net.curve import ClusterKeys

    if not key_directory:
        return KeyFacts("")
    is_missing = not key_files.has_keys(key_directory)
    try:
        keys = ClusterKeys.load(key_directory)
    except errors.SecurityError as error:
        return KeyFacts(key_directory, str(error), is_missing, will_create)
    own = tuple(_own_key(keys, role) for role in keys.roles)
    return KeyFacts(key_directory, own=own, is_authority=keys.is_authority)


def _own_key(keys: ClusterKeys, role: Role) -> OwnKey:
    acl, pairs, member = keys.acl, keys.pairs(role), keys.member(role)
    valid = acl.valid_keys(member)  # The newest key comes first.
    # Retiring the keys removes their secrets on the head, so there may be no pair left.
    in_use = pairs[0].public if pairs else b""
    listed = acl.by_public.get(in_use)
    secrets = {pair.public for pair in pairs}
    position = valid.index(in_use) if in_use in valid else len(valid)
    return OwnKey(
        str(role),
        member,
        "" if listed is None else str(listed.state),
        0.0 if listed is None else max(0.0, time.time() - listed.since),
        waiting=sum(
            pair.public in valid for pair in pairs[1:] if valid.index(pair.public) < position
        ),
        missing_secrets=sum(key not in secrets for key in valid[:position]),
        older=len(valid[position + 1 :]),
    )


# -- the running cluster -------------------------------------------------------------------------


def _check_running_cluster(
    directory: str, local_node: str, cluster: Mapping[str, Any]
) -> Iterator[Finding]:
    if cluster["security"]["unreadable_keys"]:
        yield Finding(
            "keys",
            FAILURE,
            f"the node in {directory} rejects all new connections:"
            f" {cluster['security']['unreadable_keys']}",
            "repair the key directory; the node reloads it automatically",
        )
    for address, reason in cluster["refused"].items():
        yield Finding(
            "join",
            FAILURE,
            f"the node in {directory} is rejected by {address.removeprefix('tcp://')}: {reason}",
            "run the same release on both, or create keys on the head (`zray-node keys issue`)",
        )
    with AdminClient(directory) as client:
        status = client.query("cluster_status")
    rows = [row for row in status["nodes"] if row["state"] != "DEAD"]
    addresses = {
        row[column]: row["node_id"]
        for row in rows[:_DIALLED_MAX]
        for column in ("address", "bulk_address")
        if row["state"] != "SILENT" and row[column]
    }
    keys = _usable_keys(cluster["keys"]) if cluster["keys"] else None
    # Dialling needs a usable key. The key check has already reported its absence.
    tried = keys is not None or not cluster["keys"]
    unreachable: dict[str, dict[str, str]] = {node: {} for node in addresses.values() if tried}
    for address, failure in _handshake_errors(list(addresses), keys).items() if tried else ():
        unreachable[addresses[address]][address.removeprefix("tcp://")] = failure
    yield from judge_nodes([_node_facts(row, local_node, unreachable) for row in rows])
    if (skipped := len(rows) - _DIALLED_MAX) > 0:
        knobs.reached("_DIALLED_MAX")
        yield Finding("addresses", OK, f"{skipped} more nodes are not dialled from here")


def _node_facts(
    row: Mapping[str, Any], local_node: str, unreachable: Mapping[str, Mapping[str, str]]
) -> NodeFacts:
    node = row["node_id"]
    return NodeFacts(
        node,
        row["node_name"],
        row["state"],
        row["state_message"],
        node == local_node,
        row["clock_ahead_s"],
        row["versions"],
        unreachable.get(node),
    )
