"""Prototypes of a relay on bare ZeroMQ: libzmq's proxy against a Python loop.

    python -m scripts.bench.forwarding

A client calls an echo process through one forwarder: a unix socket before it, and TCP behind it.
Neither forwarder routes, checks or retransmits, so both are lower bounds for a node. The rows with
and without CURVE also give the cost of encryption.
"""

import contextlib
import multiprocessing
import statistics
import tempfile
import time
from multiprocessing.connection import Connection
from pathlib import Path

import zmq

from zray.host.malloc_tuning import retain_freed_memory

SIZES = (100, 100_000, 400_000, 1_000_000)
KINDS = ("proxy", "copy", "zero-copy")
SECONDS = 0.3


def _echo(secret: bytes | None, report: Connection) -> None:
    socket = zmq.Context().socket(zmq.DEALER)
    if secret:
        socket.curve_server, socket.curve_secretkey = True, secret
    report.send(socket.bind_to_random_port("tcp://127.0.0.1"))
    while True:
        socket.send(socket.recv())


def _forward(kind: str, endpoint: str, port: int, server_key: bytes | None) -> None:
    context = zmq.Context()
    front, back = context.socket(zmq.DEALER), context.socket(zmq.DEALER)
    if server_key:
        back.curve_publickey, back.curve_secretkey = zmq.curve_keypair()
        back.curve_serverkey = server_key
    front.connect(endpoint)
    back.connect(f"tcp://127.0.0.1:{port}")
    if kind == "proxy":
        zmq.proxy(front, back)
    poller, others = zmq.Poller(), {front: back, back: front}
    for socket in others:
        poller.register(socket, zmq.POLLIN)
    copy = kind == "copy"
    while True:
        for source, _event in poller.poll():
            others[source].send(source.recv(copy=False).buffer, copy=copy, track=not copy)


def _cpu_us(pid: int | None, threads: str) -> float:
    files = Path(f"/proc/{pid}/task").glob(f"{threads}/schedstat")
    return sum(int(file.read_text().split()[0]) for file in files) / 1000


def _call(client: zmq.Socket[bytes], body: bytes) -> float:
    began = time.perf_counter()
    client.send(body)
    client.recv(copy=False)
    return 1e6 * (time.perf_counter() - began)


def _measure(kind: str, *, uses_curve: bool) -> None:
    public, secret = zmq.curve_keypair() if uses_curve else (None, None)
    fork = multiprocessing.get_context("fork")
    ours, theirs = fork.Pipe()
    with contextlib.ExitStack() as stack:
        endpoint = f"ipc://{stack.enter_context(tempfile.TemporaryDirectory())}/front"
        echo = fork.Process(target=_echo, args=(secret, theirs))
        echo.start()
        stack.callback(echo.kill)
        relay = fork.Process(target=_forward, args=(kind, endpoint, ours.recv(), public))
        relay.start()
        stack.callback(relay.kill)
        client = stack.enter_context(stack.enter_context(zmq.Context()).socket(zmq.DEALER))
        client.bind(endpoint)
        for body in map(bytes, SIZES):
            _call(client, body)
            before = {threads: _cpu_us(relay.pid, threads) for threads in (str(relay.pid), "*")}
            samples, deadline = [], time.monotonic() + SECONDS
            while time.monotonic() < deadline:
                samples.append(_call(client, body))
            cpu = [(_cpu_us(relay.pid, each) - us) / len(samples) for each, us in before.items()]
            figures = (len(body), statistics.median(samples), *cpu)
            print(f"{kind:10}{uses_curve!s:6}" + "".join(f"{x:16.0f}" for x in figures))


def main() -> None:
    retain_freed_memory()  # A node does the same.
    titles = ("bytes", "round trip µs", "main thread µs", "all threads µs")
    print("forwarder CURVE " + "".join(f"{title:>16}" for title in titles))
    for uses_curve in (False, True):
        for kind in KINDS:
            _measure(kind, uses_curve=uses_curve)


if __name__ == "__main__":
    main()
