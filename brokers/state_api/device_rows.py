"""Builds the rows of devices, with their usage and holders, for the status and the dashboard.

A node knows which workers hold its devices. Only the node that has leased a worker knows what runs
there, so each node also reports the names of its work, and merge() joins the two.
"""

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

from zray.protocol.accelerators import device_kind
from zray.protocol.units import RESOURCE_UNITS

from ..actor_manager.manager import STARTING
from ..resources.bundles import group_of, without_group
from .device_usage import unknown_usage

if TYPE_CHECKING:
    from ..actor_manager.manager import Actor
    from ..node import Node
    from ..resources.node_resources import Grant

Row = dict[str, Any]

_OLDER_NODE = unknown_usage("the node's release is 0.6 or older, and reports no usage")


def report(node: Node) -> Row:
    """Return this node's devices, and its work on any node's devices by worker id."""
    rows: dict[str, Row] = {
        device: {
            "node_id": node.node_id.hex(),
            "resource": (kind := device_kind(device)),
            "id": device.removeprefix(f"{kind}:"),
            "free": free / RESOURCE_UNITS,
            "holders": [],
            **node.device_usage.columns(device),
        }
        for device, free in node.resources.devices.items()
    }
    for grant, columns in _grants(node) if rows else ():
        for device in grant.gpu_ids:
            share = min(1.0, without_group(grant.amounts)[device_kind(device)] / RESOURCE_UNITS)
            holder = {"share": share, "placement_group_id": group_of(grant.amounts).hex()}
            holder |= {"name": "", "actor_id": "", "worker_id": "", "pid": 0, "note": ""}
            rows[device]["holders"].append(holder | columns)
    return {"rows": list(rows.values()), "work": dict(_work(node))}


def _grants(node: Node) -> Iterator[tuple[Grant, Row]]:
    def process_columns(worker_id: bytes) -> Row:
        process = node.workers.by_process.get(worker_id)
        return {"worker_id": worker_id.hex(), "pid": 0 if process is None else process.pid}

    for bundle in node.placement_groups.reservations.bundles.values():
        spec, group = node.placement_groups.table.specs.get(bundle.group), bundle.group.hex()
        name = f"{bundle.index} of {spec.name if spec is not None and spec.name else group}"
        yield bundle.grant, {"kind": "bundle", "name": name, "placement_group_id": group}
    for worker_id, worker in node.scheduler.workers.items():
        if worker.grant is not None:
            yield worker.grant, {"kind": "worker", **process_columns(worker_id)}
    for actor in node.actor_manager.actors.values():
        if actor.grant is not None and actor.grant.gpu_ids:  # It runs in a shared worker.
            yield actor.grant, {**process_columns(actor.worker or b""), **_actor_columns(actor)}
    for worker_id, held in node.scheduler.exiting_workers.held.items():
        note = f"its processes have been exiting for {max(0, node.loop.now - held.since):.1f} s"
        if held.lingers_for is not None:
            why = "its subprocesses still run" if held.has_subprocesses else "max_calls keeps it"
            note = f"it is idle, and {why}"
        yield held.grant, {"kind": "worker", **process_columns(worker_id), "note": note}


def _work(node: Node) -> Iterator[tuple[str, Row]]:
    manager = node.actor_manager
    for worker_id, worker in node.scheduler.workers.items():
        if worker.grant.gpu_ids if worker.grant is not None else worker.gpu_ids:
            for actor in filter(
                None, map(manager.actors.get, manager.by_worker.get(worker_id, ()))
            ):
                yield worker_id.hex(), _actor_columns(actor)
            if worker.outstanding:
                work = worker.outstanding[0]
                yield worker_id.hex(), {"kind": "task", "name": work.name_of(work.low)}


def _actor_columns(actor: Actor) -> Row:
    class_name, name = actor.spec.class_name, actor.spec.name
    return {
        "kind": "actor",
        "name": f'{class_name} "{name}"' if name else class_name,
        "actor_id": actor.actor.hex(),
        "note": "in __init__" if actor.state == STARTING else "",
    }


def merge(reports: Iterable[Row]) -> list[Row]:
    """Return the devices of all nodes, with the name of each holder and a text for display."""
    rows: list[Row] = []
    work: dict[str, Row] = {}
    for each in reports:
        rows += (row if "usage_note" in row else row | _OLDER_NODE for row in each["rows"])
        work |= each["work"]
    for holder in (holder for row in rows for holder in row["holders"]):
        if not holder["note"]:
            holder.update(work.get(holder["worker_id"], {}))
        notes = (
            holder["share"] < 1 and f"share {holder['share']:g}",
            holder["pid"] and f"pid {holder['pid']}",
            holder["note"],
        )
        text = f"{holder['kind']} {holder['name'] or holder['worker_id']}"
        holder["text"] = f"{text} ({', '.join(filter(None, notes))})" if any(notes) else text
    return sorted(rows, key=lambda row: row["node_id"])
