"""Finishes methods with steps in a later run of their program.

stored_steps.tar.xz has the directory that the first run of PROGRAM has left. Never write it again.
"""

from pathlib import Path

import pytest

from tests.cluster.stored_data import FIRST_PYTHON, PYTHON, REFUSAL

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

pytestmark = pytest.mark.slow


def test_an_edited_program_finishes_the_methods_of_its_last_run(place):
    place.drive(PROGRAM, "first")
    place.drive(PROGRAM.replace("receipt = zray", "receipt = _edit = zray"), "second")


@pytest.mark.mandatory
def test_the_stored_fixture_goes_on_or_names_its_python(place):
    place.unpack(Path(__file__).with_name("stored_steps.tar.xz"))
    if PYTHON == FIRST_PYTHON:
        place.drive(PROGRAM, "second")
    else:
        assert REFUSAL in place.launch(PROGRAM, "second").communicate(timeout=90)[1]
