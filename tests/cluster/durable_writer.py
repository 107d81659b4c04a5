"""Wrote durable_format_2.tar.xz, with the first release that had durable actors.

Never run it again with a later release. Run as: python -m tests.cluster.durable_writer DIRECTORY
"""

import os
import sys

import numpy as np

import zray


class Ledger:
    """Stored states and calls name this class, so its code must not change."""

    def __init__(self, key=None):
        self.flat = np.zeros(4)
        self.head, self.refs = self.flat[:2], []

    def add(self, amounts, other=None):
        self.head += amounts[:2]
        self.refs.append(zray.put(float(amounts.sum())))
        if other is not None:
            other.add.remote(amounts[:2])

    def read(self):
        return self.flat.tolist(), zray.get(self.refs)


class Cart:
    def __init__(self, key):
        self.items = [key]

    def add(self, item):
        self.items.append(item)
        return self.items


def create(directory, name, recovery):
    return zray.remote(Ledger).options(name=name, recovery=recovery, durable=directory).remote()


def open_carts(directory):
    return zray.KeyedActors(Cart, name="carts", shards=2, durable=directory)


def force_checkpoint(_instance):
    os.getpid()


def write(directory):
    payer, payee = create(directory, "payer", "replay"), create(directory, "payee", "state")
    zray.get(payer.add.remote(np.ones(20_000), payee))
    zray.get(payee.read.remote())
    zray.kill(payee)
    zray.get(payer.add.remote(np.full(2, 5.0), payee))  # Its call to the payee stays pending.
    zray.get(payer.__ray_call__.remote(force_checkpoint))
    zray.kill(payer)
    unreplayed = create(directory, "unreplayed", "replay")
    for amount in (1.0, 2.0):
        zray.get(unreplayed.add.remote(np.full(20_000, amount)))
    zray.kill(unreplayed)
    carts = open_carts(directory)
    zray.get([carts[key].add.remote("x" * 300_000) for key in ("large", ("k" * 500, 1))])
    zray.get(carts[17].add.remote("tea"))
    carts.close()


if __name__ == "__main__":
    from tests.cluster import durable_writer

    with zray.init(address="local", num_cpus=1):
        durable_writer.write(sys.argv[1])
