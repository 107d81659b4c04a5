"""Concurrent clients: the cost of each path to an actor, if each client has one request."""

import asyncio
from collections.abc import AsyncIterator, Awaitable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, closing
from functools import partial
from typing import Any

import msgpack
import zmq

import zray
from scripts.bench import limits
from scripts.bench.bench_node import NUM_CPUS, Bench
from scripts.bench.closed_loop import CLIENTS, Load, Request, median_load, run_clients
from scripts.bench.curve import Curve
from scripts.bench.gateway import started_gateway
from zray.testing import Cluster

TITLE = "Concurrent clients"
ABOUT = """32 coroutines of one process each send a request and wait for its reply, so no loop of
submissions fills a batch. The baseline is a plain actor on the caller's node. A durable target has
`recovery="state"`, and each request changes its state. CPU time is that of the whole machine,
including the clients."""
ROUNDS = 3
TARGETS = ("plain", "durable")
_LOCAL = "an actor on this node"
_NOTE = """Medians of alternating runs. Each ratio compares CPU time with that of the first row.

A message costs system calls and a wakeup however many calls it has, so smaller batches cost more:

- Each client of the gateway has its own TCP connection, so it shares no message. The bare ROUTER
  shows that cost. The gateway adds the actor call and the checks of the request.
- A group divides the calls among its members, and each durable member has its own commits.
- A call to another node passes through two nodes and their encrypted link.
- A topic's message has no reply, so that row has two calls for each request.
- A durable actor pickles its state after each call, and syncs once for all that have arrived."""
_SESSION: dict[str, Any] = {"namespace": "default", "log_to_driver": False}

Paths = dict[tuple[str, str], Request]
"""The request for each path and target."""


@zray.remote(num_cpus=0)
class Counter:
    total = 0

    def add(self, amount: int) -> int:
        self.total += amount
        return self.total

    def on_message(self, _key: str, amount: int) -> None:
        self.total += amount


def measure(bench: Bench) -> list[Curve]:
    runs: dict[tuple[str, str], list[Load]] = {}
    with Cluster(lease_s=12.0) as cluster:
        node = cluster.add_node(num_cpus=NUM_CPUS, resources={"near": 100}).directory
        cluster.add_node(num_cpus=NUM_CPUS, resources={"far": 100})
        with zray.init(node, **_SESSION):
            for target in TARGETS:
                _create_actors(target)
        with (
            started_gateway(node, *TARGETS) as (gateway, _pid),
            limits.router("tcp://127.0.0.1:*") as (router, _pid),
        ):
            asyncio.run(_run_paths(bench, _over_tcp(gateway, router)))  # Let both finish starting.
            for _ in range(1 if bench.quick else ROUNDS):
                for paths in (_in_driver(node), _embedded(node), _over_tcp(gateway, router)):
                    for path, load in asyncio.run(_run_paths(bench, paths)).items():
                        runs.setdefault(path, []).append(load)
    curve = Curve("concurrent-clients", "32 clients with one request each", note=_NOTE)
    baseline = median_load(runs[_LOCAL, "plain"])
    for path, target in sorted(runs, key=lambda each: each[1] == "durable"):
        load = median_load(runs[path, target])
        curve.add(
            {"path": path, "target": target, "per s": load.per_s, "p99 ms": load.p99_ms},
            {"CPU µs": load.cpu_us, "ratio": load.cpu_us / baseline.cpu_us},
        )
    return [curve]


def _create_actors(target: str) -> None:
    """Create detached actors, because init() and embed() need a session each."""
    options: dict[str, Any] = {"lifetime": "detached", "resources": {"near": 1}}
    if target == "durable":
        options |= {"recovery": "state", "durable": True}
    near = Counter.options(name=target, **options).remote()
    far = Counter.options(name=f"far-{target}", **options | {"resources": {"far": 1}}).remote()
    group = zray.ActorGroup(Counter, size=2, name=f"group-{target}", **options)
    zray.topic(target).subscribe(near.on_message)
    zray.get([near.add.remote(0), far.add.remote(0), *group.all.add.remote(0)])


async def _run_paths(
    bench: Bench, paths: AbstractAsyncContextManager[Paths]
) -> dict[tuple[str, str], Load]:
    loads = {}
    async with paths as requests:
        for path, request in requests.items():
            await run_clients(request, count=10 * CLIENTS)  # Warm up.
            loads[path] = await run_clients(request, seconds=bench.seconds(0.5))
    return loads


@asynccontextmanager
async def _in_driver(node: str) -> AsyncIterator[Paths]:
    with zray.init(node, **_SESSION):
        yield {
            (path, target): request
            for target in TARGETS
            for path, request in _driver_requests(target).items()
        }
        assert not any(zray.topic(target).dropped for target in TARGETS)


def _driver_requests(target: str) -> dict[str, Request]:
    near, far, group = (zray.get_actor(prefix + target) for prefix in ("", "far-", "group-"))
    topic = zray.topic(target)

    def publish(_number: int) -> Awaitable[object]:
        topic.publish("key", 1)
        return near.add.remote(0)  # A message has no reply, and this call runs after it.

    return {
        _LOCAL: near.add.remote,
        "an actor on another node": far.add.remote,
        "a group of two, `any`": lambda number: group.any.add.remote(number),
        "a group of two, `by(key)`": lambda number: group.by(number).add.remote(number),
        "a topic's message and a call": publish,
    }


@asynccontextmanager
async def _embedded(node: str) -> AsyncIterator[Paths]:
    async with zray.embed(node, **_SESSION) as embedded:
        paths: Paths = {
            ("from `embed()`", each): zray.get_actor(each).add.remote for each in TARGETS
        }
        served = embedded.serve("served", Counter.__wrapped__())
        yield paths | {("from `embed()` to its served object", "plain"): served.add.remote}


@asynccontextmanager
async def _over_tcp(gateway: str, router: str) -> AsyncIterator[Paths]:
    with closing(Connections(gateway)) as ours, closing(Connections(router)) as raw:
        paths: Paths = {
            ("the gateway", each): partial(ours.call, f"{each}.add".encode()) for each in TARGETS
        }
        yield paths | {("raw: a bare ROUTER in Python", "echo"): partial(raw.call, b"echo")}


class Connections:
    """A DEALER socket for each client, on the running loop."""

    def __init__(self, endpoint: str) -> None:
        self._context = zmq.Context()
        self._loop = asyncio.get_running_loop()
        self._idle = [self._context.socket(zmq.DEALER) for _ in range(CLIENTS)]
        self._replies: dict[zmq.Socket[bytes], asyncio.Future[list[bytes]]] = {}
        for socket in self._idle:
            socket.connect(endpoint)
            self._loop.add_reader(socket.fileno(), self._receive, socket)

    async def call(self, method: bytes, number: int) -> None:
        socket = self._idle.pop()
        reply = self._replies[socket] = self._loop.create_future()
        socket.send_multipart([b"ZR1", b"1", method, msgpack.packb([number])])
        self._receive(socket)  # The descriptor is edge-triggered, and a send may consume its edge.
        _version, _id, status, value = await reply
        self._idle.append(socket)
        if status == b"error":
            raise RuntimeError(msgpack.unpackb(value))

    def _receive(self, socket: zmq.Socket[bytes]) -> None:
        if socket.get(zmq.EVENTS) & zmq.POLLIN:
            self._replies.pop(socket).set_result(socket.recv_multipart())

    def close(self) -> None:
        for socket in (*self._idle, *self._replies):
            self._loop.remove_reader(socket.fileno())
        self._context.destroy(linger=0)
