"""The TCP addresses that a node binds and advertises, for IPv4 and IPv6."""

import contextlib
import ipaddress
import socket as sockets

from zray.errors import SecurityError
from zray.net.curve import ClusterKeys

WILDCARDS = ("0.0.0.0", "::", "*")
_CONNECT_S = 1.5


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


def lookup(host: str) -> list[str]:
    """Return all IP addresses of a host, in the system's order of preference, or raise OSError."""
    answers = sockets.getaddrinfo(host.strip("[]"), None, type=sockets.SOCK_STREAM)
    return list(dict.fromkeys(str(address[0]) for *_, address in answers))


def supported_host(host: str) -> str:
    """Return the host to bind: "0.0.0.0" for "::" if the kernel has no IPv6, or else ``host``."""
    return "0.0.0.0" if host.strip("[]") == "::" and not sockets.has_dualstack_ipv6() else host


def resolve_ip(host: str) -> str:
    """Resolve a host to an IP address to bind, or raise OSError.

    libzmq would interpret a name as the name of a network interface.
    """
    bare = supported_host(host).strip("[]")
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


def address_towards(address: str, *, prefers_ipv4: bool = False) -> str:
    """Return the local address on the route to "tcp://HOST:PORT".

    If the host's addresses have different routes, the first that accepts a connection counts.
    Raises OSError if the host cannot be resolved or has no route.
    """
    sources, failures = {}, []
    for ip in sorted(lookup(host_of(address)), key=lambda ip: prefers_ipv4 and ":" in ip):
        try:
            sources[ip] = _source_address(ip)
        except OSError as error:
            failures.append(error)
    if not sources:
        raise failures[0]
    port = int(address.rpartition(":")[2])
    for ip in sources if len(set(sources.values())) > 1 else ():
        with contextlib.suppress(OSError), sockets.create_connection((ip, port), _CONNECT_S):
            return sources[ip]
    return next(iter(sources.values()))


def is_local(address: str) -> bool:
    """Return whether the host of "tcp://HOST:PORT" is this machine."""
    try:
        target = resolve_ip(address.removeprefix("tcp://").rpartition(":")[0])
        return is_loopback(target) or _source_address(target) == target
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
    for target in targets.values():
        with contextlib.suppress(OSError):  # This family has no default route.
            found.append(_source_address(target))
    with contextlib.suppress(OSError):  # A sandbox may forbid listing the interfaces.
        is_down = {name for name, stats in psutil.net_if_stats().items() if not stats.isup}
        for name, rows in psutil.net_if_addrs().items():
            found += [row.address for row in rows if row.family in targets and name not in is_down]
    parsed = map(ipaddress.ip_address, dict.fromkeys(found))
    # A link-local IPv6 address is useless without the name of the peer's own interface.
    return [
        str(ip) for ip in parsed if not (ip.is_loopback or (ip.version == 6 and ip.is_link_local))
    ]


def _source_address(target: str) -> str:
    family = sockets.AF_INET6 if ":" in target else sockets.AF_INET
    with sockets.socket(family, sockets.SOCK_DGRAM) as probe:
        probe.connect((target, 9))  # This selects a route and sends nothing.
        return str(probe.getsockname()[0])


def listen(host: str, port: int) -> sockets.socket:
    """Return a listening socket, or raise OSError. "::" accepts both families, as a node does."""
    ip = resolve_ip(host)
    family = sockets.AF_INET6 if ":" in ip else sockets.AF_INET
    return sockets.create_server((ip, port), family=family, dualstack_ipv6=ip == "::")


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
