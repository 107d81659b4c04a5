"""The program whose data release_0_3.tar.xz holds: python - STEP < release_0_3_program.py.

Release 0.3 ran the steps that write, and the tests run those that read. Journals have the source of
these classes, so their code must not change.
"""

import asyncio
import enum
import json
import os
import sys
import threading
import time

import zray

KEYS = 120
"""Enough keys that the replicated shards move states to their databases."""


def wait_until(condition):
    while not condition():
        time.sleep(0.01)


def me():
    return zray.get_runtime_context().current_actor


class Level(enum.Enum):
    LOW, HIGH = 1, 2


class Account:
    def __init__(self, key=None):
        self.total, self.ticks, self.heard, self.text = 0, 0, [], f"{key!s:2000}"
        self.level, self.step = Level.HIGH, self.add

    def add(self, amount):
        self.total += amount
        return self.total

    def forward(self, target):
        target.add.remote(1000)

    def pay_through(self, teller, account):
        self.total += zray.get(account.add.remote(1))
        account.add.remote(100)  # The turn holds this call until it commits.
        self.total += zray.get(teller.pause.remote())

    def listen(self, topic):
        topic.subscribe(me().hear, prefix="kept")
        self.topic, self.timer = topic, me().tick.options(every=0.05).remote()
        me().add.options(after=9e8).remote(10**6)

    def hear(self, key, value):
        self.heard.append([key, value])

    def tick(self):
        self.ticks += 1

    def tick_count(self):
        return self.ticks

    def read(self):
        return [self.step(0), self.level.name, self.heard, self.text.strip()]


class Teller:
    async def __init__(self, name):
        self.name, self.seen = name, []

    async def __zray_start__(self):
        self.loop = asyncio.get_running_loop()

    async def pause(self):
        os.makedirs(f"begun {self.name}", exist_ok=True)
        while not os.path.exists("open"):
            await asyncio.sleep(0.01)
        return 7

    async def pay(self, accounts):
        account = accounts[self.name]
        self.seen.append(await account.add.remote(1))
        accounts[self.name, "later"].add.remote(100)
        await self.pause()
        self.seen.append(await account.add.remote(10))

    async def read(self):
        return self.seen


def durable(cls, name, *args, recovery="state", **options):
    options = {"durable": "durable", "num_cpus": 0, **options}
    return zray.remote(cls).options(name=name, recovery=recovery, **options).remote(*args)


def await_ticks(handles):
    for handle in handles:
        first = zray.get(handle.tick_count.remote())
        while zray.get(handle.tick_count.options(after=0.02).remote()) == first:
            pass


def publish(value):
    news = zray.topic("news")
    news.publish("kept", value)
    news.publish("other", value)
    news.flush()


# -- A durable directory with unfinished work ----------------------------------------------------


def open_directory():
    accounts = zray.KeyedActors(Account, name="accounts", shards=1, durable="durable")
    tellers = zray.KeyedActors(Teller, name="tellers", shards=1, durable="durable")
    return accounts, tellers, durable(Teller, "teller", "state")


def write_directory():
    accounts, tellers, teller = open_directory()
    absent = durable(Account, "absent")
    zray.get([absent.add.remote(1), accounts["listener"].listen.remote(zray.topic("news"))])
    publish(1)
    zray.kill(absent)
    zray.get(accounts["sender"].forward.remote(absent))
    accounts["payer"].pay_through.remote(tellers["gate"], accounts["payee"])
    tellers["key"].pay.remote(accounts)
    teller.pay.remote(accounts)
    wait_until(lambda: all(os.path.exists(f"begun {name}") for name in ("gate", "key", "state")))
    # This call waits in the mailbox of a key whose turn has not ended.
    zray.get(accounts["queuer"].forward.remote(accounts["payer"]))
    zray.get([accounts["listener"].read.remote(), tellers["idle"].read.remote()])


def read_directory():
    os.mkdir("open")
    accounts, tellers, teller = open_directory()
    absent = durable(Account, "absent")
    seen = zray.get([tellers["key"].read.remote(), teller.read.remote()])
    awaited = [accounts["payee"], accounts["key", "later"], accounts["state", "later"]]
    for handle, least in [*((each, 100) for each in awaited), (absent, 1000)]:
        wait_until(lambda: zray.get(handle.add.remote(0)) >= least)  # noqa: B023
    wait_until(lambda: zray.get(accounts["payer"].add.remote(0)) >= 1000)
    await_ticks([accounts["listener"]])
    keys = accounts.keys()
    return {
        "tellers": seen,
        "absent": zray.get(absent.add.remote(0)),
        "totals": {str(key): zray.get(accounts[key].add.remote(0)) for key in keys},
        "listener": zray.get(accounts["listener"].read.remote()),
    }


# -- The directories of a cluster ----------------------------------------------------------------


def open_replicated():
    return zray.KeyedActors(Account, name="replicated", shards=2, durable=True, survives="node")


def write_cluster():
    keyed = open_replicated()
    kept = durable(Account, "kept", durable=True, survives="node", lifetime="detached")
    logged = durable(Account, "logged", recovery="replay", durable=True, lifetime="detached")
    for key in range(KEYS):
        zray.get(keyed[key].add.remote(key))
    zray.get([each.listen.remote(zray.topic("news")) for each in (keyed[0], kept)])
    zray.get([logged.add.remote(amount) for amount in (3, 4)])
    publish(1)


def read_cluster():
    keyed = open_replicated()
    wait_until(lambda: "kept" in zray.util.list_named_actors())
    kept = zray.get_actor("kept")
    await_ticks([keyed[0], kept])
    publish(2)
    return {
        "keys": zray.get([keyed[key].read.remote() for key in sorted(keyed.keys())]),
        "kept": zray.get(kept.read.remote()),
    }


if __name__ == "__main__":
    zray.init(namespace="stored", send_modules=False)
    print(json.dumps(globals()[sys.argv[1]]()), flush=True)
    if sys.argv[1].startswith("write"):
        threading.Event().wait()  # The writer kills this program and its nodes.
