"""Tests which calls count as unable to block."""

import ast
import collections
import contextlib
import dataclasses
import enum
import functools
import hashlib
import json
import logging
import pathlib
import queue
import random
import re
import statistics
import threading
import time
import uuid
from math import gcd
from time import sleep
from types import CodeType, SimpleNamespace
from typing import Annotated, NamedTuple

import numpy as np
import pydantic
import pytest

import zray
from zray.actors.actor_call import ActorCall
from zray.actors.methods.bytecode import has_while_loop
from zray.actors.recovery.blocking_analysis import BlockingAnalysis
from zray.host import interpreter
from zray.protocol import outcome
from zray.protocol.arguments import ArgumentRecord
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


class Counted:
    def __init__(self):
        self.number = 1

    def __setstate__(self, state):
        LOADS.append(state)


class SlowToLoad(Counted):
    def __setstate__(self, state):
        sleep(1)


class Status(enum.Enum):
    DONE = 1


class Source(enum.Enum):
    KEYBOARD = (input,)


class Point(NamedTuple):
    x: int

    def send(self):
        sleep(1)


@dataclasses.dataclass(frozen=True, slots=True, order=True)
class Box[T]:
    items: list[int] = dataclasses.field(default_factory=list)

    def ship(self):
        sleep(1)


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
    instance = SimpleNamespace(value=value, info=SimpleNamespace(tasks=None))
    return BlockingAnalysis(instance, lambda _object_id: None), value


def call(*args, method="run"):
    return ActorCall(b"", 0, b"", 1, method, 1, blob.to_bytes(blob.encode(args)))


def catches(self, key):
    try:
        row = self.rows[key]
    except KeyError:
        row = None
    finally:
        self.add(key)
    return row


def skips_errors(self, keys):
    for key in keys:
        try:
            self.add(int(key))
        except ValueError:
            continue
        with np.errstate(all="ignore"):
            try:
                self.add([1 / each for each in key if each])
            except* ZeroDivisionError:
                self.add(None)
    return len(self.rows)


def has_a_nested_function(self, value):
    def double(number: int) -> int:
        return 2 * number

    match value:
        case Point(x=x):
            self.add(f"{double(x):>3}")


def long_loop():
    """Return a function whose jumps need EXTENDED_ARG."""
    exec("def run(self, keys):\n for key in keys:\n" + "  self.add(key)\n" * 200, names := {})
    return names["run"]


@pytest.mark.parametrize(
    "method",
    [
        catches,
        skips_errors,
        has_a_nested_function,
        long_loop(),
        lambda self: self.add((Status(1), Point(1)._replace(x=2), dataclasses.replace(Box()))),
        lambda self: self.add((gcd(2, 4), statistics.mean([1]), all(each for each in "ab"))),
        lambda self: self.add((hashlib.sha256(), uuid.uuid4(), re.compile("a"), json.dumps(1))),
        lambda self: LOG.info("%s %s", self.path, self.rows.copy()),
        lambda self: self.add(self.path.with_suffix(".txt").name),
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


def retries(self):
    while True:
        with contextlib.nullcontext():
            return self.add(1)


def retries_after_an_error(self):
    while True:
        try:
            return self.add(1)
        except KeyError:
            pass


def spins_around_a_for_loop(self):
    while True:
        for each in self.rows:
            if each:
                break
        else:
            return


@zray.method(may_block=True)
def reads_a_pipe(_self):
    return np.loadtxt("pipe")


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
        retries,
        retries_after_an_error,
        spins_around_a_for_loop,
        reads_a_pipe,
        lambda self: reads_a_pipe(self),
        lambda _self: Source.KEYBOARD.value[0](),
    ],
)
def test_anything_else_may_block(method):
    assert not analysis_of(method)[0].cannot_block(call())


@pytest.mark.parametrize("source", sorted(pathlib.Path(zray.__file__).parent.glob("client/*.py")))
def test_the_bytecode_shows_the_while_loops_of_the_syntax_tree(source):
    def own_nodes(node):
        for child in ast.iter_child_nodes(node):
            if not isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
                yield from (child, *own_nodes(child))

    for node in ast.walk(ast.parse(source.read_text())):
        if type(node) is ast.FunctionDef and "nonlocal" not in ast.unparse(node):
            kinds = {*map(type, own_nodes(node))}
            constants = compile(ast.Module([node], []), source, "exec").co_consts
            if node.type_params:  # The scope of the type parameters contains the function.
                scopes = (each.co_consts for each in constants if type(each) is CodeType)
                constants = [each for scope in scopes for each in scope]
            (code,) = (e for e in constants if type(e) is CodeType and e.co_name == node.name)
            assert has_while_loop(code) == bool(kinds & {ast.While, ast.YieldFrom}), node.name


@pytest.mark.parametrize(
    "argument",
    [Status.DONE, pathlib.Path("a"), Point(1), Box(), Counted(), Order(1).__eq__, ("Box", Box())],
    ids=lambda each: type(each).__name__,
)
def test_data_cannot_block_and_is_not_loaded(argument):
    data = blob.to_bytes(blob.encode(argument))
    as_result = call(None)
    as_result.arguments = ArgumentRecord(as_result.arguments, {0: (bytes(28), data)}, {}).pack()
    assert analysis_of()[0].cannot_block(call(argument))
    assert analysis_of()[0].cannot_block(as_result)
    assert not LOADS


def test_an_argument_that_must_be_fetched_may_block():
    far = call(None)
    far.arguments = ArgumentRecord(
        far.arguments, {0: (bytes(28), outcome.REMOTE_OUTCOME)}, {}
    ).pack()
    assert not analysis_of()[0].cannot_block(far)


@pytest.mark.parametrize(
    ("argument", "method"),
    [
        (pathlib.Path("a"), lambda _self, path: path.read_text()),
        (Source.KEYBOARD, lambda _self, source: source.value[0]()),
    ],
)
def test_a_method_reaches_the_members_of_its_argument(argument, method):
    assert analysis_of(method)[0].cannot_block(call(1))
    assert not analysis_of(method)[0].cannot_block(call(argument))


@pytest.mark.parametrize(
    "argument",
    [sleep, [Table()], Client(), SlowField(), SlowToLoad(), Order(1).pay, ("Table", Table())],
)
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


def test_a_declared_method_may_store_what_blocks_another_one():
    @zray.method(may_block=False)
    def connect(self):
        self.rows = queue.Queue()

    analysis, value = analysis_of(connect)
    assert analysis.cannot_block(call(1, method="add"))
    assert analysis.cannot_block(call())
    value.run()
    analysis.debt_s = 0.0
    assert not analysis.cannot_block(call(1, method="add"))


def test_on_an_unknown_python_only_a_declared_method_cannot_block(monkeypatch):
    monkeypatch.setattr(interpreter, "is_known", False)
    analysis, _value = analysis_of(zray.method(may_block=False)(lambda _self: None))
    assert not analysis.cannot_block(call(1, method="add"))
    assert analysis.cannot_block(call())


def test_an_unresolved_lazy_import_may_block(tmp_path, monkeypatch):
    """Before Python 3.15, the import is an ordinary one, and has the same verdict."""
    text = "__lazy_modules__ = ['time']\nfrom time import sleep\ndef run(self): sleep(1)"
    (tmp_path / "lazy_sleeper.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    assert not analysis_of(__import__("lazy_sleeper").run)[0].cannot_block(call())
