"""Embedding: the cost to a ZeroMQ service of having zray in its poll loop.

It measures CPU time if possible, because other processes share the machine.
"""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import zmq

import zray
from scripts.bench import measuring
from scripts.bench.bench_node import Bench, started_node
from scripts.bench.curve import Curve
from scripts.bench.embedded_service import Echo

TITLE = "A service with zray in its loop"
ABOUT = """The service is a ROUTER that echoes every message. The baseline is the same service
without zray, in a separate process. The two are measured alternately."""
TURNS = 9
PAIRS = 3
"""Two processes of the same program differ by several percent, so several pairs are averaged."""
CALL_TURNS = 45
"""Many short alternating rounds spread the machine's noise over all variants."""
MESSAGES = 700
CALLS = 40_000
PING = """
import json, sys, time, zmq
from scripts.bench import measuring
with zmq.Context() as context, context.socket(zmq.DEALER) as socket:
    socket.linger = 0
    socket.connect(sys.argv[1])
    def ping():
        socket.send(b"ping")
        socket.recv()
    print(json.dumps(measuring.latency(ping, float(sys.argv[2]))))
"""


class Client:
    """A client of the service."""

    def __init__(self, context: zmq.Context[Any], endpoint: str) -> None:
        self.endpoint = endpoint
        self._socket = context.socket(zmq.DEALER)
        self._socket.linger = 0
        self._socket.connect(endpoint)

    def ask(self, question: bytes = b"echo") -> bytes:
        """Send a message and return the answer."""
        self._socket.send(question)
        return self._socket.recv()

    def cpu_us(self) -> float:
        """Return the service's CPU time for one message, in microseconds."""
        before = json.loads(self.ask(b"cpu"))
        for _ in range(MESSAGES):
            self.ask()
        return (json.loads(self.ask(b"cpu")) - before) / MESSAGES * 1e6


@contextmanager
def services(bench: Bench) -> Iterator[tuple[Client, Client]]:
    """Start the service without and with zray, and yield a client of each."""
    endpoints = [f"ipc://{bench.folder}/{name}" for name in ("plain", "zray")]
    command = [sys.executable, "-m", "scripts.bench.embedded_service"]
    argument_lists = ([endpoints[0]], [endpoints[1], bench.address])
    processes = [subprocess.Popen(command + arguments) for arguments in argument_lists]
    try:
        with zmq.Context() as context:
            plain, ours = (Client(context, endpoint) for endpoint in endpoints)
            plain.ask()
            ours.ask()
            yield plain, ours
            context.destroy(linger=0)
    finally:
        for process in processes:
            process.kill()
            process.wait()


def _own_messages(bench: Bench) -> Curve:
    curve = Curve("own", "CPU time per service message while zray is idle")
    turns: list[tuple[float, float]] = []
    for _ in range(PAIRS):
        with services(bench) as (plain, ours):
            turns += [(plain.cpu_us(), ours.cpu_us()) for _ in range(TURNS)]
    curve.add(
        {
            "raw µs": measuring.median(raw for raw, _with in turns),
            "with zray µs": measuring.median(cost for _raw, cost in turns),
            "ratio": measuring.median(cost / raw for raw, cost in turns),
        }
    )
    return curve


def _turns(ours: Client, echo: Any, calls: int) -> Curve:
    curve = Curve("turns", f"CPU time of one process(), while {calls:,} calls arrive at once")
    zray.get([echo.back.remote(n) for n in range(calls // 10)])
    ours.ask(b"turns")
    took_s = measuring.elapsed_s(lambda: zray.get([echo.back.remote(n) for n in range(calls)]))
    turns = [each * 1e6 for each in json.loads(ours.ask(b"turns"))]
    curve.add(
        {
            "p50 µs": measuring.median(turns),
            "p99 µs": measuring.percentile(turns, 0.99),
            "max µs": max(turns),
            "calls per s": calls / took_s,
        }
    )
    return curve


def _pings(ours: Client, echo: Any, seconds: float) -> Curve:
    curve = Curve("pings", "Latency seen by a client of the service")
    command = [sys.executable, "-c", PING, ours.endpoint, str(seconds)]
    quiet_us = None
    for beside in ("none", "calls"):
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as client:
            while beside == "calls" and client.poll() is None:
                zray.get([echo.back.remote(n) for n in range(2000)])
            p50_us, p99_us, _per_s = json.loads(client.communicate()[0])
        quiet_us = quiet_us or p50_us
        more_us = p50_us - quiet_us
        curve.add({"load": beside, "p50 µs": p50_us, "p99 µs": p99_us, "extra µs": more_us})
    return curve


def _calls(plain: Client, echo: Any, seconds: float) -> Curve:
    curve = Curve("served", "A synchronous call of an object, p50")
    worker: Any = zray.remote(num_cpus=0)(Echo).remote()
    variants = {
        "raw": plain.ask,
        "served by the service": lambda: zray.get(echo.back.remote(1)),
        "in a worker": lambda: zray.get(worker.back.remote(1)),
    }
    took: dict[str, list[float]] = {name: [] for name in variants}
    for _ in range(CALL_TURNS):
        for name, call in variants.items():
            took[name].append(measuring.latency(call, seconds / CALL_TURNS).p50_us)
    for name, samples in took.items():
        ratios = [each / limit for each, limit in zip(samples, took["raw"], strict=True)]
        curve.add(
            {
                "object": name,
                "p50 µs": measuring.median(samples),
                "ratio": measuring.median(ratios),
            }
        )
    return curve


def measure(bench: Bench) -> list[Curve]:
    with started_node(bench, connect=False):
        own = _own_messages(bench)
        return [own, *_served(bench)]


def _served(bench: Bench) -> list[Curve]:
    with services(bench) as (plain, ours):
        zray.init(address=bench.address, namespace="bench", log_to_driver=False)
        echo = zray.get_actor("echo")
        return [
            _turns(ours, echo, CALLS // 10 if bench.quick else CALLS),
            _pings(ours, echo, bench.seconds(2.5)),
            _calls(plain, echo, bench.seconds(4.0)),
        ]
