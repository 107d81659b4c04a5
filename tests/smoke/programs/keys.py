"""Keys of one shard wait for each other, each inside its own asyncio.run()."""

import asyncio
import tempfile

import zray

zray.init(address="local", num_cpus=2)


class Account:
    def __init__(self, key):
        self.total = 0

    def add(self, amount):
        self.total += amount

    def pay(self, other):
        async def twice():
            await other.add.remote(1)
            await other.add.remote(2)

        asyncio.run(twice())

    def balance(self):
        return self.total


with tempfile.TemporaryDirectory() as directory:
    accounts = zray.KeyedActors(Account, name="accounts", shards=1, durable=directory)
    zray.get([accounts[key].pay.remote(accounts["bank"]) for key in range(3)], timeout=60)
    assert zray.get(accounts["bank"].balance.remote()) == 9
    zray.shutdown()
