"""Peer links: their overhead over bare ZeroMQ, with and without CURVE."""

import itertools
import os
import select
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any, Protocol

import zmq
import zmq.backend

from scripts.bench import measuring
from scripts.bench.bench_node import Bench
from scripts.bench.curve import Curve
from zray.net.curve import ClusterKeys, Role, secure_client, secure_server
from zray.net.node_sockets import new_context
from zray.net.peer_dealers import PeerDealers
from zray.net.peer_router import PeerRouter

TITLE = "Peer links"
ABOUT = """All control traffic between two nodes uses one link: ZeroMQ over TCP, with CURVE if the
cluster has keys. The baseline is a bare DEALER and ROUTER with the same frames, which track no
peers, limits or disconnections."""
HEADER = b"h" * 40
BODY = b"x" * 100
BURST = 500
QUIT, COUNT, ECHO = b"quit", b"count", b"echo"
_send = zmq.backend.Socket.send
_receive = zmq.backend.Socket.recv


class End(Protocol):
    """One end of a link."""

    address: str

    def connect(self, address: str) -> None: ...
    def send(self, header: bytes, body: bytes) -> None: ...
    def receive(self) -> tuple[bytes, bytes]: ...


class Bare:
    """A bare ROUTER and DEALER that exchange two-frame messages."""

    def __init__(self, keys: ClusterKeys | None) -> None:
        self._keys = keys
        self._context: zmq.Context[Any] = new_context()
        self._inbox = self._context.socket(zmq.ROUTER)
        self._outbox = self._context.socket(zmq.DEALER)
        for socket in (self._inbox, self._outbox):
            socket.set_hwm(0)
        if keys is not None:
            secure_server(self._inbox, keys.pair(Role.NODE))
            self._inbox.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 0)
        self._inbox.bind("tcp://127.0.0.1:*")
        self.address = self._inbox.getsockopt_string(zmq.LAST_ENDPOINT)

    def connect(self, address: str) -> None:
        if self._keys is not None:
            pair = self._keys.pair(Role.NODE)
            secure_client(self._outbox, pair, pair.public)
        self._outbox.connect(address)

    def send(self, header: bytes, body: bytes) -> None:
        _send(self._outbox, header, zmq.SNDMORE.value)
        _send(self._outbox, body, 0)

    def receive(self) -> tuple[bytes, bytes]:
        _receive(self._inbox, 0)
        return _receive(self._inbox, 0), _receive(self._inbox, 0)


class Linked:
    """A peer link, polled in the same way as in a node's event loop."""

    def __init__(self, keys: ClusterKeys | None) -> None:
        context = new_context()
        self._inbox = PeerRouter(context, keys)
        self._links = PeerDealers(context, os.urandom(8), keys)
        self._poll = select.epoll()
        for descriptor in (*self._inbox.descriptors, self._links.descriptor):
            self._poll.register(descriptor, select.EPOLLIN)
        self.address = self._inbox.address

    def connect(self, address: str) -> None:
        self._links.connect(b"peer", address)

    def send(self, header: bytes, body: bytes) -> None:
        while not self._links.send(b"peer", header, (body,)):
            self._turn()

    def _turn(self) -> None:
        for descriptor, _events in self._poll.poll(1.0):
            if descriptor == self._links.descriptor:
                self._links.events()

    def receive(self) -> tuple[bytes, bytes]:
        while (message := self._inbox.receive()) is None:
            self._turn()
        return message[1], bytes(message[2][0])


KINDS: dict[str, Callable[[ClusterKeys | None], End]] = {"bare": Bare, "links": Linked}


def _answer(kind: str, folder: str, address: str) -> None:
    end = KINDS[kind](ClusterKeys.load(folder) if folder else None)
    print(end.address, flush=True)
    end.connect(address)
    while True:
        header, body = end.receive()
        if header == QUIT:
            return
        if header == ECHO:
            end.send(header, body)
        elif header == COUNT:
            for _ in range(int(body)):
                end.receive()
            end.send(header, body)


def measure(bench: Bench) -> list[Curve]:
    keys = ClusterKeys.create(str(bench.folder / "keys")).directory
    seconds = bench.seconds(4.0)
    curve = Curve(
        "links",
        "One link, two processes",
        note=(
            "One-way messages of 140 B, and synchronous round trips. Ratio: the message rate"
            " relative to bare ZeroMQ. Slower: the round trip relative to bare ZeroMQ."
        ),
    )
    for name, folder in (("without keys", ""), ("CURVE", keys)):
        raw_rate, raw_us = _rate_and_round_trip("bare", folder, seconds)
        rate, us = _rate_and_round_trip("links", folder, seconds)
        curve.add(
            {
                "what": name,
                "messages per s": rate,
                "raw messages per s": raw_rate,
                "ratio": rate / raw_rate,
                "round trip µs": us,
                "raw round trip µs": raw_us,
                "slower": us / raw_us,
            }
        )
    return [curve]


def _rate_and_round_trip(kind: str, folder: str, seconds: float) -> tuple[float, float]:
    """Return the one-way messages per second, and the median round trip in microseconds."""
    end = KINDS[kind](ClusterKeys.load(folder) if folder else None)
    program = [sys.executable, "-m", "scripts.bench.links", kind, folder, end.address]
    with subprocess.Popen(program, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        end.connect(process.stdout.readline().strip())

        def round_trip() -> None:
            end.send(ECHO, BODY)
            end.receive()

        round_trip()
        latency = measuring.latency(round_trip, seconds / 2)
        count, taken_s = BURST, 0.0
        while taken_s < seconds / 4:
            count *= 2
            started = time.perf_counter()
            end.send(COUNT, b"%d" % count)
            for _ in itertools.repeat(None, count):
                end.send(HEADER, BODY)
            end.receive()
            taken_s = time.perf_counter() - started
        end.send(QUIT, b"")
        process.wait(measuring.WAIT_S)
    return count / taken_s, latency.p50_us


if __name__ == "__main__":
    _answer(*sys.argv[1:])
