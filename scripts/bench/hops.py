"""The baseline for a call between nodes: four bare processes in a row.

A caller, two nodes and an actor are joined by unix streams, with TCP between the nodes. The nodes
read the TCP link either directly or through libzmq's I/O threads. The difference is what zray could
gain by bypassing libzmq there.
"""

import json
import os
import select
import signal
import socket
import struct
import sys
import time
from collections.abc import Callable

import zmq

from scripts.bench import measuring

BODY = b"x" * 150
ROUND_TRIPS = 4000
READ_BYTES = 65536
_LENGTH = struct.Struct("<I")
_NULL, _CURVE = "libzmq", "libzmq with CURVE"


class Stream:
    """Length-prefixed messages over a stream socket."""

    def __init__(self, sock: socket.socket) -> None:
        self.socket = sock
        self._rest = b""

    def send(self, body: bytes) -> None:
        self.socket.sendall(_LENGTH.pack(len(body)) + body)

    def receive(self) -> bytes:
        while True:
            if len(self._rest) >= _LENGTH.size:
                end = _LENGTH.size + _LENGTH.unpack_from(self._rest)[0]
                if len(self._rest) >= end:
                    body, self._rest = self._rest[_LENGTH.size : end], self._rest[end:]
                    return body
            self._rest += self.socket.recv(READ_BYTES)


def _echo(caller: Stream) -> None:
    while True:
        caller.send(caller.receive())


def _carry(here: Stream, there: Stream) -> None:
    """Relay messages, reading the TCP link directly."""
    poller = select.epoll()
    ways = {here.socket.fileno(): (here, there), there.socket.fileno(): (there, here)}
    for descriptor in ways:
        poller.register(descriptor, select.EPOLLIN)
    while True:
        for descriptor, _event in poller.poll():
            source, target = ways[descriptor]
            target.send(source.receive())


def _carry_by_zeromq(here: Stream, link: zmq.Socket[bytes]) -> None:
    """Relay messages, reading the TCP link through libzmq."""
    poller = select.epoll()
    poller.register(here.socket.fileno(), select.EPOLLIN)
    poller.register(link.getsockopt(zmq.FD), select.EPOLLIN)
    while True:
        for descriptor, _event in poller.poll():
            if descriptor == here.socket.fileno():
                link.send(here.receive())
        while link.getsockopt(zmq.EVENTS) & zmq.POLLIN:
            here.send(link.recv())


def _tcp() -> tuple[Stream, Stream]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        near = socket.create_connection(server.getsockname())
        far, _address = server.accept()
    for each in (near, far):
        each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return Stream(near), Stream(far)


def _linked(keys: tuple[bytes, bytes] | None, address: str, *, binds: bool) -> zmq.Socket[bytes]:
    link: zmq.Socket[bytes] = zmq.Context.instance().socket(zmq.PAIR)
    if keys is not None and binds:
        link.curve_server = True
        link.curve_secretkey = keys[1]
    elif keys is not None:
        link.curve_serverkey = keys[0]
        link.curve_publickey, link.curve_secretkey = zmq.curve_keypair()
    if binds:
        link.bind(address)
    else:
        link.connect(address)
    return link


def _child(run: Callable[[], object]) -> int:
    pid = os.fork()
    if pid == 0:
        try:
            run()
        finally:
            os._exit(1)
    return pid


def median_us(link: str) -> float:
    """Return the median round trip for this kind of link."""
    caller, near = map(Stream, socket.socketpair())
    far, actor = map(Stream, socket.socketpair())
    children = [_child(lambda: _echo(actor))]
    if link in (_NULL, _CURVE):
        keys = zmq.curve_keypair() if link == _CURVE else None
        with socket.create_server(("127.0.0.1", 0)) as free:
            address = f"tcp://127.0.0.1:{free.getsockname()[1]}"
        for end, binds in ((near, True), (far, False)):

            def carry(end: Stream = end, binds: bool = binds) -> None:
                _carry_by_zeromq(end, _linked(keys, address, binds=binds))

            children.append(_child(carry))
    else:
        one, other = _tcp()
        children.append(_child(lambda: _carry(near, one)))
        children.append(_child(lambda: _carry(far, other)))
    samples = []
    try:
        for _ in range(ROUND_TRIPS):
            start = time.perf_counter()
            caller.send(BODY)
            caller.receive()
            samples.append(time.perf_counter() - start)
    finally:
        for pid in children:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
    return measuring.median(samples) * 1e6


if __name__ == "__main__":
    links = ("the node", _NULL, _CURVE)
    turns = [{link: median_us(link) for link in links} for _ in range(int(sys.argv[1]))]
    print(json.dumps({link: measuring.median(turn[link] for turn in turns) for link in links}))
