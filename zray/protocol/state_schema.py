"""The tables of the state API, with the columns that can be listed, filtered and summarized."""

from collections.abc import Mapping

from msgspec import Struct

OPERATORS = ("=", "!=")
"""The filter operators, as in Ray."""


class StateTable(Struct, frozen=True):
    """The schema of one table.

    Args:
        name: the plural noun for its rows.
        key: the column that identifies a row.
        columns: the description of each column, by name.
        detail: the columns that only detail=True shows.
        counted_by: the columns that a summary groups by.
        covers: a description of what the table includes and omits.
        merge_by: rows from different nodes are merged if they are equal in these columns.
        summed: the columns that a merge adds up. The others come from the latest row.
    """

    name: str
    key: str
    columns: Mapping[str, str]
    detail: Mapping[str, str]
    counted_by: tuple[str, ...]
    covers: str
    merge_by: tuple[str, ...] = ()
    summed: tuple[str, ...] = ()

    @property
    def all_columns(self) -> dict[str, str]:
        """Return all columns, with the detail columns last."""
        return {**self.columns, **self.detail}


_NODE = "the id of its node, in hex"

_TASKS = StateTable(
    "tasks",
    "task_id",
    {
        "task_id": "the id in hex, equal to that of its first return value",
        "name": "the function's name, or Class.method",
        "func_or_class_name": "the same as name",
        "type": "NORMAL_TASK or ACTOR_TASK",
        "state": (
            "PENDING_ARGS_AVAIL: waiting for its arguments in the submitting process."
            " PENDING_NODE_ASSIGNMENT: waiting for a worker, or for its actor to start or"
            " catch up. SUBMITTED_TO_WORKER: queued at a worker. RUNNING, FINISHED or"
            " FAILED"
        ),
        "job_id": "the job that it belongs to; empty if that is no longer known",
        "node_id": "the node of its worker, or of its queue while it has no worker",
        "worker_id": "the worker's id in hex; empty while it has no worker",
        "worker_pid": "the worker's pid; 0 while it has no worker",
        "actor_id": "the actor of an ACTOR_TASK",
        "count": (
            "the number of tasks in this row. It exceeds 1 for consecutive short calls,"
            " for the items of a waiting map, and for the tasks of one process beyond the"
            " first 1000"
        ),
        "since_ms": "when it entered this state, in ms since 1970; null if unknown",
    },
    {
        "owner_id": "the process that submitted it",
        "required_resources": "the amount of each resource, if its queue knows them",
        "start_time_ms": "the start time in ms since 1970, if known",
        "end_time_ms": "the end time in ms since 1970, if known",
    },
    ("name", "type", "state"),
    "All waiting and running tasks: those in the queues of nodes and workers, and those"
    " that wait for their arguments in the submitting process. Finished tasks are listed"
    " only from the newest 20 000 events of each node, but a summary counts all since the"
    " nodes started. A task that its process has not sent yet (for at most 2 ms) is not"
    " listed.",
)

_ACTORS = StateTable(
    "actors",
    "actor_id",
    {
        "actor_id": "its id in hex",
        "class_name": "the name of its class",
        "state": "DEPENDENCIES_UNREADY, PENDING_CREATION, ALIVE, RESTARTING or DEAD",
        "name": "its name; empty if it has none",
        "ray_namespace": "the namespace of its name",
        "job_id": "the job that created it",
        "node_id": "the node of its worker; empty while it has no worker",
        "pid": "the pid of its worker; 0 if unknown",
    },
    {
        "home_id": "its owner node, which manages its restarts",
        "worker_id": "the id of its worker, in hex",
        "is_detached": "whether it outlives its driver",
        "is_served": (
            "whether it runs in a program that serves it instead of in a worker; null if only"
            " a stored record of it remains"
        ),
        "isolation": "process, shared or service; null if only a stored record of it remains",
        "num_restarts": "the number of restarts",
        "restarts_left": "the number of restarts that it has left; -1 without a limit",
        "restarts": (
            "its latest 20 restarts, each with time_ms, reason, message, the worker_id of the"
            " incarnation that ended, and the delay_s of the backoff"
        ),
        "restart_in_s": "the rest of the backoff before its next restart; null if it has none",
        "end_reason": "the reason of a dead actor's end, as zray.watch() reports it",
        "death_cause": "the cause of death, if it was recorded",
        "journal": (
            "null, or its recovery mode, durable, the node_id of its journal, and the copies:"
            " the nodes that have an up-to-date journal"
        ),
        "required_resources": "the amount of each resource",
    },
    ("class_name", "state"),
    "The live actors of all nodes. Dead actors are listed while their owner node remembers"
    " them (10 000 per node). For dead nodes, the GCS supplies the named actors.",
)

_OBJECTS = StateTable(
    "objects",
    "object_id",
    {
        "object_id": "its id in hex",
        "size_bytes": "the size of its value; 0 if unknown or if the value is inline",
        "state": (
            "IN_MEMORY, ON_DISK, ELSEWHERE (on another node), INLINE (sent in messages) or PENDING"
        ),
        "node_id": _NODE,
        "owner_id": "the process that created the reference",
    },
    {
        "holders": "the processes, nodes and objects that reference it, with their counts",
        "pinned_by": "the processes that may be reading its memory",
        "places": "the other nodes that have a copy or are pulling one",
    },
    ("state",),
    "The objects that nodes track: those whose reference has left its owner, results in"
    " shared memory, and copies. An object has one row for each node that tracks it. An"
    " object whose reference never left its owner is known only to that process.",
)

_NODES = StateTable(
    "nodes",
    "node_id",
    {
        "node_id": "its id in hex",
        "state": "ALIVE, DRAINING or DEAD; SILENT if it is alive but does not reply",
        "state_message": "the reason why it is not ALIVE",
        "node_ip": "its IP address",
        "node_name": "the name of its host",
        "is_head_node": "whether it runs the GCS",
        "resources_total": "the amount of each resource",
        "resources_available": "the free amount of each resource",
        "labels": "the value of each label",
        "queued_tasks": "the number of tasks in its queue",
        "wait_s": "the estimated time until a task queued there starts",
    },
    {
        "address": "the address for peer links",
        "directory": "its directory on its host",
        "pid": "the pid of the node process",
        "start_time_ms": "the start time in ms since 1970",
        "cpu_busy_s": "the total busy time of all CPUs of its host since boot",
        "cpu_count": "the number of CPUs of its host",
        "memory_used_bytes": "the memory in use on its host",
        "memory_total_bytes": "the total memory of its host",
        "clock_ahead_s": "its clock minus that of the queried node, if measured",
        "bulk_address": "the address for object transfers",
        "transfer_lanes": "the most lanes to each other node; 0 if unknown or outside a cluster",
        "encrypt_objects": "whether it is known to encrypt all objects that it sends and receives",
        "plain_port": "its port for unencrypted objects, or 0",
        "versions": (
            "the versions of zray, Python and the packages that nodes must agree on, by name"
        ),
    },
    ("state",),
    "The live nodes, and the dead ones that the GCS remembers (the latest 1000).",
)

_JOBS = StateTable(
    "jobs",
    "job_id",
    {
        "job_id": "the id of its driver in hex, or the one that `zray-node run --detach` prints",
        "status": (
            "RUNNING, SUCCEEDED, FAILED (the driver died, raised an error or exited with a"
            " nonzero status) or STOPPED (cancelled)"
        ),
        "exit_code": (
            "the driver's exit code, or None if it is unknown. A job that is not detached ends with"
            " zray.shutdown(), and has a code only if its program exits without that call, on Linux"
            " 6.15 or later"
        ),
        "entrypoint": "the driver's command line",
        "start_time": "the start time in ms since 1970",
        "end_time": "the end time in ms since 1970; 0 while it runs",
        "node_id": "the node of its driver",
        "driver_pid": "the pid of its driver",
    },
    {
        "namespace": "the namespace of its named actors",
        "message": "the reason why it failed, if known",
        "is_detached": "whether `zray-node run --detach` has started it",
        "parent_job_id": (
            "the detached job that this driver belongs to. Such a driver is listed only with a"
            " filter on this column or on job_id"
        ),
    },
    ("status",),
    "The drivers of all nodes. For dead nodes, the GCS supplies the jobs. Each node and"
    " the GCS keep the latest 1 000 finished jobs.",
)

_WORKERS = StateTable(
    "workers",
    "worker_id",
    {
        "worker_id": "its id in hex",
        "pid": "its pid; 0 until it has been forked",
        "state": "STARTING, IDLE, RUNNING, LEASED (a process sends it tasks directly) or BLOCKED",
        "runs": "the function or class that it was given last",
        "node_id": _NODE,
        "job_id": "the job that it serves; empty if it has served none",
        "outstanding_tasks": "the number of its unfinished tasks that its node tracks",
        "lent_to": "the node that has a remote lease on it; empty if there is none",
        "cpu_s": "the CPU time that it has used",
        "memory_bytes": "its private memory, without the object store and shared files",
    },
    {},
    ("state",),
    "The worker processes of all nodes. A worker under a remote lease is listed once, by"
    " its own node.",
)

_GROUPS = StateTable(
    "placement_groups",
    "placement_group_id",
    {
        "placement_group_id": "its id in hex",
        "name": "its name; empty if it has none",
        "state": "PENDING, CREATED or RESCHEDULING (one of its nodes was lost)",
        "strategy": "PACK, SPREAD, STRICT_PACK or STRICT_SPREAD",
        "creator_job_id": "the job that it ends with; empty if it is detached",
        "problem": "the reason why it fits on no set of nodes; empty if it fits",
    },
    {
        "is_detached": "whether it outlives its driver",
        "bundles": (
            "the resources, labels and node of each bundle; the node is empty until it is placed"
        ),
    },
    ("state",),
    "The placement groups that have not been removed.",
)

_FUNCTIONS = StateTable(
    "functions",
    "name",
    {
        "name": "the function's name, or Class.method",
        "type": "NORMAL_TASK or ACTOR_TASK",
        "ran": "the number of finished tasks or calls",
        "failed": "the number of those that raised or were lost with their worker",
        "busy_s": "their total running time",
    },
    {},
    ("type",),
    "Totals since each node started, which only grow. Beyond 1000 functions on a node,"
    ' further ones are counted as "other".',
    merge_by=("name", "type"),
    summed=("ran", "failed", "busy_s"),
)

_ERRORS = StateTable(
    "errors",
    "",
    {
        "kind": "RAISED by user code, WORKER_DIED, ACTOR_DIED, UNHANDLED for another error that the"
        " caller never retrieved, or CALLS_LOST for calls whose sender has exited",
        "function": "the function, Class.method or class",
        "type": "the type of the error",
        "message": "the first line of the latest message",
        "count": "the number of occurrences",
        "last_time_ms": "the latest occurrence, in ms since 1970",
        "node_id": "the node of the latest occurrence",
        "worker_pid": "the pid of the worker of the latest occurrence",
    },
    {
        "worker_id": "the worker of the latest occurrence, in hex",
        "place": "the file and line that raised",
        "first_time_ms": "the first occurrence, in ms since 1970",
        "traceback": "the last 4 KiB of the latest traceback",
    },
    ("kind", "function", "type"),
    "Exceptions, including those of results that were never retrieved, and unexpected"
    " deaths of workers and actors, newest first. Errors of one type from one line of one"
    " function share a row. A node remembers the latest 500 rows since it started.",
    merge_by=("kind", "function", "type", "place"),
    summed=("count",),
)

_EVENTS = StateTable(
    "events",
    "",
    {
        "kind": "task_executed, call_executed, worker_died, actor_state, …",
        "time": "seconds since 1970, by the clock of its node",
        "node_id": _NODE,
        "fields": "the values by field name, which depend on the kind",
    },
    {},
    ("kind",),
    "The newest events in each node's ring buffer (1 000 000 per node), newest first."
    " Filters apply to the newest 20 000 events of each node.",
)

STATE_TABLES: dict[str, StateTable] = {
    each.name: each
    for each in (
        *(_TASKS, _ACTORS, _OBJECTS, _NODES, _JOBS, _WORKERS, _GROUPS),
        *(_FUNCTIONS, _ERRORS, _EVENTS),
    )
}
