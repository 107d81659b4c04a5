"""The performance targets and the README's headline figures, looked up in the results of a run."""

from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass

from scripts.bench.curve import Curve, Result, Row, number, shown
from scripts.bench.ray_isolation import RAY_VARIABLE

BEGIN, END = "<!-- numbers -->", "<!-- /numbers -->"
MIB = 1 << 20
_BESIDE_RAY, _POSTGRES = ("beside_ray", "bulk", "efficiency"), "beside_postgres"
HEADLINES = (*_BESIDE_RAY, _POSTGRES)
"""The benchmarks whose figures the README shows, all from one run."""
_BULK_GB = (512 << 20) / 1e9
_BULK_ROWS = (
    ("a 512 MiB array to another node, only zray encrypts, ms", "zray", "Ray"),
    ("the same, both encrypt (Ray with TLS), ms", "zray", "Ray, TLS"),
    ("the same, neither encrypts (`encrypt_objects=false`), ms", "zray, plain", "Ray"),
)
"""The label of each of the README's rows about a large array, and its two columns in bulk.py."""
_POSTGRES_ROWS = {
    "write one of 1,000": "durable writes of 32 clients to 1,000 keys or rows, per s",
    "transfer between two": "their transfers between two of 30,000 keys or rows, per s",
}
"""The README's label for each request of beside_postgres.py."""
_WHO_ENCRYPTS = "In the other rows with several nodes, zray encrypts and Ray does not."


@dataclass(frozen=True, slots=True)
class Target:
    """A measured value and its target.

    Args:
        what: the row's label.
        benchmark: the benchmark that measures it.
        curve: the table of that benchmark.
        value: extracts the displayed number from a row.
        unit: the unit of that number.
        bound: the upper bound, or the lower one if ``at_least`` is set.
        where: the column and cell that select the row; None selects the last row.
        judged: the column that is compared with the bound; "" compares the value.
        limit: the baseline, if the bound is a ratio.
        at_least: whether more is better.
        worst: whether the largest value of all rows counts.
    """

    what: str
    benchmark: str
    curve: str
    _: KW_ONLY
    value: Callable[[Row], float]
    unit: str
    bound: float
    where: tuple[str, str | int] | None = None
    judged: str = ""
    limit: str = ""
    at_least: bool = False
    worst: bool = False


def _cell(column: str, factor: float = 1.0) -> Callable[[Row], float]:
    return lambda row: number(row[column]) * factor


def _call(what: str, column: str, bound: float, limit: str) -> Target:
    """Return the target of a row of the calls benchmark, which is a ratio."""
    return Target(
        what,
        "calls",
        "one-driver",
        value=_cell(column),
        unit="per s" if column == "per s" else "µs",
        bound=bound,
        where=("what", what),
        judged="ratio",
        limit=limit,
        at_least=column == "per s",
    )


def _latency(what: str, bound: float, limit: str = "bare processes and pipes") -> Target:
    return Target(
        f"latency: {what}",
        "latency",
        "latency",
        value=_cell("µs"),
        unit="µs",
        bound=bound,
        where=("what", what),
        judged="ratio",
        limit=limit,
    )


def _once(what: str, bound: float, unit: str) -> Target:
    return Target(
        what,
        "startup",
        "once",
        value=_cell("value"),
        unit=unit,
        bound=bound,
        where=("what", what),
    )


def _writes(what: str, bound: float) -> Target:
    return Target(
        f"GCS, {what}",
        "gcs",
        "disk",
        value=_cell("per s"),
        unit="per s",
        bound=bound,
        where=("what", what),
        at_least=True,
    )


def _voters(what: str, bound: float, *, many: bool = False) -> Target:
    return Target(
        f"{what}, {'pipelined writes' if many else 'one write'}",
        "voters",
        "many" if many else "write",
        value=_cell("per s" if many else "p50 µs"),
        unit="per s" if many else "µs",
        bound=bound,
        where=("what", what),
        judged="ratio",
        limit="bare LMDB commits",
        at_least=many,
    )


def _failover(what: str, column: str, bound: float) -> Target:
    return Target(
        f"a write after the leader {what}, {column.removesuffix(' ms')}",
        "failover",
        "leader",
        value=_cell(column),
        unit="ms",
        bound=bound,
        where=("what", what),
    )


def _gateway(
    what: str, bound: float, *, judged: str = "ratio", limit: str = "a bare ROUTER in Python"
) -> Target:
    return Target(
        f"gateway: {what}",
        "gateway",
        "gateway",
        value=_cell("µs"),
        unit="µs",
        bound=bound,
        where=("what", what),
        judged=judged,
        limit=limit,
    )


TARGETS = (
    _call("actor call, synchronous", "p50 µs", 1.6, "a raw ZeroMQ round trip"),
    _latency("call", 0.8),
    _latency("pipeline of 4", 1.0),
    _latency("call to 8 and back", 1.5),
    _latency("call to another node", 2.0, "a ZeroMQ round trip over TCP"),
    _call("task, synchronous", "p50 µs", 3.0, "a raw ZeroMQ round trip"),
    _call("actor calls, asynchronous", "per s", 0.2, "raw pipelined round trips"),
    _call("tasks, asynchronous", "per s", 0.25, "a bare pipeline of batches"),
    Target(
        "tasks of one `f.map(items)`",
        "map",
        "items",
        value=_cell("items per s"),
        unit="per s",
        bound=1e6,
        at_least=True,
    ),
    Target(
        "rollout with shared weights",
        "variations",
        "one-driver",
        value=_cell("µs"),
        unit="µs",
        bound=5.0,
        where=("what", "rollout with shared weights (a ref to 800 kB)"),
        judged="ratio",
        limit="a plain task",
    ),
    Target(
        "put of 1 MiB",
        "payload",
        "us",
        value=_cell("put µs"),
        unit="µs",
        bound=150.0,
        where=("bytes", MIB),
    ),
    Target(
        "put of 128 MiB",
        "payload",
        "gb-s",
        value=_cell("put GB/s"),
        unit="GB/s",
        bound=0.8,
        where=("bytes", 128 * MIB),
        judged="ratio",
        limit="np.copyto",
        at_least=True,
    ),
    Target(
        "get of an array of any size",
        "payload",
        "us",
        value=_cell("get µs"),
        unit="µs",
        bound=30.0,
        worst=True,
    ),
    _once("import zray", 100.0, "ms"),
    _once("init()", 500.0, "ms"),
    _once("first task", 50.0, "ms"),
    _once("idle worker", 12.0, "MB"),
    Target(
        "50 actors with a process each",
        "startup",
        "process-actors",
        value=_cell("ms per actor", 50 / 1e3),
        unit="s",
        bound=1.0,
        where=("actors", 50),
    ),
    Target(
        "10,000 actors that share a process",
        "startup",
        "shared-actors",
        value=_cell("µs per actor", 10_000 / 1e6),
        unit="s",
        bound=2.0,
        where=("actors", 10_000),
    ),
    Target(
        "delay of a task whose worker is killed",
        "recovery",
        "killed",
        value=_cell("longest ms"),
        unit="ms",
        bound=100.0,
        where=("what", "task, queued"),
    ),
    Target(
        "tasks while one worker of four is 20 times slower",
        "stragglers",
        "slow-worker",
        value=_cell("s"),
        unit="s",
        bound=1.3,
        where=("what", "speculate=True"),
        judged="ratio",
        limit="four healthy workers",
    ),
    Target(
        "object of 64 MiB to another node",
        "transfer",
        "plain",
        value=_cell("GB/s"),
        unit="GB/s",
        bound=0.7,
        where=("MiB", 64),
        judged="ratio",
        limit="bare chunks over TCP",
        at_least=True,
    ),
    Target(
        "object of 64 MiB to another node, with CURVE",
        "transfer",
        "curve",
        value=_cell("GB/s"),
        unit="GB/s",
        bound=0.5,
        where=("MiB", 64),
        judged="ratio",
        limit="the same chunks with CURVE",
        at_least=True,
    ),
    Target(
        "control message during transfers",
        "transfer",
        "control",
        value=_cell("p50 µs"),
        unit="µs",
        bound=2000.0,
        where=("load", "object transfers"),
    ),
    Target(
        "call of an actor on another node, synchronous",
        "remote_call",
        "remote-call",
        value=_cell("p50 µs"),
        unit="µs",
        bound=3.5,
        where=("keys", "none"),
        judged="ratio",
        limit="a raw TCP round trip",
    ),
    Target(
        "calls of an actor on another node, asynchronous",
        "remote_call",
        "remote-call",
        value=_cell("async per s"),
        unit="per s",
        bound=40_000.0,
        where=("keys", "none"),
        at_least=True,
    ),
    _gateway("synchronous call", 1.4, judged="ratio to the proxy", limit="a bare proxy in Python"),
    _gateway("CPU of a pipelined call", 1.8),
    _gateway("round trip of 8 MiB", 2.0),
    Target(
        "gateway: an idle client",
        "gateway",
        "gateway-clients",
        value=_cell("KiB per client"),
        unit="KiB",
        bound=32.0,
    ),
    Target(
        "call with a timeout",
        "toolkit",
        "toolkit",
        value=_cell("µs"),
        unit="µs",
        bound=1.5,
        where=("case", "call with a timeout, synchronous"),
        judged="ratio",
        limit="a plain call",
    ),
    Target(
        "a call to all of a group of 8",
        "toolkit",
        "toolkit",
        value=_cell("µs"),
        unit="µs",
        bound=1.0,
        where=("case", "all of 8 actors"),
        judged="ratio",
        limit="a list comprehension",
    ),
    Target(
        "durable call, synchronous",
        "durable",
        "durable",
        value=_cell("synchronous µs"),
        unit="µs",
        bound=1.3,
        where=("actor", "replay, durable"),
        judged="ratio",
        limit="a plain call and a bare `fdatasync`",
    ),
    Target(
        "durable calls, asynchronous",
        "durable",
        "durable",
        value=_cell("calls/s"),
        unit="per s",
        bound=0.5,
        where=("actor", "replay, durable"),
        judged="share of replay",
        limit='the rate of `recovery="replay"`',
        at_least=True,
    ),
    Target(
        "a million keyed actors on disk",
        "durable",
        "keys",
        value=_cell("disk MB"),
        unit="MB",
        bound=400.0,
    ),
    Target("reopening them", "durable", "keys", value=_cell("reopen s"), unit="s", bound=1.0),
    Target(
        "tasks on three nodes of one machine",
        "three_nodes",
        "tasks",
        value=_cell("per s"),
        unit="per s",
        bound=0.7,
        where=("nodes", 3),
        judged="ratio",
        limit="the rate of one node",
        at_least=True,
    ),
    Target(
        "tasks that sleep, on three nodes",
        "three_nodes",
        "sleeps",
        value=_cell("s"),
        unit="s",
        bound=1.15,
        judged="ratio",
        limit="the ideal time",
    ),
    Target(
        "call of an actor on another node during transfers",
        "control_during_bulk",
        "control",
        value=_cell("p50 µs"),
        unit="µs",
        bound=2000.0,
        where=("load", "64 MiB objects both ways"),
    ),
    Target(
        "256 MiB to eight nodes",
        "broadcast",
        "broadcast",
        value=_cell("s"),
        unit="s",
        bound=1.5,
        where=("nodes", 8),
        judged="ratio",
        limit="eight transfers on these cores",
    ),
    Target(
        "copies that the origin sends in that broadcast",
        "broadcast",
        "broadcast",
        value=_cell("copies"),
        unit="copies",
        bound=2.0,
        where=("nodes", 8),
    ),
    Target(
        "adding a node, until it has run a task",
        "joining",
        "usable",
        value=_cell("usable ms"),
        unit="ms",
        bound=1000.0,
        worst=True,
    ),
    Target(
        "error of a call to a killed node",
        "detection",
        "lost",
        value=_cell("longest ms"),
        unit="ms",
        bound=100.0,
        where=("what", "killed (SIGKILL)"),
    ),
    Target(
        "error of a call to a stopped node",
        "detection",
        "lost",
        value=_cell("longest ms"),
        unit="ms",
        bound=3000.0,
        where=("what", "stopped (SIGSTOP)"),
    ),
    Target(
        "appends to the lineage log",
        "lineage_log",
        "append",
        value=_cell("per s"),
        unit="per s",
        bound=200_000.0,
        where=("spec B", 200),
        at_least=True,
    ),
    Target(
        "CPU time of a task with the lineage log",
        "lineage_log",
        "task",
        value=_cell("CPU µs per task"),
        unit="µs",
        bound=1.1,
        where=("lineage log", "with"),
        judged="ratio",
        limit="the time without it",
    ),
    Target(
        "memory that a million tasks add to a process",
        "endurance",
        "slope",
        value=_cell("MB per million tasks"),
        unit="MB",
        bound=1.0,
        worst=True,
    ),
    Target(
        "embedded: a message of the service itself",
        "embedding",
        "own",
        value=_cell("with zray µs"),
        unit="µs of CPU",
        bound=1.05,
        judged="ratio",
        limit="the same without zray",
    ),
    Target(
        "embedded: one process() under load, p99",
        "embedding",
        "turns",
        value=_cell("p99 µs"),
        unit="µs of CPU",
        bound=1500.0,
    ),
    Target(
        "embedded: one process() under load, longest",
        "embedding",
        "turns",
        value=_cell("max µs"),
        unit="µs of CPU",
        bound=3000.0,
    ),
    Target(
        "embedded: extra latency for the service's clients",
        "embedding",
        "pings",
        value=_cell("extra µs"),
        unit="µs",
        bound=1000.0,
    ),
    Target(
        "embedded: synchronous call of a served object",
        "embedding",
        "served",
        value=_cell("p50 µs"),
        unit="µs",
        bound=1.2,
        where=("object", "served by the service"),
        judged="ratio",
        limit="the service's own round trip",
    ),
    Target(
        "allreduce of 8 kB, 2 ranks",
        "collectives",
        "allreduce",
        value=_cell("µs"),
        unit="µs",
        bound=80.0,
        where=("bytes", 8 << 10),
    ),
    _writes("sequential writes", 2_000.0),
    _writes("pipelined writes", 20_000.0),
    _voters("the log alone", 0.5),
    _voters("one voter", 1.9),
    _voters("three voters", 6.0),
    _voters("one voter", 15.0, many=True),
    _voters("three voters", 7.5, many=True),
    _failover("is killed", "p50 ms", 300.0),
    _failover("is killed", "longest ms", 1000.0),
    _failover("is stopped", "longest ms", 1500.0),
)


def table(results: Sequence[Result]) -> str:
    """Return the measured targets as a Markdown table, or "" if none was measured."""
    rows = [_cells(target, row) for target in TARGETS if (row := _row(target, results)) is not None]
    return _markdown(["what", "measured", "target", "met"], [":--", "--:", ":--", ":--"], rows)


def headlines(results: Sequence[Result]) -> str:
    """Return the README's table. Raise LookupError if the run lacks Ray or PostgreSQL."""
    curve, bulk, cluster = (_with_ray(name, results) for name in _BESIDE_RAY)
    rows = [[shown(row[column]) for column in curve.columns] for row in curve.rows]
    for label, ours_at, theirs_at in _BULK_ROWS:
        ours, theirs = (
            _BULK_GB / number(bulk.rows[0][name]) * 1e3 for name in (ours_at, theirs_at)
        )
        rows.append([label, *map(shown, (ours, theirs, theirs / ours))])
    ours, theirs = (1 / number(cluster.rows[-1][name]) for name in ("zray", "Ray"))
    label = "workloads on five nodes, mean time over the ideal"
    rows.append([label, *map(shown, (ours, theirs, theirs / ours))])
    table = _markdown(curve.columns, [":--", "--:", "--:", "--:"], rows + _postgres_rows(results))
    return f"{table}\n\n{_WHO_ENCRYPTS} {curve.note}"


def _postgres_rows(results: Sequence[Result]) -> list[list[str]]:
    curves = [curve for each in results if each.name == _POSTGRES for curve in each.curves]
    if not curves or "PostgreSQL" not in curves[0].columns:
        raise LookupError(f"the benchmark {_POSTGRES} has not measured PostgreSQL: install it")
    by_request, rows = {row["request"]: row for row in curves[0].rows}, []
    for request, label in _POSTGRES_ROWS.items():
        ours, theirs, ratio = (
            shown(by_request[request][x]) for x in ("zray", "PostgreSQL", "ratio")
        )
        rows.append([label, ours, f"PostgreSQL: {theirs}", ratio])
    return rows


def _with_ray(benchmark: str, results: Sequence[Result]) -> Curve:
    curves = [curve for each in results if each.name == benchmark for curve in each.curves]
    if not curves or "Ray" not in curves[0].columns:
        raise LookupError(f"the benchmark {benchmark} has not measured Ray: set {RAY_VARIABLE}")
    return curves[0]


def rewritten(text: str, lines: str) -> str:
    """Return a page with ``lines`` between its marks. Raise ValueError if it has no marks."""
    head, begin, rest = text.partition(BEGIN)
    _old, end, tail = rest.partition(END)
    if not begin or not end:
        raise ValueError(f"the page has no {BEGIN} … {END} to write between")
    return f"{head}{BEGIN}\n{lines}\n{END}{tail}"


def _markdown(head: list[str], alignment: list[str], rows: list[list[str]]) -> str:
    lines = [head, alignment, *rows] if rows else []
    return "\n".join("| " + " | ".join(cells) + " |" for cells in lines)


def _row(target: Target, results: Sequence[Result]) -> Row | None:
    """Return the row that measures a target, or None if the run has none."""
    rows = [
        row
        for result in results
        if result.name == target.benchmark
        for curve in result.curves
        if curve.name == target.curve
        for row in curve.rows
    ]
    if target.where is not None:
        column, wanted = target.where
        rows = [row for row in rows if row.get(column) == wanted]
    if not rows:
        return None
    return max(rows, key=target.value) if target.worst else rows[-1]


def _cells(target: Target, row: Row) -> list[str]:
    value = target.value(row)
    measured = f"{shown(value)} {target.unit}"
    judged = number(row[target.judged]) if target.judged else value
    bound = f"{'≥' if target.at_least else '≤'} "
    if target.limit:
        measured += f", {shown(judged)} ×"
        bound += f"{target.bound:g} × {target.limit}"
    else:
        bound += f"{shown(float(target.bound))} {target.unit}"
    is_met = judged >= target.bound if target.at_least else judged <= target.bound
    return [target.what, measured, bound, "yes" if is_met else "**no**"]
