"""zray: a distributed runtime for Python on ZeroMQ.

What    The public names, imported when first used, so that `import zray` costs little.
            _global_state            init, shutdown; the runtime of this process
            api                get, put, wait, kill, cancel, get_actor
            _decorators  @remote and @method
            remote_function    functions whose calls are tasks
            actor              actor classes, handles, the base class Actor
            refs               ObjectRef, generators of refs, the refs of a map
            logging_config     how a program and its tasks log
            context            get_runtime_context(), fencing_token(): what runs here
            state, _timeline, util/explanations  what a node says of itself; timeline(); what
            something waits for
            errors             every exception; exceptions has them under Ray's names
            _exception_fields   a user's exception taken apart and put together again
            signatures         (.pyi) what type checkers see
            _records            classes for plain data
            _delegation         tasks that act for a driver connected by zray://
            _syscalls          system calls that a Python build may lack
            dag                graphs of calls that run later: f.bind()
            _method_signature   what the methods of an actor take
            _dynamic_returns    one ref for all that a generator yields
            cloudpickle, cluster_utils, runtime_env: modules that Ray's programs import
            _ray_ids         ids as objects, for Ray's programs
            job_config         JobConfig, for Ray's programs
            runtime_context, types: where Ray's programs import some names from
            _import_hooks           why a module of Ray is not here
            internal, experimental: free(), and progress bars of many processes
            testing, pytest_plugin: several nodes on one machine, and a fixture of them
            util/              pools, queues, waiting, serializers
            options/           of tasks, actors and methods
            client/            a process of users' code, as its node sees it; session/: its machine
            embedding/         zray in a program that has a loop of its own
            launch/            nodes as processes, settings, addresses
            cli/               zray-node
            dashboard/              what runs, in a browser
            demo/              the demonstration, a user's program: `python -m zray.demo`
            launchers/         files that start clusters: ssh, Slurm, Kubernetes, systemd
            gateway/           clients in any language call actors
            host/, interrupts/    this machine; what holds although a handler comes between
            net/, protocol/, serialization/, store/: sockets, messages, pickles, shared memory
            brokers/, actors/  the node's processes and the workers', seen through links
Never   imports zmq, numpy or cloudpickle itself.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from zray import _import_hooks
from zray.protocol.version import VERSION as __version__

_HOME = {
    **dict.fromkeys(("cancel", "get", "get_actor", "kill", "put", "wait"), "zray.api"),
    **dict.fromkeys(("init", "is_initialized", "shutdown"), "zray._global_state"),
    **dict.fromkeys(("method", "remote"), "zray._decorators"),
    **dict.fromkeys(("ObjectID", "ObjectRef", "ObjectRefGenerator"), "zray.refs"),
    **dict.fromkeys(
        ("available_resources", "cluster_resources", "get_gpu_ids", "nodes"), "zray.state"
    ),
    **dict.fromkeys(
        (
            *("ActorClassID", "ActorID", "ClusterID", "FunctionID", "JobID", "NodeID"),
            *("PlacementGroupID", "TaskID", "UniqueID", "WorkerID"),
        ),
        "zray._ray_ids",
    ),
    "Actor": "zray.actor",
    "DynamicObjectRefGenerator": "zray._dynamic_returns",
    "LoggingConfig": "zray.logging_config",
    "embed": "zray.embedding.embed",
    "fencing_token": "zray.context",
    "get_runtime_context": "zray.context",
    "timeline": "zray._timeline",
}
_RAYS_NAMES = {"ObjectID": "ObjectRef"}
_PYTHON_ONLY = "zray runs Python; programs in other languages call actors by `zray-node gateway`"
_NOT_HERE = {
    "ClientBuilder": "zray.init('zray://HOST:PORT') connects from another machine",
    "Language": _PYTHON_ONLY,
    "cross_language": _PYTHON_ONLY,
    "autoscaler": "zray starts no machines",
    "client_builder": "zray.init('zray://HOST:PORT') connects from another machine",
    "cpp_function": _PYTHON_ONLY,
    "java_actor_class": _PYTHON_ONLY,
    "java_function": _PYTHON_ONLY,
    "job_submission": "start the program itself on a node, or with zray.init('zray://HOST:PORT')",
    "show_in_dashboard": "zray.util.state and `zray-node status` tell what runs",
    "data": "zray is the core only",
    "rllib": "zray is the core only",
    "serve": "zray is the core only",
    "train": "zray is the core only",
    "tune": "zray is the core only",
    "workflow": "zray is the core only",
    "LOCAL_MODE": "call f.__wrapped__(...) to run a function here",
}

if TYPE_CHECKING:
    from zray._global_state import init, is_initialized, shutdown
    from zray._timeline import timeline
    from zray.api import cancel
    from zray.context import fencing_token, get_runtime_context
    from zray.embedding.embed import embed
    from zray.logging_config import LoggingConfig
    from zray.refs import ObjectRef, ObjectRefGenerator
    from zray.signatures import Actor, get, get_actor, kill, method, put, remote, wait
    from zray.state import available_resources, cluster_resources, get_gpu_ids, nodes

__all__ = [
    "Actor",
    "LoggingConfig",
    "ObjectRef",
    "ObjectRefGenerator",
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
    "is_initialized",
    "kill",
    "method",
    "nodes",
    "put",
    "remote",
    "shutdown",
    "timeline",
    "wait",
]


def __getattr__(name: str) -> Any:
    """Import a public name, or a module of zray, when it is first used."""
    home = _HOME.get(name)
    if home is None:
        if name in _NOT_HERE:
            raise AttributeError(f"module 'zray' has no {name}: {_NOT_HERE[name]}")
        try:
            return importlib.import_module(f"zray.{name}")
        except ModuleNotFoundError as error:
            if error.name != f"zray.{name}":
                raise
        raise AttributeError(f"module 'zray' has no attribute {name!r}")
    module = importlib.import_module(home)
    for each, place in _HOME.items():
        if place == home:  # All at once: when a program ends, its __del__ can import nothing.
            globals().setdefault(each, getattr(module, _RAYS_NAMES.get(each, each)))
    return globals()[name]


_import_hooks.install()


def __dir__() -> list[str]:
    return sorted(__all__)
