"""Scaling: simulated throughput and placement delay from one node to a thousand.

It runs the real scheduler on a virtual clock (tests/sim/cluster.py), and compares bottom-up
scheduling with random placement and a central scheduler. The cost of each decision is measured on
this machine. Under scripts/bench/run it stops at 100 nodes. As a program it goes on to a thousand,
and --report writes docs/explanation/scaling.md.
"""

from __future__ import annotations

import argparse
import csv
import dataclasses
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from scripts.bench.bench_node import Bench
from scripts.bench.curve import Curve, Row
from scripts.bench.report import machine
from tests.sim.cluster import BOTTOM_UP, CENTRAL, RANDOM, Cluster, Costs, Load
from zray.brokers.peers.validation import decode
from zray.brokers.resources.load_table import LoadTable, NodeLoad
from zray.brokers.resources.node_resources import ResourceSet
from zray.brokers.resources.node_selection import PlacementRequest, choose
from zray.brokers.scheduling.scheduler import Scheduler
from zray.protocol import peer_messages
from zray.protocol.codec import encode
from zray.protocol.rows import Batch
from zray.protocol.units import CPU, RESOURCE_UNITS

TITLE = "Scaling"
ABOUT = """Every simulated node runs the real scheduler, with spillback and work stealing, on a
virtual clock, network and workers. A node's throughput and placement delay should be the same among
a hundred nodes as among ten. [Scaling](../scaling.md) describes the simulation and extends it to a
thousand nodes."""
NODES = (1, 2, 10, 30, 100, 300, 1000)
QUICK_NODES = (1, 2, 10, 30)
CPUS = 4
LOAD = Load(
    task_us=(100, 1_000, 10_000, 100_000), batch_us=20_000, per_slot=0.8, hot=1.0, seconds=0.5
)
WAYS = {BOTTOM_UP: "zray (bottom-up)", RANDOM: "random node", CENTRAL: "one central scheduler"}
COLOURS = {BOTTOM_UP: "#0072b2", RANDOM: "#e69f00", CENTRAL: "#d55e00"}


@dataclass
class Point:
    """The result of one simulation."""

    way: str
    nodes: int
    offered_per_s: int
    tasks_per_s: int
    p50_ms: float
    p99_ms: float
    moved: float
    decision_us: float
    """The decision time per batch for the central scheduler, and otherwise per task."""


def central_us(nodes: int) -> float:
    """Return the microseconds needed to place one batch in a cluster of this size."""
    amounts = {CPU: RESOURCE_UNITS}
    table = LoadTable(bytes(8))
    table.apply_published(
        NodeLoad(number.to_bytes(8, "big"), 1, 1, {CPU: CPUS * RESOURCE_UNITS}, amounts)
        for number in range(1, nodes + 1)
    )
    request = PlacementRequest(amounts)
    decisions = 2_000
    begin = time.process_time()
    for seed in range(decisions):
        node = choose(request, table, seed=seed, now=seed * 1e-6)
        assert node is not None
        table.record_sent(node, 1_000.0, seed * 1e-6)
    return (time.process_time() - begin) / decisions * 1e6


def loaded(nodes: int) -> Scheduler:
    """Return a scheduler with a long queue, in a cluster of busy nodes."""
    cpus = {CPU: CPUS * RESOURCE_UNITS}
    scheduler = Scheduler(ResourceSet(cpus), pool_size=0, node=(1).to_bytes(8, "big"))
    for number in range(2, nodes + 1):
        busy = NodeLoad(number.to_bytes(8, "big"), 1, 1, cpus, {}, {}, 9, 15_000)
        scheduler.spillback.on_load_report(busy)
    spec = [b"f", "f", {CPU: RESOURCE_UNITS}, 1, 3, None, 0, {}, 0]
    scheduler.declare(b"client", 0, spec)
    scheduler.submit(b"client", [Batch(0, 1, 2_000, 0, 2_000, 0, 3)], [b""])
    return scheduler


def look_us(nodes: int) -> float:
    """Return the microseconds that a loaded node needs to search for a spillback target."""
    scheduler = loaded(nodes)
    scheduler.resources.acquire(scheduler.resources.total)
    scheduler.spillback.request_workers(0.0)
    looks = 300
    begin = time.process_time()
    for step in range(looks):
        scheduler.spillback.request_workers(1.0 + step * 1e-3)
    return (time.process_time() - begin) / looks * 1e6


def loan_us() -> float:
    """Return the microseconds needed to answer a remote lease request. Half are refused."""
    cpus = {CPU: RESOURCE_UNITS}
    scheduler = Scheduler(ResourceSet(cpus), pool_size=1, node=(1).to_bytes(8, "big"))
    worker, other, number = b"worker00", (2).to_bytes(8, "big"), 0
    scheduler.worker_forked(worker, ())
    scheduler.worker_ready(worker)
    loans = 2_000
    begin = time.process_time()
    for number in range(loans):
        for request in (2 * number, 2 * number + 1):
            scheduler.remote_grants.on_request(
                other, request, cpus, cpus, (), for_actor=False, may_wait=False, now=0.0
            )
        scheduler.remote_grants.worker_returned(other, worker, spent=False)
        scheduler.commands.clear()
    return (time.process_time() - begin) / loans / 2 * 1e6


def message_us() -> float:
    """Return the microseconds needed to pack and unpack a message."""
    messages = 5_000
    begin = time.process_time()
    for number in range(messages):
        request = peer_messages.RequestWorker(number, {CPU: 1}, {CPU: 1}, (), False, False, False)
        decode(encode(request), 0)
    return (time.process_time() - begin) / messages * 1e6


def costs_of(nodes: int, per_task_us: float) -> Costs:
    """Return this machine's decision costs for a cluster of this size."""
    return Costs(central_us(nodes), per_task_us, look_us(nodes), loan_us(), message_us())


def local_us() -> float:
    """Return the local scheduler's microseconds per task."""
    load = dataclasses.replace(LOAD, seconds=0.0)
    cluster = Cluster(1, BOTTOM_UP, load, cpus=CPUS)
    for _ in range(400):
        cluster.submit(cluster.nodes[0])
    begin = time.process_time()
    outcome = cluster.run()
    # This includes the simulated workers and clock, so it is an overestimate.
    return (time.process_time() - begin) / outcome.done * 1e6


def simulate(way: str, nodes: int, costs: Costs, load: Load) -> Point:
    """Run one simulation."""
    cluster = Cluster(nodes, way, load, cpus=CPUS, costs=costs)
    outcome = cluster.run()
    cluster.check()
    return Point(
        way,
        nodes,
        round(outcome.submitted / load.seconds),
        round(outcome.done_in_time / load.seconds),
        round(outcome.delay_ms(0.5), 2),
        round(outcome.delay_ms(0.99), 2),
        round(outcome.moved / outcome.submitted, 2),
        round(costs.central_us if way == CENTRAL else costs.local_us, 1),
    )


def other_seeds(costs: Costs) -> str:
    """Describe the range of p99 at 30 nodes over six other seeds."""
    ranges = []
    for way, label in WAYS.items():
        delays = [
            Cluster(30, way, LOAD, cpus=CPUS, costs=costs, seed=seed).run().delay_ms(0.99)
            for seed in range(2, 8)
        ]
        ranges.append(f"{min(delays):.0f} to {max(delays):.0f} ms ({label})")
    return ", ".join(ranges)


def measure(bench: Bench) -> list[Curve]:
    rate = Curve(
        "throughput",
        "Simulated tasks per second and node",
        size="nodes",
        group="placed",
        per_unit=("µs of a node per task",),
        plotted=("tasks per s and node", "raw tasks per s and node"),
        unit="tasks per s and node",
        note=(
            "Raw: the submitted load, which is 80 % of the CPUs' capacity. Ratio: the share of"
            " it that finished in time."
        ),
        reasons={"one central scheduler, µs of a node per task": "this baseline has one scheduler"},
    )
    delay = Curve(
        "delay",
        "Simulated placement delay",
        size="nodes",
        group="placed",
        plotted=("p99 ms",),
        unit="ms",
        note=(
            "The time from submission until a worker has the task. Moved: the share of tasks"
            " that ran on another node than their driver's."
        ),
    )
    per_task_us = local_us()
    for nodes in bench.sizes(1, 2, 10, 30, 100, quick=10):
        costs = costs_of(nodes, per_task_us)
        for way, label in WAYS.items():
            point = simulate(way, nodes, costs, LOAD)
            key: Row = {"placed": label, "nodes": nodes}
            rate.add(
                key,
                {
                    "tasks per s and node": point.tasks_per_s / nodes,
                    "raw tasks per s and node": point.offered_per_s / nodes,
                    "ratio": point.tasks_per_s / point.offered_per_s,
                    "µs of a node per task": 1e6 * nodes / point.tasks_per_s,
                },
            )
            delay.add(key, {"p50 ms": point.p50_ms, "p99 ms": point.p99_ms, "moved": point.moved})
    return [rate, delay]


def draw(points: list[Point], path: Path) -> None:
    """Plot the throughput and the delay."""
    # matplotlib takes half a second to import, and is optional.
    from matplotlib.figure import Figure

    figure = Figure(figsize=(9.2, 3.6), layout="constrained")
    rate, delay = figure.subplots(1, 2)
    ideal = [point for point in points if point.way == BOTTOM_UP]
    rate.plot(
        [point.nodes for point in ideal],
        [point.offered_per_s for point in ideal],
        color="#555555",
        linestyle="--",
        linewidth=1.2,
        label="submitted",
    )
    for way, label in WAYS.items():
        series = [point for point in points if point.way == way]
        nodes = [point.nodes for point in series]
        style = {"color": COLOURS[way], "marker": "o", "markersize": 3.5, "linewidth": 1.5}
        rate.plot(nodes, [point.tasks_per_s for point in series], label=label, **style)
        delay.plot(nodes, [point.p99_ms for point in series], label=label, **style)
    for axes, title, unit in (
        (rate, "Throughput", "tasks/s"),
        (delay, "p99 placement delay", "ms"),
    ):
        axes.set_xscale("log")
        axes.set_yscale("log")
        axes.set_title(title, fontsize=10)
        axes.set_xlabel("nodes", fontsize=9)
        axes.set_ylabel(unit, fontsize=9)
        axes.tick_params(labelsize=8)
        axes.grid(alpha=0.25)
        axes.legend(fontsize=7)
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path, dpi=90, metadata={"Software": None})


def write_csv(points: list[Point], path: Path) -> None:
    """Write one row for each simulation."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("w", newline="", encoding="utf-8") as file:
        writer = csv.writer(file, lineterminator="\n")
        writer.writerow([each.name for each in dataclasses.fields(Point)])
        writer.writerows(dataclasses.astuple(point) for point in points)


PAGE = """# Scaling

<!-- Generated by scripts/bench/scaling.py: change it there. -->

This page shows how throughput and placement delay change from one node to a thousand. The clock,
the network and the workers are simulated, but **the schedulers are the real ones**: every simulated
node runs the `Scheduler` of `brokers/`, with its load table, spillback and work stealing.

![Throughput and p99 placement delay over the number of nodes](plots/scaling.png)

```sh
python -m pip install -e '.[demo]'
python -m scripts.bench.scaling --plots docs/explanation/plots --report docs/explanation/scaling.md
```

That command took {seconds:.0f} s on {machine}.
With `--quick` it stops at 30 nodes and takes seconds.

## The model

- Each node has {cpus} CPUs and a driver, which submits batches at random times for a load of
  {share:.0%}. Tasks take 0.1, 1, 10 or 100 ms, and {mean:.1f} ms on average.
- A message between nodes takes 0.1 to 0.5 ms, and messages arrive in order. A worker starts in
  3 ms. The GCS publishes the load table as often as a real one does: every 10 ms for ten nodes,
  and every 3 s for a thousand.
- **zray (bottom-up)** queues a batch where it was submitted. After a task has waited 5 ms, its node
  requests workers from nodes that the load table shows as free. A node that refused reports when it
  has capacity again, and an idle node offers its workers to a loaded one.
- **random node** sends every batch to a randomly chosen node.
- **one central scheduler** sends every batch through one process, which picks the node that it has
  sent the least work. It gets no completion reports and never moves work.

Decisions take simulated time, as measured on that machine. The time delays a node's incoming
messages, but not the dispatch to its own workers.

| decision | µs |
| :-- | --: |
| bookkeeping for one task, in any scheduler | {local:.1f} |
| the search for a spillback target, at most | {look:.0f} |
| the reply to a worker request | {loan:.0f} |
| sending or receiving a message | {message:.0f} |
| placing a batch centrally, depending on the cluster's size | {cheap:.0f} to {dear:.0f} |

The model is optimistic in the same way for all three policies. Every node knows each function's
duration in advance, no message is lost, bandwidth is unlimited, and sockets and the GCS cost
nothing.

## Results

Each row is one run of {window:g} virtual seconds with one seed. With other seeds, p99 at 30 nodes
is {seeds}.

| nodes | submitted /s | policy | tasks/s | p50 ms | p99 ms | moved |
| --: | --: | :-- | --: | --: | --: | --: |
{rows}

- Bottom-up scheduling completes {ratio:.0%} of the submitted tasks at {largest:,} nodes.
- Random placement overloads some nodes while others are idle.
- The central scheduler saturates at about {limit:,} tasks a second with this machine and batch
  size. Work that arrives faster waits.

A single node cannot spill back, so its delays are those of its own queue.
"""


def page(points: list[Point], measured: list[Costs], seeds: str, seconds: float) -> str:
    """Return docs/explanation/scaling.md."""
    rows = "\n".join(
        f"| {point.nodes:,} | {point.offered_per_s:,} | {WAYS[point.way]} | {point.tasks_per_s:,} "
        f"| {point.p50_ms:,.1f} | {point.p99_ms:,.1f} | {point.moved:.2f} |"
        for point in sorted(points, key=lambda each: each.nodes)
    )
    last = [point for point in points if point.way == BOTTOM_UP][-1]
    central = [point.decision_us for point in points if point.way == CENTRAL]
    return PAGE.format(
        machine=machine(),
        seconds=seconds,
        cpus=CPUS,
        share=LOAD.per_slot,
        mean=LOAD.mean_task_us() / 1e3,
        local=points[0].decision_us,
        look=max(costs.look_us for costs in measured),
        loan=max(costs.loan_us for costs in measured),
        message=max(costs.message_us for costs in measured),
        cheap=min(central),
        dear=max(central),
        limit=max(point.tasks_per_s for point in points if point.way == CENTRAL),
        rows=rows,
        window=LOAD.seconds,
        seeds=seeds,
        ratio=last.tasks_per_s / last.offered_per_s,
        largest=last.nodes,
    )


def main(arguments: list[str]) -> int:
    """Run the simulations, and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m scripts.bench.scaling",
        description="Simulate clusters of growing size with the real scheduler.",
    )
    parser.add_argument("--quick", action="store_true", help="at most 30 nodes, a few seconds")
    parser.add_argument("--nodes", type=int, nargs="+", help="sizes; by default 1 to 1000")
    parser.add_argument("--plots", type=Path, metavar="DIR", help="write scaling.png and .csv")
    parser.add_argument("--report", type=Path, metavar="FILE", help="write the page of the docs")
    options = parser.parse_args(arguments)
    sizes = options.nodes or (QUICK_NODES if options.quick else NODES)
    begin = time.perf_counter()
    per_task_us = local_us()
    points = []
    measured: list[Costs] = []
    for nodes in sizes:
        costs = costs_of(nodes, per_task_us)
        measured.append(costs)
        for way in WAYS:
            points.append(simulate(way, nodes, costs, LOAD))
            print(*dataclasses.astuple(points[-1]), sep="\t", flush=True)
    if options.plots is not None:
        write_csv(points, options.plots / "scaling.csv")
        draw(points, options.plots / "scaling.png")
    if options.report is not None:
        seconds = time.perf_counter() - begin
        text = page(points, measured, other_seeds(measured[0]), seconds)
        options.report.write_text(text, encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
