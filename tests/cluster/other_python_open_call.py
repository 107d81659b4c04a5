"""Is killed inside a key's method with "write", and lets that method finish with "read".

Release 0.6.0 has run "write" on Python 3.11. stored_code_open_call.tar.xz has its folder "data".
"""

import collections
import os
import sys
import time

import psutil

import zray


def run_name(_argument):
    with open("run") as file:
        return file.read()


class Ledger:
    count = 0

    def add(self, _rule=None):
        self.count += 1
        return self.count


class Order:
    def __init__(self, _key):
        self.stored, self.runs = collections.defaultdict(lambda: 1), []

    def prepare(self):
        pass

    def place(self):
        runs = [zray.step(run_name, x) for x in (self.stored, collections.defaultdict(lambda: 0))]
        count = zray.get(zray.get_actor("ledger").add.remote(lambda cents: cents + 1))
        open("waiting", "w").close()
        while run_name(None) == "write":
            time.sleep(0.01)
        self.runs, self.count = runs, count

    def read(self):
        return self.runs, self.count


if __name__ == "__main__":
    with open("run", "w") as file:
        file.write(sys.argv[1])
    zray.init("local", num_cpus=2)
    ledger = zray.remote(name="ledger", recovery="state", durable="data")(Ledger).remote()
    order = zray.KeyedActors(Order, name="orders", shards=1, durable="data")["a"]
    if sys.argv[1] == "read":
        print(*zray.get(order.read.remote(), timeout=60))
        sys.exit()
    order.prepare.remote(), order.place.remote()
    while not os.path.exists("waiting"):
        time.sleep(0.01)
    processes = psutil.Process().children(recursive=True)
    for send in (psutil.Process.suspend, psutil.Process.kill):
        for process in processes:
            send(process)
    os._exit(0)
