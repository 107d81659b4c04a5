"""Leaves calls to keys unfinished with "write", and finishes them with "read".

zray 0.2 (commit fd75b2eb) has run "write" from stdin, in an empty directory. keys_0_2.tar.xz has
the folder "durable" that it has left. Never write that fixture with a later release.
"""

import json
import os
import sys
import time

import psutil

import zray


def wait_until(condition):
    while not condition():
        time.sleep(0.01)


class Account:
    def __init__(self, _key):
        self.total, self.timer = 0, None

    def add(self, amount):
        self.total += amount
        return self.total

    @zray.method(num_returns=2)
    def add_twice(self, amount):
        return self.add(amount), self.add(amount)

    def start(self, target, is_kept):
        timer = target.add.options(every=0.05).remote(1)
        self.timer = timer if is_kept else None

    def stop(self):
        zray.cancel(self.timer)


class Teller:
    def __init__(self, name):
        self.name, self.seen = name, []

    def meet(self, accounts):
        self.accounts, self.account = accounts, accounts[self.name]
        self.add = self.account.add.options(max_task_retries=3)

    def pay(self):
        self.seen += zray.get([self.account.add.remote(1), self.add.remote(10)])
        return self.seen

    def pay_slowly(self):
        self.pay()
        keys = self.accounts.keys()
        self.seen += [self.name in keys, self.accounts.delete((self.name, "old"))]
        self.seen += zray.get(self.account.add_twice.remote(100))
        os.makedirs(f"begun {self.name}", exist_ok=True)
        wait_until(lambda: os.path.exists("open"))
        self.pay()

    def types(self):
        return [type(self.account).__name__, type(self.add).__name__]


def create():
    zray.init("local", num_cpus=4)
    accounts = zray.KeyedActors(Account, name="accounts", shards=1, durable="durable")
    tellers = {
        mode: zray.remote(Teller).options(name=mode, recovery=mode, durable="durable").remote(mode)
        for mode in ("replay", "state")
    }
    tellers["key"] = zray.KeyedActors(Teller, name="tellers", shards=1, durable="durable")["key"]
    return accounts, tellers


def write():
    accounts, tellers = create()
    for key, target, is_kept in (
        ("ticking", "ticking", False),
        ("stopped", "stopped", True),
        ("deleted", "deleted", False),
        ("owner", "target", True),
    ):
        zray.get(accounts[key].start.remote(accounts[target], is_kept))
    for name, teller in tellers.items():
        zray.get([accounts[name, "old"].add.remote(1), teller.meet.remote(accounts)])
        zray.get(teller.pay.remote())
        teller.pay_slowly.remote()
    wait_until(lambda: all(os.path.exists(f"begun {name}") for name in tellers))
    processes = psutil.Process().children(recursive=True)
    for process in processes:
        process.suspend()
    for process in reversed(processes):
        process.kill()
    os._exit(0)


def read():
    os.mkdir("open")
    accounts, tellers = create()

    def totals_after_ticks():
        first = zray.get(accounts["ticking"].add.remote(0))
        wait_until(lambda: zray.get(accounts["ticking"].add.remote(0)) > first + 3)
        return zray.get([accounts[key].add.remote(0) for key in ("stopped", "target")])

    report = {
        name: zray.get([each.pay.remote(), each.types.remote()]) for name, each in tellers.items()
    }
    zray.get(accounts["stopped"].stop.remote())
    accounts.delete("deleted")
    accounts.delete("owner")
    zray.kill(accounts, no_restart=False)
    report["have stopped"] = totals_after_ticks() == totals_after_ticks()
    print(json.dumps({**report, "keys": sorted(accounts.keys())}))


if __name__ == "__main__":
    {"read": read, "write": write}[sys.argv[1]]()
