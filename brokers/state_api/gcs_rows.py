"""Reads the state API's rows that only the GCS has: detached jobs, and what dead nodes had."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from zray.protocol import knobs
from zray.protocol.detached_jobs import (
    NAMESPACE,
    RECORD_PREFIX,
    RETRY_PREFIX,
    DetachedJob,
    default_namespace,
)
from zray.protocol.limits import QUERY_REPLY_S

from ..gcs import commands as gcs_commands
from ..gcs.records import ActorRecord, JobRecord, NodeRecord
from ..gcs_client.shared_tables import SharedTables
from ..processes.futures import gather
from . import state_rows

if TYPE_CHECKING:
    from ..gcs_client.connection import GcsConnection

ROWS_MAX = knobs.counts(5000)
"""The rows that a query reads from one table of the GCS. With more, its result is marked as
truncated."""


def _node(packed: bytes) -> dict[str, Any]:
    record = NodeRecord.unpack(packed)
    address = record.addresses.get("links", "")
    is_dead = record.state == "dead"
    return state_rows.node_row(
        record.node_id,
        address,
        None,
        state="DEAD" if is_dead else "SILENT",
        state_message=(
            "it has left, or was declared dead" if is_dead else "the GCS considers it alive"
        ),
        node_ip=state_rows.host_of(address),
        node_name=record.host,
        resources_total=state_rows.amounts(
            {name: int(units) for name, units in record.resources.items()}
        ),
        labels=dict(record.labels),
        directory=record.addresses.get("directory", ""),
        pid=record.pid,
        start_time_ms=int(record.started_at * 1000),
        role=record.role,
        versions={"zray": record.release} if record.release else {},
    )


GCS_TABLES: dict[str, tuple[type[gcs_commands.Paged], Callable[[bytes], dict[str, Any]]]] = {
    "nodes": (gcs_commands.NodeList, _node),
    "jobs": (gcs_commands.JobList, lambda packed: state_rows.job_row(JobRecord.unpack(packed))),
    "actors": (
        gcs_commands.ActorList,
        lambda packed: state_rows.record_row(ActorRecord.unpack(packed)),
    ),
}
"""The tables that the GCS has rows of, each with its list command and its record parser."""


async def read_table(gcs: GcsConnection, table: str) -> list[dict[str, Any]]:
    """Read a table page by page, and stop once there are more than ROWS_MAX rows."""
    command, row_of = GCS_TABLES[table]
    rows: list[dict[str, Any]] = []
    cursor: bytes | None = b""
    while cursor is not None and len(rows) <= ROWS_MAX:
        records, cursor = await gcs.session.call(command(after=cursor), timeout_s=QUERY_REPLY_S)
        rows.extend(map(row_of, records))
    return rows


async def read_detached_jobs(tables: SharedTables) -> list[dict[str, Any]]:
    """Return the rows of all records.

    A record that says "running" and has neither a retry entry nor a supervisor is that of a lost
    job. DetachedJob.unpack() explains the order of the reads.
    """
    keys = sorted(await tables.kv("keys", [NAMESPACE, RECORD_PREFIX]))
    if not keys:
        return []
    retries = await tables.kv("keys", [NAMESPACE, RETRY_PREFIX])
    active = {key.removeprefix(RETRY_PREFIX) for key in retries}
    active |= {name.encode() for _namespace, name in await tables.actor_names(NAMESPACE)}
    records = await gather(*(tables.kv("get", [NAMESPACE, key]) for key in keys))
    return [
        _row(DetachedJob.unpack(packed, is_active=key.removeprefix(RECORD_PREFIX) in active))
        for key, packed in zip(keys, records, strict=True)
        if packed is not None
    ]


def _row(job: DetachedJob) -> dict[str, Any]:
    return {
        "job_id": job.job_id,
        "status": job.state.upper(),
        "exit_code": job.exit_code,
        "entrypoint": job.entrypoint,
        "start_time": int(job.started_at * 1000),
        "end_time": 0 if job.state == "running" else int(job.updated_at * 1000),
        "node_id": job.node_id,
        "driver_pid": job.driver_pid,
        "namespace": default_namespace(job.job_id),
        "message": job.message,
        "is_detached": True,
        "parent_job_id": "",
    }
