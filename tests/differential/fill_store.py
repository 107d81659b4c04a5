"""A second program that overwrites the free memory of every node's object store."""

import subprocess
import sys

import numpy as np

import zray


def fill_store(address, nodes, store_bytes):
    """Run this file as a driver of its own."""
    command = [sys.executable, "-P", __file__, address, str(nodes), str(store_bytes)]
    subprocess.run(command, check=True, timeout=60)


def _fill(store_bytes, _array):
    # Small objects reach the gaps between the large ones.
    sizes = [1 << 20] * (store_bytes >> 20) + [70_000] * 50
    refs = [zray.put(np.full(size, 0xEE, "u1")) for size in sizes]
    return zray.get(refs[0])


if __name__ == "__main__":
    zray.init(sys.argv[1])
    fill = zray.remote(_fill)
    tasks = [fill.options(resources={f"node{index}": 1}) for index in range(int(sys.argv[2]))]
    array = np.zeros(1 << 18)  # Makes the driver's node send an object too.
    for result in zray.get([task.remote(int(sys.argv[3]), array) for task in tasks]):
        assert (result == 0xEE).all()
    zray.shutdown()
