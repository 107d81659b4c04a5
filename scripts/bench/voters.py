"""Voters: the cost of a GCS write that a quorum has synced.

The variants alternate, so that a temporarily slow disk affects all alike.
"""

import json
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from itertools import count
from pathlib import Path

from scripts.bench import measuring
from scripts.bench.bench_node import Bench
from scripts.bench.curve import Curve
from scripts.bench.gcs import Asker, pipelined_per_s, started_gcs
from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.storage.lmdb_store import LmdbStore
from zray.brokers.storage.store import Change
from zray.brokers.storage.wal import DiskWalDirectory, WriteAheadLog
from zray.launch.admin_client import AdminClient
from zray.testing import Cluster

TITLE = "Three voters"
ABOUT = """With three voters, a write is acknowledged after two of them have synced it. Disks
differ, so the cost is expressed in bare LMDB commits of one put. Here all three voters share one
disk and two CPUs, which three machines would not."""
ROUNDS = 8
VALUE = b"v" * 100
BODY_BYTES = 212
"""The size of a log entry with one such value."""

Turn = Callable[[], object]


def measure(bench: Bench) -> list[Curve]:
    part_s = bench.seconds(4.0) / ROUNDS
    one_by_one = Curve("write", "Sequential writes", note="The ratio is to a bare commit.")
    many = Curve("many", "Pipelined writes", note="The ratio is to the rate of bare commits.")
    with (
        _bare(bench.folder) as commit,
        _log(bench.folder) as append,
        started_gcs(str(bench.folder)) as alone,
        _three_voters() as leader,
    ):
        askers = {"one voter": Asker(alone), "three voters": Asker(leader)}
        turns: dict[str, Turn] = {"bare commit": commit, "the log alone": append}
        turns |= {what: _put(asker) for what, asker in askers.items()}
        took_s: dict[str, list[float]] = {what: [] for what in turns}
        for _ in range(ROUNDS):
            for what, turn in turns.items():
                turn()
                took_s[what] += measuring.for_seconds(turn, part_s)[0]
        bare_s = measuring.median(took_s["bare commit"])
        for what, samples in took_s.items():
            median_s = measuring.median(samples)
            one_by_one.add({"what": what, "p50 µs": median_s * 1e6, "ratio": median_s / bare_s})
        for what, asker in askers.items():
            per_s = pipelined_per_s(asker, part_s * ROUNDS / 2, count())
            many.add({"what": what, "per s": per_s, "ratio": per_s * bare_s})
            asker.link.close()
    return [one_by_one, many]


@contextmanager
def _bare(folder: Path) -> Generator[Turn]:
    with LmdbStore(folder / "bare", durability="disk", history_len_max=0) as store:

        def commit() -> None:
            revision = store.revision + 1
            store.commit([Change(revision, "kv", b"%d" % (revision % 5000), VALUE, revision)])

        yield commit


@contextmanager
def _log(folder: Path) -> Generator[Turn]:
    path = folder / "log"
    log = WriteAheadLog(DiskWalDirectory(path), path)
    log.recover(0)
    log.open_for_append(0)
    yield lambda: log.append(bytes(BODY_BYTES))
    log.close(delete=True)


def _put(asker: Asker) -> Turn:
    numbers = count()
    return lambda: asker.command(
        gcs_commands.KvPut("b", b"%d" % (next(numbers) % 5000), VALUE, True)
    )


@contextmanager
def _three_voters() -> Generator[str]:
    """Start three voters, and yield the leader's endpoint."""
    with Cluster() as cluster:
        for _ in range(3):
            cluster.add_node(voter=bool(cluster.nodes))
        head = cluster.nodes[0].directory
        deadline = time.monotonic() + measuring.WAIT_S
        with AdminClient(head) as observer:
            while sum(row["role"] != "learner" for row in observer.voters()) < len(cluster.nodes):
                if time.monotonic() > deadline:
                    raise TimeoutError("the learners were not promoted to voters")
        yield json.loads(Path(head, "cluster-gcs", "gcs.json").read_text())["endpoint"]
