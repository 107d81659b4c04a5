"""The program whose data release_0_5.tar.xz holds: python - STEP KIND < release_0_5_program.py.

Release 0.5 ran write and was killed. The tests run read. Journals have the source of these classes,
so their code must not change.
"""

import asyncio
import json
import os
import sys
import threading
import time

import zray

KINDS = {
    "directory": {"durable": "durable"},
    "cluster": {"durable": True, "lifetime": "detached"},
    "standalone": {"lifetime": "detached"},
}
DELETED_NOTES = (3, 20, 44)


def wait_until(condition):
    while not condition():
        time.sleep(0.02)


def notes_to_add():
    """Long lines move rows into the database, and the short ones stay in the journal."""
    return [(number % 45, str(number) * (4000 if number < 45 else 1)) for number in range(60)]


def current_run():
    return "write" if os.environ.get("ARRIVALS") else "read"  # Only the writer sets that variable.


def arrive(name, text=""):
    """Tell the writer that a method is ready for the kill. Return whether the method must wait."""
    if current_run() == "write":
        os.makedirs(os.path.join(os.environ["ARRIVALS"], name, text), exist_ok=True)
    return current_run() == "write"


class DeclinedError(Exception):
    pass


def charge(cents):
    return f"{current_run()} {cents}"


async def charge_async(cents):
    return charge(cents)


def decline():
    raise DeclinedError(current_run())


def interrupted(name):
    step_id = zray.get_runtime_context().step_id
    if arrive(name, step_id.encode().hex()):
        threading.Event().wait()
    return step_id.encode().hex()


class Log:
    def __init__(self, name):
        self.name, self.rows, self.handles = name, [], []

    def add(self, row):
        self.rows.append(row)
        return self.rows.count(row)

    def hear(self, key, value):
        self.rows.append(f"{key} {value}")

    def keep(self, handles):
        self.handles = handles

    def read(self, name="rows"):
        return getattr(self, name)


class Order(Log):
    def pay(self, ledger):
        self.rows.append(zray.step(charge, 1))
        try:
            zray.step(decline)
        except DeclinedError as error:
            self.rows.append(f"{error} declined")
        self.rows.append(zray.get(ledger.add.remote(self.name)))
        self.rows.append(zray.step(charge, 2))
        if self.name == "inside":
            self.rows.append(zray.step(interrupted, self.name))
        elif arrive(self.name):
            threading.Event().wait()
        self.rows.append(zray.step(charge, 3))


class AsyncOrder(Log):
    async def pay(self, ledger):
        self.rows += await asyncio.gather(*(zray.step(charge_async, cents) for cents in (0, 1)))
        self.rows.append(await ledger.add.remote(self.name))
        self.rows.append(await zray.step(charge_async, 2))
        if arrive(self.name):
            await asyncio.Event().wait()
        self.rows.append(await zray.step(charge_async, 3))


class Program:
    def __init__(self, step, kind):
        self.options = {"num_cpus": 0, **KINDS[kind]}
        self.is_revived = step == "read" and kind != "directory"
        replicated = {"survives": "node"} if kind == "cluster" else {}
        self.ledger = self.single(Log, "ledger", "state", **replicated)
        self.listener = self.single(Log, "listener", "replay")
        self.notes = self.keyed(Log, "notes", **replicated)
        self.orders = {
            "state": self.single(Order, "state", "state", **replicated),
            "replay": self.single(Order, "replay", "replay"),
            "async": self.single(AsyncOrder, "async", "state"),
            "key": self.keyed(Order, "keys", **replicated)["key"],
            "async key": self.keyed(AsyncOrder, "async keys")["async key"],
            "inside": self.keyed(Order, "interrupted keys")["inside"],
        }

    def single(self, cls, name, recovery, **options):
        if self.is_revived:
            wait_until(lambda: name in zray.util.list_named_actors())
            return zray.get_actor(name)
        options |= self.options
        return zray.remote(cls).options(name=name, recovery=recovery, **options).remote(name)

    def keyed(self, cls, name, **options):
        return zray.KeyedActors(cls, name=name, shards=1, **self.options, **options)

    def publish(self, value):
        topic = zray.topic("news")
        for key in ("kept", "removed", "other"):
            topic.publish(key, value)
        topic.flush()

    def write(self):
        for key, line in notes_to_add():
            zray.get(self.notes[key].add.remote(line))
        assert all(self.notes.delete(key) for key in DELETED_NOTES)

        for prefix in ("kept", "removed"):
            zray.topic("news").subscribe(self.listener.hear, prefix=prefix)
        self.publish(1)
        assert zray.topic("news").unsubscribe(self.listener.hear, "removed")

        deleted = self.single(Log, "deleted", "state")
        zray.get(deleted.add.remote("row"))
        zray.get(self.listener.keep.remote([self.ledger, self.notes[0], deleted]))
        zray.kill(deleted, delete_state=bool(self.options.get("durable")))

        for order in self.orders.values():
            order.pay.remote(self.ledger)
        inside = os.path.join(arrivals := os.environ["ARRIVALS"], "inside")
        wait_until(lambda: {*self.orders} <= {*os.listdir(arrivals)} and os.listdir(inside))
        return {"step id": os.listdir(inside)[0]}

    def read(self):
        orders = {name: zray.get(each.read.remote()) for name, each in self.orders.items()}
        self.publish(2)
        ledger, note, deleted = zray.get(self.listener.read.remote("handles"))
        try:
            of_deleted = zray.get(deleted.read.remote())
        except zray.exceptions.ActorDiedError:
            of_deleted = "dead"
        keys = sorted(self.notes.keys())
        return {
            "orders": orders,
            "ledger": sorted(zray.get(ledger.read.remote())),
            "heard": zray.get(self.listener.read.remote()),
            "equal handles": [ledger == self.ledger, note == self.notes[0]],
            "deleted": of_deleted,
            "notes": [[key, zray.get(self.notes[key].read.remote())] for key in keys],
        }


if __name__ == "__main__":
    zray.init(namespace="stored", send_modules=False, log_to_driver=False)
    program = Program(*sys.argv[1:])
    print(json.dumps(getattr(program, sys.argv[1])()), flush=True)
    if sys.argv[1] == "write":
        threading.Event().wait()  # The writer kills this program and its nodes.
