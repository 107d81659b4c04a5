"""What a node remembers by itself: its tables, the lineage of its jobs, the event ring.

What    The rules of the GCS, applied to tables in this process. Gathers the states of actors of one
        wake into one commit, packs lineage and events in batches. While the disk takes nothing all
        goes on in memory, but for what users store: that is refused.
Never   decides; never lets a task wait for the disk.
Spec    docs/explanation/architecture.md, "The GCS and lineage".
"""

from __future__ import annotations

import contextlib
import time
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import msgpack

from zray.errors import GcsError, GcsUnavailableError, RemoteProtocolError
from zray.protocol.arguments import references_in_row
from zray.protocol.ids import object_id
from zray.protocol.limits import EVENTS_BATCH_MAX, EVENTS_MAX, LINEAGE_BYTES_MAX
from zray.protocol.specs import ActorSpec

from ..gcs import code_gc
from ..gcs.apply import function_commands
from ..gcs.commands import Command, check_command
from ..gcs.records import ActorRecord, JobRecord
from ..gcs.standalone import function_of, read, read_all, run
from ..storage.fsync_thread import Syncing
from ..storage.lineage_log import Ledger
from ..storage.lmdb_store import LmdbStore
from ..storage.recovery import recovered
from ..storage.store import Delete, Put
from ..storage.write_batch import write
from ..storage.write_behind import WriteBehind
from ..telemetry.events import EventRing, packed_len
from ..telemetry.metrics import Metrics
from ..telemetry.task_stats import Failures, Functions
from .job_logs import Lineage, Written

STATES = {
    "PENDING": "pending",
    "STARTING": "pending",
    "ALIVE": "alive",
    "RESTARTING": "restarting",
}
"""What a record calls the states of a dispatcher's living actors."""

KV_COMMANDS = {
    "put": "KV_PUT",
    "get": "KV_GET",
    "delete": "KV_DELETE",
    "exists": "KV_EXISTS",
}
"""The GCS's commands for what a program asks of the key-value table, but for its keys."""

_LONG_ARGUMENTS_BYTES = 512
"""Of a task: to write them to disk takes longer than to look for the refs in them."""
_FAILURES_SHOWN = 20
_DEAD_ACTORS_MAX = 10_000
_ENDED_JOBS_MAX = 1_000
_CODE_SLICES = 8
_ACTORS_TOGETHER = 100
_UNWRITTEN_MAX = 20_000
_BURIED_TOGETHER = 2_000
_STOPPED = "its node was stopped"


class Catalog:
    """Tables, lineage and events in one directory.

    Args:
        path: directory of the GCS.
        node: this node's id.
        durable: bring all to disk every second (a node that outlives its drivers), or never.
        resources: what the node offers, for its record.
        lineage_bytes_max: of each job; 0: none is kept.
        in_cluster: other nodes may have taken over the actors of this directory's last node.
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
        # Nobody watches these tables: a history of their changes would be memory and nothing else.
        on_disk = recovered(Path(path), lambda: LmdbStore(path, history_len_max=0))
        self.store = WriteBehind(on_disk)
        self.lineage = Lineage(path + "/ledger", job_bytes_max=lineage_bytes_max)
        self.last_tasks: dict[bytes, int] = {}
        """By client, the last one that it has submitted."""
        self.lineage_written: list[Written] = []
        """What of each job's lineage was on disk after the last flush()."""
        ring = path + "/events"
        self.events = recovered(
            Path(ring), lambda: EventRing(ring, len_max=EVENTS_MAX), salvage=False
        )
        self._actors: dict[bytes, ActorRecord] = {}
        """Records of living actors, as last written."""
        self._unwritten: dict[bytes, dict[str, Any]] = {}
        self._dead: dict[bytes, ActorRecord] = {}
        self._unkept: dict[bytes, GcsUnavailableError] = {}
        """Functions that neither the disk nor memory had room for."""
        self._urgent = False
        self._buried: deque[bytes] = deque()
        """The dead of the table, the longest dead first, so that nobody has to look for them there.
        Their ids lie packed by the thousand: one by one they would keep all the memory from being
        given back that was taken with them."""
        self._buried_len = 0
        self.write_failures = 0
        """How often lineage or events could not be written."""
        self.sums, self.failures = Functions(), Failures()
        self.metrics = Metrics()
        self._new_code_rows = 0
        self.events_unsent = 0
        """Tasks and calls that workers have run and kept no event of."""
        if in_cluster:
            self._forget_actors()
        self._end_leftovers()
        jobs = sorted(self.store.scan("jobs").entries, key=lambda row: row[1].modify_revision)
        self._ended_jobs = deque(job for job, _entry in jobs)
        """The ended jobs of the table, the oldest first."""
        self.events.record("node_started", time.time(), node.hex(), str(resources))
        self._syncing = Syncing(on_disk.checkpoint, self.events.checkpoint) if durable else None

    def _forget_actors(self) -> None:
        """Delete the actor records of earlier incarnations.

        This node can't know which of them are dead: a successor may run them, and they may come
        back to this node by a later failover.
        """
        records = self.store.scan("actors").entries
        if records:
            write(self.store, [Delete("actors", actor) for actor, _entry in records])

    def _end_leftovers(self) -> None:
        """Actors and jobs of an earlier life of this directory are not running any more."""
        dead: list[tuple[int, bytes]] = []
        living: list[bytes] = []
        for actor, entry in self.store.scan("actors").entries:
            if ActorRecord.unpack(entry.value).state == "dead":
                dead.append((entry.modify_revision, actor))
            else:
                living.append(actor)
        ends: list[tuple[str, tuple[Any, ...]]] = [
            ("ACTOR_UPDATE", (actor, {"state": "dead", "death_cause": _STOPPED}))
            for actor in living
        ]
        ends += [
            ("JOB_FINISH", (job.job_id, "failed", time.time(), _STOPPED))
            for job in self.jobs()
            if job.state == "running"
        ]
        if ends:
            run(self.store, ends)
        # Tables that were damaged may have lost an actor, and not its name.
        names = self.store.scan("names").entries
        if names:
            write(self.store, [Delete("names", place) for place, _entry in names])
        self._bury([actor for _revision, actor in sorted(dead)] + living)

    def _do(self, name: str, *fields: Any) -> Any:
        """Do a command of the GCS to the tables of this node."""
        return run(self.store, ((name, fields),))[0]

    # -- jobs ------------------------------------------------------------------------------------

    def job_started(self, driver: bytes, pid: int, details: dict[str, Any], now: float) -> None:
        """A driver has connected."""
        entrypoint = str(details.get("entrypoint", ""))
        record = {
            "job_id": driver,
            "driver_id": driver,
            "driver_pid": pid,
            "entrypoint": entrypoint,
            "namespace": details.get("namespace") or "",
            "started_at": now,
        }
        self._do("JOB_START", record)
        self.events.record("job_started", now, driver.hex(), pid, entrypoint)

    def job_ended(self, driver: bytes, state: str, now: float) -> None:
        """A driver has gone."""
        self._do("JOB_FINISH", driver, state, now, "")
        self._ended_jobs.append(driver)
        excess = len(self._ended_jobs) - _ENDED_JOBS_MAX
        if excess > 0:
            write(self.store, [Delete("jobs", self._ended_jobs.popleft()) for _ in range(excess)])
        self.events.record("job_finished", now, driver.hex(), state)

    def jobs(self) -> list[JobRecord]:
        """Return the running jobs and the latest ended ones, ordered by id."""
        return [JobRecord.unpack(entry.value) for _job, entry in self.store.scan("jobs").entries]

    # -- actors ----------------------------------------------------------------------------------

    def actor_created(
        self, actor: bytes, class_id: bytes, job: str, details: ActorSpec
    ) -> bytes | None:
        """Record an actor of a job (in hex); returns who has its name already, else None."""
        record: dict[str, Any] = {
            "actor_id": actor,
            "class_id": class_id,
            "job_id": bytes.fromhex(job),
            "name": details["name"] or "",
            "namespace": details["namespace"] or "",
            "class_name": details["class"],
            "node_id": self.node,
            "restarts_left": details["restarts"],
            "detached": details["detached"],
        }
        if details["name"] is not None:
            holder: bytes | None = self._do("ACTOR_REGISTER", record)
            if holder is not None:
                return holder
        self._actors[actor] = ActorRecord(**record)
        self._unwritten[actor] = {}
        return None

    def actor_changed(
        self, actor: bytes, state: str, worker: bytes, incarnation: int, restarts_left: int
    ) -> None:
        """An actor's state is to be recorded, at once where others may look it up by name."""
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
        """An actor has ended: its name is free."""
        record = self._actors.pop(actor, None)
        if record is None:
            return
        self._unwritten.pop(actor, None)
        if record.name:
            self._do("ACTOR_END", actor, False)
            self._bury([actor])
        else:
            self._dead[actor] = replace(record, state="dead")

    def commit(self) -> None:
        """At the end of a wake: write what others may look up by name.

        Nameless actors die with their driver, and nobody finds them through the tables: writing
        each of their states as it changes would be most of the cost of making one.
        """
        if self._urgent or len(self._unwritten) + len(self._dead) >= _UNWRITTEN_MAX:
            self.write()

    def write(self) -> None:
        """Write every actor whose record has changed, in as few commits as may be."""
        self._urgent = False
        records = [self._current(actor, change) for actor, change in self._unwritten.items()]
        records.extend(self._dead.values())
        self._bury(list(self._dead))
        self._unwritten.clear()
        self._dead.clear()
        now = time.time()
        if records:
            write(self.store, [Put("actors", each.actor_id, each.pack()) for each in records])
        self._forget_dead()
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

    def _bury(self, actors: list[bytes]) -> None:
        for at in range(0, len(actors), _BURIED_TOGETHER):
            self._buried.append(msgpack.packb(actors[at : at + _BURIED_TOGETHER]))
        self._buried_len += len(actors)

    def _forget_dead(self) -> None:
        """Keep the records of the latest dead actors alone."""
        while self._buried_len > _DEAD_ACTORS_MAX:
            gone: list[bytes] = msgpack.unpackb(self._buried[0])
            if self._buried_len - len(gone) < _DEAD_ACTORS_MAX:
                return  # Those that died together are forgotten together.
            write(self.store, [Delete("actors", actor) for actor in gone])
            self._buried.popleft()
            self._buried_len -= len(gone)

    def _current(self, actor: bytes, change: dict[str, Any]) -> ActorRecord:
        record = self._actors[actor]
        if change:
            record = self._actors[actor] = replace(record, **change)
        return record

    def actors(self) -> Iterator[ActorRecord]:
        """Yield all actors, ordered by id; of the dead the latest. Who reads may pause."""
        self.write()
        after, more = b"", True
        while more:
            found = self.store.scan("actors", limit=_ACTORS_TOGETHER, after=after)
            for _actor, entry in found.entries:
                yield ActorRecord.unpack(entry.value)
            more = found.more and bool(found.entries)
            after = found.entries[-1][0] if more else b""

    def actor(self, actor: bytes) -> ActorRecord | None:
        """Return an actor as it is now, None where it is not known any more."""
        self.write()
        entry = self.store.get("actors", actor)
        return None if entry is None else ActorRecord.unpack(entry.value)

    def actor_named(self, name: str, namespace: str) -> bytes | None:
        """Return the living actor of a name."""
        found: bytes | None = read(self.store, "NAME_LOOKUP", namespace, name)
        return found

    def actor_names(self, namespace: str | None) -> list[list[str]]:
        """Return [namespace, name] of living named actors."""
        rows = read_all(self.store, "NAME_LIST", namespace)
        return [[space, name] for space, name, _actor in rows]

    # -- functions ---------------------------------------------------------------------------------

    def keep_function(self, function: bytes, code: bytes) -> None:
        """Keep code; whoever asks for what can't be kept is told why."""
        try:
            self._new_code_rows += sum(run(self.store, function_commands(function, code)))
            self._unkept.pop(function, None)
        except GcsUnavailableError as error:
            self._unkept[function] = error

    def collect_code(self) -> None:
        """Delete some stored code, if enough has gathered. Nothing on this node may need any."""
        if self._new_code_rows < code_gc.COLLECT_AFTER:
            return
        with contextlib.suppress(GcsUnavailableError):  # The next call tries again.
            for _ in range(_CODE_SLICES):
                writes = code_gc.next_slice(self.store)
                if not writes:
                    self._new_code_rows = 0
                    return
                write(self.store, writes)

    def function(self, function: bytes) -> bytes | None:
        """Return the code of a function, None where it has not come yet.

        Raises:
            GcsUnavailableError: it has, and could not be kept.
        """
        code = self.code_of(function)
        if code is None and function in self._unkept:
            raise self._unkept[function]
        return code

    def code_of(self, function: bytes) -> bytes | None:
        """Return the code of a function, None where it is not here."""
        return function_of(self.store, function)

    # -- lineage and events ------------------------------------------------------------------------

    def class_declared(self, job: str, client: bytes, number: int, spec: Sequence[Any]) -> None:
        """Append what a client calls by a number: its batches after it say no more than that."""
        self._remember(job, [msgpack.packb(("class", client, number, spec))])

    def tasks_submitted(
        self,
        job: str,
        client: bytes,
        rows: list[list[Any]],
        payloads: list[bytes],
        *,
        is_alone: bool = False,
    ) -> int:
        """Append batches to the ledger, as they came; returns where the first of them is.

        -1: none can be kept, and the tasks run all the same.

        Args:
            job: whose ledger.
            client: who has submitted them.
            rows: as SUBMIT has them.
            payloads: one for each row.
            is_alone: there are no other nodes, so no result is lost and made again. Of long
                arguments it is enough then to keep which refs they have.
        """
        _class, first, count, *_rest = rows[-1]
        self.last_tasks[client] = max(self.last_tasks.get(client, 0), first + count - 1)
        records: list[bytes] = []
        for row, payload in zip(rows, payloads, strict=True):
            _class, _first, count, *_rest = row
            if is_alone and len(payload) >= _LONG_ARGUMENTS_BYTES * count:
                records.append(
                    msgpack.packb(("took", client, row, references_in_row(row, payload)))
                )
            else:
                records.append(msgpack.packb(("tasks", client, row, payload)))
        return self._remember(job, records)

    def origins_told(self, job: str, client: bytes, notes: bytes, dropped: int) -> None:
        """Append what a client says of what was made of what, as it came."""
        self._remember(job, [msgpack.packb(("origins", client, notes, dropped))])

    def value_shared(self, job: str, identity: bytes, found: bytes) -> None:
        """Append the small value of an object whose reference others have."""
        self._remember(job, [msgpack.packb(("value", identity, found))])

    def submitted(self, job: str, position: int) -> bytes | None:
        """Return the record of a batch, None where it is not kept any more."""
        try:
            return self.lineage.record(job, position)
        except GcsError as error:
            self._unwritable("lineage", error)
            return None

    @property
    def lineage_bytes_max(self) -> int:
        """The cap of each job's lineage."""
        return self.lineage.job_bytes_max

    def lineage_soon_cut(self) -> dict[str, int]:
        """Return the jobs whose caps will cost records soon: those before the position."""
        return self.lineage.soon_cut()

    def submissions(self, job: str, position: int) -> dict[int, bytes]:
        """Return some records by their positions, beginning with this one if it is there."""
        try:
            return self.lineage.records_from(job, position)
        except GcsError as error:
            self._unwritable("lineage", error)
            return {}

    def new_ledger(self, path: Path) -> Ledger:
        """Open a ledger for what this node keeps of another one's lineage."""
        return Ledger(path, max_bytes=LINEAGE_BYTES_MAX)

    def renew(self, job: str, record: bytes) -> int:
        """Append a record once more, which is needed and old; returns where it is now."""
        return self._remember(job, [record])

    def forget_lineage(self, job: str) -> None:
        """Nobody will ask for what a job has made: its driver is gone."""
        self.lineage.drop(job)

    def _remember(self, job: str, records: list[bytes]) -> int:
        try:
            return self.lineage.append(job, records)
        except GcsError as error:
            self._unwritable("lineage", error)
            return -1

    def tasks_finished(
        self, worker: bytes, pid: int, reports: list[list[Any]], functions: list[str]
    ) -> None:
        """Record what a worker has executed: one event a report, and one for each that failed."""
        now = time.time()
        name = worker.hex()
        self.events.record_batch(
            msgpack.packb(
                [
                    (
                        "task_executed",
                        now,
                        object_id(client, first + low),
                        function,
                        name,
                        now - busy_us / 1e6,
                        busy_us / 1e6,
                        bool(failed and failed[0]),
                        high - low,
                        pid,
                    )
                    for (client, first, low, high, busy_us, *failed), function in zip(
                        reports, functions, strict=True
                    )
                ]
            )
        )
        for (client, first, low, high, busy_us, *failed), function in zip(
            reports, functions, strict=True
        ):
            items = failed[0] if failed else ()
            sums = {"ran": high - low, "failed": len(items), "busy_s": busy_us / 1e6}
            self.sums.ran(function, False, **sums)
            for item in items:
                self.task_failed(client, first + item, function, "it raised")

    def task_failed(self, client: bytes, number: int, function: str, reason: str) -> None:
        """Record that a task has ended with an error."""
        self.events.record("task_failed", time.time(), object_id(client, number), function, reason)

    def ran(self, worker: bytes, pid: int, packed: bytes, tally: list[Any]) -> None:
        """Record what a worker says it ran: events as it packed them, and their sums.

        Raises:
            RemoteProtocolError: they are no events, or more than one message may have.
        """
        if packed:
            try:
                batch_len = packed_len(packed)
            except GcsError as error:
                raise RemoteProtocolError(f"EVENTS: {error}") from None
            if batch_len > EVENTS_BATCH_MAX:
                raise RemoteProtocolError(f"EVENTS with {batch_len} events")
            self.events.record_batch(packed)
        dropped, functions, raised, left_out = tally[:4]
        self.sums.summed(functions)
        if raised:
            self.failures.raised(worker, pid, raised, time.time())
        self.failures.left_out += left_out
        if dropped:
            self.events_unsent += dropped
            self.events.record("events_dropped", time.time(), worker.hex(), pid, dropped)

    # -- key-value ---------------------------------------------------------------------------------

    def kv(self, op: str, arguments: list[Any]) -> Any:
        """Serve one KV request: put, get, delete, exists, keys."""
        return self.store.on_disk(partial(self._kv, op, arguments))

    def _kv(self, op: str, arguments: list[Any]) -> Any:
        on_disk = self.store.store  # A user who has stored a value relies on it.
        if op == "keys":
            return read_all(on_disk, "KV_KEYS", *arguments)
        name = KV_COMMANDS.get(op)
        if name is None:
            raise RemoteProtocolError(f"unknown KV operation {op!r}")
        command = Command(name, tuple(arguments))
        check_command(command)
        if op in ("get", "exists"):
            return read(on_disk, name, *command.fields)
        return run(on_disk, (command,))[0]

    # -- upkeep ------------------------------------------------------------------------------------

    def flush(self, now: float) -> None:
        """Write what has gathered; a few times a second."""
        self.write()
        self.store.flush()
        # A full disk, or no descriptor left: what is queued is kept for the next time, within its
        # bound. Lineage and events are no reason for a node to end.
        self.flush_lineage()
        try:
            self.events.flush(now)
        except GcsError as error:
            self._unwritable("events", error)

    def flush_lineage(self) -> None:
        """Write what has gathered of lineage alone."""
        try:
            self.lineage_written = []
            self.lineage_written = self.lineage.flush()
        except GcsError as error:
            self._unwritable("lineage", error)

    def _unwritable(self, what: str, error: GcsError) -> None:
        self.write_failures += 1
        if self.write_failures <= _FAILURES_SHOWN:
            print(f"{what} can't be written: {error}", flush=True)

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
            "unwritten_keys": self.store.late,
        }

    def close(self, now: float) -> None:
        """Write everything and close; what nobody can open again is not worth writing."""
        if self._syncing is not None and not self._syncing.close():
            print("the disk hangs: what it has not taken yet is lost with this node", flush=True)
            return  # LMDB must not be closed while a thread is in it; the process ends anyhow.
        if self.durable:
            self.write()
            if not self.store.flush():
                print(f"{self.store.late} keys are lost: the disk takes nothing", flush=True)
        self.lineage.close()
        for close in (partial(self.events.close, now), self.store.store.close):
            try:
                close(sync=self.durable)
            except GcsError as error:
                print(f"not all is on disk at the end of this node: {error}", flush=True)
