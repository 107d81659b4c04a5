"""A node's own records: its local tables, the lineage of its jobs, and its event ring.

The tables use the GCS's command handlers inside the node's process. Changes of actors, lineage and
events are written in batches, so no task waits for the disk. If the disk is full, the node
continues in memory, except that it refuses writes to the key-value table.
"""

import logging
import time
from collections import deque
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from zray.errors import GcsError, GcsUnavailableError, RemoteProtocolError
from zray.protocol import knobs
from zray.protocol.arguments import references_in_row
from zray.protocol.ids import object_id
from zray.protocol.limits import EVENTS_BATCH_MAX, EVENTS_MAX, LINEAGE_BYTES_MAX
from zray.protocol.packing import packb, unpackb
from zray.protocol.rows import Batch, Report, TaskStats
from zray.protocol.specs import ActorSpec
from zray.protocol.version import own_release

from ..gcs import cluster_version
from ..gcs import commands as gcs_commands
from ..gcs.apply import function_commands
from ..gcs.commands import Command
from ..gcs.records import ActorRecord, JobRecord, new_job
from ..gcs.standalone import read, read_all, read_function, run
from ..storage.fsync_thread import FsyncThread
from ..storage.lineage_log import LineageLog
from ..storage.lmdb_store import LmdbStore
from ..storage.recovery import open_with_recovery
from ..storage.store import Delete, Put
from ..storage.write_batch import write
from ..storage.write_behind import WriteBehind
from ..telemetry.events import EventRing, packed_len
from ..telemetry.metrics import Metrics
from ..telemetry.task_stats import Failures, FunctionStats
from .job_logs import FlushedRange, JobLogs

_log = logging.getLogger(__name__)

STATES = {
    "PENDING": "pending",
    "STARTING": "pending",
    "ALIVE": "alive",
    "RESTARTING": "restarting",
}
"""Maps the actor manager's states of living actors to those of ActorRecord."""

"""The GCS command for each key-value operation except "keys"."""

_LONG_ARGUMENTS_BYTES = 512
"""From this size per task on, writing the arguments takes longer than extracting their refs."""
_LOGGED_FAILURES_MAX = knobs.counts(20)
"""The failed writes that are logged. Further ones are only counted."""
_DEAD_ACTORS_MAX = knobs.counts(10_000)
"""The dead actors that the state API lists. The records of older ones are deleted."""
_ENDED_JOBS_MAX = knobs.counts(1_000)
"""The ended jobs that the state API lists. The records of older ones are deleted."""
_ACTOR_PAGE_LEN = knobs.tunes(100, tiny=1)
"""The records of actors that one scan loads."""
_UNWRITTEN_MAX = knobs.tunes(20_000, tiny=2)
"""The changes of unnamed actors are written early once there are this many."""
_DEAD_IDS_PER_GROUP = knobs.tunes(2_000, tiny=2)
"""The ids of dead actors that are packed, and later deleted, together."""
_STOPPED = "its node was stopped"


class LocalTables:
    """The tables, the lineage and the events of one node, in one directory.

    Args:
        path: the directory.
        node: this node's id.
        durable: whether to sync to disk every second, for a node that outlives its drivers.
        resources: the node's resources, for its start event.
        lineage_bytes_max: the size limit per job; 0 disables lineage.
        in_cluster: whether other nodes may have taken over the actors of the previous incarnation.
    """

    def __init__(
        self,
        path: str,
        *,
        node: bytes,
        durable: bool,
        resources: dict[str, int],
        lineage_bytes_max: int = LINEAGE_BYTES_MAX,
        in_cluster: bool = False,
    ) -> None:
        self.node = node
        self.durable = durable
        # These tables have no watchers, so a history would only waste memory.
        on_disk = open_with_recovery(Path(path), lambda: LmdbStore(path, history_len_max=0))
        self.store = WriteBehind(on_disk)
        if not in_cluster and (writes := cluster_version.admit(self.store, own_release())):
            write(self.store, writes)
        self.cluster_version = 0 if in_cluster else cluster_version.stored(self.store)
        """The version with which a standalone node starts. A cluster has its own in the GCS."""
        self.lineage = JobLogs(path + "/ledger", job_bytes_max=lineage_bytes_max)
        self.flushed_lineage: list[FlushedRange] = []
        """The range of each job's lineage that was on disk after the last flush."""
        ring = path + "/events"
        self.events = open_with_recovery(
            Path(ring), lambda: EventRing(ring, len_max=EVENTS_MAX), salvage=False
        )
        self._actors: dict[bytes, ActorRecord] = {}
        """The last written record of each living actor."""
        self._unwritten: dict[bytes, dict[str, Any]] = {}
        self._dead: dict[bytes, ActorRecord] = {}
        self._store_errors: dict[bytes, GcsUnavailableError] = {}
        """The functions that could be stored neither on disk nor in memory."""
        self._urgent = False
        self._dead_ids: deque[bytes] = deque()
        """The ids of the table's dead actors, the oldest first, which saves a scan for pruning.

        They are packed by the thousand: individual ids would fragment the heap, and keep the memory
        that was allocated with them from being returned.
        """
        self._dead_ids_len = 0
        self.write_failures = 0
        """The number of failed writes of lineage or events."""
        self.function_stats, self.failures = FunctionStats(), Failures()
        self.metrics = Metrics()
        self.events_unsent = 0
        """The number of tasks and calls whose events the workers dropped."""
        if in_cluster:
            self._delete_old_actors()
        self._end_leftovers()
        jobs = sorted(self.store.scan("jobs").entries, key=lambda row: row[1].modify_revision)
        self._ended_jobs = deque(job for job, _entry in jobs)
        """The ended jobs of the table, the oldest first."""
        self.events.record("node_started", time.time(), node.hex(), str(resources))
        self._fsync_thread = (
            FsyncThread(on_disk.checkpoint, self.events.checkpoint) if durable else None
        )

    def _delete_old_actors(self) -> None:
        """Delete the actor records of earlier incarnations.

        This node can't know which of them are dead: a successor may run them, and they may come
        back to this node by a later failover.
        """
        records = self.store.scan("actors").entries
        if records:
            write(self.store, [Delete("actors", actor) for actor, _entry in records])

    def _end_leftovers(self) -> None:
        """Mark the actors and jobs of this directory's previous incarnation as ended."""
        dead: list[tuple[int, bytes]] = []
        living: list[bytes] = []
        for actor, entry in self.store.scan("actors").entries:
            if ActorRecord.unpack(entry.value).state == "dead":
                dead.append((entry.modify_revision, actor))
            else:
                living.append(actor)
        commands: list[Command] = [
            gcs_commands.ActorUpdate(actor, {"state": "dead", "death_cause": _STOPPED})
            for actor in living
        ]
        commands += [
            gcs_commands.JobFinish(job.job_id, "failed", time.time(), _STOPPED, None)
            for job in self.jobs()
            if job.state == "running"
        ]
        if commands:
            run(self.store, commands)
        # Salvaged tables may have lost an actor but not its name.
        names = self.store.scan("names").entries
        if names:
            write(self.store, [Delete("names", key) for key, _entry in names])
        self._add_dead_ids([actor for _revision, actor in sorted(dead)] + living)

    def run_command(self, command: Command) -> Any:
        """Run one GCS command on the local tables."""
        return run(self.store, (command,))[0]

    # -- jobs ------------------------------------------------------------------------------------

    def job_started(self, driver: bytes, pid: int, details: dict[str, Any], now: float) -> None:
        record = new_job(driver, pid, details, now)
        self.run_command(gcs_commands.JobStart(record))
        self.events.record("job_started", now, driver.hex(), pid, record["entrypoint"])

    def job_ended(self, driver: bytes, state: str, now: float, code: int | None = None) -> None:
        """Record the end of a job, and prune the oldest ended jobs."""
        self.run_command(gcs_commands.JobFinish(driver, state, now, "", code))
        self._ended_jobs.append(driver)
        excess = len(self._ended_jobs) - _ENDED_JOBS_MAX
        if excess > 0:
            knobs.reached("_ENDED_JOBS_MAX")
            write(self.store, [Delete("jobs", self._ended_jobs.popleft()) for _ in range(excess)])
        self.events.record("job_finished", now, driver.hex(), state)

    def jobs(self) -> list[JobRecord]:
        """Return the running jobs and the latest ended ones, ordered by id."""
        return [JobRecord.unpack(entry.value) for _job, entry in self.store.scan("jobs").entries]

    # -- actors ----------------------------------------------------------------------------------

    def actor_created(
        self, actor: bytes, class_id: bytes, job: str, spec: ActorSpec
    ) -> bytes | None:
        """Record an actor of a job (in hex). Return the holder of its name if that is taken."""
        record: dict[str, Any] = {
            "actor_id": actor,
            "class_id": class_id,
            "job_id": bytes.fromhex(job),
            "name": spec.name or "",
            "namespace": spec.namespace,
            "class_name": spec.class_name,
            "node_id": self.node,
            "restarts_left": spec.max_restarts,
            "detached": spec.detached,
        }
        if spec.name is not None:
            holder: bytes | None = self.run_command(gcs_commands.ActorRegister(record))
            if holder is not None:
                return holder
        self._actors[actor] = ActorRecord(**record)
        self._unwritten[actor] = {}
        return None

    def actor_changed(
        self, actor: bytes, state: str, worker: bytes, incarnation: int, restarts_left: int
    ) -> None:
        """Queue an actor's new state. A named actor's state is written by the next commit()."""
        if actor not in self._actors:
            return
        self._unwritten.setdefault(actor, {}).update(
            state=STATES[state],
            worker_id=worker,
            incarnation=incarnation,
            restarts_left=restarts_left,
        )
        self._urgent = self._urgent or bool(self._actors[actor].name)

    def actor_died(self, actor: bytes) -> None:
        """Record an actor's death and free its name."""
        record = self._actors.pop(actor, None)
        if record is None:
            return
        self._unwritten.pop(actor, None)
        if record.name:
            self.run_command(gcs_commands.ActorEnd(actor, False))
            self._add_dead_ids([actor])
        else:
            self._dead[actor] = replace(record, state="dead")

    def commit(self) -> None:
        """Write the changes of named actors, at the end of an event loop iteration.

        Unnamed actors can wait: they die with their driver, and no program looks them up. Writing
        each of their states at once would be most of the cost of creating one.
        """
        if self._urgent or len(self._unwritten) + len(self._dead) >= _UNWRITTEN_MAX:
            self.write()

    def write(self) -> None:
        """Write all changed actor records in as few commits as possible."""
        self._urgent = False
        records = [self._current(actor, change) for actor, change in self._unwritten.items()]
        records.extend(self._dead.values())
        self._add_dead_ids(list(self._dead))
        self._unwritten.clear()
        self._dead.clear()
        now = time.time()
        if records:
            write(self.store, [Put("actors", each.actor_id, each.pack()) for each in records])
        self._prune_dead()
        for record in records:
            self.events.record(
                "actor_state",
                now,
                record.actor_id.hex(),
                record.state,
                record.worker_id.hex(),
                record.incarnation,
                record.death_cause,
            )

    def _add_dead_ids(self, actors: list[bytes]) -> None:
        for start in range(0, len(actors), _DEAD_IDS_PER_GROUP):
            self._dead_ids.append(packb(actors[start : start + _DEAD_IDS_PER_GROUP]))
        self._dead_ids_len += len(actors)

    def _prune_dead(self) -> None:
        """Delete the oldest records of dead actors beyond the limit."""
        while self._dead_ids_len > _DEAD_ACTORS_MAX:
            oldest: list[bytes] = unpackb(self._dead_ids[0])
            if self._dead_ids_len - len(oldest) < _DEAD_ACTORS_MAX:
                return  # A packed group is deleted only as a whole.
            knobs.reached("_DEAD_ACTORS_MAX")
            write(self.store, [Delete("actors", actor) for actor in oldest])
            self._dead_ids.popleft()
            self._dead_ids_len -= len(oldest)

    def _current(self, actor: bytes, change: dict[str, Any]) -> ActorRecord:
        record = self._actors[actor]
        if change:
            record = self._actors[actor] = replace(record, **change)
        return record

    def actors(self) -> Iterator[ActorRecord]:
        """Yield the living and the latest dead actors by id. The caller may pause in between."""
        self.write()
        after, more = b"", True
        while more:
            page = self.store.scan("actors", limit=_ACTOR_PAGE_LEN, after=after)
            for _actor, entry in page.entries:
                yield ActorRecord.unpack(entry.value)
            more = page.more and bool(page.entries)
            after = page.entries[-1][0] if more else b""

    def actor(self, actor: bytes) -> ActorRecord | None:
        """Return an actor's current record, or None if it is no longer known."""
        self.write()
        entry = self.store.get("actors", actor)
        return None if entry is None else ActorRecord.unpack(entry.value)

    def actor_named(self, name: str, namespace: str) -> bytes | None:
        """Return the living actor with this name, or None."""
        actor_id: bytes | None = read(self.store, gcs_commands.NameLookup(namespace, name))
        return actor_id

    def actor_names(self, namespace: str | None) -> list[list[str]]:
        """Return [namespace, name] for each living named actor."""
        rows = read_all(self.store, gcs_commands.NameList(namespace))
        return [[space, name] for space, name, _actor in rows]

    # -- functions ---------------------------------------------------------------------------------

    def store_function(self, function: bytes, code: bytes) -> None:
        """Store code. If that fails, function() raises the error later."""
        try:
            run(self.store, function_commands(function, code))
            self._store_errors.pop(function, None)
        except GcsUnavailableError as error:
            self._store_errors[function] = error

    def function(self, function: bytes) -> bytes | None:
        """Return the code of a function, or None if it has not arrived yet.

        Raises:
            GcsUnavailableError: the code has arrived but could not be stored.
        """
        code = self.code_of(function)
        if code is None and function in self._store_errors:
            raise self._store_errors[function]
        return code

    def code_of(self, function: bytes) -> bytes | None:
        """Return the code of a function, or None if it is not stored here."""
        return read_function(self.store, function)

    # -- lineage and events ------------------------------------------------------------------------

    def class_declared(self, job: str, client: bytes, number: int, spec: Sequence[Any]) -> None:
        """Append a task class to the lineage. Later batches refer to it only by its number."""
        self._append_lineage(job, [packb(("class", client, number, spec))])

    def tasks_submitted(
        self,
        job: str,
        client: bytes,
        rows: list[Batch],
        payloads: list[bytes],
        *,
        is_alone: bool = False,
    ) -> int:
        """Append submitted batches to a job's lineage, and return the position of the first.

        Return -1 if they can't be stored. The tasks run regardless.

        Args:
            client: the process that submitted them.
            rows: the rows of the SUBMIT message.
            payloads: one payload per row.
            is_alone: whether there are no other nodes. No result can be lost then, so only the refs
                of large arguments are stored.
        """
        records: list[bytes] = []
        for batch, payload in zip(rows, payloads, strict=True):
            row = batch.stored()
            if is_alone and len(payload) >= _LONG_ARGUMENTS_BYTES * batch.count:
                records.append(packb(("took", client, row, references_in_row(row, payload))))
            else:
                records.append(packb(("tasks", client, row, payload)))
        return self._append_lineage(job, records)

    def record_origins(self, job: str, client: bytes, notes: bytes, dropped: int) -> None:
        """Append a client's packed notes on the inputs and parents of its calls."""
        self._append_lineage(job, [packb(("origins", client, notes, dropped))])

    def value_shared(self, job: str, object_id: bytes, outcome: bytes) -> None:
        """Append the small value of an object whose reference was shared."""
        self._append_lineage(job, [packb(("value", object_id, outcome))])

    def read_lineage_record(self, job: str, position: int) -> bytes | None:
        """Return the record of a batch, or None if it is no longer stored."""
        try:
            return self.lineage.record(job, position)
        except GcsError as error:
            self._log_write_failure("lineage", error)
            return None

    @property
    def lineage_bytes_max(self) -> int:
        """The size limit of each job's lineage."""
        return self.lineage.job_bytes_max

    def lineage_eviction_positions(self) -> dict[str, int]:
        """Return, by job near its size limit, the position below which records will be lost."""
        positions = self.lineage.eviction_positions()
        if positions:
            knobs.reached("LINEAGE_BYTES_MAX")
        return positions

    def read_lineage_records(self, job: str, position: int) -> dict[int, bytes]:
        """Return some records by position, including this one if it is still stored."""
        try:
            return self.lineage.records_from(job, position)
        except GcsError as error:
            self._log_write_failure("lineage", error)
            return {}

    def open_replica_log(self, path: Path, bytes_max: int) -> LineageLog:
        """Open a log for a replica of another node's lineage."""
        return LineageLog(path, max_bytes=bytes_max)

    def reappend_lineage(self, job: str, record: bytes) -> int:
        """Append a copy of an old record that is still needed, and return its new position."""
        return self._append_lineage(job, [record])

    def drop_lineage(self, job: str) -> None:
        """Delete the lineage of an ended job."""
        self.lineage.drop(job)

    def _append_lineage(self, job: str, records: list[bytes]) -> int:
        try:
            self.lineage.check_space(job, sum(map(len, records)))
            return self.lineage.append(job, records)
        except GcsError as error:
            self._log_write_failure("lineage", error)
            return -1

    def tasks_finished(
        self,
        worker: bytes,
        pid: int,
        reports: list[Report],
        functions: Sequence[str | None],
        age_s: float = 0.0,
    ) -> None:
        """Record a worker's finished tasks: one event per report, and one per failed task.

        Args:
            functions: the name for each report, or None if the worker records its events itself.
            age_s: the time for which the reports were held back.
        """
        now = time.time()
        name = worker.hex()
        for report, function in zip(reports, functions, strict=True):
            if function is None:
                continue
            task = object_id(report.client, report.first + report.low)
            ran, failed, busy_s = report.high - report.low, len(report.failed), report.busy_us / 1e6
            span = (now - age_s - busy_s, busy_s, failed > 0, ran)
            self.events.record("task_executed", now, task, function, name, *span, pid)
            self.function_stats.add(function, False, ran=ran, failed=failed, busy_s=busy_s)
            for item in report.failed:
                self.task_failed(report.client, report.first + item, function, "it raised")

    def task_failed(self, client: bytes, number: int, function: str, reason: str) -> None:
        self.events.record("task_failed", time.time(), object_id(client, number), function, reason)

    def record_worker_events(
        self, worker: bytes, pid: int, packed: bytes, stats: TaskStats
    ) -> None:
        """Record a worker's packed events and its task statistics.

        Raises:
            RemoteProtocolError: the events are malformed, or too many for one message.
        """
        if packed:
            try:
                batch_len = packed_len(packed)
            except GcsError as error:
                raise RemoteProtocolError(f"EVENTS: {error}") from None
            if batch_len > EVENTS_BATCH_MAX:
                raise RemoteProtocolError(f"EVENTS with {batch_len} events")
            self.events.record_batch(packed)
        self.function_stats.add_rows(stats.functions)
        if stats.errors:
            self.failures.add_errors(worker, pid, stats.errors, time.time())
        self.failures.dropped += stats.errors_dropped
        self.function_stats.calls_shed += stats.calls_shed
        if dropped := stats.events_dropped:
            self.events_unsent += dropped
            self.events.record("events_dropped", time.time(), worker.hex(), pid, dropped)

    # -- key-value ---------------------------------------------------------------------------------

    def kv(self, op: str, arguments: list[Any]) -> Any:
        """Run one key-value request: put, get, delete, exists or keys."""
        return self.store.with_reopen(partial(self._kv, op, arguments))

    def _kv(self, op: str, arguments: list[Any]) -> Any:
        on_disk = self.store.store  # Bypass the write-behind buffer: users rely on a stored value.
        command = gcs_commands.kv_command(op, arguments)
        if isinstance(command, gcs_commands.Paged):
            return read_all(on_disk, command)
        if isinstance(command, gcs_commands.Read):
            return read(on_disk, command)
        return run(on_disk, (command,))[0]

    # -- maintenance -----------------------------------------------------------------------------

    def flush(self, now: float) -> None:
        """Write everything that is queued. Call this a few times a second."""
        self.write()
        self.store.flush()
        # If the disk is full or no descriptor is left, the data stays queued, within its limit. A
        # failure to write lineage or events must not end the node.
        self.flush_lineage()
        try:
            self.events.flush(now)
        except GcsError as error:
            self._log_write_failure("events", error)

    def flush_lineage(self) -> None:
        """Write only the queued lineage."""
        try:
            self.flushed_lineage = []
            self.flushed_lineage = self.lineage.flush()
        except GcsError as error:
            self._log_write_failure("lineage", error)

    def _log_write_failure(self, subject: str, error: GcsError) -> None:
        self.write_failures += 1
        if self.write_failures <= _LOGGED_FAILURES_MAX:
            _log.warning(f"{subject} can't be written: {error}")
        else:
            knobs.reached("_LOGGED_FAILURES_MAX")

    def slow_sync_s(self, now: float) -> float:
        """Return the duration of a slow sync that is running or has just ended, or else 0."""
        return 0.0 if self._fsync_thread is None else self._fsync_thread.timer.slow_s(now)

    def statistics(self) -> dict[str, Any]:
        """Return sizes for status and metrics."""
        events = self.events.statistics()
        return {
            "revision": self.store.revision,
            **self.lineage.statistics(),
            "events_recorded": events.recorded,
            "events_dropped": events.dropped,
            "events_unsent": self.events_unsent,
            "write_failures": self.write_failures,
            "unwritten_keys": self.store.buffered_keys,
        }

    def close(self, now: float) -> None:
        """Flush and close. A node that is not durable skips the final write of its tables."""
        if self._fsync_thread is not None and not self._fsync_thread.close():
            _log.warning(
                "the disk hangs: the data that it has not written yet is lost with this node"
            )
            # LMDB must not be closed while a thread is inside it. The process is ending anyway.
            return
        if self.durable:
            self.write()
            if not self.store.flush():
                _log.warning(
                    f"{self.store.buffered_keys} keys are lost: the disk accepts no writes"
                )
        self.lineage.close()
        for close in (partial(self.events.close, now), self.store.store.close):
            try:
                close(sync=self.durable)
            except GcsError as error:
                _log.warning(f"some data could not be written at the end of this node: {error}")
