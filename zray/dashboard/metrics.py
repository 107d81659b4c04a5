"""The cluster's metrics for Prometheus, queried from the node on each scrape.

Names and labels follow Ray's where the meaning is the same, so a Grafana dashboard can be ported by
replacing the prefix. No label contains the id of a worker or task, because each id would create a
permanent series.
"""

import math
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from copy import copy
from itertools import accumulate, islice
from threading import Lock
from typing import Any, NamedTuple

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    Metric,
)
from prometheus_client.exposition import CONTENT_TYPE_LATEST
from prometheus_client.samples import Sample

from zray.autoscaler.metrics import families as autoscaler_families
from zray.launch.admin_client import AdminClient
from zray.protocol.autoscaling import TypeStatus
from zray.protocol.metrics import COUNTER, GAUGE, HISTOGRAM

_LIVE = [["state", "!=", "FINISHED"], ["state", "!=", "FAILED"]]
_RESERVED_SUFFIXES = ("_total", "_bucket", "_count", "_sum")
_RESERVED_LABELS = ("le", "quantile")
_SUFFIXES = {"counter": ("_total",), "gauge": ("",), "histogram": ("", "_bucket", "_count", "_sum")}
"""The names that a family of each type occupies."""
_TYPES = {HISTOGRAM: "histogram", COUNTER: "counter", GAUGE: "gauge"}
"""If user metrics have clashing names, the type that comes first here keeps its name."""


def scrape(directory: str, counters: MonotonicCounters, stall_s: float) -> tuple[bytes, str]:
    """Query the node in ``directory``, and return the metrics as text with its media type."""
    with AdminClient(directory) as node:
        functions, user_rows = (
            node.query("state", of="functions", limit=5000),
            node.query("metrics"),
        )
        results = {
            "status": node.query("cluster_status", stall_s=stall_s),
            "tasks": node.query("summary", of="tasks", filters=_LIVE)["counts"],
            "actors": node.query("summary", of="actors")["counts"],
            "functions": functions["rows"],
            "errors": node.query("summary", of="errors")["counts"],
            "own": user_rows["rows"],
        }
    is_complete = not functions["missing"] and not user_rows["missing"]
    return exposition(
        counters.adjust(families(results), is_complete=is_complete)
    ), CONTENT_TYPE_LATEST


def exposition(metrics: Iterable[Metric]) -> bytes:
    """Return metrics in Prometheus's text format."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_Families([_conventional(family) for family in metrics]))
    return generate_latest(registry)


def _conventional(family: Metric) -> Metric:
    """Expose a counter or gauge as untyped if it has a suffix or label reserved for other types."""
    is_reserved = (family.type == "gauge" and family.name.endswith(_RESERVED_SUFFIXES)) or any(
        label in sample.labels for sample in family.samples for label in _RESERVED_LABELS
    )
    if family.type == "histogram" or not is_reserved:
        return family
    untyped = copy(family)
    untyped.name, untyped.type = family.name + "_total" * (family.type == "counter"), "unknown"
    return untyped


class MonotonicCounters:
    """Keeps cluster-wide counters from decreasing when a node leaves.

    Prometheus would treat a decrease as a counter reset, and count the remaining nodes' totals
    again.
    """

    def __init__(self) -> None:
        self._lock = Lock()
        self._series: dict[tuple[Any, ...], tuple[float, float]] = {}
        """For each series, its last reported value and the amount that left with departed nodes."""

    def adjust(self, families: Iterable[Metric], *, is_complete: bool) -> list[Metric]:
        """Return the adjusted metrics. If a live node did not reply, return only the gauges."""
        selected = [each for each in families if is_complete or each.type == "gauge"]
        with self._lock:
            for family in selected:
                if family.type != "gauge":
                    family.samples = list(self._adjust_samples(family))
        return selected

    def _adjust_samples(self, family: Metric) -> Iterator[Sample]:
        has_fallen = False
        for sample in family.samples:
            key = (sample.name, *sorted(sample.labels.items()))
            last, lost = self._series.get(key, (0.0, 0.0))
            # A negative observation lowers a histogram's sum, so follow the preceding count.
            if sample.name != f"{family.name}_sum":
                has_fallen = sample.value < last
            if has_fallen:
                lost += last - sample.value
            self._series[key] = sample.value, lost
            yield sample._replace(value=sample.value + lost)


class _Families:
    def __init__(self, metrics: Iterable[Metric]) -> None:
        self._metrics = metrics

    def collect(self) -> Iterable[Metric]:
        return self._metrics


def families(results: dict[str, Any]) -> Iterator[Metric]:
    """Yield the built-in and the user metrics for a node's query results."""
    built_in = list(_built_in(results))
    yield from built_in
    yield from user_metrics(results["own"], built_in)


def _built_in(results: dict[str, Any]) -> Iterator[Metric]:
    nodes = results["status"]["nodes"]
    yield _gauge("nodes", "Nodes by state", ("State",), _counted((row["state"],) for row in nodes))
    yield _gauge("resources", "Resources of the nodes", ("Name", "State"), _resources(nodes))
    stores = [each["store"] for each in results["status"]["status_of"].values()]
    yield _gauge(
        "object_store_memory",
        "Bytes of objects by location",
        ("Location",),
        {
            ("MMAP_SHM",): sum(each["used_bytes"] for each in stores),
            ("SPILLED",): sum(each["spill_bytes"] for each in stores),
        },
    )
    capacity = sum(each["capacity_bytes"] for each in stores)
    yield _gauge("object_store_capacity", "Bytes of shared memory", (), {(): capacity})
    yield from _host_metrics(nodes)
    yield from _gpu_metrics(results["status"]["devices"], nodes)
    tasks = {(name, state): float(count) for (name, _kind, state), count in results["tasks"]}
    yield _gauge("tasks", "Waiting and running tasks and calls", ("Name", "State"), tasks)
    yield _gauge("actors", "Actors", ("Name", "State"), {tuple(k): n for k, n in results["actors"]})
    yield from _functions(results["functions"])
    errors = {tuple(key): count for key, count in results["errors"]}
    yield _gauge("error_kinds", "Errors and deaths by kind", ("Kind", "Name", "Type"), errors)
    # The first status is that of the local node.
    for status in islice(results["status"]["status_of"].values(), 1):
        yield from autoscaler_families([TypeStatus(**row) for row in status.get("autoscaler", ())])
    yield from _stalls(results["status"]["stalled_actors"])
    shed = sum(each["calls_shed"] for each in results["status"]["status_of"].values())
    yield CounterMetricFamily("zray_calls_shed", "Calls that overloaded actors have skipped", shed)
    yield _limits_reached(results["status"]["status_of"].values())
    problems = len(results["status"]["problems"])
    yield _gauge("problems", "Problems that need attention", (), {(): problems})


def _limits_reached(statuses: Iterable[dict[str, Any]]) -> Metric:
    text = "Times that a node process has reached a limit"
    family = CounterMetricFamily("zray_limit_reached", text, labels=["Module", "Limit"])
    sums: dict[tuple[str, str], int] = {}
    for status in statuses:
        for module, limit, count in status["limits_reached"]:
            sums[module, limit] = sums.get((module, limit), 0) + count
    for labels, count in sums.items():
        family.add_metric(labels, count)
    return family


def _stalls(rows: list[dict[str, Any]]) -> Iterator[Metric]:
    yield _gauge("actors_stalled", "Actors whose waiting calls do not advance", (), {(): len(rows)})
    longest: dict[tuple[str, str], float] = {}
    for row in rows:
        labels = row["class_name"], row["name"]
        longest[labels] = max(longest.get(labels, 0.0), row["stalled_s"])
    text = "Time since the queue of a stalled actor last advanced"
    yield _gauge("actor_stalled_seconds", text, ("Name", "ActorName"), longest)


class _Series(NamedTuple):
    """One series of a user's metric: a row of zray/protocol/metrics.py, and its time."""

    kind: int
    name: str
    text: str
    tags: list[list[str]]
    boundaries: list[float]
    values: list[float]
    changed_at: float


class _FamilyKey(NamedTuple):
    type: str
    name: str


def user_metrics(nodes: list[list[list[Any]]], built_in: Iterable[Metric] = ()) -> Iterator[Metric]:
    """Yield the user metrics, summed over all nodes. A gauge has its latest value."""
    by_family: dict[_FamilyKey, dict[frozenset[tuple[str, str]], _Series]] = {}
    for series in (_Series(*row) for rows in nodes for row in rows):
        name = f"zray_{series.name}"
        name = name.removesuffix("_total") if series.kind == COUNTER else name
        by_labels = by_family.setdefault(_FamilyKey(_TYPES[series.kind], name), {})
        # For Prometheus labels have no order, and an empty label is no label.
        labels = frozenset(item for item in _labels(series).items() if item[1])
        by_labels[labels] = _merged(by_labels.get(labels), series)
    names = _unique_names(by_family, built_in)
    for key, by_labels in by_family.items():
        texts = (each.text for each in by_labels.values() if each.text.strip())
        family = Metric(names[key], next(texts, f"A {key.type} of a program"), key.type)
        for series in by_labels.values():
            _add_samples(family, series)
        yield family


def _merged(known: _Series | None, new: _Series) -> _Series:
    if known is None:
        return new
    latest = known if known.changed_at > new.changed_at else new
    if new.kind == GAUGE or known.boundaries != new.boundaries:
        return latest  # A new program may use other boundaries than the last one.
    return latest._replace(values=[a + b for a, b in zip(known.values, new.values, strict=True)])


def _labels(series: _Series) -> dict[str, str]:
    """Return a series's tags. One with a reserved name gets the prefix that Prometheus uses."""
    tags, labels = {key: value for key, value in series.tags}, {}
    for key, value in tags.items():
        if key.startswith("__") or (series.kind == HISTOGRAM and key in _RESERVED_LABELS):
            while key in tags or key in labels:
                key = f"exported_{key}"
        labels[key] = value
    return labels


def _unique_names(keys: Iterable[_FamilyKey], built_in: Iterable[Metric]) -> dict[_FamilyKey, str]:
    """Return a name for each family: its own if that is free, else one with zray_user_ in front."""
    taken = {each.name + suffix for each in built_in for suffix in _SUFFIXES[each.type]}
    order = list(_TYPES.values())
    pending = deque((key, key.name) for key in sorted(keys, key=lambda k: (order.index(k.type), k)))
    names: dict[_FamilyKey, str] = {}
    while pending:
        key, name = pending.popleft()
        occupied = {name + suffix for suffix in _SUFFIXES[key.type]}
        if occupied & taken:
            pending.append((key, name.replace("zray", "zray_user", 1)))
        else:
            names[key] = name
            taken |= occupied
    return names


def _add_samples(family: Metric, series: _Series) -> None:
    labels = _labels(series)
    if series.kind != HISTOGRAM:
        family.add_sample(family.name + _SUFFIXES[family.type][0], labels, series.values[0])
        return
    *counts, total = series.values
    # An infinite boundary is the +Inf bucket, which every histogram has.
    bounds = [str(each) if each < math.inf else "+Inf" for each in (*series.boundaries, math.inf)]
    for bound, count in dict(zip(bounds, accumulate(counts), strict=True)).items():
        family.add_sample(f"{family.name}_bucket", {**labels, "le": bound}, count)
    family.add_sample(f"{family.name}_count", labels, sum(counts))
    family.add_sample(f"{family.name}_sum", labels, total)


def _functions(rows: list[dict[str, Any]]) -> Iterator[Metric]:
    for column, name, text in (
        ("ran", "tasks_ended", "Tasks and calls that have finished"),
        ("failed", "tasks_failed", "Tasks and calls that have failed"),
        ("busy_s", "tasks_busy_seconds", "Total running time of tasks and calls"),
    ):
        family = CounterMetricFamily(f"zray_{name}", text, labels=["Name"])
        sums: dict[str, float] = {}
        for row in rows:
            sums[row["name"]] = sums.get(row["name"], 0) + row[column]
        for function, value in sums.items():
            family.add_metric([function], value)
        yield family


def _host_metrics(nodes: list[dict[str, Any]]) -> Iterator[Metric]:
    """Yield the hosts' usage, by address because nodes on one host report the same values."""
    by_address = {row["node_ip"]: row for row in nodes if row.get("memory_total_bytes")}
    for column, name, text in (
        ("memory_used_bytes", "node_mem_used", "Bytes of memory in use"),
        ("memory_total_bytes", "node_mem_total", "Bytes of memory"),
        ("cpu_count", "node_cpu_count", "CPUs"),
    ):
        values = {(address,): float(row[column]) for address, row in by_address.items()}
        yield _gauge(name, text, ("ip",), values)
    family = CounterMetricFamily("zray_node_cpu_busy_seconds", "CPU time used", labels=["ip"])
    for address, row in by_address.items():
        family.add_metric([address], row["cpu_busy_s"])
    yield family


def _gpu_metrics(devices: list[dict[str, Any]], nodes: list[dict[str, Any]]) -> Iterator[Metric]:
    """Yield the GPUs' usage. An unknown figure has no series."""
    addresses = {row["node_id"]: row["node_ip"] for row in nodes}
    for column, name, text in (
        ("memory_used_bytes", "node_gpu_memory_used_bytes", "Bytes of a GPU's memory in use"),
        ("memory_total_bytes", "node_gpu_memory_total_bytes", "Bytes of a GPU's memory"),
        ("utilization_percent", "node_gpus_utilization", "Percent of time that a GPU ran a kernel"),
    ):
        values = {
            (addresses[row["node_id"]], row["id"], row["uuid"]): row[column]
            for row in devices
            if row.get(column) is not None
        }
        yield _gauge(name, text, ("ip", "GpuIndex", "GpuUuid"), values)


def _resources(nodes: list[dict[str, Any]]) -> dict[tuple[str, ...], float]:
    amounts: dict[tuple[str, ...], float] = {}
    for row in (row for row in nodes if row["state"] != "DEAD"):
        for name, total in row["resources_total"].items():
            free = row["resources_available"].get(name, 0.0)
            for state, amount in (("AVAILABLE", free), ("USED", total - free)):
                amounts[name, state] = amounts.get((name, state), 0.0) + amount
    return {key: amount for key, amount in amounts.items() if not key[0].startswith("node:")}


def _counted(keys: Iterable[tuple[str, ...]]) -> dict[tuple[str, ...], float]:
    counts: dict[tuple[str, ...], float] = {}
    for key in keys:
        counts[key] = counts.get(key, 0) + 1
    return counts


def _gauge(name: str, text: str, labels: tuple[str, ...], values: Mapping[Any, float]) -> Metric:
    family = GaugeMetricFamily(f"zray_{name}", text, labels=labels)
    for key, value in values.items():
        family.add_metric(key, value)
    return family
