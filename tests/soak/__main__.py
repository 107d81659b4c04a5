"""Churns every kind of operation on three nodes, and reports what grows after a warm-up.

Each round runs all operations of the long-lived driver, and lets one driver, job, gateway or node
come and go. Retention limits are tiny, so that the warm-up fills every bounded table. The exit code
is 1 if a result is wrong or a curve is not flat.
"""

import argparse
import gc
import itertools
import json
import os
import sys
import time
from collections import Counter, defaultdict
from pathlib import Path

import zray
from tests.knobs import MEMOIZED, shrunk
from tests.soak import growth
from tests.soak.operations import OPERATIONS, on
from tests.soak.service import NAMESPACE, Service
from tests.soak.visitors import VISITS, SoakCluster
from zray.protocol import knobs
from zray.util import state

RETENTION = {
    MEMOIZED: 64,
    "DETACHED_JOBS_KEPT": 2,
    "EVENTS_MAX": 5000,
    "EVENTS_UNSENT_MAX": 4096,
    "FUNCTIONS_COUNTED_MAX": 50,
    "LINEAGE_BYTES_MAX": 512 << 10,
    "LOG_BYTES_MAX": 64 << 10,
    "actors.methods.incarnations._REMEMBERED_MAX": 100,
    "actors.methods.mailbox._EARLY_CANCELS_MAX": 100,
    "actors.reply_cache.CACHE_BYTES_MAX": 64 << 10,
    "brokers.actor_manager.manager._CLASSES_MAX": 20,
    "brokers.actor_manager.manager._DEATHS_MAX": 100,
    "brokers.actor_manager.recent_names._NAMES_MAX": 20,
    "brokers.cluster._ENDED_JOBS_MAX": 10,
    "brokers.cluster._LOST_NODES_MAX": 4,
    "brokers.handlers.code_holders._JOB_PINS_MAX": 128,
    "brokers.draining._STOPPED_MAX": 8,
    "brokers.failover.inheritance._NEW_NODES_MIN": 1,
    "brokers.gcs.gc.ENDED_ROWS_MAX": 5,
    "brokers.gcs.leader._PRUNE_CHANGES": 50,
    "brokers.gcs.raft_node.HISTORY_LEN": 200,
    "brokers.handlers.spillback._PUBLISHED_MAX": 100,
    "brokers.lineage.local_tables._DEAD_ACTORS_MAX": 100,
    "brokers.lineage.local_tables._DEAD_IDS_PER_GROUP": 20,
    "brokers.lineage.local_tables._ENDED_JOBS_MAX": 5,
    "brokers.lineage.replicas.SEALED_MAX": 1,
    "brokers.objects.remote_objects._PRUNE_STEP": 8,
    "brokers.objects.restart_pins._ENDED_MAX": 100,
    "brokers.peers.acl_sync._ADDRESSES_MAX": 16,
    "brokers.placement_groups.reservations._SETTLED_MAX": 20,
    "brokers.telemetry.log_forwarding._RECENT_WORKERS_MAX": 10,
    "brokers.processes.registry._RECENTLY_DEAD_MAX": 100,
    "brokers.scheduling.group_states._REMOVED_MAX": 20,
    "brokers.scheduling.queues._CANCELS_MAX": 20,
    "brokers.storage.wal_store.ENTRIES_BYTES_MAX": 1 << 20,
    "brokers.storage.wal_store.REPLAYED_ENTRIES": 200,
    "client.function_table._PINS_MAX": 64,
    "client.placement_groups._CACHE_MAX": 20,
    "host.malloc_tuning._RETAINED_BYTES_MIN": 1 << 20,
    "host.malloc_tuning._TRIM_STEP_BYTES": 1 << 20,
    "journal.journal._COMPACT_BYTES": 1 << 20,
    "net.curve_router._NAMES_MAX": 64,
    "net.peer_inbox._TOMBSTONE_S": 30.0,
    "protocol.known_classes.KNOWN_CLASSES_MAX": 32,
    "remote_function._VARIANTS_MAX": 32,
    "serialization.class_cache._ENTRIES_MAX": 32,
    "serialization.sources._FILES_MAX": 8,
    "session.eager_results._FLOWS_MAX": 64,
    "session.eager_results._UNREAD_MAX": 256,
    "session.unhandled_errors._CAUSES_MAX": 64,
}
_LEASE_S = 5.0
"""Longer than that of a test cluster, because an hour on a busy machine has stalls."""
_WARM_UP = 1 / 3


def start_cluster(cluster):
    for number in range(3):
        cluster.add_node(resources={f"node{number}": 10}, voter=True)
    zray.init(cluster.address, namespace=NAMESPACE, log_to_driver=False)


def sample(service):
    cluster = service.cluster
    # This driver's own dropped classes are cycles, which CPython may keep for half an hour.
    gc.collect()
    yield from growth.sample_process("driver", os.getpid())
    for number, node in enumerate(cluster.nodes):
        yield from growth.sample_node(f"node {number}", node)
        pid = zray.get(zray.remote(os.getpid).options(**on(number)).remote())
        yield from growth.sample_process(f"node {number}: a task worker", pid)
    for row in state.list_actors(filters=[("name", "=", "ledger"), ("state", "=", "ALIVE")]):
        yield from growth.sample_process("the durable service", row["pid"])
    yield from growth.sample_process("a shard", zray.get(service.accounts[0].pid.remote()))


def churn(cluster, *, seconds, rounds, only):
    """Run rounds. Return the samples of each curve with their times, and the operations' counts."""
    service, began = Service(cluster), time.monotonic()
    samples, counts = defaultdict(growth.Samples), Counter()
    visits = itertools.cycle([each for each in VISITS.items() if not only or each[0] in only])
    operations = [each for each in OPERATIONS.items() if not only or each[0] in only]
    for round_number in range(rounds):
        if (now := time.monotonic() - began) > seconds:
            break
        for name, operation in (*operations, *itertools.islice(visits, 1)):
            started = time.perf_counter()
            count = operation(service, round_number)
            samples[name, "ms"].add(now, (time.perf_counter() - started) / count * 1000)
            counts[name] += count
        service.check()
        for key, value in sample(service):
            samples[key].add(now, value)
    return {key: each.rows() for key, each in samples.items()}, counts


def curves_of(samples):
    start = _WARM_UP * max(rows[-1][0] for rows in samples.values())
    curves = (
        growth.Curve(name, unit, [value for at, value in rows if at >= start])
        for (name, unit), rows in samples.items()
    )
    return sorted(
        (each for each in curves if each.samples), key=lambda each: (each.unit, each.name)
    )


def run(*, seconds=float("inf"), rounds=sys.maxsize, only=()):
    with shrunk(RETENTION), SoakCluster(lease_s=_LEASE_S) as cluster:
        start_cluster(cluster)
        try:
            return churn(cluster, seconds=seconds, rounds=rounds, only=only)
        finally:
            zray.shutdown()


def main():
    parser = argparse.ArgumentParser(prog="scripts/soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument(
        "--only", nargs="+", default=(), choices=[*OPERATIONS, *VISITS], metavar="OPERATION"
    )
    parser.add_argument("--samples", type=Path, help="write all samples to this JSON file")
    options = parser.parse_args()
    if knobs.MEMOIZED not in os.environ.get(knobs.VALUES_VARIABLE, ""):
        # This process is the long-lived driver, and its caches got their sizes at the import.
        with shrunk(RETENTION):
            os.execv(sys.executable, sys.orig_argv)
    samples, counts = run(seconds=60 * options.minutes, only=options.only)
    if options.samples:
        options.samples.write_text(json.dumps([[*key, rows] for key, rows in samples.items()]))
    curves = curves_of(samples)
    print(f"{'after the warm-up':<50}{'first':>10}{'last':>10}", *curves, sep="\n")
    print(f"\n{counts.total():,} operations:", ", ".join(f"{n:,} {k}" for k, n in counts.items()))
    growing = [each for each in curves if not each.is_flat]
    print(f"{len(curves) - len(growing)} of {len(curves)} curves are flat")
    return bool(growing)


if __name__ == "__main__":
    sys.exit(main())
