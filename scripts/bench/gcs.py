"""GCS: durable writes per second, sequential and pipelined."""

import json
import os
import select
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import zray
from scripts.bench import measuring
from scripts.bench.bench_node import Bench
from scripts.bench.curve import Curve, Row
from scripts.bench.measuring import Latency
from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs.commands import Command
from zray.brokers.gcs_client.session import GcsSession
from zray.brokers.storage.lmdb_store import LmdbStore
from zray.brokers.storage.store import Change
from zray.net.gcs_stream import GcsPeer
from zray.testing import Cluster
from zray.util import kv

TITLE = "The GCS"
ABOUT = """The GCS appends each commit to a log, and later applies it to LMDB. Writes that arrive
during a commit share the next one (group commit), so sequential writes cost a commit each and
pipelined writes much less. The baseline is a bare, synced LMDB commit of one put."""
_NOTE = "The ratio is to bare, synced LMDB commits of one put each."
CODE_BYTES = 8 << 20
OUTSTANDING = 2000


class Asker:
    """A GCS session whose event loop the caller drives."""

    def __init__(self, endpoint: str) -> None:
        self.link = GcsPeer(endpoint, os.urandom(7) + b"b")
        self.session = GcsSession(
            send=self.link.send, new_id=lambda: os.urandom(16), now=time.monotonic()
        )

    def step(self) -> None:
        """Run one iteration of the session's event loop."""
        self.session.tick(time.monotonic())
        if not self.link.has_message():
            select.select([self.link.descriptor], [], [], 0.05)
        while (frames := self.link.receive()) is not None:
            self.session.on_frame(frames[0], time.monotonic())

    def ask(self, *asks: Callable[[Callable[[Any, Any], None]], Any]) -> list[Any]:
        """Send all requests and wait for their replies. Raise the first error."""
        got: list[Any] = []

        def done(result: Any, error: Any) -> None:
            if error is not None:
                raise error
            got.append(result)

        for one in asks:
            one(done)
        deadline = time.monotonic() + measuring.WAIT_S
        while len(got) < len(asks):
            if time.monotonic() > deadline:
                raise TimeoutError("the GCS has not answered the benchmark")
            self.step()
        return got

    def command(self, command: Command) -> Any:
        """Send one command and wait for its reply."""
        return self.ask(lambda done: self.session.request(command, done))[0]


@contextmanager
def started_gcs(folder: str) -> Iterator[str]:
    """Start a GCS process and yield its endpoint."""
    read_end, write_end = os.pipe()
    process = subprocess.Popen(
        [
            *(sys.executable, "-m", "zray.brokers", "gcs", "--dir", f"{folder}/gcs"),
            *("--bind", f"ipc://{folder}/gcs.sock", "--ready-fd", str(write_end)),
            "--begin",
        ],
        pass_fds=(write_end,),
        stdout=subprocess.DEVNULL,
    )
    os.close(write_end)
    try:
        with os.fdopen(read_end, "rb") as pipe:
            yield json.loads(pipe.readline())["endpoint"]
    finally:
        process.terminate()
        process.wait(10)


def measure(bench: Bench) -> list[Curve]:
    seconds = bench.seconds(4.0)
    raw = _bare_commits(bench.folder, seconds)
    disk = Curve("disk", "One session, synced values of 100 B", note=_NOTE)
    code = Curve("functions", f"A function of {CODE_BYTES >> 20} MiB", note="In chunks of 1 MiB.")
    with started_gcs(str(bench.folder)) as endpoint:
        asker = Asker(endpoint)
        _figures(asker, disk, raw, seconds)
        code.add(_functions(asker))
        asker.link.close()
    return [disk, code, _from_nodes(seconds / 2)]


def _from_nodes(seconds: float) -> Curve:
    """Measure key-value reads by drivers. They use no disk, so the network path dominates."""
    curve = Curve("nodes", "kv.get() of 100 B by a driver", note="Links with CURVE, on loopback.")
    with Cluster() as cluster:
        for where in ("at the head", "at another node"):
            node = cluster.add_node(num_cpus=1)
            with zray.init(node.directory, log_to_driver=False):
                kv.put("key", b"v" * 100)
                latency = measuring.latency(lambda: kv.get("key"), seconds)
            curve.add(
                {
                    "driver": where,
                    "per s": latency.per_s,
                    "p50 µs": latency.p50_us,
                    "p99 µs": latency.p99_us,
                }
            )
    return curve


def _bare_commits(folder: Path, seconds: float) -> Latency:
    """Measure bare LMDB commits of one put each."""
    with LmdbStore(str(folder / "bare"), durability="disk") as store:
        values = iter(range(1 << 60))

        def commit() -> None:
            number = next(values)
            revision = store.revision + 1
            store.commit([Change(revision, "kv", b"%d" % (number % 5000), b"v" * 100, revision)])

        return measuring.latency(commit, seconds)


def _figures(asker: Asker, curve: Curve, raw: Latency, seconds: float) -> None:
    number = iter(range(1 << 60))

    def put() -> None:
        asker.command(gcs_commands.KvPut("b", b"%d" % (next(number) % 5000), b"v" * 100, True))

    def row(what: str, per_s: float, latency: Latency | None) -> None:
        curve.add(
            {
                "what": what,
                "per s": per_s,
                "p50 µs": None if latency is None else latency.p50_us,
                "p99 µs": None if latency is None else latency.p99_us,
                "raw per s": raw.per_s,
                "ratio": per_s / raw.per_s,
            }
        )

    latency = measuring.latency(put, seconds)
    row("sequential writes", latency.per_s, latency)
    row("pipelined writes", pipelined_per_s(asker, seconds, number), None)
    read = measuring.latency(lambda: asker.command(gcs_commands.KvGet("b", b"1")), seconds / 2)
    row("sequential reads", read.per_s, read)


def pipelined_per_s(asker: Asker, seconds: float, number: Iterator[int]) -> float:
    """Return the acknowledged writes per second with many in flight."""
    answered = 0

    def done(_result: Any, error: Any) -> None:
        nonlocal answered
        if error is not None:
            raise error
        answered += 1

    started = time.perf_counter()
    while time.perf_counter() - started < seconds:
        while asker.session.unanswered < OUTSTANDING:
            fields = ("b", b"%d" % (next(number) % 5000), b"v" * 100, True)
            asker.session.request(gcs_commands.KvPut(*fields), done)
        asker.step()
    return answered / (time.perf_counter() - started)


def _functions(asker: Asker) -> Row:
    """Put and get one large function."""
    code = os.urandom(CODE_BYTES)
    names: list[bytes] = []

    def put(done: Callable[[Any, Any], None]) -> None:
        names.append(asker.session.put_function(code, done))

    put_s = measuring.elapsed_s(lambda: asker.ask(put))
    get_s = measuring.elapsed_s(
        lambda: asker.ask(lambda done: asker.session.get_function(names[0], done))
    )
    return {"put MB/s": CODE_BYTES / put_s / 1e6, "get MB/s": CODE_BYTES / get_s / 1e6}
