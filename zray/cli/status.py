"""`zray-node status` and `zray-node why`, which print a node's replies as text or JSON."""

import json
import textwrap
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from zray.cli.journal_copies import under_replicated
from zray.launch.admin_client import AdminClient
from zray.launch.config import stall_threshold_s
from zray.protocol import knobs
from zray.protocol.autoscaling import EPHEMERAL_LABEL, LAUNCH_LABEL, NODE_TYPE_LABEL, TypeStatus
from zray.protocol.labels import NODE_ID_LABEL
from zray.protocol.limits import QUERY_ROWS_MAX
from zray.protocol.units import MEMORY, STORE
from zray.util.explanations import Why, describe_bundles


def why(directory: str, target: str, *, as_json: bool) -> int:
    """Print the reasons why ``target`` waits, and return the exit code."""
    with AdminClient(directory) as client:
        explanation = Why(client.query("why", id=target)["steps"])
    print(
        json.dumps({"steps": explanation.steps, "deadlock": explanation.is_deadlock})
        if as_json
        else explanation
    )
    return 0


if TYPE_CHECKING:
    from rich.console import Console

PROBLEMS_CODE = 4
_ROWS_MAX = knobs.counts(20)
"""The rows of a table. Its caption counts the others."""
_DEVICE_ROWS_MAX = knobs.counts(64)
"""The same limit for the table of devices."""
_HIDDEN_LABELS = (NODE_ID_LABEL, EPHEMERAL_LABEL, LAUNCH_LABEL, NODE_TYPE_LABEL)
_SHARD_COUNTS = {"keys": "keys", "active keys": "active_keys", "timers": "timers"}
_NUMBER_COLUMNS = ("total", "free", "pid", "count", "memory", "busy", *_SHARD_COUNTS)
_FOLDED_COLUMNS = (
    *("machine", "labels", "resource", "of which", "function or class", "usage", "device"),
    *("held by", "bundles", "name", "class", "namespace", "shard", "began", "program"),
)
"""The columns whose cells may take several lines."""
_QUERIES = ("status", "nodes", "workers", "actors", "tasks", "objects")


def status(
    directory: str, *, as_json: bool, check: bool = False, stall_s: float | None = None
) -> int:
    """Print the state of the cluster of the node in ``directory``, and return the exit code.

    With ``check``, the exit code is PROBLEMS_CODE if there are problems.
    """
    with AdminClient(directory) as client:
        replies = {query: client.query(query) for query in _QUERIES}
        cluster_status = client.query("cluster_status", stall_s=stall_threshold_s(stall_s))
        shards = client.query("shards")
        jobs = client.query("state", of="jobs", limit=QUERY_ROWS_MAX, detail=True)["rows"]
        groups = _rows(client, "placement_groups", ["state", "!=", "REMOVED"])
        if _is_remote(replies["status"]):
            actors = client.query("state", of="actors", limit=QUERY_ROWS_MAX, detail=True)["rows"]
            replies["actors"] = [_actor(row) for row in actors]
        _add_init_times(client, replies["actors"])
    report = {
        **replies.pop("status"),
        **replies,
        "jobs": [_job(row) for row in jobs],
        "devices": cluster_status["devices"],
        "placement_groups": groups,
        "shards": shards["rows"],
        "shards_are_complete": not shards["missing"],
        "problems": cluster_status["problems"],
        "stalled_actors": cluster_status["stalled_actors"],
        "under_replicated_actors": under_replicated(cluster_status),
        "missing": cluster_status["missing"],
        "all_nodes": cluster_status["nodes"],
        "status_of": cluster_status["status_of"],
    }
    if as_json:
        print(json.dumps(report, indent=2))
    else:
        _show(report)
    return PROBLEMS_CODE if check and report["problems"] else 0


def _rows(client: AdminClient, table: str, *filters: list[str]) -> list[dict[str, Any]]:
    reply = client.query("state", of=table, filters=[*filters], limit=QUERY_ROWS_MAX, detail=True)
    rows: list[dict[str, Any]] = reply["rows"]
    return rows


def _add_init_times(client: AdminClient, actors: list[dict[str, Any]]) -> None:
    """Set "init_s" of each actor to the time for which its __init__ has run, or to None."""
    since_ms = {}
    if any(actor["state"] not in ("ALIVE", "DEAD") for actor in actors):
        calls = _rows(client, "tasks", ["state", "=", "RUNNING"], ["type", "=", "ACTOR_TASK"])
        since_ms = {row["task_id"]: row["since_ms"] for row in calls}
    for actor in actors:
        started_ms = since_ms.get(actor["actor_id"])  # An __init__ has the id of its actor.
        actor["init_s"] = started_ms and max(0.0, time.time() - started_ms / 1000)


def _is_remote(status: dict[str, Any]) -> bool:
    """Return whether a status is that of a client node, which has no resources or work to show."""
    return status["cluster"] is not None and status["cluster"]["role"] != "node"


def _actor(row: dict[str, Any]) -> dict[str, Any]:
    """Convert a row of the state API to the keys of `status --json`."""
    return {
        **{name: row[name] for name in ("actor_id", "class_name", "state", "name", "job_id")},
        "namespace": row["ray_namespace"],
        "incarnation": row["num_restarts"],
        "worker": row["worker_id"],
        "detached": row["is_detached"],
        "served_by_pid": row["pid"] if row["is_served"] else 0,
    }


def _job(row: dict[str, Any]) -> dict[str, Any]:
    """Convert a row of the state API to the keys of `status --json`."""
    same = ("job_id", "entrypoint", "exit_code", "node_id", "is_detached", "message")
    return {
        **{name: row[name] for name in same},
        "state": row["status"].lower(),
        "pid": row["driver_pid"],
        "started_at": row["start_time"] / 1000,
        "ended_at": row["end_time"] / 1000,
    }


def format_size(nbytes: float) -> str:
    for unit in ("B", "KiB", "MiB", "GiB"):
        if nbytes < 1024:
            return f"{nbytes:.3g} {unit}" if unit != "B" else f"{int(nbytes)} B"
        nbytes /= 1024
    return f"{nbytes:.3g} TiB"


def format_duration(seconds: float) -> str:
    for unit, step, below in (("d", 86400, "h"), ("h", 3600, "min"), ("min", 60, "s")):
        if seconds >= step:
            rest = {"h": 3600, "min": 60, "s": 1}[below]
            return f"{int(seconds // step)} {unit} {int(seconds % step // rest)} {below}"
    return f"{seconds:.1f} s"


def format_time(seconds: float) -> str:
    moment = time.localtime(seconds)
    is_today = moment[:3] == time.localtime()[:3]
    return time.strftime("%H:%M:%S" if is_today else "%m-%d %H:%M:%S", moment)


def _print_table(
    title: str, headers: Sequence[str], rows: Sequence[Sequence[str]], count: int = 0
) -> None:
    """Print a table with the first rows of ``count``."""
    from zray.cli.tables import Column, print_table

    columns = [
        Column(
            header,
            cells,
            is_whole=header not in _FOLDED_COLUMNS,
            is_number=header in _NUMBER_COLUMNS,
        )
        for header, *cells in zip(headers, *rows, strict=True)
    ]
    more = count - len(rows)
    if more > 0 and len(rows) == _ROWS_MAX:
        knobs.reached("_ROWS_MAX")
    print()
    print_table(columns, title=title, caption=f"and {more} more: see --json" if more > 0 else "")


def _show(report: dict[str, Any]) -> None:
    from rich.console import Console

    from zray.cli.tables import terminal_width

    console = Console(highlight=False, width=terminal_width())
    if is_remote := _is_remote(report):
        console.print(f"cluster at {report['cluster']['gcs']}", style="bold", markup=False)
    else:
        console.print(
            f"[bold]node {report['node']}[/] at {report['directory']}, pid {report['pid']},"
            f" up {format_duration(report['uptime_s'])}"
        )
    _show_problems(console, report["problems"])
    if report["cluster"] is not None:
        _show_nodes(console, report)
    console.print(f"  release: {_release_text(report)}", markup=False)
    for row in report["autoscaler"]:  # The errors are among the problems.
        console.print(f"  autoscaler: {TypeStatus(**row)._replace(error='')}", markup=False)
    if not is_remote:
        _show_resources(report)
        _show_load(report)
    statuses = list(report["status_of"].values()) or [report]
    if shed := sum(each["calls_shed"] for each in statuses):
        console.print(f"  calls shed: {shed}, which overloaded actors could not finish in time")
    _show_usage(statuses)
    _show_devices(report["devices"])
    _show_groups(report["placement_groups"])
    _show_actors(report["actors"])
    _show_shards(console, report["shards"], is_complete=report["shards_are_complete"])
    _show_jobs(report["jobs"])


def _show_problems(console: Console, problems: list[str]) -> None:
    if not problems:
        console.print("[green]nothing is wrong[/]")
    for problem in problems:
        console.print(f"! {problem}", style="yellow", markup=False)


def _show_nodes(console: Console, report: dict[str, Any]) -> None:
    headers = ["node", "state", "address", "machine", "CPUs free", "queue", "labels"]
    # List dead nodes last, newest first, because a long-running cluster has many.
    nodes = sorted(
        report["all_nodes"], key=lambda row: (row["state"] == "DEAD", -_dead_start_time(row))
    )
    rows = [list(_node_cells(node, report)) for node in nodes[:_ROWS_MAX]]
    if len(_releases(report)) > 1:
        headers.insert(2, "zray")
        for cells, node in zip(rows, nodes, strict=False):
            cells.insert(2, node["versions"].get("zray", ""))
    if not any(cells[-1] for cells in rows):
        headers, rows = headers[:-1], [cells[:-1] for cells in rows]
    _print_table("Nodes", headers, rows, len(nodes))
    print()
    voters = report["cluster"]["voters"]
    if len(voters) > 1:
        leader = report["cluster"]["gcs"] or "no node at the moment"
        console.print(f"  tables: at {', '.join(sorted(voters))}, led by {leader}")
    console.print(f"  objects: {_transfer_mode(report['all_nodes'])}", markup=False)
    for line in _direct_links(report["status_of"]):
        console.print(f"  direct links: {line}", markup=False, soft_wrap=True)
    totals = report["cluster"]["resources"]
    console.print(
        "  all nodes: "
        + ", ".join(
            f"{totals['available'].get(name, 0.0):g} of {amount:g} {name} free"
            for name, amount in totals["total"].items()
            if name not in (MEMORY, STORE)
        )
    )
    console.print(f"             {_cluster_totals(list(report['status_of'].values()))}")


def _releases(report: dict[str, Any]) -> Counter[str]:
    """Count the living nodes of each release."""
    living = (row for row in report["all_nodes"] if row["state"] != "DEAD")
    return Counter(row["versions"].get("zray", "?") for row in living)


def _release_text(report: dict[str, Any]) -> str:
    counts, current = _releases(report), report["cluster_version"]
    if len(counts) > 1:
        text = ", ".join(f"zray {name} on {count}" for name, count in sorted(counts.items()))
        text += " of the nodes"
    else:
        text = f"zray {next(iter(counts), report['release'])}"
        text += " on all nodes" if report["cluster"] else ""
    text += f"; cluster version {current or 'unknown'}"
    protocols = [each["protocol"] for each in report["status_of"].values()]
    if len(counts) == 1 and 0 < current < min(protocols, default=0):
        text += ", which `zray-node cluster-version --raise` raises"
    return text


def _transfer_mode(rows: list[dict[str, Any]]) -> str:
    """Return a line that says between which nodes objects are encrypted, and on how many lanes."""
    known = [row for row in rows if row.get("transfer_lanes")]
    plain = [row["node_id"] for row in known if row["plain_port"]]
    if not known:
        return "no node has reported its settings"
    if len(plain) == len(known):
        mode = "NOT encrypted (encrypt_objects=false)"
    elif len(plain) > 1:
        mode = f"NOT encrypted between {', '.join(plain)}, and encrypted otherwise"
    elif plain:
        mode = f"encrypted, because only {plain[0]} has encrypt_objects=false"
    else:
        mode = "encrypted" if known[0]["encrypt_objects"] else "not encrypted (no keys)"
    counts = sorted({row["transfer_lanes"] for row in known})
    span = f"{counts[0]} to {counts[-1]}" if len(counts) > 1 else str(counts[0])
    return f"{mode}; transfer_lanes is {span}"


def _direct_links(status_of: dict[str, Any]) -> Iterator[str]:
    """Yield the number of links, and each reason why calls take the slower relay."""
    rows = {
        node: row
        for node, status in status_of.items()
        if (row := (status["cluster"] or {}).get("direct_links"))
        and status["cluster"]["role"] == "node"
    }
    if rows:
        off = [node for node, row in rows.items() if not row["port"]]
        count = sum(row["open"] for row in rows.values()) // 2
        yield (
            "off"
            if len(off) == len(rows)
            else f"{count} open" + "".join(f", off on {each}" for each in off)
        )
    for node, row in rows.items():
        if row["error"]:
            yield f"node {node} has no certificate ({row['error']}), so its calls take the relay"
        for other, error in row["blocked"].items():
            yield (
                f"node {node} cannot connect to the direct port of node {other} ({error}), so their"
                " calls take the slower relay: open that port, or set --direct-port"
            )


def _cluster_totals(statuses: list[dict[str, Any]]) -> str:
    """Return a line with the totals over all nodes."""
    tasks = sum(each["scheduler"]["queued_tasks"] for each in statuses)
    running = sum(each["scheduler"]["running_tasks"] for each in statuses)
    actors = sum(sum(each["actor_counts"].values()) for each in statuses)
    objects = sum(each["object_counts"]["objects"] for each in statuses)
    used = sum(each["store"]["used_bytes"] for each in statuses)
    spilled = sum(each["object_counts"]["spilled_bytes"] for each in statuses)
    return (
        f"{tasks} tasks queued, {running} running; {actors} actors; {objects}"
        f" objects, {format_size(used)}"
        f" in shared memory, {format_size(spilled)} on disk"
    )


def _dead_start_time(row: dict[str, Any]) -> int:
    started_ms: int = row["start_time_ms"]
    return started_ms if row["state"] == "DEAD" else 0


def _node_cells(row: dict[str, Any], report: dict[str, Any]) -> tuple[str, ...]:
    if row["state"] == "DEAD":
        address = row["address"].removeprefix("tcp://")
        return row["node_id"], "dead", address, row["node_name"], "", "", ""
    free = row["resources_available"].get("CPU", 0.0)
    total = row["resources_total"].get("CPU", 0.0)
    here = " (here)" if row["node_id"] == report["node"] else ""
    return (
        row["node_id"],
        "head" if row["is_head_node"] and row["state"] == "ALIVE" else row["state"].lower(),
        row["address"].removeprefix("tcp://"),
        row["node_name"] + here,
        f"{free:g} of {total:g}",
        str(row["queued_tasks"]),
        ", ".join(
            f"{name}={value}"
            for name, value in sorted(row["labels"].items())
            if name not in _HIDDEN_LABELS
        ),
    )


def _show_resources(report: dict[str, Any]) -> None:
    rows = []
    total, free = report["resources"]["total"], report["resources"]["available"]
    for name, amount in total.items():
        available = free.get(name, 0.0)
        if name == MEMORY:
            rows.append((name, format_size(available), format_size(amount)))
        elif name != STORE:  # The object store has its own row below.
            rows.append((name, f"{available:g}", f"{amount:g}"))
    capacity, used = report["store"]["capacity_bytes"], report["store"]["used_bytes"]
    rows.append(("object store", format_size(capacity - used), format_size(capacity)))
    suffix = "" if report["cluster"] is None else " of this node"
    _print_table(f"Resources{suffix}", ("resource", "free", "total"), rows)


def _show_load(report: dict[str, Any]) -> None:
    scheduler, objects, store = report["scheduler"], report["object_counts"], report["store"]
    rows = [
        ("workers", *_total_and_parts(scheduler["workers"])),
        ("tasks running", str(scheduler["running_tasks"]), ""),
        ("tasks queued", str(scheduler["queued_tasks"]), ""),
    ]
    speculative = scheduler["second_runs"]
    if speculative["begun"]:
        outcome = (
            f"{speculative['ended_first']} ended first;"
            f" {format_duration(speculative['seconds'])}, which"
            f" is {speculative['share']:.1%} of what functions with speculate=True took"
        )
        rows.append(("speculative runs", str(speculative["begun"]), outcome))
    places = (
        f"{objects['stored_objects']} in shared memory ({format_size(store['used_bytes'])}),"
        f" {objects['spilled_objects']} on disk ({format_size(objects['spilled_bytes'])})"
    )
    if reconstructed := objects["made_again"]:
        places += f", {reconstructed} tasks re-executed to reconstruct lost objects"
    rows += [
        ("actors", *_total_and_parts(report["actor_counts"])),
        ("objects", str(objects["objects"]), places),
        ("drivers", str(report["drivers"]), ""),
    ]
    _print_table("Load", ("what", "count", "of which"), rows)


def _total_and_parts(by_state: dict[str, int]) -> tuple[str, str]:
    parts = (f"{count} {state.lower()}" for state, count in sorted(by_state.items()))
    return str(sum(by_state.values())), ", ".join(parts)


def _show_usage(statuses: list[dict[str, Any]]) -> None:
    """Show the functions whose resource usage differs greatly from their request."""
    by_name = {use["name"]: use["text"] for status in statuses for use in status.get("uses", ())}
    if by_name:
        rows = list(by_name.items())[:_ROWS_MAX]
        _print_table("Requested and used", ("function or class", "usage"), rows, len(by_name))


def _show_devices(devices: list[dict[str, Any]]) -> None:
    from zray.cli.tables import terminal_width

    if not devices:
        return
    if len(devices) > _DEVICE_ROWS_MAX:
        knobs.reached("_DEVICE_ROWS_MAX")
        devices = sorted(devices, key=lambda row: not row["holders"])
    rows = [
        (
            row["node_id"],
            f"{row['resource']} {row['id']}",
            f"{row['free']:g}",
            *_usage_cells(row),
            "\n".join(each["text"] for each in row["holders"]),
        )
        for row in devices[:_DEVICE_ROWS_MAX]
    ]
    headers = ("node", "device", "free", "memory", "busy", "held by")
    _print_table("Devices", headers, rows, len(devices))
    nodes_by_note: dict[str, dict[str, None]] = {}
    for row in devices[:_DEVICE_ROWS_MAX]:
        if note := row.get("usage_note"):
            nodes_by_note.setdefault(note, {})[row["node_id"]] = None
    for note, (first, *others) in nodes_by_note.items():
        text = f"unknown on node {first}{f' and {len(others)} more' if others else ''}: {note}"
        print(textwrap.fill(text, terminal_width(), initial_indent=" ", subsequent_indent=" "))


def _usage_cells(device: dict[str, Any]) -> tuple[str, str]:
    """Return a device's memory and utilization as text. Rows of release 0.6 have neither."""
    used, busy = device.get("memory_used_bytes"), device.get("utilization_percent")
    memory = "unknown"
    if used is not None:
        memory = f"{used / 2**30:.1f}/{device['memory_total_bytes'] / 2**30:.1f} GiB"
    return memory, "unknown" if busy is None else f"{busy} %"


def _show_groups(groups: list[dict[str, Any]]) -> None:
    if not groups:
        return
    rows = [
        (
            row["name"] or row["placement_group_id"],
            row["state"].lower(),
            row["strategy"],
            "\n".join(describe_bundles(row)),
        )
        for row in sorted(groups, key=lambda row: row["state"] == "CREATED")[:_ROWS_MAX]
    ]
    headers = ("name or id", "state", "strategy", "bundles")
    _print_table("Placement groups", headers, rows, len(groups))


def _show_actors(actors: list[dict[str, Any]]) -> None:
    alive = [actor for actor in actors if actor["state"] != "DEAD"]
    if not alive:
        return
    # Running actors come first, and among them the named ones, because users look for those.
    alive.sort(
        key=lambda row: (
            row["state"] != "ALIVE" and row["init_s"] is None,
            not row["name"],
            row["name"],
        )
    )
    rows = [_actor_cells(actor) for actor in alive[:_ROWS_MAX]]
    _print_table("Actors", ("name", "class", "state", "namespace", "id"), rows, len(alive))


def _actor_cells(actor: dict[str, Any]) -> tuple[str, ...]:
    init_s = actor["init_s"]
    kind = " (detached)" if actor["detached"] else ""
    if actor["served_by_pid"]:
        kind = f" (served by pid {actor['served_by_pid']})"
    return (
        actor["name"] + kind,
        actor["class_name"],
        actor["state"].lower() if init_s is None else f"in __init__ for {format_duration(init_s)}",
        actor["namespace"] if actor["name"] else "",
        actor["actor_id"],
    )


def _show_shards(console: Console, shards: list[dict[str, Any]], *, is_complete: bool) -> None:
    if not shards:
        return
    rows = [
        (
            *(row[name] for name in ("name", "class_name", "node_id")),
            *(str(row[name]) for name in _SHARD_COUNTS.values()),
        )
        for row in shards[:_ROWS_MAX]
    ]
    _print_table("Keyed actors", ("shard", "class", "node", *_SHARD_COUNTS), rows, len(shards))
    totals = (f"{sum(row[name] for row in shards)} {text}" for text, name in _SHARD_COUNTS.items())
    note = "" if is_complete else "; some workers have not replied"
    console.print(f"\n  {len(shards)} shards: {', '.join(totals)}{note}")


def _show_jobs(jobs: list[dict[str, Any]]) -> None:
    if not jobs:
        return
    ordered = sorted(jobs, key=lambda row: (bool(row["ended_at"]), -row["started_at"]))
    rows = [
        (
            job["job_id"],
            job["state"],
            "" if job["exit_code"] is None else str(job["exit_code"]),
            str(job["pid"]),
            format_time(job["started_at"]),
            format_duration((job["ended_at"] or time.time()) - job["started_at"]),
            job["entrypoint"],
        )
        for job in ordered[:_ROWS_MAX]
    ]
    headers = ("job", "state", "exit", "pid", "began", "took", "program")
    _print_table("Jobs", headers, rows, len(jobs))
