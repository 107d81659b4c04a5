"""Tests which calls count as unable to block."""

import collections
import dataclasses
import functools
import logging
import pathlib
import queue
import random
import threading
import time
from time import sleep
from types import SimpleNamespace
from typing import Annotated

import numpy as np
import pydantic
import pytest

import zray
from zray.actors.actor_call import ActorCall
from zray.actors.recovery.blocking_analysis import BlockingAnalysis
from zray.serialization import blob

LOG, QUEUE, LOADS = logging.getLogger(__name__), queue.Queue(), []


@dataclasses.dataclass
class Order:
    amount: int

    def pay(self):
        sleep(1)


class Table:
    def __getitem__(self, key):
        return QUEUE.get()


class Client:
    def __reduce__(self):
        return connect, ()


def connect():
    LOADS.append(sleep(0))


class Item(pydantic.BaseModel):
    name: str = pydantic.Field("", max_length=9)
    tags: list[str] = pydantic.Field(default_factory=list)

    @pydantic.field_validator("name")
    @classmethod
    def tidy(cls, name):
        return name.strip()


class Cart(pydantic.BaseModel):
    items: list[Item] | None = None


class SlowItem(Item):
    @pydantic.model_validator(mode="before")
    @classmethod
    def look_up(cls, _fields):
        return QUEUE.get()


class SlowCart(pydantic.BaseModel):
    items: list[SlowItem] = []


class SlowField(pydantic.BaseModel):
    delay: Annotated[float, pydantic.AfterValidator(lambda delay: sleep(delay))] = 1


class SlowDefault(pydantic.BaseModel):
    row: int = pydantic.Field(default_factory=QUEUE.get)


@pydantic.dataclasses.dataclass
class SlowRecord:
    delay: Annotated[float, pydantic.AfterValidator(lambda delay: sleep(delay))] = 1


class SlowAndDeferred(SlowField, defer_build=True):
    pass


ADAPTER = pydantic.TypeAdapter(Annotated[float, pydantic.AfterValidator(lambda s: sleep(s))])


class Shop:
    def __init__(self):
        self.rows, self.queue = collections.defaultdict(list), queue.Queue()
        self.nested, self.objects = {"a": [Table()]}, np.array([None, sleep])
        self.path, self.lazy = pathlib.Path(), collections.defaultdict(lambda: sleep(1))

    def add(self, row):
        self.rows[0].append(row)

    @property
    def head(self):
        return self.queue.get()

    def wait(self, event):
        event.wait()


def analysis_of(method=Shop.add):
    value = type("Actor", (Shop,), {"run": method})()
    return BlockingAnalysis(SimpleNamespace(value=value, info=SimpleNamespace(tasks=None))), value


def call(*args, method="run"):
    return ActorCall(b"", 0, b"", 1, method, 1, blob.to_bytes(blob.encode(args)))


@pytest.mark.parametrize(
    "method",
    [
        lambda self: self.add(Order(len(self.rows))),
        lambda self: [self.rows.get(each) for each in sorted(self.rows)],
        lambda self: self.add(Cart(items=[Item(name="tea")]).model_dump()),
        lambda _self: LOG.info("%s", (time.time(), random.random(), np.random.rand(3).sum())),
    ],
)
def test_a_computation_cannot_block(method):
    assert analysis_of(method)[0].cannot_block(call())


def test_a_pydantic_model_ignores_the_variables_around_its_definition():
    _rows = queue.Queue()

    class Local(pydantic.BaseModel):
        amount: int

    assert analysis_of(lambda _self: Local(amount=1))[0].cannot_block(call())


def spins(_self, until):
    while time.time() < until:
        pass


async def awaits(_self, ref):
    await ref


@pytest.mark.parametrize(
    "method",
    [
        lambda _self: time.sleep(1),
        lambda _self: [sleep(1) for _ in "a"],
        lambda _self: QUEUE.get(),
        lambda _self: zray.get([]),
        lambda _self: Order(1).pay(),
        lambda _self, wait=input: wait(),
        lambda self: self.head,
        lambda self: self.nested["a"][0][0],
        lambda self: self.objects[1](1),
        lambda self: self.lazy[0],
        lambda self: self.path.read_text(),
        lambda self, name: getattr(self, name).get(),
        lambda self: self.__dict__["queue"].get(),
        lambda _self: SlowItem(),
        lambda _self: SlowCart(items=[{}]),
        lambda _self: SlowField(delay=1),
        lambda _self: SlowDefault(),
        lambda _self: SlowRecord(1),
        lambda _self: SlowAndDeferred(delay=1),
        lambda _self: ADAPTER.validate_python(1),
        functools.wraps(Shop.add)(lambda _self: sleep(1)),
        functools.cache(lambda _self: sleep(1)),
        awaits,
        spins,
    ],
)
def test_anything_else_may_block(method):
    assert not analysis_of(method)[0].cannot_block(call())


@pytest.mark.parametrize("argument", [sleep, [Table()], pathlib.Path(), Client(), SlowField()])
def test_an_argument_may_block(argument):
    analysis, _value = analysis_of()
    assert analysis.cannot_block(call(Order(1), np.ones(2), np.ones(3000), 0x93, Item()))
    assert not analysis.cannot_block(call(argument))
    assert not LOADS


def test_a_method_reaches_the_arguments_of_earlier_calls():
    analysis, _value = analysis_of(lambda self: self.rows[0][0].pay())
    assert analysis.cannot_block(call(Order(1), method="add"))
    assert not analysis.cannot_block(call())


def test_another_call_or_a_thread_ends_the_result():
    analysis, value = analysis_of()
    assert analysis.cannot_block(call())
    threading.Thread(target=value.wait, args=(done := threading.Event(),)).start()
    analysis.on_unchecked_call(call(method="__ray_call__"))
    analysis.debt_s = 0.0
    cannot_block = analysis.cannot_block(call())
    done.set()
    assert not cannot_block
