"""Tests that the end of a key or a shared actor spares the tasks of a client that others use."""

import asyncio
import functools
import os
import threading
import uuid

import pytest

import zray
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("node")]


class Client:
    requests = None

    def __init__(self, kind):
        self.kind = kind

    async def serve(self):
        while True:
            _sender, reply = await self.requests.get()
            reply.set_result(await zray.remote(lambda: 1).remote() if self.kind == "stored" else 1)

    async def request(self, sender):
        if self.requests is None:
            self.requests = asyncio.Queue()
            task = asyncio.create_task(pump(self) if self.kind == "function" else self.serve())
            self.task = task if self.kind == "stored" else None
        self.requests.put_nowait((sender, reply := asyncio.Future()))
        return await reply


async def pump(client):
    await client.serve()


@functools.cache
def client_for(kind, _name):
    return Client(kind)


class Heartbeat:
    async def beat(self, path):
        try:
            await asyncio.sleep(999)
        finally:
            path.touch()


class Cart:
    __zray_transient__ = ("client", "heartbeat")

    def __init__(self, _key=None):
        pass

    def __zray_start__(self):
        pass

    async def price(self, *which):
        self.client = client_for(*which)
        return await self.client.request(self)

    async def start(self, path):
        self.heartbeat = Heartbeat()
        self.heartbeat.task = asyncio.create_task(self.heartbeat.beat(path))
        await asyncio.sleep(0)

    async def spoil(self):
        self.lock = threading.Lock()


@pytest.mark.parametrize("kind", ["stored", "method", "function"])
def test_the_end_of_a_key_cancels_only_its_own_tasks(kind, tmp_path):
    carts = zray.KeyedActors(Cart, name=uuid.uuid4().hex, shards=1)
    for end in ("delete", "kill", "undo"):
        zray.get([carts[end].price.remote(kind, end), carts[end].start.remote(tmp_path / end)])
        if end == "undo":
            assert carts[end].spoil.remote().future().exception(60)
        else:
            zray.kill(carts[end], delete_state=end == "delete")
        wait_until((tmp_path / end).exists)
        assert zray.get(carts["other"].price.remote(kind, end), timeout=20) == 1
    zray.kill(carts)


@pytest.mark.parametrize("end", [zray.kill, lambda actor: zray.upgrade(actor, Cart)])
def test_the_end_of_a_shared_actor_spares_the_client_that_has_served_it(end):
    shared, by_pid, name = zray.remote(Cart).options(isolation="shared"), {}, uuid.uuid4()
    first = second = None
    while first is second:
        second = shared.remote()
        first = by_pid.setdefault(
            zray.get(second.__ray_call__.remote(lambda _: os.getpid())), second
        )
    zray.get(first.price.remote("method", name))
    end(first)
    for _ in range(20):
        assert zray.get(second.price.remote("method", name), timeout=20) == 1
