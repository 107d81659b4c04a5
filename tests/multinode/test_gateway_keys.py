"""Tests request ids, read-only methods and stored collections with plain ZeroMQ clients."""

import asyncio

import pytest

import zray
from tests.cluster.test_gateway import connect
from tests.multinode.commands import printed
from tests.multinode.test_gateway_service import Till, create, key_of, nodes, start
from tests.waiting import wait_until

__all__ = ["connect", "nodes", "start"]


class Wallet:
    def __init__(self, _key):
        self.history, self.by_cents = zray.StoredList(), zray.StoredDict()

    def deposit(self, cents):
        self.history.append(cents)
        self.by_cents.setdefault(cents, []).append(len(self.history))
        return sum(self.history)

    def refuse(self):
        self.history.append(0)
        raise KeyError(len(self.history))

    def note(self, body):
        self.history.append(body)
        return b"%d" % len(self.history)

    async def hang(self):
        zray.set_progress("hanging")
        self.history.append("uncommitted")
        await asyncio.Event().wait()

    def stream(self):
        self.history.append("streamed")
        yield 1

    def whole(self):
        return self.history

    def nested(self):
        return {"by_cents": self.by_cents}

    @zray.method(read_only=True)
    def view(self):
        return self.history, zray.get_runtime_context().progress


def history_of(wallets):
    return zray.get(wallets[7].whole.remote(), timeout=60)


@pytest.mark.parametrize("role", ["node", "gateway"])
def test_a_repeat_gets_the_first_outcome_on_any_connection_and_after_a_restart(
    nodes, start, connect, tmp_path, role
):
    wallets, name, key = create(Wallet, "keyed")
    flags = []
    if role == "gateway":
        out = f"{tmp_path}/k"
        printed("keys", "issue", "edge", "--role=gateway", f"--out={out}", f"--dir={nodes.keys}")
        flags = [f"--address=zray://{nodes.nodes[0].address}", f"--keys={out}"]
    for _ in range(2):
        gateway, address = start(name, *flags)
        for client in connect(address), connect(address):
            for _ in range(3):  # The later ones arrive while the first has no reply.
                client.send(f"{key}.deposit?request_id=r1", 500)
            assert [client.receive()[1:3] for _ in range(3)] == [("ok", 500)] * 3
            assert client.call(f"{key}.deposit?timeout=60&request_id=r%262", 20) == 520
            with pytest.raises(RuntimeError, match="KeyError: 3"):
                client.call(f"{key}.refuse?request_id=r3")
            with pytest.raises(RuntimeError, match=r"OptionError: .*'r1'.* had other arguments"):
                client.call(f"{key}.deposit?request_id=r1", 700)
            with pytest.raises(RuntimeError, match=r"OptionError: .* has called deposit"):
                client.call(f"{key}.refuse?request_id=r1")
            assert client.call(f"{key}.view") == [[500, 20, 0], None]
        gateway.kill()
    assert zray.get(wallets[7].deposit.options(request_id="r&2").remote(20), timeout=60) == 520
    assert history_of(wallets) == [500, 20, 0]


def test_each_member_has_its_own_ids(nodes, start, connect, tmp_path):
    wallets, name, key = create(Wallet, "keyed")
    keys = [key_of(nodes, tmp_path, member) for member in ("ann", "bob")]
    flags = f"--keys={nodes.keys}", f"--allow=ann={name}", f"--allow=bob={name}"
    _gateway, address = start(name, *flags)
    for _ in range(2):
        replies = [connect(address, **each).call(f"{key}.deposit?request_id=r", 5) for each in keys]
        assert replies == [5, 10]
    assert zray.get(wallets[7].deposit.options(request_id="r").remote(5), timeout=60) == 15


@pytest.mark.parametrize("kind", ["actor", "group"])
def test_only_a_key_takes_an_id(start, connect, kind):
    _actor, name, _target = create(Till, kind)
    client = connect(start(name)[1])
    with pytest.raises(RuntimeError, match="OptionError: who takes no request_id: only the keys"):
        client.call(f"{name}.who?request_id=r")
    assert [client.call(f"{name}.read") for _ in range(4)] == [[]] * 4


def test_a_stream_and_a_read_take_no_id(start, connect):
    wallets, name, key = create(Wallet, "keyed")
    client = connect(start(name)[1])
    for method, reason in ("stream", "it streams"), ("view", "it has read_only=True"):
        with pytest.raises(RuntimeError, match=f"OptionError: .* takes no request_id: {reason}"):
            client.call(f"{key}.{method}?request_id=r")
    assert wallets.keys() == []


@pytest.mark.parametrize(
    ("head", "final"), [([b"MDPC01"], [b"MDPC01"]), ([b"MDPC02", b"\1"], [b"MDPC02", b"\3"])]
)
def test_a_majordomo_request_has_its_id_in_the_service_name(start, connect, head, final):
    wallets, name, key = create(Wallet, "keyed")
    socket = connect(start(name)[1]).socket
    for request_id, expected in ("a", b"1"), ("b", b"2"), ("a", b"1"):
        service = f"{key}.note?request_id={request_id}".encode()
        socket.send_multipart([b"", *head, service, b"body"])
        assert socket.recv_multipart() == [b"", *final, service, expected]
    assert history_of(wallets) == [b"body"] * 2


def test_a_read_creates_no_key_and_passes_a_waiting_call(start, connect):
    wallets, name, key = create(Wallet, "keyed")
    _gateway, address = start(name)
    client, reader = connect(address), connect(address)
    assert reader.call(f"{key}.view") == [[], None]
    assert wallets.keys() == []
    client.call(f"{key}.deposit", 5)
    client.send(f"{key}.hang")
    wait_until(lambda: reader.call(f"{key}.view")[1])
    assert reader.call(f"{key}.view") == [[5], "hanging"]
    zray.kill(wallets)


def test_stored_collections_arrive_as_an_array_and_a_map(start, connect):
    _wallets, name, key = create(Wallet, "keyed")
    client = connect(start(name)[1])
    for cents in (5, 7, 5):
        client.call(f"{key}.deposit", cents)
    for _ in range(2):
        for target in "whole", "whole?request_id=a":
            assert client.call(f"{key}.{target}") == [5, 7, 5]
        for target in "nested", "nested?request_id=b":
            assert client.call(f"{key}.{target}") == {"by_cents": {5: [1, 3], 7: [2]}}
    assert client.call(f"{key}.deposit", 1) == 18
    assert client.call(f"{key}.whole?request_id=a") == [5, 7, 5]
