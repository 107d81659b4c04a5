"""The program whose data release_0_4.tar.xz holds: python - STEP KIND < release_0_4_program.py.

Release 0.4 ran write_first, was killed, revived the actors, ran write_second, and was killed again.
The tests run read. Journals have the source of these classes, so their code must not change.
"""

import asyncio
import json
import os
import random
import sys
import threading
import time

import zray

BOOT_ID = "0a040a04-1b04-2c04-3d04-4e045f046004"
"""The writer's nodes have seen this boot id."""
KINDS = {
    "directory": {"durable": "durable"},
    "cluster": {"durable": True, "lifetime": "detached"},
    "standalone": {"lifetime": "detached"},
}


def wait_until(condition):
    while not condition():
        time.sleep(0.02)


def me():
    return zray.get_runtime_context().current_actor


def read_clocks():
    return [time.time(), time.monotonic(), random.random()]


class Note:
    """An argument with the parts that only the checksums of release 0.4 cover."""

    def __init__(self, ledger):
        self._private, self.span, self.ledger = {"b": 1, "a": {2, 3}}, range(3), ledger


class Ledger:
    """The receiver of the calls, timers and topic messages."""

    def __init__(self, key=None):
        self.entries, self.readings, self.heard, self.ticks = {}, {}, [], {}

    def add(self, payer, entry, readings=None, *unused):
        self.entries.setdefault(payer, []).append(entry)
        if readings:
            self.readings[payer] = readings
        return len(self.entries[payer])

    def stream(self, payer):
        count = self.add(payer, "stream")
        yield from (count, -count)

    def listen(self, life):
        zray.topic("news").subscribe(me().hear, prefix=life, conflate=life == "second")
        me().tick.options(every=0.5).remote(f"own {life}")
        me().add.options(after=9e8).remote("timer", "too early")

    def hear(self, key, value):
        self.heard.append(f"{key} {value}")

    def tick(self, timer):
        self.ticks[timer] = self.ticks.get(timer, 0) + 1

    def actor_id(self):
        return zray.get_runtime_context().get_actor_id()

    def lower_limit(self):
        exec(os.environ["LOWER_LIMIT"])

    def read(self, name):
        return getattr(self, name)


class Payer:
    """A caller that stores handles, and that is killed in the middle of pay()."""

    def __init__(self, name):
        self.name, self.handles, self.timers = name, [], []
        self.replies, self.readings, self.heard = [], None, []

    def keep(self, life, ledgers):
        self.handles += [(life, each) for each in ledgers]

    def start_timers(self, life, ledgers):
        label = f"{self.name} {life}"
        self.timers += [each.tick.options(every=0.5).remote(label) for each in ledgers]

    def cancel_timers(self):
        running = [each for each in self.timers if not each.done()]
        for timer in running:
            zray.cancel(timer)
        return len(running)

    def listen(self):
        zray.topic("payers").subscribe(me().hear, prefix="committed")

    def hear(self, key, value):
        self.heard.append(key)

    def send(self, life, ledger):
        return ledger.add.remote(self.name, life, self.readings, Note(ledger), zray.put([life]))

    def pay(self, gate):
        self.readings = read_clocks()
        self.replies += [zray.get(self.send(*each)) for each in self.handles]
        ledger = self.handles[0][1]
        self.replies += [zray.get(each) for each in ledger.stream.remote(self.name)]
        ledger.add.remote(f"{self.name} one-way", "sent")
        zray.get(gate.pause.remote())
        self.replies += self.call("end")

    def pay_once(self, gate, ledger):
        self.replies.append(zray.get(ledger.add.remote(self.name, "once")))
        zray.get(gate.pause.remote())

    def call(self, entry):
        return zray.get([each.add.remote(self.name, entry) for _life, each in self.handles])

    def read(self, name):
        return getattr(self, name)


class KeyPayer(Payer):
    async def pay_async(self, gate):
        async def branch(ledger):
            return await ledger.add.remote(self.name, "branch")

        zray.topic("payers").subscribe(me().hear, prefix="open")
        self.readings = read_clocks()
        self.replies += [await self.send(*each) for each in self.handles]
        self.replies += await asyncio.gather(*(branch(self.handles[0][1]) for _ in range(2)))
        self.handles[0][1].add.remote(f"{self.name} one-way", "sent")
        await gate.pause.remote()
        self.replies += [await each.add.remote(self.name, "end") for _life, each in self.handles]


class Gate:
    def __init__(self, key):
        self.name = key

    async def pause(self):
        if arrivals := os.environ.get("ARRIVALS"):  # Only the writer sets this variable.
            os.makedirs(f"{arrivals}/{self.name}", exist_ok=True)
            await asyncio.Event().wait()


def read_all(handles, name):
    return {label: zray.get(each.read.remote(name)) for label, each in handles.items()}


def publish(name, keys, value):
    topic = zray.topic(name)
    for key in (*keys, "other"):
        topic.publish(key, value)
    topic.flush()


class Program:
    def __init__(self, step, kind):
        self.options = {"num_cpus": 0, **KINDS[kind]}
        self.is_revived = step != "write_first" and kind != "directory"
        replicated = {"survives": "node"} if kind == "cluster" else {}
        self.ledgers = {
            "state": self.single(Ledger, "state", "state", **replicated),
            "replay": self.single(Ledger, "replay", "replay"),
            "key": self.keyed(Ledger, **replicated)["key"],
        }
        self.limited = self.single(Ledger, "limited", "state")
        self.gates, self.keys = self.keyed(Gate), self.keyed(KeyPayer, interleave=True)
        self.payers = {mode: self.single(Payer, mode, mode) for mode in ("state", "replay")}
        self.payers |= {key: self.keys[key] for key in ("early", "plain", "async", "idle")}

    def single(self, cls, label, recovery, **options):
        name = f"{cls.__name__} {label}"
        if self.is_revived:
            wait_until(lambda: name in zray.util.list_named_actors())
            return zray.get_actor(name)
        options |= self.options
        return zray.remote(cls).options(name=name, recovery=recovery, **options).remote(label)

    def keyed(self, cls, **options):
        return zray.KeyedActors(cls, name=cls.__name__, shards=1, **self.options, **options)

    def connect(self, life, payers):
        ledgers = [*self.ledgers.values()]
        zray.get([each.listen.remote(life) for each in ledgers])
        zray.get([self.payers[name].keep.remote(life, ledgers) for name in payers])
        for name in ("state", "idle"):
            zray.get(self.payers[name].start_timers.remote(life, ledgers))

    def await_gates(self, *names):
        wait_until(lambda: {*names} <= {*os.listdir(os.environ["ARRIVALS"])})
        # Each reply waits for a commit, so the files have all that precedes it.
        zray.get(self.keys["idle"].keep.remote("", []))
        ids = [zray.get(self.ledgers[name].actor_id.remote()) for name in ("state", "key")]
        return {"ids": ids, "readings": read_all(self.ledgers, "readings")["state"]}

    def write_first(self):
        self.connect("first", self.payers)
        zray.get([each.listen.remote() for each in self.payers.values()])
        zray.get(self.limited.read.remote("entries"))
        publish("news", ["first"], 1)
        self.payers["early"].pay.remote(self.gates["early"])  # This call stays open in both lives.
        return self.await_gates("early")

    def write_second(self):
        self.connect("second", self.payers.keys() - {"early"})
        publish("news", ["first", "second"], 2)
        for name in ("state", "replay", "plain"):
            self.payers[name].pay.remote(self.gates[name])
        self.payers["async"].pay_async.remote(self.gates["async"])
        zray.get(self.limited.lower_limit.remote())
        self.keys["refused"].pay_once.remote(self.gates["refused"], self.limited)
        return self.await_gates("early", "state", "replay", "plain", "async", "refused")

    def await_ticks(self):
        first = read_all(self.ledgers, "ticks")
        for name, ledger in self.ledgers.items():
            ticks = first[name]
            while len(ticks) < 6 or ticks.items() & first[name].items():
                ticks = zray.get(ledger.read.options(after=0.1).remote("ticks"))
        return {name: sorted(each) for name, each in read_all(self.ledgers, "ticks").items()}

    def read(self):
        replies = read_all(self.payers | {"refused": self.keys["refused"]}, "replies")
        zray.get([each.call.remote("new") for each in self.payers.values()])
        timers = self.await_ticks()
        publish("news", ["first", "second"], 3)
        publish("payers", ["committed", "open"], 3)
        return {
            "replies": replies,
            "readings": read_all(self.payers, "readings"),
            "entries": read_all(self.ledgers | {"limited": self.limited}, "entries"),
            "timers": timers,
            "cancelled": zray.get([each.cancel_timers.remote() for each in self.payers.values()]),
            "ledgers heard": read_all(self.ledgers, "heard"),
            "payers heard": read_all(self.payers, "heard"),
        }


if __name__ == "__main__":
    zray.init(namespace="stored", send_modules=False, log_to_driver=False)
    program = Program(*sys.argv[1:])
    print(json.dumps(getattr(program, sys.argv[1])()), flush=True)
    if sys.argv[1].startswith("write"):
        threading.Event().wait()  # The writer kills this program and its nodes.
