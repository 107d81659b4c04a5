"""Utilities built on tasks and actors. Each module is imported on first use.

actor_pool.py             ActorPool, which distributes calls over a set of actors
queue.py                  Queue, a FIFO queue shared between processes
completion.py             as_completed() and map_unordered()
executor.py               a concurrent.futures.Executor that runs tasks
multiprocessing.py        a multiprocessing.Pool that runs actors
global_log.py             sends each global once to the workers of a Pool or an Executor
global_digests.py         notices that the driver has changed such a global
worker_globals.py         keeps those globals while a cluster still has release 0.6
joblib.py                 a backend for joblib, and thus for scikit-learn
joblib_batch.py           pickles joblib's batches, with memmaps and large arrays
gymnasium/                vector environments for Gymnasium and Stable-Baselines3
collective/               allreduce() and other collective operations
placement_group.py        atomic reservations of resources across nodes
scheduling_strategies.py  the values of the scheduling_strategy option
naming.py                 list_named_actors()
kv.py                     the key-value store of the GCS
state.py                  the state API: list, get, summarize and why()
state_rows.py             the result types of the state API
explanations.py           the result type of why()
metrics.py                application metrics for Prometheus
timeline.py               timeline(), an export in Chrome's trace format
debug.py                  log_once()
annotations.py            API stability decorators for libraries
check_serialize.py        re-exports inspect_serializability() under Ray's path
serialization.py          re-exports register_serializer() under Ray's path
"""

import importlib
from typing import TYPE_CHECKING, Any

import zray

if TYPE_CHECKING:
    from zray.autoscaler.sdk import request_resources
    from zray.serialization.inspect import inspect_serializability
    from zray.serialization.reducers import deregister_serializer, register_serializer
    from zray.state import get_node_ip_address
    from zray.util.actor_pool import ActorPool
    from zray.util.completion import as_completed, map_unordered
    from zray.util.naming import list_named_actors
    from zray.util.placement_group import (
        PlacementGroup,
        get_current_placement_group,
        get_placement_group,
        placement_group,
        placement_group_table,
        remove_placement_group,
    )

_MODULE_OF = {
    "ActorPool": "zray.util.actor_pool",
    "PublicAPI": "zray.util.annotations",
    "as_completed": "zray.util.completion",
    **dict.fromkeys(
        ("disable_log_once_globally", "enable_periodic_logging", "log_once"), "zray.util.debug"
    ),
    "deregister_serializer": "zray.serialization.reducers",
    "get_node_ip_address": "zray.state",
    "inspect_serializability": "zray.serialization.inspect",
    "list_named_actors": "zray.util.naming",
    "map_unordered": "zray.util.completion",
    "PlacementGroup": "zray.util.placement_group",
    "get_current_placement_group": "zray.util.placement_group",
    "get_placement_group": "zray.util.placement_group",
    "placement_group": "zray.util.placement_group",
    "placement_group_table": "zray.util.placement_group",
    "remove_placement_group": "zray.util.placement_group",
    "register_serializer": "zray.serialization.reducers",
    "request_resources": "zray.autoscaler.sdk",
}
_MODULES = (
    *("actor_pool", "annotations", "check_serialize", "collective", "completion", "debug"),
    *("executor", "gymnasium", "joblib", "kv", "metrics", "multiprocessing", "naming", "queue"),
    *("scheduling_strategies", "serialization", "state"),
)
_NOT_HERE = {
    "accelerators": "this release does not tell models of GPUs apart: use labels or resources",
    "client": "zray.init('zray://HOST:PORT') connects from another machine",
    "connect": "zray.init('zray://HOST:PORT') connects from another machine",
    "disconnect": "zray.shutdown() ends the session",
    "actor_group": "use a list of actors, with zray.get([actor.f.remote() for actor in actors])",
    "pdb": "breakpoint() in a task opens a debugger: see `zray-node debug`",
    "tpu": "zray knows no TPUs: use labels or resources",
    "rpdb": "`zray-node replay` steps through an actor's calls; zray.util.why() says what waits",
    "tracing": "zray.timeline() writes what ran where and when",
    "iter": "use zray.util.map_unordered or f.map(items)",
    **dict.fromkeys(("dask", "spark"), "zray is the core only"),
}

__all__ = [
    "ActorPool",
    "PlacementGroup",
    "as_completed",
    "deregister_serializer",
    "get_current_placement_group",
    "get_node_ip_address",
    "get_placement_group",
    "inspect_serializability",
    "list_named_actors",
    "map_unordered",
    "placement_group",
    "placement_group_table",
    "register_serializer",
    "remove_placement_group",
    "request_resources",
]


def __getattr__(name: str) -> Any:
    """Import a public name, or a module of this package, when it is first used."""
    module_name = _MODULE_OF.get(name)
    if module_name is not None:
        value = globals()[name] = getattr(importlib.import_module(module_name), name)
        return value
    if name in _NOT_HERE:
        raise AttributeError(f"zray.util has no {name}: {_NOT_HERE[name]}")
    if name in _MODULES:
        return importlib.import_module(f"zray.util.{name}")
    raise zray._no_attribute(__name__, name)


def __dir__() -> list[str]:
    return sorted(__all__)
