"""Chooses the address that a new node advertises, and verifies those of the cluster it joins."""

import contextlib
import os
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from zray import errors
from zray.host import node_directory, node_port
from zray.launch import node_address
from zray.launch.admin_client import AdminClient
from zray.net import addresses
from zray.net.addresses import WILDCARDS, host_of, is_loopback
from zray.net.connectivity_check import port_errors
from zray.protocol import knobs

_PROBE_S = 3.0
_PROBED_MAX = knobs.counts(32)
"""The number of nodes whose addresses a joining node tests. It reports how many it has skipped."""
_DEBIAN_OWN_NAME = "127.0.1.1"


class Binding(NamedTuple):
    """The values of --host and --advertise that a node is to use."""

    host: str
    advertise: str | None
    note: str = ""
    """Explains a choice that the operator may want to correct."""


def choose_binding(host: str | None, advertise: str | None, joins: Sequence[str]) -> Binding:
    """Complete --host and --advertise. Raise NodeStartError if other nodes could not use them."""
    if advertise and host_of(addresses.advertised("", 0, advertise)) in WILDCARDS:
        raise errors.NodeStartError(
            f"no node can connect to {advertise}: give --advertise one address of this machine"
        )
    if not host:
        return Binding(_default_host(*joins) if joins else "127.0.0.1", advertise)
    host, route, notes = addresses.supported_host(host), "", []
    if loopback := _loopback_behind(host):
        is_own = host.partition(".")[0].lower() == os.uname().nodename.partition(".")[0].lower()
        name, host = host, "0.0.0.0" if is_own or loopback == _DEBIAN_OWN_NAME else loopback
        notes.append(f"{name} is {loopback} on this machine, so the node listens on {host}")
    with contextlib.suppress(OSError):  # The join reports an unknown or unreachable host.
        if joins and not advertise and not addresses.is_local(joins[0]):
            route = addresses.address_towards(joins[0], prefers_ipv4=":" not in host)
    if host == "0.0.0.0" and _needs_ipv6(advertise or route):
        host = "::"
        notes.append("other nodes reach this machine by IPv6, so the node listens on ::")
    if route and is_loopback(host):
        raise errors.NodeStartError(
            f"{joins[0].removeprefix('tcp://')} is on another machine, which can't connect to"
            f" {host} here: use --host {route}"
        )
    if not advertise and (wildcard := host.strip("[]")) in WILDCARDS:
        candidates = addresses.machine_addresses(wildcard)
        if route in candidates[1:]:
            advertise = route
        elif not candidates:
            notes.append("this machine has no network address, so no other machine can join")
        elif len(candidates) > 1 and not route:
            notes.append(
                f"the node advertises {candidates[0]}. If other nodes reach this machine at"
                f" {' or '.join(candidates[1:4])} instead, start it with --advertise"
            )
    return Binding(host, advertise, "; ".join(notes))


def _needs_ipv6(advertise: str) -> bool:
    """Return whether other nodes could not reach a node that listens on IPv4 alone.

    Any other node keeps to IPv4, because the operator's firewall may cover only that family.
    """
    own = addresses.machine_addresses("::")
    if not any(":" in ip for ip in own):
        return False
    with contextlib.suppress(OSError):  # A new pod's name may not resolve yet.
        if advertise:
            ips = addresses.lookup(host_of(addresses.advertised("", 0, advertise)))
            own = [ip for ip in ips if not is_loopback(ip)] or own
    return all(":" in ip for ip in own)


def _loopback_behind(name: str) -> str:
    """Return the loopback address that a name other than "localhost" resolves to, or ""."""
    try:
        resolved = addresses.resolve_ip(name)
    except OSError:
        return ""  # The node reports this when it binds.
    return resolved if is_loopback(resolved) and not is_loopback(name) else ""


def _default_host(join: str, *others: str) -> str:
    """Return an address of this machine that the cluster of the node at ``join`` can dial."""
    try:
        host = addresses.address_towards(join)
    except OSError as error:
        if others:  # The name of an evicted pod does not resolve.
            return _default_host(*others)
        raise errors.NodeStartError(
            f"there is no route to {join.removeprefix('tcp://')} ({error.strerror}): check the"
            " address, or set --host to the address at which this node is reached"
        ) from None
    if is_loopback(host) and (neighbour := node_at_port(int(join.rpartition(":")[2]))):
        # If other machines reach that node, they must reach this one too.
        public = host_of(node_directory.read_report(neighbour).get("address") or join)
        candidates = addresses.machine_addresses("::" if ":" in public else "0.0.0.0")
        if candidates and not is_loopback(public):
            return public if public in candidates else candidates[0]
    return host


def node_at_port(port: int) -> str | None:
    """Return the directory of this user's running node that has a peer port, or None."""
    running = node_address.running_nodes()
    return next((path for path in running if port and node_port.load(path) == port), None)


class _Peer(NamedTuple):
    """A row of the query "advertised". Only a node with a link has the last three fields."""

    node: str
    address: str
    bulk_address: str = ""
    hostname: str = ""
    dialled: str = ""


class Problem(NamedTuple):
    """An advertised port that does not work."""

    text: str
    is_fatal: bool = False


def verify_cluster(directory: str) -> Iterator[Problem]:
    """Test both advertised ports of the other nodes from this machine.

    Only a provably wrong address is fatal. A node without a link may have failed a moment ago.
    """
    try:
        with AdminClient(directory) as client:
            peers = [_Peer(**row) for row in client.query("advertised")]
    except (errors.NodeStartError, errors.NodeDiedError) as error:
        yield Problem(f"the cluster's addresses were not verified: {error}")
        return
    if (skipped := len(peers) - _PROBED_MAX) > 0:
        knobs.reached("_PROBED_MAX")
        del peers[_PROBED_MAX:]
        yield Problem(f"the addresses of {skipped} nodes were not verified: run `zray-node doctor`")
    untested = [peer.address for peer in peers if peer.address != peer.dialled]
    untested += [peer.bulk_address for peer in peers if peer.bulk_address]
    reasons = port_errors(untested, _PROBE_S)
    for peer in peers:
        name = f"node {peer.node}" + (f" on {peer.hostname}" if peer.hostname else "")
        address, bulk, dialled = (
            each.removeprefix("tcp://") for each in (peer.address, peer.bulk_address, peer.dialled)
        )
        reason = reasons.get(peer.address)
        if dialled and is_loopback(host_of(address)) and not addresses.is_local(dialled):
            reason = "it is a loopback address"  # A node of this machine may have answered.
        if reason and dialled and dialled != address:
            yield Problem(
                f"{name} answers at {dialled}, but advertises {address}, which this machine can't"
                f" reach ({reason}): start that node with --advertise {dialled}",
                is_fatal=True,
            )
        elif reason:
            yield Problem(
                f"{name} advertises {address}, which this machine can't reach ({reason}): if that"
                " node runs, open the port, or start it with another --host or --advertise"
            )
        elif reason := reasons.get(peer.bulk_address):
            yield Problem(
                f"{name} advertises the transfer port {bulk}, which this machine can't reach"
                f" ({reason}): open the port, or start that node with another --bulk-port or"
                " --bulk-advertise"
            )
