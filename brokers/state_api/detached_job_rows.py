"""Reads the state API's rows of detached jobs, whose records are in the key-value table."""

from __future__ import annotations

from typing import Any

from zray.protocol.detached_jobs import (
    NAMESPACE,
    RECORD_PREFIX,
    RETRY_PREFIX,
    DetachedJob,
    default_namespace,
)

from ..gcs_client.shared_tables import SharedTables
from ..processes.futures import gather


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
