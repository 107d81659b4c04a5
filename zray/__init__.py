"""zray: a distributed runtime for Python, with Ray's API, built on ZeroMQ.

Decorate a function or a class with ``@zray.remote``. Calling ``.remote()`` on it then runs a task
or creates an actor in another process, and ``zray.get()`` waits for a result:

    @zray.remote
    def square(x):
        return x * x

    zray.get([square.remote(i) for i in range(4)])  # [0, 1, 4, 9]

The first call starts a local node, unless ``zray.init()`` has connected to a cluster. The public
names are imported on first use, so ``import zray`` does not load zmq, numpy or cloudpickle.

Public API:
    api.py                get(), put(), wait(), cancel(), kill(), get_actor() and upgrade()
    decorators.py         @remote and @method
    remote_function.py    remote functions
    actor/                actor classes, actor handles and the Actor base class
    keyed_actors.py       KeyedActors: many small actors, addressed by key
    steps.py              step(), which journals the outcome of a function
    stored_collections.py StoredList and StoredDict, whose items are rows of a key
    supervision.py        watch() and ActorEnd
    groups/               ActorGroup: several actors of one class behind one handle
    topics/               topic(): publish and subscribe between actors
    refs.py               ObjectRef and ObjectRefGenerator
    context.py            get_runtime_context(), fencing_token() and set_progress()
    state.py              nodes(), cluster_resources() and other queries about the cluster
    errors.py             the exception hierarchy
    logging_config.py     logging configuration for a whole job
    dag.py                lazy task graphs, built with bind()
    testing.py            multi-node clusters on one machine, for tests
    pytest_plugin.py      the zray_cluster fixture
    signatures.pyi        the API as type checkers see it
    util/                 pools, queues, placement groups, collectives and the state API
    experimental/         object locations and distributed progress bars

Ray's import paths:
    alias/                install_as_ray(), which makes `import ray` load zray
    exceptions.py         zray's exceptions under Ray's names
    cloudpickle.py        cloudpickle with support for ObjectRefs
    cluster_utils.py      Ray's test Cluster
    internal.py           free()
    job_config.py         JobConfig
    runtime_env.py        RuntimeEnv
    runtime_context.py    re-exports context.py
    types.py              re-exports ObjectRef

The runtime:
    client/               init(), and the core worker, which connects a process to its node
    session/              the sans-IO state machines of the core worker
    interrupts/           safety against KeyboardInterrupt and re-entrancy
    embedding/            runs the core worker on the program's own event loop
    options/              parses the options of tasks, actors and methods
    serialization/        pickles values, functions and exceptions
    store/                the shared-memory object store and other files shared with the node
    journal/              the journals of actors, and the directories of durable ones
    compat/               readers for the stored formats of earlier releases
    protocol/             message formats, ids and limits
    net/                  sockets, transports and encryption
    host/                 the local machine: resources, paths and files
    brokers/              the node process: scheduler, object directory, actor manager and GCS
    actors/               the worker process, which executes tasks and actor calls

Tools:
    cli/                  the zray-node command
    launch/               configures, starts and finds nodes
    deploy/               the templates of deployment files for ssh, Slurm, Kubernetes and systemd
    autoscaler/           starts and drains nodes as the work changes
    jobs/                 detached jobs, whose driver runs on a node
    dashboard/            the web dashboard
    gateway/              lets clients in any language call actors
    demo/                 a reinforcement learning demo: `python -m zray.demo`
"""

import importlib
import sys
from typing import TYPE_CHECKING, Any

from zray.alias import import_hooks
from zray.host import eager_imports as _eager_imports
from zray.host.operating_system import ImportGuard
from zray.host.source_finder import SourceFinder as _SourceFinder
from zray.protocol.version import VERSION as __version__

_MODULE_OF = {
    **dict.fromkeys(("cancel", "get", "get_actor", "kill", "put", "upgrade", "wait"), "zray.api"),
    **dict.fromkeys(("init", "is_initialized", "shutdown"), "zray.client.global_state"),
    **dict.fromkeys(("method", "remote"), "zray.decorators"),
    **dict.fromkeys(("ObjectID", "ObjectRef", "ObjectRefGenerator"), "zray.refs"),
    **dict.fromkeys(
        ("available_resources", "cluster_resources", "get_gpu_ids", "nodes"), "zray.state"
    ),
    **dict.fromkeys(
        (
            *("ActorClassID", "ActorID", "ClusterID", "FunctionID", "JobID", "NodeID"),
            *("PlacementGroupID", "TaskID", "UniqueID", "WorkerID"),
        ),
        "zray.client.ray_ids",
    ),
    **dict.fromkeys(("ActorEnd", "watch"), "zray.supervision"),
    **dict.fromkeys(("SCRIPT_MODE", "WORKER_MODE"), "zray.context"),
    "Actor": "zray.actor",
    "ActorGroup": "zray.groups.group",
    "DynamicObjectRefGenerator": "zray.client.dynamic_returns",
    "KeyedActors": "zray.keyed_actors",
    "LoggingConfig": "zray.logging_config",
    "RestartPolicy": "zray.options.restart_policy",
    "embed": "zray.embedding.embed",
    **dict.fromkeys(("GatewayClient", "fencing_token", "set_progress"), "zray.context"),
    **dict.fromkeys(("StoredDict", "StoredList"), "zray.stored_collections"),
    "get_runtime_context": "zray.context",
    "install_as_ray": "zray.alias.activation",
    "step": "zray.steps",
    "timeline": "zray.util.timeline",
    **dict.fromkeys(("Topic", "topic"), "zray.topics.topic"),
}
_RAY_ALIASES = {"ObjectID": "ObjectRef"}
_PYTHON_ONLY = "zray runs only Python; other languages can call actors through `zray-node gateway`"
_NOT_HERE = {
    "ClientBuilder": "zray.init('zray://HOST:PORT') connects from another machine",
    "Language": _PYTHON_ONLY,
    "cross_language": _PYTHON_ONLY,
    "client_builder": "zray.init('zray://HOST:PORT') connects from another machine",
    "cpp_function": _PYTHON_ONLY,
    "java_actor_class": _PYTHON_ONLY,
    "java_function": _PYTHON_ONLY,
    "job_submission": "use `zray-node run --detach`, or ray.job_submission under the alias",
    "show_in_dashboard": "use zray.util.state or `zray-node status` to see what is running",
    "data": "zray is the core only",
    "rllib": "zray is the core only",
    "serve": "zray is the core only",
    "train": "zray is the core only",
    "tune": "zray is the core only",
    "workflow": "zray is the core only",
    "LOCAL_MODE": "call f.__wrapped__(...) to run a function here",
    "batch": "use @zray.method(batch_size=...)",
}
_NAMES_IN = {
    "actor": "ActorClass ActorHandle ActorMethod exit_actor",
    "context": "RuntimeContext",
    "remote_function": "RemoteFunction",
    "runtime_env": "RuntimeEnv",
    "testing": "Cluster",
    "util.collective": """ReduceOp allgather allreduce barrier broadcast create_collective_group
        destroy_collective_group get_collective_group_size get_rank init_collective_group
        is_group_initialized recv reduce reducescatter send""",
    "util.executor": "Executor",
    "util.gymnasium": "VectorEnv",
    "util.kv": "delete exists keys",
    "util.metrics": "Counter Gauge Histogram",
    "util.multiprocessing": "Pool",
    "util.queue": "Queue",
    "util.scheduling_strategies": """NodeAffinitySchedulingStrategy NodeLabelSchedulingStrategy
        PlacementGroupSchedulingStrategy""",
    "util.state": """get_job get_node get_task get_worker list_actors list_errors list_jobs
        list_nodes list_objects list_placement_groups list_tasks list_workers summarize_actors
        summarize_objects summarize_tasks why""",
}
"""The public names of other modules, for the hint in an AttributeError."""

if TYPE_CHECKING:
    from zray.alias.activation import install_as_ray
    from zray.api import cancel
    from zray.client.global_state import init, is_initialized, shutdown
    from zray.context import GatewayClient, fencing_token, get_runtime_context, set_progress
    from zray.embedding.embed import embed
    from zray.groups.group import ActorGroup
    from zray.logging_config import LoggingConfig
    from zray.options.restart_policy import RestartPolicy
    from zray.refs import ObjectRef, ObjectRefGenerator
    from zray.signatures import (
        Actor,
        KeyedActors,
        get,
        get_actor,
        kill,
        method,
        put,
        remote,
        upgrade,
        wait,
        watch,
    )
    from zray.state import available_resources, cluster_resources, get_gpu_ids, nodes
    from zray.steps import step
    from zray.stored_collections import StoredDict, StoredList
    from zray.supervision import ActorEnd
    from zray.topics.topic import Topic, topic
    from zray.util.timeline import timeline

__all__ = [
    "Actor",
    "ActorEnd",
    "ActorGroup",
    "GatewayClient",
    "KeyedActors",
    "LoggingConfig",
    "ObjectRef",
    "ObjectRefGenerator",
    "RestartPolicy",
    "StoredDict",
    "StoredList",
    "Topic",
    "__version__",
    "available_resources",
    "cancel",
    "cluster_resources",
    "embed",
    "fencing_token",
    "get",
    "get_actor",
    "get_gpu_ids",
    "get_runtime_context",
    "init",
    "install_as_ray",
    "is_initialized",
    "kill",
    "method",
    "nodes",
    "put",
    "remote",
    "set_progress",
    "shutdown",
    "step",
    "timeline",
    "topic",
    "upgrade",
    "wait",
    "watch",
]


def __getattr__(name: str) -> Any:
    """Import a public name, or a module of zray, when it is first used."""
    module_name = _MODULE_OF.get(name)
    if module_name is None:
        if name in _NOT_HERE:
            raise _missing(f"module 'zray' has no {name}: {_NOT_HERE[name]}")
        try:
            return importlib.import_module(f"zray.{name}")
        except ModuleNotFoundError as error:
            if error.name != f"zray.{name}":
                raise
        raise _no_attribute(__name__, name)
    module = importlib.import_module(module_name)
    for public_name, defined_in in _MODULE_OF.items():
        # Bind all names now: a __del__ cannot import at interpreter exit.
        if defined_in == module_name:
            globals().setdefault(
                public_name, getattr(module, _RAY_ALIASES.get(public_name, public_name))
            )
    return globals()[name]


def _no_attribute(module: str, name: str) -> AttributeError:
    text = f"module {module!r} has no attribute {name!r}"
    home = _home_of(name)
    return _missing(f"{text}: it is zray.{home}.{name}") if home else AttributeError(text)


def _home_of(name: str) -> str | None:
    """Return the module that has a name. Libraries probe for names, so this imports little."""
    if name.startswith("_"):
        return None
    if name.endswith("Error") and name in importlib.import_module("zray.exceptions").__all__:
        return "exceptions"
    util = importlib.import_module("zray.util")
    if name in util.__all__ or name in util._MODULES:
        return "util"
    return next((module for module, names in _NAMES_IN.items() if name in names.split()), None)


def _missing(text: str) -> AttributeError:
    """Return an error with advice. An explicit `name` keeps Python from adding its own guess."""
    return AttributeError(text, name=None)


_eager_imports.install()
import_hooks.install()
_SourceFinder().install()
if sys.platform == "win32":
    sys.meta_path.insert(0, ImportGuard())


def __dir__() -> list[str]:
    return sorted(__all__)
