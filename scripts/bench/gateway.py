"""Gateway: the cost of a call from a client that does not use zray.

The client is written in C, so that its own cost is negligible.
"""

import contextlib
import socket
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psutil

import zray
from scripts.bench import limits, measuring
from scripts.bench.bench_node import COMMAND, Bench, started_node
from scripts.bench.curve import Curve

TITLE = "Clients in other languages"
ABOUT = """A call through the gateway takes two round trips: from the client to the gateway, and
from the gateway to the actor. One baseline is a bare ROUTER in Python that echoes the same four
frames, which takes one round trip. The other is a bare Python proxy in front of that ROUTER, which
has the same path as the gateway."""
TURNS = 12
"""The gateway and the baselines alternate this often, so that noise affects all alike."""
IDLE = 400
"""The number of idle clients. Each needs two descriptors, and the usual limit is 1024."""


@zray.remote(num_cpus=0)
class Same:
    """An actor that returns its argument."""

    def same(self, value: Any) -> Any:
        return value


class Client:
    """A context manager for gateway_client.c, connected to one endpoint."""

    def __init__(self, program: Path, endpoint: str) -> None:
        self._process = subprocess.Popen(
            [program, endpoint], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_error: object) -> None:
        self._process.kill()
        self._process.communicate()

    def ask(self, command: str, count: int) -> float:
        """Return the result of a command. Raise RuntimeError if a call failed."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(f"{command} {count}\n")
        self._process.stdin.flush()
        answer = self._process.stdout.readline()
        if not answer:
            raise RuntimeError(f"the C client exited during {command}")
        return float(answer)


def measure(bench: Bench) -> list[Curve]:
    program = _built(bench.folder)
    with started_node(bench, connect=False):
        zray.init(address=bench.address, namespace="default", log_to_driver=False)
        actor: Any = Same.options(name="bench").remote()
        zray.get(actor.same.remote(0))
        with (
            started_gateway(bench.address, "bench") as (endpoint, pid),
            limits.router("tcp://127.0.0.1:*") as (raw_endpoint, raw_pid),
            limits.proxy("tcp://127.0.0.1:*", bench.folder) as (proxy_endpoint, proxy_pid),
            Client(program, endpoint) as ours,
            Client(program, raw_endpoint) as raw,
            Client(program, proxy_endpoint) as proxy,
        ):
            calls = _calls(bench, (ours, pid), (raw, raw_pid), (proxy, proxy_pid))
            return [calls, _idle(ours, pid)]


def _built(folder: Path) -> Path:
    program = folder / "gateway_client"
    source = Path(__file__).with_name("gateway_client.c")
    # Debian: apt-get install gcc libzmq3-dev
    subprocess.run(["cc", "-O2", "-o", program, source, "-lzmq"], check=True)
    return program


@contextlib.contextmanager
def started_gateway(directory: str, *names: str) -> Iterator[tuple[str, int]]:
    """Start a gateway to the named actors, and yield its endpoint and pid."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        endpoint = f"tcp://127.0.0.1:{probe.getsockname()[1]}"
    exports = [f"--export={name}" for name in names]
    process = subprocess.Popen(
        [COMMAND, "gateway", "--dir", directory, "--bind", endpoint, *exports],
        stdout=subprocess.DEVNULL,
    )
    try:
        yield endpoint, process.pid
    finally:
        process.terminate()
        process.wait(measuring.WAIT_S)


def _calls(bench: Bench, *ends: tuple[Client, int]) -> Curve:
    """Measure the gateway, the bare ROUTER and the proxy alternately."""
    curve = Curve(
        "gateway",
        "A client in C, through the gateway",
        note=(
            "Medians of alternating runs. CPU time is that of the gateway, the ROUTER or the"
            " proxy, with 256 calls in flight. The actor's worker shares the same CPUs."
        ),
    )
    scale = 10 if bench.quick else 1

    def cpu_us(end: tuple[Client, int]) -> float:
        client, pid = end
        count, before = 20_000 // scale, _cpu_s(pid)
        client.ask("stream", count)
        return (_cpu_s(pid) - before) / count * 1e6

    kinds: dict[str, Callable[[tuple[Client, int]], float]] = {
        "synchronous call": lambda end: end[0].ask("sync", 1000 // scale),
        "CPU of a pipelined call": cpu_us,
        "round trip of 8 MiB": lambda end: end[0].ask("large", 5),
    }
    for what, measured in kinds.items():
        for end in ends:  # Warm up.
            measured(end)
        turns = [[measured(end) for end in ends] for _ in range(TURNS // (4 if bench.quick else 1))]
        ours, raw, proxy = (measuring.median(samples) for samples in zip(*turns, strict=True))
        curve.add(
            {
                "what": what,
                "µs": ours,
                "raw µs": raw,
                "ratio": ours / raw,
                "proxy µs": proxy,
                "ratio to the proxy": ours / proxy,
            }
        )
    return curve


def _cpu_s(pid: int) -> float:
    times = psutil.Process(pid).cpu_times()
    return float(times.user + times.system)


def _idle(client: Client, pid: int) -> Curve:
    curve = Curve("gateway-clients", "Clients that are connected and idle")
    before = measuring.anonymous_bytes(pid)
    client.ask("idle", IDLE)
    taken = measuring.anonymous_bytes(pid) - before
    curve.add({"clients": IDLE, "KiB per client": taken / IDLE / 1024})
    return curve
