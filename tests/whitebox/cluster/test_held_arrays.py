"""An array that a program holds keeps its values, and the store's memory is freed after it."""

import subprocess
import sys
from textwrap import dedent

import numpy as np
import pytest

import zray
from tests.cluster.nodes import Place, line_of
from tests.waiting import wait_until

HOLDER = """
import atexit, os, signal, socket, sys
import numpy as np
import zray

def check():
    print("holding", flush=True)
    sys.stdin.readline()
    print([np.unique(array).tolist() for array in arrays], flush=True)
    arrays.clear()
    zray.shutdown()
    sys.stdin.readline()

if sys.argv[1] == "atexit":
    atexit.register(check)  # It runs after the handler that init() registers.
zray.init()
refs = [zray.put(np.ones(200_000)), zray.remote(lambda: np.ones(200_000)).remote()]
arrays = zray.get(refs)
"""
ENDS = {
    "shutdown": "zray.shutdown(); check()",
    "atexit": "",
    "dropped by the node": """
        zray.client.global_state.runtime().connection.control.socket.shutdown(socket.SHUT_WR)
        check()
    """,
    "child outlives the session": """
        if os.fork() == 0:
            check()
            os._exit(0)
        arrays.clear()
        zray.shutdown()
    """,
    "child outlives a killed parent": """
        if os.fork() == 0:
            os.closerange(3, 1024)
            check()
            os._exit(0)
        os.kill(os.getpid(), signal.SIGKILL)
    """,
}
OVERWRITER = """
import numpy, zray
zray.init()
held = [zray.put(numpy.full(200_000, 2.0)) for _ in range(40)]
"""


@pytest.mark.parametrize("end", ENDS)
def test_an_array_keeps_its_values_when_the_node_outlives_the_session(place: Place, end: str):
    place.start()
    holder = place.launch(HOLDER + dedent(ENDS[end]), end)
    assert holder.stdin is not None
    assert line_of(holder) == "holding"
    wait_until(lambda: not place.ask()["drivers"], what="the node to drop the driver")
    place.drive(OVERWRITER)
    print(file=holder.stdin, flush=True)
    assert line_of(holder) == "[[1.0], [1.0]]"
    if end == "atexit":
        print(file=holder.stdin, flush=True)  # An exiting interpreter unmaps nothing by itself.
    wait_until(lambda: _object_bytes(place) == 0, what="the store to free the arrays")


def _object_bytes(place: Place) -> int:
    store = place.ask()["store"]
    return store["used_bytes"] - store["leased_bytes"]  # Workers cache some empty extents.


@pytest.mark.slow
def test_a_ref_that_is_listed_twice_gives_two_arrays_in_a_full_store(no_leaks):
    with zray.init(address="local", num_cpus=1, object_store_memory=64 << 20):
        ref = zray.put(np.zeros(100_000))
        runtime = zray.client.global_state.runtime()
        one, two = runtime.getter._get_spilled([ref.key, ref.key], None, writable=False)
        one[0] = 1
        assert two[0] == 0


def test_extents_are_whole_pages_of_the_system(tmp_path):
    program = f"""
import mmap, pathlib
mmap.PAGESIZE = 65536
from tests.brokers.objects.test_store import Memory
from zray.client.buffer_pool import _round_up_to_page
store = Memory(pathlib.Path({str(tmp_path)!r})).store
sizes = store.allocator.allocate(1).nbytes, store.fallback.allocate(1).nbytes, _round_up_to_page(1)
store.close()
assert sizes == (65536,) * 3, sizes
"""
    subprocess.run([sys.executable, "-c", program], timeout=30, check=True)
