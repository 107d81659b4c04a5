"""What is built on tasks and actors: pools, queues, waiting, serializers.

What    actor_pool       ActorPool: spread calls over a few actors
        queue            Queue: a first-in-first-out queue in an actor
        multiprocessing  Pool: multiprocessing.Pool on actors
        executor         Executor: concurrent.futures.Executor on tasks
        joblib           register(): joblib, and so scikit-learn, on tasks
        joblib_batch     how a batch of joblib's calls is pickled: memmaps and large arrays
        collective/      allreduce() and the others, between actors
        gymnasium        VectorEnv: Gymnasium's environments in actors
        completion       as_completed and map_unordered: results in the order they come
        naming           list_named_actors
        state            what the cluster has, and why something waits: list, get, summarize, why
        explanations     why something waits, as text
        state_rows       what those return
        kv               the key-value table of the GCS
        placement_group  resources reserved on several nodes, all or none
        debug            log_once()
        check_serialize  inspect_serializability() where Ray's programs import it from
        serialization    register_serializer() likewise
        metrics          Counter, Gauge, Histogram: figures of your own, for Prometheus
        annotations      marks of who may call what, for libraries
        scheduling_strategies  which node a task or an actor goes to
Never   imports any of it before it is used.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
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

_HOME = {
    "ActorPool": "zray.util.actor_pool",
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
}
_NOT_HERE = {
    "accelerators": "this release does not tell models of GPUs apart: use labels or resources",
    "client": "zray.init('zray://HOST:PORT') connects from another machine",
    "connect": "zray.init('zray://HOST:PORT') connects from another machine",
    "disconnect": "zray.shutdown() ends the session",
    "actor_group": "a list of actors does, with zray.get([actor.f.remote() for actor in actors])",
    "pdb": "breakpoint() in a task opens a debugger: see `zray-node debug`",
    "tpu": "zray knows no TPUs: use labels or resources",
    "rpdb": "`zray-node replay` steps through an actor's calls; zray.util.why() says what waits",
    "tracing": "zray.timeline() writes what ran where and when",
    "iter": "use zray.util.map_unordered or f.map(items)",
    **dict.fromkeys(("dask", "spark"), "zray is the core only"),
}

# What `from __future__` has bound is no module of this package, which has one of the same name.
del annotations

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
]


def __getattr__(name: str) -> Any:
    """Import a public name, or a module of this package, when it is first used."""
    home = _HOME.get(name)
    if home is not None:
        value = globals()[name] = getattr(importlib.import_module(home), name)
        return value
    if name in _NOT_HERE:
        raise AttributeError(f"zray.util has no {name}: {_NOT_HERE[name]}")
    if name in (
        "actor_pool",
        "annotations",
        "check_serialize",
        "collective",
        "completion",
        "debug",
        "executor",
        "metrics",
        "gymnasium",
        "joblib",
        "multiprocessing",
        "naming",
        "queue",
        "scheduling_strategies",
        "serialization",
        "state",
    ):
        return importlib.import_module(f"zray.util.{name}")
    raise AttributeError(f"module 'zray.util' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted(__all__)
