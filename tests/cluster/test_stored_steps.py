"""Finishes methods with steps in a later run of their program.

stored_steps.tar.xz has the directory that the first run of PROGRAM has left, and the other archives
that of SEATS in each format of steps, and that of TOKENS. Never write one again.
"""

from pathlib import Path

import pytest

PROGRAM = """
import dataclasses, os, sys, time, zray

@dataclasses.dataclass
class Receipt:
    run: str

class Declined(Exception):
    pass

def provider(kind):
    value = kind(open("run").read())
    if kind is Declined:
        raise value
    return value

def hang_in_first_run(name):
    with open(name + ".ids", "a") as file:
        print(zray.get_runtime_context().step_id, file=file)
    while open("run").read() == "first":
        time.sleep(0.1)

class Order:
    def __init__(self, name):
        self.name, self.rows = name, []

    def add(self, row):
        self.rows.append(row)

    def pay(self, ledger):
        receipt = zray.step(provider, Receipt)
        try:
            zray.step(provider, Declined)
        except Declined as error:
            self.rows += [isinstance(receipt, Receipt) and receipt.run, str(error)]
        if ledger:
            zray.get(ledger.add.remote(receipt))
            zray.step(hang_in_first_run, self.name)

    def read(self):
        return self.rows

open("run", "w").write(sys.argv[1])
zray.init("local", num_cpus=1)
keys = zray.KeyedActors(Order, name="keys", shards=1, durable="data")
orders = {"key": keys["key"]}
for name, recovery in (("ledger", "state"), ("state", "state"), ("replay", "replay")):
    options = dict(name=name, recovery=recovery, durable="data", num_cpus=0)
    orders[name] = zray.remote(Order).options(**options).remote(name)
ledger = orders.pop("ledger")
for name, order in orders.items():
    if sys.argv[1] == "first":
        order.pay.remote(None), order.pay.remote(ledger)
        while not (os.path.exists(name + ".ids") and os.path.getsize(name + ".ids")):
            time.sleep(0.05)
    else:
        assert zray.get(order.read.remote()) == ["first"] * 4
        first, second = open(name + ".ids")
        assert first == second
assert zray.get(ledger.read.remote()) == [Receipt("first")] * 3
"""

SEATS = """
import os, sys, time, zray

class Seat:
    def __init__(self, number):
        self.number, self.owner = number, None

    def quote(self):
        return self.number, open("run").read()

class Taken(Exception):
    pass

def refuse(seats):
    raise Taken(seats[0])

class Plane:
    def __init__(self, name):
        self.name, self.seats, self.quotes = name, [Seat(each) for each in range(3)], []

    def hang_in_first_run(self):
        with open(self.name + ".ids", "a") as file:
            print(zray.get_runtime_context().step_id, file=file)
        while open("run").read() == "first":
            time.sleep(0.1)

    def book(self, is_reversed):
        seats = self.seats[:: -1 if is_reversed and open("run").read() == "second" else 1]
        self.quotes = sorted((each.number, *zray.step(each.quote)) for each in seats)
        try:
            zray.step(refuse, self.seats)
        except Taken as error:
            error.args[0].owner = "bob"
        zray.step(lambda: [self.seats[1]])[0].owner = "ann"
        zray.step(self.hang_in_first_run)

    def read(self):
        return self.quotes, [each.owner for each in self.seats]

run, is_new = sys.argv[1], sys.argv[2] != "1"
open("run", "w").write(run)
zray.init("local", num_cpus=1)
planes = {"key": zray.KeyedActors(Plane, name="keys", shards=1, durable="data")["key"]}
for name in ("state", "replay"):
    options = dict(name=name, recovery=name, durable="data", num_cpus=0)
    planes[name] = zray.remote(Plane).options(**options).remote(name)
for name, plane in planes.items():
    if run == "first":
        plane.book.remote(is_new)
        while not (os.path.exists(name + ".ids") and os.path.getsize(name + ".ids")):
            time.sleep(0.05)
    else:
        quotes, owners = zray.get(plane.read.remote())
        assert quotes == [(each, each, "first") for each in range(3)], quotes
        assert owners == (["bob", "ann", None] if is_new else [None] * 3), owners
        first, second = open(name + ".ids")
        assert first == second
"""

TOKENS = """
import asyncio, os, sys, time, zray

def model(name, *, fails=False):
    yield {"run": open("run").read()}
    if name:
        with open(name + ".ids", "a") as file:
            print(zray.get_runtime_context().step_id, file=file)
    if fails:
        raise KeyError(open("run").read())
    yield {"run": open("run").read()}

async def async_model():
    for each in model(""):
        yield each

async def read_async():
    return [each["run"] async for each in zray.step(async_model)]

def hang_in_first_run(name):
    open(name + ".hangs", "w").close()
    while open("run").read() == "first":
        time.sleep(0.1)

class Chat:
    def __init__(self, name):
        self.name, self.rows = name, []

    def answer(self, hangs):
        self.rows += [each["run"] for each in zray.step(model, "")] + asyncio.run(read_async())
        self.rows.append(next(zray.step(model, ""))["run"])
        try:
            for each in zray.step(model, "", fails=True):
                self.rows.append(each["run"])
        except KeyError as error:
            self.rows += error.args
        for index, each in enumerate(zray.step(model, self.name) if hangs else ()):
            self.rows.append(each["run"])
            if index == 1:
                zray.step(hang_in_first_run, self.name)

    def read(self):
        return self.rows

open("run", "w").write(sys.argv[1])
zray.init("local", num_cpus=1)
chats = {"key": zray.KeyedActors(Chat, name="keys", shards=1, durable="data")["key"]}
for name in ("state", "replay"):
    options = dict(name=name, recovery=name, durable="data", num_cpus=0)
    chats[name] = zray.remote(Chat).options(**options).remote(name)
for name, chat in chats.items():
    if sys.argv[1] == "first":
        chat.answer.remote(False), chat.answer.remote(True)
        while not os.path.exists(name + ".hangs"):
            time.sleep(0.05)
    else:
        rows = zray.get(chat.read.remote())
        assert rows == ["first"] * 14 + ["second"] * 2, rows
        first, second = open(name + ".ids")
        assert first == second
"""

pytestmark = pytest.mark.slow


def test_an_edited_program_finishes_the_methods_of_its_last_run(place):
    place.drive(PROGRAM, "first")
    place.drive(PROGRAM.replace("receipt = zray", "receipt = _edit = zray"), "second")


@pytest.mark.mandatory
@pytest.mark.introspection
def test_the_stored_fixture_goes_on(place):
    place.unpack(Path(__file__).with_name("stored_steps.tar.xz"))
    place.drive(PROGRAM, "second")


@pytest.mark.mandatory
@pytest.mark.introspection
@pytest.mark.parametrize("format", ["1", "2"])
def test_the_steps_of_objects_match_in_each_stored_format(place, format):
    """Release 0.5 has written format 1, whose outcomes are copies."""
    place.unpack(Path(__file__).with_name(f"stored_seats_{format}.tar.xz"))
    place.drive(SEATS, "second", format)


@pytest.mark.mandatory
@pytest.mark.introspection
def test_stored_generators_repeat_their_items_and_an_interrupted_one_runs_again(place):
    place.unpack(Path(__file__).with_name("stored_tokens.tar.xz"))
    place.drive(TOKENS, "second")
