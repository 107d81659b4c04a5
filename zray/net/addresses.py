"""The TCP addresses that a node binds and advertises, for IPv4 and IPv6."""

from __future__ import annotations

import contextlib
import ipaddress
import socket as sockets

from zray.errors import SecurityError
from zray.net.curve import ClusterKeys

WILDCARDS = ("0.0.0.0", "::", "*")


def is_loopback(host: str) -> bool:
    """Return whether ``host`` is a loopback address or "localhost". Names are not resolved."""
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host == "localhost"


def check_binding(host: str, keys: ClusterKeys | None) -> None:
    """Raise SecurityError if other hosts could reach ``host`` and there are no keys."""
    if keys is None and not is_loopback(host):
        raise SecurityError(
            f"{host} can be reached from other machines, and there are no cluster keys, so"
            " any program that connects could run code here. Create keys with `zray-node"
            " keygen`, or bind 127.0.0.1"
        )


def endpoint(host: str, port: int) -> str:
    """Return "tcp://HOST:PORT", with IPv6 addresses in brackets."""
    bare = host.strip("[]")
    return f"tcp://[{bare}]:{port}" if ":" in bare else f"tcp://{bare}:{port}"


def resolve_ip(host: str) -> str:
    """Resolve a host to an IP address to bind, or raise OSError.

    libzmq would interpret a name as the name of a network interface.
    """
    bare = host.strip("[]")
    if bare == "localhost":
        return "127.0.0.1"  # Some hosts resolve it to ::1, which peers cannot know.
    candidates = sockets.getaddrinfo(bare, None, type=sockets.SOCK_STREAM, flags=sockets.AI_PASSIVE)
    return str(candidates[0][4][0])


def advertised(host: str, port: int, advertise: str | None) -> str:
    """Return the endpoint to advertise. Raise ValueError if ``advertise`` has an invalid port."""
    if advertise:
        name, colon, advertised_port = advertise.rpartition(":")
        if not colon or advertise.endswith("]") or (":" in name and not name.endswith("]")):
            return endpoint(advertise, port)  # It has no port, or is a bare IPv6 address.
        return endpoint(name, int(advertised_port))
    bare = host.strip("[]")
    if bare in WILDCARDS:
        loopback = "::1" if bare == "::" else "127.0.0.1"
        return endpoint(next(iter(machine_addresses(bare)), loopback), port)
    return endpoint(bare, port)


def host_of(address: str) -> str:
    """Return the host of "tcp://HOST:PORT", without brackets."""
    return address.removeprefix("tcp://").rpartition(":")[0].strip("[]")


def address_towards(address: str) -> str:
    """Return the local address on the route to "tcp://HOST:PORT".

    Raises OSError if the host cannot be resolved or has no route.
    """
    candidates = sockets.getaddrinfo(host_of(address), 9, type=sockets.SOCK_DGRAM)
    return _source_address(candidates[0][0], str(candidates[0][4][0]))


def is_local(address: str) -> bool:
    """Return whether the host of "tcp://HOST:PORT" is this machine."""
    try:
        target = resolve_ip(address.removeprefix("tcp://").rpartition(":")[0])
        family = sockets.AF_INET6 if ":" in target else sockets.AF_INET
        return is_loopback(target) or _source_address(family, target) == target
    except OSError:
        return False


def machine_addresses(wildcard: str) -> list[str]:
    """Return the addresses at which other machines may reach a port that is bound to a wildcard.

    Those on a default route come first. "::" also accepts IPv4 connections.
    """
    import psutil

    targets = {sockets.AF_INET6: "2001:db8::1"} if wildcard == "::" else {}
    targets[sockets.AF_INET] = "192.0.2.1"
    found = []
    for family, target in targets.items():
        with contextlib.suppress(OSError):  # This family has no default route.
            found.append(_source_address(family, target))
    with contextlib.suppress(OSError):  # A sandbox may forbid listing the interfaces.
        is_down = {name for name, stats in psutil.net_if_stats().items() if not stats.isup}
        for name, rows in psutil.net_if_addrs().items():
            found += [row.address for row in rows if row.family in targets and name not in is_down]
    parsed = map(ipaddress.ip_address, dict.fromkeys(found))
    # A link-local IPv6 address is useless without the name of the peer's own interface.
    return [
        str(ip) for ip in parsed if not (ip.is_loopback or (ip.version == 6 and ip.is_link_local))
    ]


def _source_address(family: sockets.AddressFamily, target: str) -> str:
    with sockets.socket(family, sockets.SOCK_DGRAM) as probe:
        probe.connect((target, 9))  # This selects a route and sends nothing.
        return str(probe.getsockname()[0])


def is_port_free(host: str, port: int) -> bool:
    family, kind, _protocol, _name, address = sockets.getaddrinfo(
        resolve_ip(host), port, type=sockets.SOCK_STREAM
    )[0]
    with sockets.socket(family, kind) as probe:
        probe.setsockopt(sockets.SOL_SOCKET, sockets.SO_REUSEADDR, 1)
        try:
            probe.bind(address)
        except OSError:
            return False
    return True
