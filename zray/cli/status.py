"""`zray-node status` and `zray-node why`, which print a node's replies as text or JSON."""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Iterator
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
    from rich.table import Table

PROBLEMS_CODE = 4
_ROWS_MAX = knobs.counts(20)
"""The rows of a table. Its caption counts the others."""
_DEVICE_ROWS_MAX = knobs.counts(64)
"""The same limit for the table of devices."""
_HIDDEN_LABELS = (NODE_ID_LABEL, EPHEMERAL_LABEL, LAUNCH_LABEL, NODE_TYPE_LABEL)
_SHARD_COUNTS = {"keys": "keys", "active keys": "active_keys", "timers": "timers"}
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


def _table(title: str, *columns: str) -> Table:
    from rich import box
    from rich.table import Table

    table = Table(title=title, title_justify="left", box=box.SIMPLE_HEAD, title_style="bold")
    for column in columns:
        table.add_column(
            column,
            overflow="fold",
            justify="right"
            if column in ("total", "free", "pid", "count", *_SHARD_COUNTS)
            else "left",
        )
    return table


def _show(report: dict[str, Any]) -> None:
    from rich.console import Console

    console = Console(highlight=False)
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
        _show_resources(console, report)
        _show_load(console, report)
    statuses = list(report["status_of"].values()) or [report]
    if shed := sum(each.get("calls_shed", 0) for each in statuses):  # Release 0.5 sheds none.
        console.print(f"  calls shed: {shed}, which overloaded actors could not finish in time")
    _show_usage(console, statuses)
    _show_devices(console, report["devices"])
    _show_groups(console, report["placement_groups"])
    _show_actors(console, report["actors"])
    _show_shards(console, report["shards"], is_complete=report["shards_are_complete"])
    _show_jobs(console, report["jobs"])


def _show_problems(console: Console, problems: list[str]) -> None:
    if not problems:
        console.print("[green]nothing is wrong[/]")
    for problem in problems:
        console.print(f"! {problem}", style="yellow", markup=False)


def _show_nodes(console: Console, report: dict[str, Any]) -> None:
    columns = ["node", "state", "address", "machine", "CPUs free", "queue", "labels"]
    if is_mixed := len(_releases(report)) > 1:
        columns.insert(2, "zray")
    table = _table("Nodes", *columns)
    table.padding = (0, 1, 0, 0)  # A row of an ordinary node fits into 80 columns.
    for column in table.columns[:-1]:
        column.no_wrap = True  # Ids and addresses are copied into commands.
    # List dead nodes last, newest first, because a long-running cluster has many.
    rows = sorted(
        report["all_nodes"], key=lambda row: (row["state"] == "DEAD", -_dead_start_time(row))
    )
    for row in rows[:_ROWS_MAX]:
        cells = list(_node_cells(row, report))
        if is_mixed:
            cells.insert(2, row["versions"].get("zray", ""))
        table.add_row(*cells)
    if is_mixed and not any(table.columns[-1].cells):
        del table.columns[-1]  # It would not fit beside the releases.
    _note_truncation(table, len(rows))
    console.print(table)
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
        return (row["node_id"], "dead", row["address"].removeprefix("tcp://"), row["node_name"])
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


def _show_resources(console: Console, report: dict[str, Any]) -> None:
    suffix = "" if report["cluster"] is None else " of this node"
    table = _table(f"Resources{suffix}", "resource", "free", "total")
    total, free = report["resources"]["total"], report["resources"]["available"]
    for name, amount in total.items():
        available = free.get(name, 0.0)
        if name == MEMORY:
            table.add_row(name, format_size(available), format_size(amount))
        elif name != STORE:  # The object store has its own row below.
            table.add_row(name, f"{available:g}", f"{amount:g}")
    store = report["store"]
    table.add_row(
        "object store",
        format_size(store["capacity_bytes"] - store["used_bytes"]),
        format_size(store["capacity_bytes"]),
    )
    console.print(table)


def _show_load(console: Console, report: dict[str, Any]) -> None:
    scheduler, objects, store = report["scheduler"], report["object_counts"], report["store"]
    table = _table("Load", "what", "count", "of which")
    workers = scheduler["workers"]
    table.add_row(
        "workers",
        str(sum(workers.values())),
        ", ".join(f"{count} {state}" for state, count in sorted(workers.items())),
    )
    table.add_row("tasks queued", str(scheduler["queued_tasks"]), "")
    table.add_row("tasks running", str(scheduler["running_tasks"]), "")
    speculative = scheduler["second_runs"]
    if speculative["begun"]:
        table.add_row(
            "speculative runs",
            str(speculative["begun"]),
            f"{speculative['ended_first']} ended first;"
            f" {format_duration(speculative['seconds'])}, which"
            f" is {speculative['share']:.1%} of what functions with speculate=True took",
        )
    states = report["actor_counts"]
    table.add_row(
        "actors",
        str(sum(states.values())),
        ", ".join(f"{count} {state.lower()}" for state, count in sorted(states.items())),
    )
    reconstructed = objects["made_again"]
    table.add_row(
        "objects",
        str(objects["objects"]),
        f"{objects['stored_objects']} in shared memory ({format_size(store['used_bytes'])}),"
        f" {objects['spilled_objects']} on disk ({format_size(objects['spilled_bytes'])})"
        + (
            f", {reconstructed} tasks re-executed to reconstruct lost objects"
            if reconstructed
            else ""
        ),
    )
    table.add_row("drivers", str(report["drivers"]), "")
    console.print(table)


def _show_usage(console: Console, statuses: list[dict[str, Any]]) -> None:
    """Show the functions whose resource usage differs greatly from their request."""
    by_name = {use["name"]: use["text"] for status in statuses for use in status.get("uses", ())}
    if by_name:
        table = _table("Requested and used", "function or class", "")
        for name, text in list(by_name.items())[:_ROWS_MAX]:
            table.add_row(name, text)
        _note_truncation(table, len(by_name))
        console.print(table)


def _show_devices(console: Console, devices: list[dict[str, Any]]) -> None:
    from rich.markup import escape

    if not devices:
        return
    table = _table("Devices", "node", "device", "free", "held by")
    table.columns[0].no_wrap = True
    if len(devices) > _DEVICE_ROWS_MAX:
        knobs.reached("_DEVICE_ROWS_MAX")
        devices = sorted(devices, key=lambda row: not row["holders"])
    for row in devices[:_DEVICE_ROWS_MAX]:
        holders = escape("\n".join(each["text"] for each in row["holders"]))
        table.add_row(row["node_id"], f"{row['resource']} {row['id']}", f"{row['free']:g}", holders)
    _note_truncation(table, len(devices))
    console.print(table)


def _show_groups(console: Console, groups: list[dict[str, Any]]) -> None:
    from rich.markup import escape

    if not groups:
        return
    table = _table("Placement groups", "name or id", "state", "strategy", "bundles")
    for row in sorted(groups, key=lambda row: row["state"] == "CREATED")[:_ROWS_MAX]:
        table.add_row(
            escape(row["name"] or row["placement_group_id"]),
            row["state"].lower(),
            row["strategy"],
            escape("\n".join(describe_bundles(row))),
        )
    _note_truncation(table, len(groups))
    console.print(table)


def _show_actors(console: Console, actors: list[dict[str, Any]]) -> None:
    alive = [actor for actor in actors if actor["state"] != "DEAD"]
    if not alive:
        return
    table = _table("Actors", "name", "class", "state", "namespace", "id")
    # List named actors first, because users look for those.
    for actor in sorted(alive, key=lambda row: (not row["name"], row["name"]))[:_ROWS_MAX]:
        init_s = actor["init_s"]
        kind = " (detached)" if actor["detached"] else ""
        if actor["served_by_pid"]:
            kind = f" (served by pid {actor['served_by_pid']})"
        table.add_row(
            actor["name"] + kind,
            actor["class_name"],
            actor["state"].lower()
            if init_s is None
            else f"in __init__ for {format_duration(init_s)}",
            actor["namespace"] if actor["name"] else "",
            actor["actor_id"],
        )
    _note_truncation(table, len(alive))
    console.print(table)


def _show_shards(console: Console, shards: list[dict[str, Any]], *, is_complete: bool) -> None:
    from rich.markup import escape

    if not shards:
        return
    table = _table("Keyed actors", "shard", "class", "node", *_SHARD_COUNTS)
    for row in shards[:_ROWS_MAX]:
        counts = (str(row[name]) for name in _SHARD_COUNTS.values())
        table.add_row(escape(row["name"]), escape(row["class_name"]), row["node_id"], *counts)
    _note_truncation(table, len(shards))
    console.print(table)
    totals = (f"{sum(row[name] for row in shards)} {text}" for text, name in _SHARD_COUNTS.items())
    note = "" if is_complete else "; some workers have not replied"
    console.print(f"  {len(shards)} shards: {', '.join(totals)}{note}")


def _show_jobs(console: Console, jobs: list[dict[str, Any]]) -> None:
    from rich.markup import escape

    if not jobs:
        return
    table = _table("Jobs", "job", "state", "exit", "pid", "began", "took", "program")
    table.padding = (0, 1, 0, 0)
    table.columns[0].no_wrap = table.columns[1].no_wrap = True
    for job in sorted(jobs, key=lambda row: (bool(row["ended_at"]), -row["started_at"]))[
        :_ROWS_MAX
    ]:
        began = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(job["started_at"]))
        end = job["ended_at"] or time.time()
        table.add_row(
            job["job_id"],
            job["state"],
            "" if job["exit_code"] is None else str(job["exit_code"]),
            str(job["pid"]),
            began,
            format_duration(end - job["started_at"]),
            escape(job["entrypoint"]),
        )
    _note_truncation(table, len(jobs))
    console.print(table)


def _note_truncation(table: Table, count: int) -> None:
    if count > table.row_count:
        if table.row_count == _ROWS_MAX:
            knobs.reached("_ROWS_MAX")
        table.caption = f"and {count - table.row_count} more: see --json"
