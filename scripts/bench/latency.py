"""Latency: synchronous calls and pipelines, beside bare processes and Ray Compiled Graphs."""

import contextlib
import json
import multiprocessing
import os
import subprocess
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import zmq

import zray
from scripts.bench import measuring
from scripts.bench.bench_node import Bench, started_node
from scripts.bench.curve import Curve, Row, number
from scripts.bench.ray_isolation import RAY_VARIABLE, isolated_command
from zray.testing import Cluster

TITLE = "Latency"
ABOUT = """Each step waits for its result before the next one begins. The baseline is bare processes
that pass a number along the same hops through `multiprocessing.Pipe`. For a call to another node it
is one ZeroMQ round trip over TCP, without encryption and without nodes in between."""
TIME_LIMIT_S = 600.0
RAY_COLUMN = "Ray Compiled Graphs µs"
CALL, PIPELINE, FAN_OUT, REMOTE = (
    "call",
    "pipeline of 4",
    "call to 8 and back",
    "call to another node",
)
Step = Callable[[], object]


def _relay(source: Connection, sink: Connection) -> None:
    with contextlib.suppress(EOFError):
        while True:
            sink.send(source.recv() + 1)


def _echo(report: Connection) -> None:
    socket = zmq.Context().socket(zmq.REP)
    report.send(socket.bind_to_random_port("tcp://127.0.0.1"))
    while True:
        socket.send(socket.recv())


@contextlib.contextmanager
def _process(target: Callable[..., None], *args: Connection) -> Iterator[None]:
    process = multiprocessing.get_context("spawn").Process(target=target, args=args, daemon=True)
    process.start()
    try:
        yield
    finally:
        process.kill()
        process.join()


@contextlib.contextmanager
def _bare_lines(count: int, length: int) -> Iterator[Step]:
    """Yield a step that sends a number through `count` lines of `length` processes."""
    with contextlib.ExitStack() as stack:
        heads, tails = list[Connection](), list[Connection]()
        for _ in range(count):
            source, head = multiprocessing.Pipe(duplex=False)
            for _ in range(length):
                following, sink = multiprocessing.Pipe(duplex=False)
                stack.enter_context(_process(_relay, source, sink))
                source = following
            heads.append(head)
            tails.append(source)

        def step() -> object:
            for head in heads:
                head.send(0)
            return [tail.recv() for tail in tails]

        yield step


@contextlib.contextmanager
def _bare_round_trip() -> Iterator[Step]:
    port, report = multiprocessing.Pipe(duplex=False)
    with _process(_echo, report), zmq.Context() as context, context.socket(zmq.REQ) as socket:
        socket.connect(f"tcp://127.0.0.1:{port.recv()}")
        yield lambda: (socket.send(b"0"), socket.recv())


def _row(bench: Bench, what: str, ours: Step, bare: contextlib.AbstractContextManager[Step]) -> Row:
    with bare as raw:
        medians: dict[Step, list[float]] = {ours: [], raw: []}
        for step in medians:
            step()  # It waits for the processes to start.
        for _ in range(1 if bench.quick else 15):
            for step, samples in medians.items():
                samples.append(measuring.latency(step, 0.1).p50_us)
    ours_us, raw_us = map(measuring.median, medians.values())
    return {"what": what, "µs": ours_us, "raw µs": raw_us, "ratio": ours_us / raw_us}


def _zray_rows(bench: Bench) -> list[Row]:
    class Stage:
        def work(self, number: int) -> int:
            return number + 1

    cls: Any = zray.remote(num_cpus=0)(Stage)
    with started_node(bench):
        stages = [cls.remote() for _ in range(8)]

        def pipeline() -> object:
            value: Any = 0
            for stage in stages[:4]:
                value = stage.work.remote(value)
            return zray.get(value)

        def fan_out() -> object:
            return zray.get([stage.work.remote(0) for stage in stages])

        rows = [
            _row(bench, CALL, lambda: zray.get(stages[0].work.remote(0)), _bare_lines(1, 1)),
            _row(bench, PIPELINE, pipeline, _bare_lines(1, 4)),
            _row(bench, FAN_OUT, fan_out, _bare_lines(8, 1)),
        ]
    with Cluster() as cluster:
        cluster.add_node(num_cpus=1)
        cluster.add_node(num_cpus=1, resources={"far": 1})
        with zray.init(cluster.address, log_to_driver=False):
            far = cls.options(resources={"far": 1}).remote()
            rows.append(
                _row(bench, REMOTE, lambda: zray.get(far.work.remote(0)), _bare_round_trip())
            )
    return rows


def _ray_figures(python: str, home: Path) -> dict[str, Any]:
    command = isolated_command(python, "ray_graphs.py", home)
    output = subprocess.check_output(command, timeout=TIME_LIMIT_S / 2)
    figures: dict[str, Any] = json.loads(output.splitlines()[-1])
    return figures


def measure(bench: Bench) -> list[Curve]:
    note = "Medians of alternating rounds."
    curve, rows = Curve("latency", "One step at a time", note=note), _zray_rows(bench)
    if python := os.environ.get(RAY_VARIABLE):
        figures = _ray_figures(python, bench.folder)
        for row in rows:
            row[RAY_COLUMN] = figures[str(row["what"])]
            row["ratio of Ray Compiled Graphs"] = number(row[RAY_COLUMN]) / number(row["raw µs"])
        curve.note += (
            f" Ray {figures['version']} runs afterwards in the same run, with the Python in"
            f" `{RAY_VARIABLE}`, in a network namespace of its own."
        )
    for row in rows:
        curve.add(row)
    return [curve]
