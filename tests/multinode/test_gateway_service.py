"""Tests a gateway as a production server, with actors on its own node and on another one."""

import asyncio
import importlib
import itertools
import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgpack
import numpy as np
import psutil
import pytest
import zmq

import zray
from tests.cluster.nodes import COMMAND
from tests.cluster.test_gateway import Client, Connect, connect
from tests.house.sources import ROOT
from tests.leases import DEFAULT_LEASE_S
from tests.multinode.commands import printed
from tests.tiers import sweep
from tests.waiting import wait_until
from zray.testing import Cluster

__all__ = ["connect"]

FAR: dict[str, Any] = {"num_cpus": 0, "resources": {"far": 0.01}}
STORE_BYTES = 100 << 20
Start = Callable[..., tuple[subprocess.Popen[str], str]]
_names = (f"a{number}" for number in itertools.count())

MARKET = """
import collections, dataclasses, datetime, enum, numpy, zray

Quote = collections.namedtuple("Quote", "side price")
class Side(enum.StrEnum):
    BUY = "buy"
class Level(enum.IntEnum):
    LOW = 1
class Book(dict): pass
class Rows(list): pass
class Tagged(numpy.ndarray): pass
class Zone(datetime.tzinfo):
    def utcoffset(self, _time): return datetime.timedelta(hours=1)
    def dst(self, _time): return None
class Refusal(Exception): pass
@dataclasses.dataclass
class Order:
    count: int

def value():
    time = datetime.datetime(1970, 1, 1, 1, tzinfo=Zone())
    return Book({Side.BUY: Rows([Quote(Side.BUY, 3.5), Level.LOW, time])})

class Market:
    def __init__(self, _key=None): pass
    def quote(self): return value()
    def large(self): return Quote(Side.BUY, numpy.ones((1 << 10, 1 << 10), "u1").T)
    def items(self):
        yield value()
        raise Refusal("no\\nmore")
    @zray.method(num_returns=2)
    def two(self):
        yield value()
        yield Side.BUY
    def order(self): return [Order(1)]
    def tagged(self): return numpy.ones(2).view(Tagged)
"""


@pytest.fixture(scope="module")
def nodes(own_nodes: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Start two nodes with small stores. Their workers can import `market`, and no gateway can."""
    folder = tmp_path_factory.mktemp("application")
    (folder / "market.py").write_text(MARKET)
    with Cluster(lease_s=DEFAULT_LEASE_S) as made, pytest.MonkeyPatch.context() as patch:
        made.add_node(num_cpus=2, object_store_memory=STORE_BYTES)
        made.add_node(num_cpus=1, object_store_memory=STORE_BYTES, resources={"far": 1})
        patch.syspath_prepend(folder)
        with zray.init(made.address, namespace="default"):
            yield made
    sys.modules.pop("market", None)


@pytest.fixture
def start(nodes: Cluster) -> Iterator[Start]:
    """Yield a function that starts a gateway for some names, and returns it and its address."""
    children: list[subprocess.Popen[str]] = []

    def new(*words: str, bind: str = "tcp://127.0.0.1:0") -> tuple[subprocess.Popen[str], str]:
        flags = [each if each.startswith("--") else f"--export={each}" for each in words]
        if not any(each.startswith("--address") for each in flags):
            flags.append(f"--dir={nodes.nodes[0].directory}")
        command = [*COMMAND, "gateway", "--bind", bind, *flags]
        children.append(subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=ROOT))
        assert children[-1].stdout is not None
        return children[-1], children[-1].stdout.readline().split()[3]

    yield new
    for child in children:
        child.kill()
        child.communicate()


def create(cls: type, kind: str = "actor", **options: Any) -> tuple[Any, str, str]:
    """Return an actor of some kind, its name, and its name in a target."""
    name = next(_names)
    if kind == "keyed":
        return zray.KeyedActors(cls, name=name, shards=2), name, f"{name}[7]"
    if kind == "group":
        return zray.ActorGroup(cls, size=2, name=name), name, name
    actor = (
        zray.remote(cls).options(name=name, **(FAR if kind == "far" else {}), **options).remote()
    )
    zray.get(actor.__ray_ready__.remote(), timeout=60)
    return actor, name, name


def key_of(nodes: Cluster, folder: Path, name: str) -> dict[str, bytes]:
    """Issue a caller's key, and return the socket options that present it."""
    printed("keys", "issue", name, "--role=caller", f"--out={folder / name}", f"--dir={nodes.keys}")
    words = shlex.split((folder / name / "caller.env").read_text(), comments=True)
    variables = dict(word.split("=", 1) for word in words)
    names = {"SERVERKEY": "GATEWAY_KEY", "PUBLICKEY": "CALLER_KEY", "SECRETKEY": "CALLER_SECRET"}
    return {f"CURVE_{option}": variables[each].encode() for option, each in names.items()}


def last_reply(client: Client) -> Any:
    """Skip the items of a stream, and return the value that ends it."""
    while (reply := client.receive())[1] == "item":
        pass
    return reply[2]


# -- backpressure --------------------------------------------------------------------------------


class Camera:
    taken = 0

    def frame(self, number: int, nbytes: int) -> Any:
        self.taken += 1
        return np.full(nbytes, number % 256, "u1")

    def frames(self, count: int, nbytes: int) -> Any:
        for number in range(count):
            yield self.frame(number, nbytes)

    def body(self, number: bytes) -> bytes:
        return number * (1 << 20)

    def count(self) -> int:
        return self.taken


@pytest.mark.parametrize(
    ("kind", "transport", "count", "megabytes"),
    sweep(
        [("actor", "ipc", 60, 6), ("actor", "curve", 3, 40), ("far", "tcp", 250, 1)],
        in_ci=1,
        rows=True,
    ),
)
def test_a_client_that_reads_late_gets_more_than_the_object_store_holds(
    nodes: Cluster,
    start: Start,
    connect: Connect,
    tmp_path: Path,
    kind: str,
    transport: str,
    count: int,
    megabytes: int,
):
    _camera, name, _target = create(Camera, kind)
    bind = f"ipc://{tmp_path}/g" if transport == "ipc" else "tcp://127.0.0.1:0"
    flags = [f"--keys={nodes.keys}", f"--allow=viewer={name}"] if transport == "curve" else []
    key = key_of(nodes, tmp_path, "viewer") if flags else {}
    gateway, address = start(name, "--timeout=0", *flags, bind=bind)
    client, other = connect(address, RCVHWM=1, **key), connect(address, **key)
    for number in range(count):
        client.send(f"{name}.frame", number, megabytes << 20)
    wait_until(lambda: other.call(f"{name}.count") >= min(count, 32), 60)
    memory = psutil.Process(gateway.pid).memory_info()
    assert memory.rss - memory.shared < 200 << 20
    numbers = []
    for _ in range(count):
        identity, status, value, buffers = client.receive()
        assert status == "ok", value
        assert buffers == [bytes([int(identity) - 1]) * (megabytes << 20)]
        numbers.append(int(identity) - 1)
    assert sorted(numbers) == list(range(count))


def test_a_majordomo_client_gets_large_replies_in_order_and_a_stream_its_spilled_items(
    start: Start, connect: Connect
):
    _camera, name, _target = create(Camera)
    _gateway, address = start(name)
    client, other = connect(address, RCVHWM=1), connect(address)
    for number in range(150):
        client.socket.send_multipart([b"", b"MDPC01", f"{name}.body".encode(), bytes([number])])
    assert [client.socket.recv_multipart()[3][0] for _ in range(150)] == list(range(150))
    client.send(f"{name}.frames", 40, 5 << 20)
    wait_until(lambda: other.call(f"{name}.count") == 40, 60)
    assert [client.receive()[3][0][0] for _ in range(40)] == list(range(40))
    assert client.receive()[1] == "ok"


# -- the drain, streams and identities -----------------------------------------------------------


def caller() -> Any:
    client = zray.get_runtime_context().get_gateway_client()
    return client and [client.key_name, client.connection_id]


class Till:
    def __init__(self, _key: Any = None) -> None:
        self.events: list[Any] = []

    def who(self) -> Any:
        self.events.append(caller())
        return caller()

    def whos(self) -> Any:
        yield Till.who(self)
        yield Till.who(self)

    def pay(self, gate: str) -> str:
        Path(f"{gate}.begun").touch()
        while not os.path.exists(gate):
            time.sleep(0.01)
        self.events.append("paid")
        return "paid"

    def ticks(self) -> Any:
        try:
            while True:
                time.sleep(0.01)
                yield bytes(1 << 16)
        finally:
            self.events.append("stopped")

    @zray.method(batch_size=3, batch_wait=30)
    def batch(self, numbers: list[int]) -> Any:
        with pytest.raises(zray.errors.UserError, match="get_gateway_clients"):
            caller()
        clients = zray.get_runtime_context().get_gateway_clients()
        return [each and each.connection_id for each in clients]

    def read(self) -> list[Any]:
        return self.events

    def __zray_disconnect__(self, connection_id: str) -> None:
        assert caller()[1] == connection_id
        self.events.append(f"left {connection_id}")


class AsyncTill(Till):
    async def who(self) -> Any:
        await asyncio.sleep(0)
        return super().who()


def events_of(actor: Any) -> list[Any]:
    if isinstance(actor, zray.ActorGroup):
        return [*itertools.chain(*zray.get(actor.all.read.remote(), timeout=60))]
    handle = actor[7] if isinstance(actor, zray.KeyedActors) else actor
    return list(zray.get(handle.read.remote(), timeout=60))


@pytest.mark.parametrize("last", sweep(["call", "reader"], in_ci=1))
def test_the_drain_answers_calls_ends_streams_and_refuses_new_calls(
    start: Start, connect: Connect, tmp_path: Path, last: str
):
    till, name, _target = create(Till, max_concurrency=4)
    _camera, camera, _target = create(Camera)
    gateway, address = start(name, camera, "--drain=60", bind=f"ipc://{tmp_path}/g")
    client, reader, slow = connect(address), connect(address), connect(address, RCVHWM=1)
    _none, connection = client.call(f"{name}.who")
    for number in range(10):
        slow.send(f"{camera}.frame", number, 3 << 20)
    wait_until(lambda: client.call(f"{camera}.count") == 10)
    payment = client.send(f"{name}.pay", str(tmp_path / "gate"))
    reader.send(f"{name}.ticks")
    assert reader.receive()[1] == "item"
    wait_until((tmp_path / "gate.begun").exists)
    gateway.terminate()
    assert last_reply(reader)["type"] == "GatewayStoppingError"
    if last == "call":
        assert [slow.receive()[1] for _ in range(10)] == ["ok"] * 10
    for _ in range(500):
        with pytest.raises(RuntimeError, match=r"GatewayStoppingError: .* has not run"):
            client.call(f"{name}.who")
    (tmp_path / "gate").touch()
    assert client.receive()[:3] == (payment, "ok", "paid")
    if last == "reader":
        assert [slow.receive()[1] for _ in range(10)] == ["ok"] * 10
    assert gateway.wait(30) == 0
    wait_until(lambda: len(events_of(till)) == 5)
    assert events_of(till)[3:].count(f"left {connection}") == 1


@pytest.mark.parametrize("signals", [[signal.SIGTERM], [signal.SIGINT, signal.SIGINT]])
def test_the_drain_ends_at_its_limit_or_at_a_second_signal(
    start: Start, connect: Connect, tmp_path: Path, signals: list[int]
):
    till, name, _target = create(Till)
    gateway, address = start(name, "--drain=0.2" if len(signals) == 1 else "--drain=600")
    client, other = connect(address), connect(address)
    _none, connection = client.call(f"{name}.who")
    client.send(f"{name}.pay", str(tmp_path / "gate"))
    wait_until((tmp_path / "gate.begun").exists)
    gateway.send_signal(signals[0])
    for number in signals[1:]:
        wait_until(lambda: other.send("x") and "Stopping" in other.receive()[2]["type"])
        gateway.send_signal(number)
    assert client.receive()[2]["type"] == "TaskCancelledError"
    assert gateway.wait(30) == 0
    (tmp_path / "gate").touch()
    wait_until(lambda: events_of(till)[-1] == f"left {connection}")


@pytest.mark.parametrize("way", sweep(["cancel", "close", "deadline"], in_ci=1))
def test_a_stream_stops_when_its_client_has_lost_interest(start: Start, connect: Connect, way: str):
    till, name, _target = create(Till, "far" if way == "close" else "actor")
    client = connect(start(name, "--timeout=600")[1], RCVHWM=1)
    identity = client.send(f"{name}.ticks" + "?timeout=2" * (way == "deadline"))
    assert client.receive()[1] == "item"
    if way == "close":
        client.socket.close()
    elif way == "cancel":
        client.socket.send_multipart([b"ZR1", identity, b""])
    assert events_of(till)[0] == "stopped"
    if way != "close":
        expected = "TaskCancelledError" if way == "cancel" else "DeadlineExceededError"
        assert last_reply(client)["type"] == expected


def test_every_kind_of_actor_knows_its_client_and_learns_once_of_its_end(
    nodes: Cluster, start: Start, connect: Connect, tmp_path: Path
):
    made = [create(Till, kind) for kind in ("actor", "far", "keyed", "group")]
    made += [create(Till, max_concurrency=2), create(AsyncTill)]
    flags = [f"--keys={nodes.keys}", f"--allow=other={made[0][1]}"]
    keys = {name: key_of(nodes, tmp_path, name) for name in ("ann", "bob")}
    _gateway, address = start(*[name for _actor, name, _target in made], *flags)
    for key_name, key in keys.items():
        client = connect(address, **key)
        identity = client.call(f"{made[0][2]}.who")
        assert identity[0] == key_name
        for _actor, _name, target in made * 2:
            assert client.call(f"{target}.who") == identity
            client.send(f"{target}.whos")
            assert [client.receive()[2] for _ in range(3)] == [identity, identity, None]
        if key_name == "ann":
            client.socket.close()
        else:
            printed("keys", "revoke", key_name, f"--dir={nodes.keys}")
        notice = f"left {identity[1]}"
        for actor, _name, _target in made:
            members = list(actor) if isinstance(actor, zray.ActorGroup) else [actor]
            for member in members:
                if identity in events_of(member):
                    wait_until(lambda: events_of(member)[-1] == notice)  # noqa: B023
                assert events_of(member).count(notice) == (identity in events_of(member))
    assert zray.get(made[0][0].who.remote()) is None


def test_the_hook_follows_the_calls_and_a_replay_sees_the_same_client(
    start: Start, connect: Connect, tmp_path: Path
):
    till, name, _target = create(Till, recovery="replay", max_restarts=1)
    client = connect(start(name)[1])
    identity = client.call(f"{name}.who")
    client.send(f"{name}.pay", str(tmp_path / "gate"))
    for _ in range(100):  # More than the window admits.
        client.send(f"{name}.who")
    wait_until((tmp_path / "gate.begun").exists)
    client.socket.close(10_000)
    (tmp_path / "gate").touch()
    expected = [identity, "paid", *[identity] * 100, f"left {identity[1]}"]
    wait_until(lambda: events_of(till) == expected)
    zray.kill(till, no_restart=False)
    assert events_of(till) == expected


@pytest.mark.quick
def test_a_batch_has_the_calls_of_several_clients(start: Start, connect: Connect):
    till, name, _target = create(Till)
    _gateway, address = start(name)
    clients = [connect(address), connect(address)]
    connections = [client.call(f"{name}.who")[1] for client in clients]
    own = till.batch.remote(0)
    for client in clients:
        client.send(f"{name}.batch", 1)
    assert [client.receive()[2] for client in clients] == connections
    assert zray.get(own) is None


def test_a_served_object_knows_the_client_of_a_gateway_that_has_only_a_gateway_key(
    nodes: Cluster, start: Start, connect: Connect, tmp_path: Path
):
    program = (
        "import sys, zray; from tests.multinode.test_gateway_service import Till\n"
        "with zray.embed(address=sys.argv[1], namespace='default') as embedded:\n"
        "    embedded.serve('served', Till(), data_only=True); print(flush=True); embedded.run()"
    )
    command = [sys.executable, "-c", program, nodes.nodes[1].directory]
    printed("keys", "issue", "edge", "--role=gateway", f"--out={tmp_path}/k", f"--dir={nodes.keys}")
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE) as server:
        try:
            assert server.stdout is not None
            server.stdout.readline()
            flags = f"--address=zray://{nodes.nodes[0].address}", f"--keys={tmp_path}/k"
            _gateway, address = start("served", *flags)
            client, other = connect(address), connect(address)
            identity = client.call("served.who")
            client.send("served.whos")
            assert [client.receive()[2] for _ in range(3)] == [identity, identity, None]
            client.send("served.ticks")
            client.receive()
            client.socket.close()
            expected = [*[identity] * 3, "stopped", f"left {identity[1]}"]
            wait_until(lambda: other.call("served.read") == expected)
        finally:
            server.kill()


def test_the_manuals_room_knows_who_is_present_even_if_the_gateway_is_killed(
    start: Start, connect: Connect
):
    page = (ROOT / "docs" / "guides" / "any-language.md").read_text(encoding="utf-8")
    program = page.partition("\n## Know who is calling\n")[2].partition("```py\n")[2]
    names: dict[str, Any] = {"__name__": "__main__"}
    exec(program.partition("zray.init(")[0], names)
    room = names["Room"].options(name="room").remote()
    gateway, address = start("room")
    clients = [connect(address), connect(address)]
    for client in clients:
        client.call("room.join")
    assert zray.get(room.who.remote()) == ["guest"] * 2
    clients[0].socket.close()
    wait_until(lambda: zray.get(room.who.remote()) == ["guest"])
    gateway.kill()
    wait_until(lambda: zray.get(room.who.remote()) == [])


# -- upgrades and modules ------------------------------------------------------------------------


class Old:
    def __init__(self, _key: Any = None) -> None:
        pass

    def quote(self) -> Any:
        return 1

    def gone(self) -> int:
        return 1


class New:
    def __init__(self, _key: Any = None) -> None:
        pass

    def quote(self) -> Any:
        yield 2

    def added(self) -> int:
        return 2


@pytest.mark.parametrize("kind", sweep(["actor", "far", "keyed", "group"], in_ci=1))
@pytest.mark.parametrize("first", sweep(["added", "quote"], in_ci=1))
def test_the_gateway_follows_an_upgrade(start: Start, connect: Connect, kind: str, first: str):
    actor, name, target = create(Old, kind)
    client = connect(start(name)[1])
    assert client.call(f"{target}.quote") == client.call(f"{target}.gone") == 1
    with pytest.raises(RuntimeError, match="ActorNotFoundError"):
        client.call(f"{target}.added")
    zray.upgrade(actor, New)
    if first == "added":
        assert client.call(f"{target}.added") == 2

    def streams() -> bool:
        client.send(f"{target}.quote")
        return client.receive()[1:3] == ("item", 2) and client.receive()[1] == "ok"

    wait_until(streams)  # The gateway may learn of the restart after the driver.
    with pytest.raises(RuntimeError, match="ActorNotFoundError"):
        client.call(f"{target}.gone")


@pytest.mark.parametrize("kind", sweep(["actor", "far", "keyed", "group"], in_ci=1))
def test_the_gateway_needs_no_module_of_the_application(start: Start, connect: Connect, kind: str):
    _actor, name, target = create(importlib.import_module("market").Market, kind)
    client = connect(start(name)[1])
    value = {"buy": [["buy", 3.5], 1, msgpack.Timestamp(0)]}
    assert client.call(f"{target}.quote") == value
    assert client.call(f"{target}.two") == [value, "buy"]
    (side, _array), buffer = client.call(f"{target}.large")
    assert (side, buffer) == ("buy", b"\1" * (1 << 20))
    client.send(f"{target}.items")
    assert client.receive()[1:3] == ("item", value)
    assert client.receive()[2] == {"type": "Refusal", "message": "no\nmore"}
    for method in ("Order", "Tagged"):
        with pytest.raises(RuntimeError, match=rf"market\.{method} is not plain data"):
            client.call(f"{target}.{method.lower()}")


def test_a_bridge_needs_no_module_of_the_application(
    start: Start, connect: Connect, tmp_path: Path
):
    market, endpoint = importlib.import_module("market"), f"ipc://{tmp_path}/quotes"
    start("unused", f"--publish=quotes={endpoint}")
    viewer = connect(endpoint, zmq.SUB, SUBSCRIBE=b"").socket
    topic, image = zray.topic("quotes"), np.arange(1 << 17)
    wait_until(lambda: topic.publish("ready", 0) or viewer.poll(50))
    topic.publish(market.Side.BUY, market.Quote(market.Level.LOW, image))
    while (message := viewer.recv_multipart())[0] == b"ready":
        pass
    key, value, buffer = message
    assert (key, msgpack.unpackb(value)[0], buffer) == (b"buy", 1, image.tobytes())


def test_the_lookup_of_a_busy_shard_delays_no_other_name(
    start: Start, connect: Connect, tmp_path: Path
):
    class Blocker:
        def __init__(self, _key: Any = None) -> None:
            pass

        def block(self, folder: Path) -> None:
            (folder / "started").touch()
            wait_until((folder / "gate").exists, 120)

        def ping(self) -> str:
            return "pong"

    keys = zray.KeyedActors(Blocker, name="blocked", shards=1, num_cpus=0)
    _idle = zray.remote(Blocker).options(name="idle", num_cpus=0).remote()
    keys["a"].block.remote(tmp_path)
    wait_until((tmp_path / "started").exists)
    _gateway, address = start("blocked", "--export=idle")
    client = connect(address)
    client.send('blocked["b"].ping')
    try:
        assert client.call("idle.ping") == "pong"
    finally:
        (tmp_path / "gate").touch()
    assert client.receive()[2] == "pong"
    keys.close()
