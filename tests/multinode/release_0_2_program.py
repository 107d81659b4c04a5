"""The program whose data release_0_2.tar.xz holds: python - STEP [KIND] < release_0_2_program.py.

Release 0.2 ran the steps that write, and the tests run those that read. Journals have fingerprints
of these classes, so their code must not change.
"""

import json
import sys
import threading

import numpy as np

import zray
from zray.util import kv
from zray.util.placement_group import placement_group

MODES = ("replay", "state")
KEYS = ("large", 17, ("user", b"7"))


class Entry:
    def __init__(self, amount):
        self.amount = amount


class Ledger:
    def __init__(self, key=None):
        self.flat = np.zeros(40_000 if key == "large" else 4)
        self.head, self.entries, self.refs = self.flat[:2], [], []
        self.ticks, self.other = 0, None

    def add(self, entry, weights=None):
        self.head += entry.amount
        self.entries.append(entry)
        if weights is not None:
            self.refs.append(zray.put(int(weights.sum())))

    def start_timer(self, target):
        self.other = target
        target.tick.options(every=0.2).remote()

    def tick(self):
        self.ticks += 1

    def tick_count(self):
        return self.ticks

    def read(self):
        return [self.flat[:3].tolist(), [each.amount for each in self.entries], zray.get(self.refs)]


def ledgers(prefix="", **options):
    actor = zray.remote(num_cpus=0)(Ledger)
    return [actor.options(name=prefix + mode, recovery=mode, **options).remote() for mode in MODES]


def keyed_ledgers():
    return zray.KeyedActors(Ledger, name="keyed", shards=2, durable="durable")


def fill(handles):
    for handle in handles:
        zray.get(handle.add.remote(Entry(1)))
        zray.get(handle.add.remote(Entry(2)))
        zray.get(handle.start_timer.remote(handle))


def write():
    actors, keyed = ledgers(durable="durable"), keyed_ledgers()
    actors += ledgers("kept ", lifetime="detached", durable=True)
    fill([*actors, *(keyed[key] for key in KEYS)])
    zray.get([each.add.remote(Entry(4), zray.put(np.ones(20_000))) for each in actors])
    # Enough keys that the shards move states to their databases.
    for key in range(100, 400):
        zray.get(keyed[key].add.remote(Entry(key)))
    keyed.delete(100)
    kv.put("key", b"value")
    assert placement_group([{"CPU": 0.5}], name="group", lifetime="detached").wait(30)
    print("written", flush=True)
    if sys.argv[2] == "killed":
        threading.Event().wait()
    zray.shutdown()


def report(handles):
    """Return the states after one more call each, once each stored timer has fired again."""
    before = zray.get([each.tick_count.remote() for each in handles])
    for handle, ticks in zip(handles, before, strict=True):
        while zray.get(handle.tick_count.options(after=0.02).remote()) == ticks:
            pass
        handle.add.remote(Entry(8))
    return zray.get([each.read.remote() for each in handles])


def read_directory():
    actors, keyed = ledgers(durable="durable"), keyed_ledgers()
    others = sorted(set(keyed.keys()) - set(KEYS))
    return {
        "actors": report(actors),
        "keyed": report([keyed[key] for key in KEYS]),
        "other keys": zray.get([keyed[key].read.remote() for key in others]),
    }


def read_journals():
    return report([zray.get_actor(f"kept {mode}") for mode in MODES])


if __name__ == "__main__":
    zray.init(namespace="stored")
    print(json.dumps(globals()[sys.argv[1]]()))
