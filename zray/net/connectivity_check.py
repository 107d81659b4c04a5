"""Tests ports and keys without joining a cluster.

The checks send no zray message. A node sees only a connection that opens and closes, or a rejected
handshake.
"""

import contextlib
import os
import socket
import threading
import time
from collections.abc import Sequence

import zmq

from zray.net.addresses import listen, lookup
from zray.net.curve import ClusterKeys, Role
from zray.net.peer_dealers import LinkState, PeerDealers
from zray.net.poller import READABLE, new_poller

_NAME_BYTES = 8
_TOKEN_BYTES = 16
_SIGNATURE_BYTES = 10
_WRONG_LISTENER = "another program answers there, so connections to that address do not arrive here"


def handshake_errors(
    addresses: Sequence[str], keys: ClusterKeys | None, role: Role, timeout_s: float
) -> dict[str, str]:
    """Try a handshake with each address, and return the reasons for the failures, by address.

    The call blocks for up to ``timeout_s``, and for as long again per silent address to diagnose
    it.

    Args:
        addresses: peer ports and bulk ports, as "tcp://HOST:PORT".
        keys: the keys to present, or None for plain TCP.
        role: the role whose key is presented.

    Raises SecurityError if there is no key for the role.
    """
    context = zmq.Context()
    by_name = any("[" in target for target in addresses)
    links = PeerDealers(context, os.urandom(_NAME_BYTES), keys, role, ipv6_names=by_name)
    poller = new_poller()
    poller.register(links.descriptor, READABLE)
    silent, refused = dict.fromkeys(addresses), dict[str, str]()
    try:
        for target in silent:
            links.connect(target.encode(), target)
        deadline = time.monotonic() + timeout_s
        while silent and (left_s := deadline - time.monotonic()) > 0:
            poller.poll(left_s)
            for event in links.events():
                address = event.peer.decode()
                if event.state is LinkState.REFUSED:
                    refused[address] = event.reason
                if event.state is not LinkState.DISCONNECTED:
                    silent.pop(address, None)
    finally:
        poller.close()
        links.close(0)
        context.destroy(0)
    # Probe only after the handshakes, because a node counts an aborted handshake as a rejection.
    for target in silent:
        refused[target] = _greeting_error(target, timeout_s) or "the handshake does not complete"
    return refused


def port_errors(addresses: Sequence[str], timeout_s: float) -> dict[str, str]:
    """Return the reason for each address at which no ZeroMQ port answers. No key is needed."""
    reasons = dict.fromkeys(addresses, f"no answer within {timeout_s:g} s")

    def probe(address: str) -> None:
        reasons[address] = _greeting_error(address, timeout_s)

    # The threads are daemons, because name resolution has no timeout.
    threads = [threading.Thread(target=probe, args=(each,), daemon=True) for each in reasons]
    for thread in threads:
        thread.start()
    deadline = time.monotonic() + timeout_s
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))
    return {address: reason for address, reason in reasons.items() if reason}


def _greeting_error(address: str, timeout_s: float) -> str:
    try:
        with _connect(address, timeout_s) as stream:
            signature = stream.recv(_SIGNATURE_BYTES, socket.MSG_WAITALL)
    except OSError as error:
        return _describe_error(error, timeout_s)
    # A libzmq listener sends its greeting first: 0xFF, eight bytes of padding, 0x7F (RFC 37).
    if len(signature) < _SIGNATURE_BYTES or (signature[0], signature[-1]) != (0xFF, 0x7F):
        return "a program other than zray listens there"
    return ""


def echo_error(host: str, port: int, advertised: str, timeout_s: float) -> str:
    """Check that connections to ``advertised`` arrive at a local port. Return the error, or "".

    The check listens on the port itself, so the port must be free.

    Args:
        host: the address to bind.
        port: the port to bind, or 0 for any.
        advertised: "tcp://HOST:PORT". Port 0 stands for the bound port.
    """
    token = os.urandom(_TOKEN_BYTES)
    name, _, advertised_port = advertised.removeprefix("tcp://").rpartition(":")
    try:
        with listen(host, port) as server:
            bound_port = int(server.getsockname()[1])
            # The kernel completes connections before accept(), so one thread is enough.
            with _connect(f"{name}:{int(advertised_port) or bound_port}", timeout_s) as stream:
                stream.sendall(token)
                return "" if _token_arrives(server, token, timeout_s) else _WRONG_LISTENER
    except OSError as error:
        return _describe_error(error, timeout_s)


def bind_error(host: str, port: int) -> str:
    """Return why a local port (0 for any) cannot be bound, or "" if it can."""
    try:
        listen(host, port).close()
    except OSError as error:
        return _describe_error(error, 0.0)
    return ""


def _token_arrives(server: socket.socket, token: bytes, timeout_s: float) -> bool:
    deadline = time.monotonic() + timeout_s
    while (left_s := deadline - time.monotonic()) > 0:
        server.settimeout(left_s)
        try:
            stream, _address = server.accept()
        except TimeoutError:
            return False
        with stream:
            stream.settimeout(left_s)
            try:
                if stream.recv(len(token), socket.MSG_WAITALL) == token:
                    return True
            except OSError:
                continue  # This was another program's connection.
    return False


def _connect(address: str, timeout_s: float) -> socket.socket:
    host, _, port = address.removeprefix("tcp://").rpartition(":")
    *others, last = lookup(host)
    for ip in others:  # A silent address must leave time for the next.
        with contextlib.suppress(OSError):
            return socket.create_connection((ip, int(port)), timeout_s / (len(others) + 1))
    return socket.create_connection((last, int(port)), timeout_s)


def _describe_error(error: OSError, timeout_s: float) -> str:
    if isinstance(error, TimeoutError):
        return f"no answer within {timeout_s:g} s"
    if isinstance(error, socket.gaierror):
        return "no such host"
    return (error.strerror or str(error)).lower()
