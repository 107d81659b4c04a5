"""Reads of real states write nothing, and memory bounds the idle keys."""

import asyncio
import datetime
import decimal
import os
import threading
from pathlib import Path

import numpy as np
import psutil
import pytest

import zray

pytestmark = pytest.mark.slow


class Model:
    def __init__(self, _key=None):
        self.weights, self.price = np.zeros(400_000), decimal.Decimal("1.5")
        self.days, self.table = {datetime.date(2026, 1, 1)}, zray.put([1])

    def train(self):
        self.weights[-1] += 1

    def read(self):
        return self.weights

    def pid(self):
        return os.getpid()


class AsyncModel(Model):
    async def read(self):
        await asyncio.sleep(0.001)
        return self.weights


def records(folder):
    """Return the journal without its first page, which names the running call."""
    (path,) = Path(folder).glob("*.journal")
    return path.read_bytes()[4096:]


@pytest.mark.parametrize("cls", [Model, AsyncModel])
@pytest.mark.parametrize("is_key", [False, True])
def test_only_a_change_of_a_large_state_is_written(node, tmp_path, cls, is_key):
    options = {"name": tmp_path.name, "durable": tmp_path / "data"}
    if is_key:
        keys = zray.KeyedActors(cls, shards=1, **options)
        models = [keys[0], keys[1]]
    else:
        models = [zray.remote(cls).options(recovery="state", **options).remote()]
    worker = psutil.Process(zray.get(models[0].pid.remote()))
    for _ in range(2):
        zray.get([each.train.remote() for each in models])
    before = records(tmp_path / "data")
    # The commit watchdog writes a snapshot if pipelined calls hold a reply for too long.
    assert {zray.get(each.read.remote())[-1] for each in models * 5} == {2}
    has_grown = records(tmp_path / "data") != before
    assert not has_grown
    worker.kill()
    assert zray.get(models[0].read.remote())[-1] == 2


class Small:
    __zray_transient__ = ("calls",)

    def __init__(self, _key):
        self.text, self.total = "", 0

    def __zray_start__(self):
        self.calls = 0

    def count(self, size):
        self.text, self.calls = "x" * size, self.calls + 1
        self.total += 1
        return self.calls, self.total


class Client:
    def __reduce__(self):
        return Client, ()


class Wrapping(Small):
    def __init__(self, key):
        super().__init__(key)
        self.client = Client()


class Connected(Small):
    def __zray_start__(self):
        self.calls, self.client = 0, threading.Lock()


@pytest.mark.parametrize(
    ("cls", "count", "size", "stays"),
    [
        (Small, 6000, 0, True),
        (Small, 50, 1 << 20, False),
        (Connected, 2200, 0, False),
        (Wrapping, 2200, 0, False),
    ],
)
def test_memory_bounds_the_idle_keys(node, tmp_path, cls, count, size, stays):
    keys = zray.KeyedActors(cls, name=tmp_path.name, shards=1)
    zray.get([keys[key].count.remote(size) for key in range(count)])
    assert zray.get([keys[0].count.remote(0), keys[count - 1].count.remote(0)]) == [
        (1 + stays, 2),
        (2, 2),
    ]
