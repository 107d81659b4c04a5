"""Stores code in every place with "write", and uses all of it with "read".

other_python_writer.py has run "write" as shop.py, beside a module `rules`.
"""

import collections
import dataclasses
import enum
import json
import os
import sys
import typing

import psutil
import rules

import zray


class Colour(enum.Enum):
    RED = 1


@dataclasses.dataclass(frozen=True, order=True, slots=True)
class Line:
    colour: str
    scale: dataclasses.InitVar[int] = 1
    _: dataclasses.KW_ONLY
    cents: int = 5
    tags: tuple = dataclasses.field(default_factory=lambda: ("new",))

    def __post_init__(self, scale):
        object.__setattr__(self, "cents", self.cents * scale)


class Pair(typing.NamedTuple):
    left: int
    right: int = 2


def receipt_class():
    @dataclasses.dataclass
    class Receipt:
        cents: list

        def total(self):
            return sum([each for each in self.cents if each > 0])

    return Receipt


class Shop:
    def __init__(self, key=None):
        self.sold, self.low, self.high = collections.defaultdict(lambda: 0), lambda: 1, lambda: 9
        self.price, self.receipt = rules.discount(10), receipt_class()([1, -5])
        self.lines, self.sound, self.ref = [], None, None
        self.items = zray.StoredList() if key else []

    def sell(self, line, adjust):
        self.sold[line.colour] += adjust(line.cents)
        self.lines += [line, Line("blue", 3, cents=2), Pair(1)._replace(left=4), Colour.RED]
        self.receipt.cents.append(line.cents)
        self.items.append(lambda: line.cents - 1)
        return sorted(each for each in self.lines if type(each) is Line)[0].colour

    def prepare(self, own):
        self.ref = zray.put(lambda: "from an object")
        own.ring.options(every=0.2).remote(lambda: "rung")

    def ring(self, sound):
        self.sound = sound()

    def last_sound(self):
        sound, self.sound = self.sound, None
        return sound

    def read(self):
        return [
            [self.sold["red"], self.sold["green"], self.low(), self.high(), self.price(200)],
            [repr(self.receipt).rpartition(">.")[2], self.receipt.total()],
            [*map(repr, self.lines)],
            [item() for item in self.items],
            zray.get(self.ref)(),
        ]


def shops():
    keys = zray.KeyedActors(Shop, name="keys", shards=1, durable="data")
    single = [
        zray.remote(name=mode, recovery=mode, durable="data", num_cpus=0)(Shop).remote()
        for mode in ("state", "replay")
    ]
    return [keys["a"], *single], keys


if __name__ == "__main__":
    zray.init("local", num_cpus=2)
    handles, keys = shops()
    if sys.argv[1] == "write":
        zray.get([shop.prepare.remote(shop) for shop in handles])
        zray.get(keys["b"].prepare.remote(keys["a"]))
        zray.get([keys[str(number)].ring.remote(lambda: "x" * 2000) for number in range(300)])
        for shop in [*handles, keys["b"]]:
            zray.get(shop.sell.remote(Line("red"), lambda cents: cents * 2))
        processes = psutil.Process().children(recursive=True)
        for send in (psutil.Process.suspend, psutil.Process.kill):
            for process in processes:
                send(process)
        os._exit(0)
    chosen = [keys["b"]] if sys.argv[1] == "read b" else handles
    for shop in handles if chosen is handles else ():
        for _tick in range(2):  # The first may be stored.
            while zray.get(shop.last_sound.options(after=0.05).remote(), timeout=60) != "rung":
                pass
    print(json.dumps(zray.get([shop.read.remote() for shop in chosen], timeout=60)))
