"""Dashboard: its cost to a fully loaded node, with and without a viewer."""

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

TITLE = "The dashboard"
ABOUT = """The dashboard polls the node once a second if it has any viewers, and not at all
otherwise. Runs with and without a viewer alternate, because the machine's speed drifts by more than
the effect."""

TOGETHER = 2000
TURNS = 3


@zray.remote
def work() -> None:
    """Do nothing, which maximizes the load on the node."""


@contextmanager
def page(bench: Bench) -> Iterator[tuple[psutil.Process, str]]:
    """Start the dashboard, and yield its process and URL."""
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
    """Read the dashboard's updates as a browser would."""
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
        stopped.set()  # The thread ends at the next update, within a second.
        reading.join()
        connection.close()


def full_rate(seconds: float, node: psutil.Process) -> tuple[float, float]:
    """Return the tasks per second, and the node's share of a CPU."""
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
    curve = Curve(
        "viewer",
        "Tasks at full rate, with and without a viewer",
        note="The difference in the node's CPU use is the cost of a viewer.",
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
    for is_seen, name in ((False, "no viewer"), (True, "one viewer")):
        rate = measuring.median(rates[is_seen])
        share = measuring.median(shares[is_seen])
        curve.add(
            {"what": name, "tasks/s": rate, "ratio": rate / plain, "node's CPU %": share * 100}
        )
    quiet = Curve("page", "The dashboard's process", note="CPU use with no viewer and no tasks.")
    quiet.add(
        {"memory MB": memory / 1e6},
        {"node's CPU %": idle[0] / seconds * 100, "page's CPU %": idle[1] / seconds * 100},
    )
    return [curve, quiet]
