"""Tests that a pending call_later() of an actor or a key counts as its background work."""

import asyncio

import pytest

import zray
from tests.cluster.test_stop_hook import create, get
from tests.waiting import wait_until
from zray.errors import UpgradeError

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.slow]
KINDS = ["plain", "shared", "state", "key"]


class Buffer:
    def __init__(self, _key=None):
        self.written = []

    async def add(self, row, delay_s):
        asyncio.get_running_loop().call_later(delay_s, self.write, row)

    async def add_and_cancel(self, row):
        handle = asyncio.get_running_loop().call_later(0.01, self.write, row)
        handle.cancel()
        asyncio.get_running_loop().call_later(3600, self.write, row).cancel()
        await asyncio.sleep(0.05)
        return handle.cancelled()

    async def append(self, row):
        asyncio.get_running_loop().call_later(0.01, self.written.append, row)

    def write(self, row):
        self.written.append(row)

    async def read(self):
        return self.written


@pytest.mark.parametrize("kind", KINDS)
def test_an_upgrade_waits_for_a_callback_or_is_refused(kind):
    target, actor = create(Buffer, kind)
    get(actor.add.remote("soon", 0.5))
    zray.upgrade(target, Buffer)
    assert get(actor.read.remote()) == ["soon"]
    get(actor.add.remote("late", 3600))
    with pytest.raises(UpgradeError, match=r"call_later\(Buffer.write\).*__zray_stop__"):
        zray.upgrade(target, Buffer, drain_timeout=0.2)


@pytest.mark.parametrize("kind", KINDS)
def test_a_cancelled_callback_neither_runs_nor_holds_up_an_upgrade(kind):
    target, actor = create(Buffer, kind)
    assert get(actor.add_and_cancel.remote("never"))
    zray.upgrade(target, Buffer, drain_timeout=1)
    assert get(actor.read.remote()) == []


def test_a_key_commits_what_its_callback_has_changed():
    class Stored(Buffer):
        @zray.method(read_only=True)
        def stored(self):
            return self.written

    _keys, key = create(Stored, "key")
    get(key.append.remote("row"))
    wait_until(lambda: get(key.stored.remote()) == ["row"])


def test_an_eviction_loses_no_callback():
    class Large(Buffer):
        def __init__(self, _key):
            self.written, self.document = [], bytes(4 << 20)

    keys, key = create(Large, "key")
    get(key.add.remote("row", 2))
    for other in range(12):
        get(keys[other].read.remote())
    wait_until(lambda: get(key.read.remote()) == ["row"])
