"""Tests the gateway's bridges of topics and its export of groups, with plain ZeroMQ sockets."""

import os
import re
import shlex
import signal
import subprocess
from collections.abc import Callable, Iterator
from typing import Any

import msgpack
import numpy as np
import pytest
import zmq

import zray
from tests.cluster.nodes import COMMAND, Place, line_of
from tests.multinode.commands import printed
from tests.waiting import wait_until

pytestmark = pytest.mark.slow
Open = Callable[..., zmq.Socket[bytes]]


class Model:
    def __init__(self) -> None:
        self.seen: list[Any] = []

    def wait_for(self, path: Any) -> None:
        wait_until(path.exists, 60)

    def pid(self) -> int:
        return os.getpid()

    def on_message(self, key: Any, value: Any) -> None:
        self.seen.append((key, value))

    def messages(self) -> list[Any]:
        return self.seen


@pytest.fixture
def open_socket() -> Iterator[Open]:
    context: zmq.Context[Any] = zmq.Context()
    opened = []

    def new(kind: int, address: str = "", **options: Any) -> zmq.Socket[bytes]:
        opened.append(socket := context.socket(kind))
        for name, value in {"RCVTIMEO": 30_000, **options}.items():
            socket.set(getattr(zmq, name), value)
        if address:
            socket.connect(address)
        return socket

    yield new
    context.destroy(0)


def start_gateway(place: Place, lines: int, *arguments: str) -> tuple[Any, list[list[str]]]:
    """Return the process, and for each line its address and its server key, if it has one."""
    pipes: Any = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    command = [*COMMAND, "gateway", "--dir", str(place.node), *arguments]
    place.children.append(child := subprocess.Popen(command, env=place.env, **pipes))
    parts = [line_of(child).partition(" with the server key ") for _ in range(lines)]
    return child, [[text.split()[-1], key] for text, _with, key in parts]


def await_message(socket: zmq.Socket[bytes], send: Callable[[], object]) -> None:
    """Send until a message arrives, because a SUB socket joins asynchronously."""
    wait_until(lambda: (send(), socket.poll(20))[1], 30)


@pytest.mark.long
def test_bridges_and_an_exported_group_survive_a_restart_of_the_node(
    place: Place, open_socket: Open
) -> None:
    place.start()
    feed = open_socket(zmq.XPUB)
    feed.bind(feed_address := f"ipc://{place.folder}/feed")
    flags = (
        "--bind",
        "tcp://127.0.0.1:0",
        "--export",
        "model",
        "--subscribe",
        f"in={feed_address}",
    )
    child, ((calls, _), (out, _), _) = start_gateway(
        place, 3, *flags, "--publish", "out=tcp://127.0.0.1:0"
    )
    assert feed.recv() == b"\x01"
    client, listener = open_socket(zmq.DEALER, calls), open_socket(zmq.SUB, out, SUBSCRIBE=b"EUR")

    def pid() -> Any:
        client.send_multipart([b"ZR1", b"1", b"model.pid", msgpack.packb([])])
        return msgpack.unpackb(client.recv_multipart()[-1])

    def check() -> None:
        ticks = zray.topic("out")
        await_message(listener, lambda: ticks.publish("EUR-hello", 0))
        for key, value in (("USD", 1), ("EUR", object()), ("EURUSD", np.arange(5000.0))):
            ticks.publish(key, value)
        while (frames := listener.recv_multipart())[0] == b"EUR-hello":
            pass
        assert (frames[0], frames[2]) == (b"EURUSD", np.arange(5000.0).tobytes())

        group: Any = zray.ActorGroup(Model, size=2, name="model")
        zray.topic("in").subscribe(group[0].on_message)
        feed.send_multipart([b"bad", b"\x80\x05N."])
        for number in range(500):
            feed.send_multipart([b"n", msgpack.packb([number])])
        expected = [("n", [number]) for number in range(500)]
        wait_until(lambda: zray.get(group[0].messages.remote()) == expected, 30)

        def reaches_all() -> bool:
            pids = zray.get(group.all.pid.remote())
            answers = [pid() for _ in range(2 * len(pids))]
            return all(each in answers for each in pids)

        wait_until(reaches_all, 30)
        zray.kill(group[0])
        group.resize(3)
        wait_until(reaches_all, 30)

    with zray.init(str(place.node), namespace="default"):
        check()
    place.node_process(str(place.node)).kill()
    wait_until(lambda: {each.pid for each in place.processes()} <= {child.pid}, 30)
    place.start()
    with zray.init(str(place.node), namespace="default"):
        check()
    child.send_signal(signal.SIGTERM)
    log = child.communicate(timeout=30)[1]
    assert child.returncode == 0, log
    assert "--publish out drops messages (2 so far): builtins.object is not plain data" in log
    assert "--subscribe in drops messages (2 so far): a value is not valid MessagePack" in log


def test_a_bridge_admits_only_allowed_members_until_their_keys_are_revoked(
    place: Place, open_socket: Open
) -> None:
    place.start()
    keys = str(place.folder / "keys")
    printed("keygen", "--dir", keys)
    _child, ((out, server_key), (into, _), (pushed, _)) = start_gateway(
        place,
        3,
        *("--publish", "t=tcp://127.0.0.1:0?raw", "--subscribe", "t=@tcp://127.0.0.1:0?raw"),
        *("--allow", "reader=publish:t", "--allow", "writer=subscribe:t", "--keys", keys),
        *("--push", "t=@tcp://127.0.0.1:0?raw", "--allow", "reader=push:t"),
    )

    def key_of(name: str) -> dict[str, bytes]:
        folder = place.folder / name
        printed("keys", "issue", name, "--role", "caller", "--out", str(folder), "--dir", keys)
        words = shlex.split((folder / "caller.env").read_text(), comments=True)
        variables = dict(word.split("=", 1) for word in words)
        return {
            "CURVE_SERVERKEY": server_key.encode(),
            "CURVE_PUBLICKEY": variables["CALLER_KEY"].encode(),
            "CURVE_SECRETKEY": variables["CALLER_SECRET"].encode(),
        }

    reader, writer, office = key_of("reader"), key_of("writer"), key_of("office")
    refused = [open_socket(zmq.SUB, out, SUBSCRIBE=b"", **key) for key in (writer, {})]
    intruders = [open_socket(zmq.PUB, into, **key) for key in (reader, {})]
    listener, witness = (open_socket(zmq.SUB, out, SUBSCRIBE=b"", **k) for k in (reader, office))
    feed = open_socket(zmq.PUB, into, **writer)

    def send() -> None:
        for socket in (*intruders, feed):
            socket.send_multipart([b"key", b"\xc1" if socket is feed else b"intruder"])

    def is_heard() -> bool:
        """Return whether the listener gets a message that has reached the witness."""
        for socket in (listener, witness):
            while socket.poll(0):
                assert socket.recv_multipart() == [b"key", b"\xc1"]
        await_message(witness, send)
        return bool(listener.poll(300))

    wait_until(is_heard, 30)
    await_message(puller := open_socket(zmq.PULL, pushed, **reader), send)
    hangups = puller.get_monitor_socket(zmq.EVENT_DISCONNECTED)
    printed("keys", "revoke", "reader", "--dir", keys)
    wait_until(lambda: not is_heard(), 30)
    assert not any(socket.poll(0) for socket in refused)
    assert hangups.poll(30_000)
    puller.disable_monitor()
    hangups.close(0)

    for flags, text in (
        (("--subscribe", "t=tcp://*:0"), "cannot be authenticated"),
        (("--publish", "t"), "give TOPIC="),
        (("--pull", "t=ipc://feed?rav"), "the options are"),
        (("--push", "t=@ipc://feed?server_key=" + "a" * 40), "drop server_key"),
        (("--push", "t=ipc://feed?server_key=" + "~" * 40), "characters of Z85"),
        (("--export", "model"), "give --bind"),
    ):
        done = place.run("gateway", "--dir", str(place.node), *flags)
        assert done.returncode != 0
        assert text in " ".join(done.stderr.split())


def stop(child: Any) -> int:
    """End a gateway, and return the number of messages that its log counts as lost."""
    child.send_signal(signal.SIGTERM)
    log = child.communicate(timeout=60)[1]
    assert child.returncode == 0, log
    return max(map(int, re.findall(r"\((\d+) so far\)", log)), default=0)


def fill(socket: zmq.Socket[bytes]) -> int:
    """Send numbered messages until the socket blocks for a while, and return their count."""
    for number in range(20_000):
        if not socket.poll(500, zmq.POLLOUT):
            return number
        socket.send_multipart([b"%d" % number, bytes(2000)])
    raise AssertionError("the socket has no backpressure")


@pytest.mark.long
def test_raw_messages_of_any_length_pass_from_a_push_to_a_pull_socket_with_backpressure(
    place: Place, open_socket: Open
) -> None:
    place.start()
    into, out = f"ipc://{place.folder}/in", f"ipc://{place.folder}/out"
    child, _ = start_gateway(place, 2, "--pull", f"t=@{into}?raw", "--push", f"t=@{out}?raw")
    source, sink = open_socket(zmq.PUSH, into, SNDHWM=10), open_socket(zmq.PULL, out, RCVHWM=10)
    with zray.init(str(place.node), namespace="default"):
        model: Any = zray.remote(Model).remote()
        zray.topic("t").subscribe(model.on_message)
        for frames in ([b"oven 21.5"], [b"oven", b"21.5"], [b"\xff", b"", bytes(1 << 20)]):
            source.send_multipart(frames)
            assert sink.recv_multipart() == frames
        expected = [(b"oven 21.5", []), (b"oven", b"21.5"), (b"\xff", [b"", bytes(1 << 20)])]
        wait_until(lambda: zray.get(model.messages.remote()) == expected, 30)
        zray.topic("t").unsubscribe(model.on_message)
    count = fill(source)
    assert [int(sink.recv_multipart()[0]) for _ in range(count)] == [*range(count)]
    count = fill(source)
    lost, got = stop(child), 0
    while sink.poll(300):
        got += bool(sink.recv_multipart())
    assert got < count <= got + lost


@pytest.mark.quick
def test_a_pull_bridge_waits_for_a_slow_subscriber_and_hands_everything_over_at_sigterm(
    place: Place, open_socket: Open
) -> None:
    place.start()
    source = open_socket(zmq.PUSH, SNDHWM=10)
    source.bind(address := f"ipc://{place.folder}/in")
    child, _ = start_gateway(place, 1, "--pull", f"t={address}?raw")
    assert source.poll(30_000, zmq.POLLOUT)
    early = fill(source)  # The topic has no subscriber yet.
    with zray.init(str(place.node), namespace="default"):
        model: Any = zray.remote(Model).remote()
        model.wait_for.remote(gate := place.folder / "gate")
        zray.topic("t").subscribe(model.on_message, backlog=100)
        late = fill(source)
        child.send_signal(signal.SIGTERM)
        source.close(-1)
        gate.touch()
        assert stop(child) == 0
        expected = [b"%d" % number for number in (*range(early), *range(late))]
        wait_until(lambda: [key for key, _ in zray.get(model.messages.remote())] == expected, 30)


def test_bridges_repeat_and_lose_nothing_after_a_restart_of_the_node(
    place: Place, open_socket: Open
) -> None:
    place.start()
    into, out, shown = (f"ipc://{place.folder}/{name}" for name in ("in", "out", "shown"))
    flags = "--pull", f"t=@{into}?raw", "--push", f"t=@{out}?raw", "--publish", f"u={shown}?raw"
    child, _ = start_gateway(place, 3, *flags)
    source, sink = open_socket(zmq.PUSH, into), open_socket(zmq.PULL, out)
    viewer = open_socket(zmq.SUB, shown, SUBSCRIBE=b"")
    place.node_process(str(place.node)).kill()
    wait_until(lambda: {each.pid for each in place.processes()} <= {child.pid}, 30)
    sent = [b"%d" % number for number in range(500)]
    for message in sent:
        source.send(message)
    place.start()
    assert [sink.recv() for _ in sent] == sent
    with zray.init(str(place.node), namespace="default"):
        for message in sent:
            zray.topic("u").publish(message, [])
        assert [viewer.recv() for _ in sent] == sent
    assert stop(child) == 0
    assert (sink.poll(0), viewer.poll(0)) == (0, 0)
