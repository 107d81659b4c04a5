"""The page: what it costs a node that works at its full rate, with a viewer and without.

What    Short tasks without a pause, in turns with one viewer of `zray-node dashboard` and with
        none: tasks a second, the CPU time of the node, the memory of the page's process.
Never   opens a browser: a viewer reads what a browser would.
"""

from __future__ import annotations

import http.client
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from urllib.parse import urlsplit

import psutil

import zray
from scripts.bench import measuring
from scripts.bench.bench_node import COMMAND, Bench, started_node
from scripts.bench.curve import Curve

TITLE = "The page"
ABOUT = """People look while their programs run. The page asks the node once a second, however many
look, and nothing while nobody does. What that takes from the program is measured in turns, since a
machine drifts more than that."""

TOGETHER = 2000
TURNS = 3


@zray.remote
def work() -> None:
    """Do nothing: the node has most to do."""


@contextmanager
def page(bench: Bench) -> Iterator[tuple[psutil.Process, str]]:
    """Serve the page; yields its process and address."""
    command = [COMMAND, "dashboard", "--dir", bench.address, "--port", "0"]
    served = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    assert served.stdout is not None
    try:
        yield psutil.Process(served.pid), served.stdout.readline().strip()
    finally:
        served.terminate()
        served.wait(measuring.WAIT_S)
        served.stdout.close()


@contextmanager
def viewer(address: str) -> Iterator[None]:
    """Read the page's messages, as its script does."""
    parts = urlsplit(address)
    connection = http.client.HTTPConnection(str(parts.hostname), parts.port or 0)
    connection.request("GET", "/live", headers={"authorization": f"Bearer {parts.fragment}"})
    answer = connection.getresponse()
    stopped = threading.Event()

    def read() -> None:
        while not stopped.is_set() and answer.readline():
            continue

    reading = threading.Thread(target=read)
    reading.start()
    try:
        yield
    finally:
        stopped.set()  # It ends with the next line, a second later.
        reading.join()
        connection.close()


def full_rate(seconds: float, node: psutil.Process) -> tuple[float, float]:
    """Return tasks a second, and which share of a CPU the node had."""
    before, began, count = _cpu_s(node), time.perf_counter(), 0
    while time.perf_counter() - began < seconds:
        zray.get([work.remote() for _ in range(TOGETHER)], timeout=measuring.WAIT_S)
        count += TOGETHER
    took = time.perf_counter() - began
    return count / took, (_cpu_s(node) - before) / took


def _cpu_s(process: psutil.Process) -> float:
    times = process.cpu_times()
    return float(times.user + times.system)


def measure(bench: Bench) -> list[Curve]:
    """Answer the question."""
    curve = Curve(
        "viewer",
        "Tasks at full rate, with and without a viewer",
        note="The node's CPU with a viewer, less that without one, is what looking costs it.",
    )
    seconds = bench.seconds(3.0)
    rates: dict[bool, list[float]] = {False: [], True: []}
    shares: dict[bool, list[float]] = {False: [], True: []}
    with started_node(bench) as pid, page(bench) as (served, address):
        node = psutil.Process(pid)
        full_rate(seconds / 3, node)
        for _turn in range(TURNS):
            for is_seen in (False, True):
                if is_seen:
                    with viewer(address):
                        rate, share = full_rate(seconds, node)
                else:
                    rate, share = full_rate(seconds, node)
                rates[is_seen].append(rate)
                shares[is_seen].append(share)
        memory = served.memory_info().rss
        before = _cpu_s(node), _cpu_s(served)
        time.sleep(seconds)
        idle = [_cpu_s(node) - before[0], _cpu_s(served) - before[1]]
    plain = measuring.median(rates[False])
    for is_seen, name in ((False, "nobody looks"), (True, "one viewer")):
        rate = measuring.median(rates[is_seen])
        share = measuring.median(shares[is_seen])
        curve.add(
            {"what": name, "tasks/s": rate, "ratio": rate / plain, "node's CPU %": share * 100}
        )
    quiet = Curve(
        "page", "The page's process", note="CPU time while nobody looks and nothing runs."
    )
    quiet.add(
        {"memory MB": memory / 1e6},
        {"node's CPU %": idle[0] / seconds * 100, "page's CPU %": idle[1] / seconds * 100},
    )
    return [curve, quiet]
