"""The actors that live for the whole soak test."""

import os

import zray

NAMESPACE = "soak"
DURABLE = {"durable": True, "survives": "node", "num_cpus": 0}


class Ledger:
    """Counts every call once, and keeps the latest note, whose class comes from its caller."""

    def __init__(self):
        self.total, self.note, self.ticks, self.events = 0, None, 0, 0
        zray.get_runtime_context().current_actor.tick.options(every=0.5).remote()

    def tick(self):
        self.ticks += 1

    def add(self, note=None):
        self.total, self.note = self.total + 1, note
        return self.total

    def on_event(self, _key, _value):
        self.events += 1

    def read(self):
        return self.total


class Account:
    def __init__(self, _key):
        self.balance = 100

    def pay(self, other):
        self.balance -= 1
        return other.receive.remote()

    def receive(self):
        self.balance += 1

    def expire_later(self):
        zray.get_runtime_context().current_actor.read.options(after=3600).remote()

    def read(self):
        return self.balance

    def pid(self):
        return os.getpid()


class Model:
    def predict(self, value):
        return 2 * value


class Service:
    """The handles of the service, and the number of additions that its callers have made."""

    def __init__(self, cluster):
        self.cluster = cluster
        ledger = zray.remote(recovery="state", lifetime="detached", **DURABLE)(Ledger)
        self.ledger = ledger.options(name="ledger").remote()
        self.accounts = zray.KeyedActors(Account, name="accounts", shards=2, **DURABLE)
        self.models = zray.ActorGroup(Model, size=2, name="models", num_cpus=0)
        self.events = zray.topic("events")
        self.events.subscribe(self.ledger.on_event)
        self.added = 0

    def check(self):
        assert zray.get(self.ledger.read.remote()) == self.added
        balances = zray.get([self.accounts[number].read.remote() for number in range(10)])
        assert sum(balances) == 1000, balances
