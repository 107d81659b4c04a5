"""Tests a program that ends amid its keys' calls, and that is edited before its next run."""

import pytest

SHOP = """
import asyncio, os, signal, sys, time, numpy, zray
from pathlib import Path
from prices import FEE
PRICE = {price}
HERE = Path(__file__).parent

@zray.remote
def convert(amounts):
    while not (HERE / "again").exists():
        time.sleep(0.01)
    return amounts[0].tolist() if amounts.ndim == 1 else amounts[0]

class Account:
    def __init__(self, key=None):
        self.rows = []
    def add(self, row):
        self.rows.append(row)
    def read(self):
        return self.rows
    def send(self, other):
        other.add.remote(convert.remote(convert.remote(numpy.full((1, 1 << 17), PRICE))))
    async def {buy}(self, wallet):
        await wallet.add.remote(PRICE + FEE)
        (HERE / "charged").touch()
        while not (HERE / "again").exists():
            await asyncio.sleep(0.01)
        self.rows.append(PRICE + FEE)

zray.init("local", num_cpus=2)
keys = zray.KeyedActors(Account, name="keys", shards=2, durable=HERE / "data")
if not (HERE / "again").exists():
    zray.get(keys["sender"].send.remote(keys["receiver"]))
    keys["order"].{buy}.remote(keys["wallet"])
    while not (HERE / "charged").exists():
        time.sleep(0.01)
    sys.exit()
zray.get(keys["order"].{buy}.remote(keys["wallet"]))
while not zray.get(keys["receiver"].read.remote()):
    time.sleep(0.01)
print(zray.get([keys[each].read.remote() for each in ("order", "wallet", "receiver")]))
"""


@pytest.mark.parametrize(
    ("price", "fee", "buy"),
    [(25, 1, "purchase"), pytest.param(10, 16, "buy", marks=pytest.mark.slow)],
    ids=["the script", "a captured setting"],
)
def test_the_stored_code_finishes_the_calls_and_tasks_of_the_last_run(place, price, fee, buy):
    place.program("FEE = 1", "prices.py")
    place.drive(SHOP.format(price=10, buy="buy"))
    place.program(f"FEE = {fee} # Edited.", "prices.py").with_name("again").touch()
    assert place.drive(SHOP.format(price=price, buy=buy)) == "[[11, 26], [11, 26], [10]]\n"
