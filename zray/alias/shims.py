"""Ray's names that libraries use and that zray's core does not have. Most are private in Ray.

Each shim gives a true answer for zray, or raises. MODULES and REEXPORTS, at the end of this file,
assign the shims to Ray's modules.
"""

import logging
import os
import pickle
from types import SimpleNamespace
from typing import Any, NoReturn

import zray
from zray import errors
from zray.alias.variables import JOB_CONFIG_VARIABLE

_Key = str | bytes


def _from_pandas_refs(*_args: Any, **_options: Any) -> NoReturn:
    """Raise UserError. Modin imports this function, but calls it only to convert to Ray Data."""
    raise errors.UserError(
        "ray.data.from_pandas_refs() is not available, because `ray` is an alias of zray here:"
        " Tune, Train, Data, Serve and RLlib are not provided"
    )


class _ClientObjectRef:
    """The type of Ray Client's references, for isinstance(). Remote drivers use ObjectRef."""


# -- the worker and the cluster ------------------------------------------------------------------


class _GlobalWorker:
    """Forwards to the worker of the runtime context, which is imported on first use."""

    @property
    def gcs_client(self) -> SimpleNamespace:
        """OpenRLHF passes its address to the init() of a subprocess."""
        return SimpleNamespace(address=zray.get_runtime_context().gcs_address)

    def __getattr__(self, name: str) -> Any:
        return getattr(zray.get_runtime_context().worker, name)


def _actors(
    actor_id: str | None = None, job_id: str | None = None, actor_state_name: str | None = None
) -> dict[str, Any]:
    """Return the actor table by actor id, or the row of one actor ({} if it is unknown)."""
    from zray.protocol.limits import QUERY_ROWS_MAX
    from zray.util import state

    wanted = {"actor_id": actor_id, "job_id": job_id, "state": actor_state_name}
    filters = [(column, "=", str(value)) for column, value in wanted.items() if value is not None]
    rows = state.list_actors(filters=filters, limit=QUERY_ROWS_MAX, detail=True)
    if rows.is_truncated:
        raise errors.UserError(
            f"more than {QUERY_ROWS_MAX} actors match: pass job_id or actor_state_name to actors()"
        )
    addresses = {node["NodeID"]: node["NodeManagerAddress"] for node in zray.nodes()}
    table = {
        row["actor_id"]: {
            "ActorID": row["actor_id"],
            "ActorClassName": row["class_name"],
            "Name": row["name"],
            "JobID": row["job_id"],
            "State": row["state"],
            "IsDetached": row["is_detached"],
            "NumRestarts": row["num_restarts"],
            "Pid": row["pid"],
            "Address": {"NodeID": row["node_id"], "IPAddress": addresses.get(row["node_id"], "")},
        }
        for row in rows
    }
    return table if actor_id is None else table.get(actor_id, {})


def _per_node(column: str) -> dict[str, dict[str, float]]:
    return {node["NodeID"]: node[column] for node in zray.nodes() if node["Alive"]}


def _placement_group_table(placement_group_id: Any = None) -> dict[str, Any]:
    """Return all placement groups by id, or the row of one group ({} if it is unknown)."""
    from zray.util.placement_group import placement_group_table

    table = placement_group_table()
    return table if placement_group_id is None else table.get(placement_group_id.hex(), {})


class _GlobalState:
    """The tables of Ray's GlobalState that libraries read."""

    actor_table = staticmethod(_actors)
    placement_group_table = staticmethod(_placement_group_table)
    available_resources_per_node = staticmethod(lambda: _per_node("Available"))
    total_resources_per_node = staticmethod(lambda: _per_node("Resources"))


def _memory_summary(*, stats_only: bool = False, num_entries: int | None = None) -> str:
    """Describe the object store of each node and, unless `stats_only`, the largest objects."""
    from zray.protocol.limits import QUERY_ROWS_MAX
    from zray.state import ask

    lines = [
        f"The object store of node {node} uses {status['store']['used_bytes']} of"
        f" {status['store']['capacity_bytes']} bytes for"
        f" {status['object_counts']['stored_objects']} objects, and has spilled"
        f" {status['object_counts']['spilled_bytes']} bytes."
        for node, status in ask("cluster_status")["status_of"].items()
    ]
    if not stats_only:
        limit = QUERY_ROWS_MAX if num_entries is None else min(num_entries, QUERY_ROWS_MAX)
        lines += [
            f"{row['object_id']}  {row['size_bytes']} bytes  {row['state']}  {row['node_id']}"
            for row in ask("state", of="objects", limit=limit, largest=True)["rows"]
        ]
    return "\n".join(lines)


# -- the key-value store -------------------------------------------------------------------------


def _kv(function: str, namespace: _Key | None, *args: Any, **options: Any) -> Any:
    from zray.util import kv

    return getattr(kv, function)(*args, namespace=os.fsdecode(namespace or ""), **options)


def _kv_put(
    key: _Key, value: _Key, overwrite: bool = True, *, namespace: _Key | None = None
) -> bool:
    """Store a value. Unlike zray.util.kv.put(), return whether the key already existed."""
    data = value.encode() if isinstance(value, str) else value
    return not _kv("put", namespace, key, data, overwrite=overwrite)


def _kv_delete(key: _Key, *, del_by_prefix: bool = False, namespace: _Key | None = None) -> int:
    """Delete a key, or all keys with this prefix, and return the number of deleted keys."""
    keys = _kv("keys", namespace, key) if del_by_prefix else [key]
    return sum(_kv("delete", namespace, each) for each in keys)


# -- the tables ----------------------------------------------------------------------------------

_WORKER = {
    "global_worker": _GlobalWorker(),
    "get_dashboard_url": lambda: None,  # init() starts no dashboard.
}
_STATE = {
    "actors": _actors,
    "state": _GlobalState(),
    "available_resources_per_node": _GlobalState.available_resources_per_node,
    "total_resources_per_node": _GlobalState.total_resources_per_node,
}
_CONSTANTS = {"REDIS_DEFAULT_PASSWORD": ""}  # Libraries pass it to init(), which ignores it.

MODULES: dict[str, dict[str, Any]] = {
    "ray": {"__commit__": "", "logger": logging.getLogger("ray")},
    "ray._private.internal_api": {"memory_summary": _memory_summary},
    "ray._private.ray_constants": _CONSTANTS,
    "ray._private.runtime_env.constants": {"RAY_JOB_CONFIG_JSON_ENV_VAR": JOB_CONFIG_VARIABLE},
    # NeMo-RL reloads this module to clear the cache of uploads, which zray keeps per session.
    "ray._private.runtime_env.packaging": {},
    "ray._private.services": {},
    "ray._private.state": _STATE,
    "ray._private.worker": _WORKER,
    "ray._raylet": {},
    "ray.cloudpickle": {"pickle": pickle},
    "ray.data": {"from_pandas_refs": _from_pandas_refs},
    "ray.experimental.internal_kv": {
        "_internal_kv_initialized": lambda: zray.is_initialized(),
        "_internal_kv_get": lambda key, *, namespace=None: _kv("get", namespace, key),
        "_internal_kv_exists": lambda key, *, namespace=None: _kv("exists", namespace, key),
        "_internal_kv_list": lambda prefix, *, namespace=None: _kv("keys", namespace, prefix),
        "_internal_kv_put": _kv_put,
        "_internal_kv_del": _kv_delete,
    },
    "ray.job_submission": {},
    "ray.ray_constants": _CONSTANTS,
    "ray.scripts.scripts": {"memory_summary": _memory_summary},
    "ray.state": _STATE,
    # xgboost_ray asks whether it runs in a session of Train or Tune, which it never does.
    "ray.train._internal.session": {"get_session": lambda: None},
    # A remote driver has the whole API, so libraries must not apply their Ray Client workarounds.
    "ray.util.client": {"ray": SimpleNamespace(is_connected=lambda: False)},
    "ray.util.client.common": {"ClientObjectRef": _ClientObjectRef},
    "ray.worker": _WORKER,
}
"""The modules of Ray that have shims, and the shims of each by name."""

_WORKER_API: dict[str, str] = dict.fromkeys(
    (
        *("SCRIPT_MODE", "WORKER_MODE", "cancel", "get", "get_actor", "get_gpu_ids", "init"),
        *("is_initialized", "kill", "put", "remote", "shutdown", "wait"),
    ),
    "zray",
)
REEXPORTS: dict[str, dict[str, str]] = {
    "ray._private.internal_api": {"free": "zray.internal"},
    "ray._private.services": {"get_node_ip_address": "zray.util"},
    "ray._private.state": dict.fromkeys(
        ("available_resources", "cluster_resources", "nodes", "timeline"), "zray"
    ),
    "ray._private.worker": _WORKER_API,
    "ray._raylet": dict.fromkeys(
        (
            *("ActorID", "DynamicObjectRefGenerator", "JobID", "NodeID", "ObjectRef"),
            *("ObjectRefGenerator", "PlacementGroupID", "TaskID", "WorkerID"),
        ),
        "zray",
    ),
    "ray.job_submission": dict.fromkeys(
        ("JobDetails", "JobInfo", "JobStatus", "JobSubmissionClient", "JobType"),
        "zray.alias.job_submission",
    ),
    "ray.worker": _WORKER_API,
}
"""The names in those modules that are imported on first use, and zray's module of each."""
