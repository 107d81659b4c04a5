"""Reads the state API's rows of detached jobs, whose records are in the key-value table."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from zray import errors
from zray.protocol.detached_jobs import (
    NAMESPACE,
    RECORD_PREFIX,
    RETRY_PREFIX,
    DetachedJob,
    default_namespace,
)

from ..gcs_client.shared_tables import SharedTables
from .peer_queries import Done


class DetachedJobsRead:
    """One read of all records, which passes their rows or an error to `done`.

    A record that says "running" and has neither a retry entry nor a supervisor is that of a lost
    job. DetachedJob.unpack() explains the order of the reads.
    """

    def __init__(self, tables: SharedTables, done: Done) -> None:
        self._tables, self._done = tables, done
        self._unread: set[bytes] = set()
        self._rows: list[dict[str, Any]] = []
        self._has_failed = False
        tables.kv("keys", [NAMESPACE, RECORD_PREFIX], partial(self._step, self._on_keys))

    def _step(self, handle: Callable[[Any], None], result: Any, error: Exception | None) -> None:
        if self._has_failed:
            return
        if error is None:
            try:
                handle(result)
            except errors.GcsError as unreadable:
                error = unreadable
        if error is not None:
            self._has_failed = True
            self._done([], error)

    def _on_keys(self, keys: list[bytes]) -> None:
        self._unread = set(keys)
        if keys:
            self._tables.kv(
                "keys", [NAMESPACE, RETRY_PREFIX], partial(self._step, self._on_retries)
            )
        else:
            self._done([], None)

    def _on_retries(self, keys: list[bytes]) -> None:
        on_names = partial(self._on_names, {key.removeprefix(RETRY_PREFIX) for key in keys})
        self._tables.actor_names(NAMESPACE, partial(self._step, on_names))

    def _on_names(self, retriable: set[bytes], names: list[list[str]]) -> None:
        active = retriable | {name.encode() for _namespace, name in names}
        for key in sorted(self._unread):
            on_record = partial(self._on_record, key, key.removeprefix(RECORD_PREFIX) in active)
            self._tables.kv("get", [NAMESPACE, key], partial(self._step, on_record))

    def _on_record(self, key: bytes, is_active: bool, packed: bytes | None) -> None:
        if packed is not None:
            self._rows.append(_row(DetachedJob.unpack(packed, is_active=is_active)))
        self._unread.remove(key)
        if not self._unread:
            self._done(self._rows, None)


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
