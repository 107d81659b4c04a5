"""Tests the gateway process with clients that use only ZeroMQ and MessagePack."""

import shlex
import signal
import subprocess
from collections.abc import Callable, Iterator
from typing import Any

import msgpack
import numpy as np
import psutil
import pytest
import zmq

from tests.cluster.nodes import COMMAND, Place, line_of
from tests.multinode.commands import printed
from tests.tiers import sweep
from tests.waiting import wait_until

SHOP = """
import asyncio, sys, zray

zray.init(namespace="default")

class Shop:
    def __init__(self):
        self.waiting = 0

    def quote(self, name):
        return {"tea": 3.5}[name]

    def scaled(self, array, by):
        return array * by

    def much(self, nbytes):
        return bytes(nbytes)

    def count(self, items, nbytes=0):
        for number in range(items):
            yield number, bytes(nbytes)

    def waits(self):
        return self.waiting

    async def wait(self):
        self.waiting += 1
        try:
            await asyncio.Future()
        finally:
            self.waiting -= 1

    async def finish(self):
        await zray.step(asyncio.sleep, 0)
        open("begun", "w").close()
        while not zray.get_runtime_context().is_canceled():
            await asyncio.sleep(0.01)
        await asyncio.sleep(0.01)
        self.waiting = "finished"

    @zray.method(num_returns=2)
    def two(self):
        return 1, 2

shop = zray.remote(Shop).options(name="shop", max_concurrency=8).remote()
zray.get(shop.quote.remote("tea"))
print("open", flush=True)
actors = {"shop": shop}
for command, name in map(str.split, sys.stdin):
    if command == "open":
        actors[name] = zray.remote(Shop).options(name=name).remote()
    elif command == "journal":
        actors[name] = zray.remote(Shop).options(name=name, recovery="state").remote()
    else:
        zray.kill(actors[name])
        zray.get(zray.watch(actors[name]))  # A call that races with the kill may have started.
    print("done", flush=True)
"""


class Client:
    """A client that relies only on the documented protocol."""

    def __init__(
        self, context: zmq.Context[Any], address: str, kind: int, options: dict[str, Any]
    ) -> None:
        self.socket = context.socket(kind)
        self.socket.setsockopt(zmq.RCVTIMEO, 20_000)
        self.socket.setsockopt(zmq.LINGER, 0)
        for name, value in options.items():
            self.socket.set(getattr(zmq, name), value)
        self.socket.connect(address)
        self.next = 0

    def send(self, target: str, *arguments: Any, buffers: tuple[Any, ...] = ()) -> bytes:
        self.next += 1
        identity = b"%d" % self.next
        frames = [b"ZR1", identity, target.encode(), msgpack.packb(arguments), *buffers]
        self.socket.send_multipart(frames)
        return identity

    def receive(self) -> tuple[bytes, str, Any, list[bytes]]:
        version, identity, status, value, *buffers = self.socket.recv_multipart()
        assert version == b"ZR1"
        return identity, status.decode(), msgpack.unpackb(value, strict_map_key=False), buffers

    def call(self, target: str, *arguments: Any, buffers: tuple[Any, ...] = ()) -> Any:
        identity = self.send(target, *arguments, buffers=buffers)
        answered, status, value, found = self.receive()
        assert answered == identity, (status, value)
        if status == "error":
            raise RuntimeError(f"{value['type']}: {value['message']}")
        return (value, *found) if found else value


def start_gateway(place: Place, *arguments: str) -> tuple[subprocess.Popen[str], str]:
    """Start `zray-node gateway`, and return the process and its address."""
    child = subprocess.Popen(
        [*COMMAND, "gateway", "--dir", str(place.node), *arguments],
        env=place.env,
        cwd=place.folder,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    place.children.append(child)
    assert child.stdout is not None
    line = child.stdout.readline()
    assert line.startswith("clients connect to "), line + child.communicate()[1]
    return child, line.removeprefix("clients connect to ").strip()


Connect = Callable[..., Client]


@pytest.fixture
def connect() -> Iterator[Connect]:
    """Yield a client factory, and close the clients afterwards."""
    context: zmq.Context[Any] = zmq.Context()
    made: list[Client] = []

    def new(address: str, kind: int = zmq.DEALER, **options: Any) -> Client:
        made.append(Client(context, address, kind, options))
        return made[-1]

    yield new
    for client in made:
        client.socket.close(0)
    context.term()


@pytest.fixture
def shop(place: Place) -> subprocess.Popen[str]:
    place.start()
    child = place.launch(SHOP)
    assert child.stdout is not None
    assert child.stdout.readline() == "open\n"
    return child


@pytest.mark.quick
def test_clients_can_use_every_documented_feature(
    place: Place, shop: subprocess.Popen[str], connect: Connect
):
    gateway, address = start_gateway(place, "--bind", "tcp://127.0.0.1:0", "--export", "shop")
    client = connect(address)
    assert client.call("shop.quote", "tea") == 3.5
    assert client.call("shop.two?timeout=60") == [1, 2]
    with pytest.raises(RuntimeError, match="DeadlineExceededError"):
        client.call("shop.wait?timeout=0.05")
    wait_until(lambda: client.call("shop.waits") == 0, what="the cancellation")
    with pytest.raises(RuntimeError, match="KeyError: 'salt'"):
        client.call("shop.quote", "salt")
    with pytest.raises(RuntimeError, match="ActorNotFoundError"):
        client.call("cellar.quote", "tea")
    for count in (4, 1 << 20):  # Inline, then through shared memory.
        numbers = np.arange(count, dtype="<f8")
        array = msgpack.ExtType(5, msgpack.packb(["<f8", [count], 0]))
        value, buffer = client.call("shop.scaled", array, 2, buffers=(numbers,))
        assert msgpack.unpackb(value.data) == ["<f8", [count], 0]
        assert np.array_equal(np.frombuffer(buffer), numbers * 2)
    with pytest.raises(RuntimeError, match="SerializationError"):
        client.call("shop.scaled", msgpack.ExtType(5, msgpack.packb(["O", [1], 0])), 2)
    client.send("shop.count", 200)
    items = []
    while (answer := client.receive())[1] == "item":
        items.append(answer[2][0])
    assert items == list(range(200))
    assert answer[1:3] == ("ok", None)
    asking = connect(address, zmq.REQ)
    assert asking.call("shop.quote", "tea") == 3.5
    assert connect(address, zmq.REQ, REQ_CORRELATE=1).call("shop.quote", "tea") == 3.5
    asking.socket.send_multipart([b"MDPC01", b"shop.much", b"tea"])  # The Majordomo protocol.
    assert asking.socket.recv_multipart() == [b"MDPC01", b"shop.much", b"tea"]
    gateway.send_signal(signal.SIGTERM)
    _out, err = gateway.communicate(timeout=20)
    assert gateway.returncode == 0, err
    assert "'cellar.quote': it is not exported" in err


@pytest.mark.long
def test_the_gateway_binds_to_an_ipc_path(
    place: Place, shop: subprocess.Popen[str], connect: Connect
):
    path = place.folder / "g"
    _gateway, address = start_gateway(place, "--bind", f"ipc://{path}", "--export", "shop.quote")
    assert address == f"ipc://{path}"
    client = connect(address)
    assert client.call("shop.quote", "tea") == 3.5
    with pytest.raises(RuntimeError, match="ActorNotFoundError"):
        client.call("shop.two")
    second = place.run("gateway", "--dir", str(place.node), "--bind", address, "--export", "shop")
    assert (second.returncode, "is in use" in second.stderr) == (2, True)
    assert connect(address).call("shop.quote", "tea") == 3.5
    warnings = place.run("stop", "--dir", str(place.node)).stderr.splitlines()
    assert ["until the node is back" in line for line in warnings if " gateway " in line] == [True]


def test_members_are_authenticated_by_key_and_limited_to_allowed_methods(
    place: Place, shop: subprocess.Popen[str], connect: Connect
):
    keys = str(place.folder / "keys")
    printed("keygen", "--dir", keys)
    names = ("--export", "shop", "--allow", "till=shop.quote", "--keys", keys)
    _gateway, line = start_gateway(place, "--bind", "tcp://127.0.0.1:0", *names)
    address, _with, server_key = line.partition(" with the server key ")

    def member(name: str) -> Client:
        out = place.folder / name
        printed("keys", "issue", name, "--role", "caller", "--out", str(out), "--dir", keys)
        words = shlex.split((out / "caller.env").read_text(), comments=True)
        variables = dict(word.split("=", 1) for word in words)
        return connect(
            address,
            CURVE_SERVERKEY=server_key.encode(),
            CURVE_PUBLICKEY=variables["CALLER_KEY"].encode(),
            CURVE_SECRETKEY=variables["CALLER_SECRET"].encode(),
        )

    till, office = member("till"), member("office")
    assert till.call("shop.quote", "tea") == 3.5
    with pytest.raises(RuntimeError, match="ActorNotFoundError"):
        till.call("shop.two")
    assert office.call("shop.two") == [1, 2]
    stranger = connect(address, RCVTIMEO=500)
    stranger.send("shop.quote", "tea")
    with pytest.raises(zmq.Again):
        stranger.receive()


def test_calls_of_a_disconnected_client_time_out(
    place: Place, shop: subprocess.Popen[str], connect: Connect
):
    _gateway, address = start_gateway(
        place, "--bind", "tcp://127.0.0.1:0", "--export", "shop", "--timeout", "0.5"
    )
    client, other = connect(address), connect(address)
    client.send("shop.wait")
    wait_until(lambda: other.call("shop.waits") == 1, what="the call")
    client.socket.close()
    wait_until(lambda: other.call("shop.waits") == 0, what="its end")


EMBEDDED_CALLER = """
import asyncio, sys, zray

async def main():
    async with zray.embed(namespace="default") as embedded:
        waiter = asyncio.ensure_future(zray.get_actor("order").finish.remote())
        await asyncio.to_thread(sys.stdin.read)
        await embedded.aclose(drain=0)

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("how", ["disconnect", "close of embed", "cancel"])
def test_only_an_explicit_cancel_cuts_a_journaled_method(place, shop, connect, how):
    print("journal order", file=shop.stdin, flush=True)
    assert line_of(shop) == "done"
    _gateway, address = start_gateway(
        place, "--bind", "tcp://127.0.0.1:0", "--export", "order", "--timeout", "0.1"
    )
    client, other = connect(address), connect(address)
    caller = place.launch(EMBEDDED_CALLER) if "embed" in how else client.send("order.finish")
    wait_until((place.folder / "begun").exists)
    if how == "disconnect":
        client.socket.close()
    elif how == "cancel":
        client.socket.send_multipart([b"ZR1", caller, b""])
    else:
        caller.communicate(timeout=60)
    assert other.call("order.waits") == (0 if how == "cancel" else "finished")


def test_a_client_that_does_not_read_uses_bounded_memory_and_loses_nothing(
    place: Place, shop: subprocess.Popen[str], connect: Connect
):
    gateway, address = start_gateway(place, "--bind", "tcp://127.0.0.1:0", "--export", "shop")
    process = psutil.Process(gateway.pid)
    other = connect(address)
    assert other.call("shop.quote", "tea") == 3.5
    before = process.memory_full_info().uss
    silent = connect(address, RCVHWM=1, RCVBUF=1 << 16)
    for _ in range(200):
        silent.send("shop.much", 1 << 20)
        assert other.call("shop.quote", "tea") == 3.5
    assert process.memory_full_info().uss - before < 80 << 20
    assert {silent.receive()[1] for _ in range(200)} == {"ok"}


@pytest.mark.long
def test_a_generator_waits_for_its_reader(
    place: Place, shop: subprocess.Popen[str], connect: Connect
):
    """A client that starts reading late still receives all 300 MB of items."""
    _gateway, address = start_gateway(place, "--bind", "tcp://127.0.0.1:0", "--export", "shop")
    other = connect(address)
    client = connect(address, RCVHWM=2)
    client.send("shop.count", 300, 1 << 20)
    for _ in range(50):
        other.call("shop.quote", "tea")
    numbers = []
    while (answer := client.receive())[1] == "item":
        numbers.append(answer[2][0])
    assert answer[1] == "ok", answer
    assert numbers == list(range(300))


@pytest.mark.long
def test_the_gateway_finds_a_new_actor_with_the_same_name(
    place: Place, shop: subprocess.Popen[str], connect: Connect
):
    exports = [f"--export={name}" for name in ("shop", "cellar", "attic")]
    _gateway, address = start_gateway(place, "--bind", "tcp://127.0.0.1:0", *exports)
    client = connect(address)
    assert client.call("shop.quote", "tea") == 3.5
    assert shop.stdin is not None
    assert shop.stdout is not None

    def tell(command):
        print(command, file=shop.stdin, flush=True)
        assert shop.stdout.readline() == "done\n"

    def kill_shop():
        # The gateway learns of deaths in order, so the cellar's shows that it knows of the shop's.
        tell("open cellar")
        client.send("cellar.wait")
        wait_until(lambda: client.call("cellar.waits"), what="the call")
        tell("kill shop")
        tell("kill cellar")
        assert client.receive()[2]["type"] == "ActorDiedError"

    kill_shop()
    tell("open shop")
    assert client.call("shop.quote", "tea") == 3.5
    kill_shop()
    early = client.send("shop.quote", "tea")
    with pytest.raises(RuntimeError, match="ActorNotFoundError"):
        client.call("attic.quote")  # This lookup follows the shop's, which has found nothing.
    tell("open shop")
    assert client.receive()[:3] == (early, "ok", 3.5)


@pytest.mark.long
def test_a_gateway_answers_every_call_when_its_node_dies_and_reconnects(
    place: Place, shop: subprocess.Popen[str], connect: Connect
):
    gateway, address = start_gateway(place, "--bind", "tcp://127.0.0.1:0", "--export", "shop")
    client = connect(address)
    waiting = {client.send("shop.wait") for _ in range(3)}
    wait_until(lambda: client.call("shop.waits") == 3, what="the calls")
    place.node_process(str(place.node)).kill()
    answers = [client.receive() for _ in waiting]
    assert {(each[0], each[2]["type"]) for each in answers} == {
        (identity, "NodeDiedError") for identity in waiting
    }
    with pytest.raises(RuntimeError, match="NodeDiedError"):
        client.call("shop.quote", "tea")
    place.start()
    assert line_of(place.launch(SHOP)) == "open"

    def answers_again() -> bool:
        client.send("shop.quote", "tea")
        return client.receive()[1:3] == ("ok", 3.5)

    wait_until(answers_again, what="the reconnect")
    gateway.send_signal(signal.SIGTERM)
    _out, err = gateway.communicate(timeout=20)
    assert (gateway.returncode, "Traceback" in err) == (0, False), err


@pytest.mark.parametrize(
    ("arguments", "says", "code"),
    sweep(
        [
            (
                ["--bind", "tcp://0.0.0.0:0", "--export", "a", "--keys", "none"],
                "no cluster keys",
                1,
            ),
            (["--bind", "localhost:7070", "--export", "a"], "is not a valid address to bind", 2),
            (["--bind", "tcp://127.0.0.1:0", "--export", "a._b"], "can't be exported", 2),
            (["--bind", "tcp://127.0.0.1:0", "--export", "a", "--allow", "b"], "MEMBER=ACTOR", 2),
            (["--bind", "tcp://127.0.0.1:0"], "export", 2),
        ],
        in_ci=1,
        rows=True,
    ),
)
def test_a_wrong_option_is_refused(place: Place, arguments: list[str], says: str, code: int):
    place.start()
    done = place.run("gateway", "--dir", str(place.node), *arguments)
    assert done.returncode == code, done.stderr
    assert says in done.stderr


CARTS = """
import sys, zray

class Cart:
    def __init__(self, key):
        self.key, self.count = key, 0

    def __call__(self):
        self.count += VERSION
        return repr(self.key), self.count

    add = __call__

zray.init(namespace="default")
sys.stderr = sys.stdout
zray.KeyedActors(Cart, name="carts", shards=2, lifetime="detached")
"""


@pytest.mark.long
def test_a_client_calls_one_key_of_shards_that_keep_their_code(place: Place, connect: Connect):
    place.start()
    for version, is_changed in (("1", False), ("1  # A comment.", False), ("2", True)):
        assert ("zray.upgrade()" in place.drive(CARTS.replace("VERSION", version))) == is_changed
    _gateway, address = start_gateway(place, "--bind", "tcp://127.0.0.1:0", "--export", "carts")
    client = connect(address)
    assert client.call('carts["a.b[?timeout="].add') == ["'a.b[?timeout='", 1]
    assert client.call('carts["a.b[?timeout="]?timeout=60') == ["'a.b[?timeout='", 2]
    assert client.call('carts[[17, {"hex": "41"}]].add') == ["(17, b'A')", 1]
    assert client.call(f'carts[{{"uuid": "{"0" * 32}"}}].add')[0].startswith("UUID(")
    for target in ("carts[ann].add", "carts[1.5].add", "carts[].add"):
        with pytest.raises(RuntimeError, match="is no key"):
            client.call(target)
    for target in ("carts.add", "carts[1].__zray_delete__", "carts/0.keys", "other[1].add"):
        with pytest.raises(RuntimeError, match="ActorNotFoundError"):
            client.call(target)
