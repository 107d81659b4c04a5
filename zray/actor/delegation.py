"""Tasks that act on behalf of a remote driver, which is connected through zray://.

The node of a remote driver exits with it, and its key may not write to the GCS. A task on a node of
the cluster therefore creates the driver's detached actors and changes its placement groups.
"""

from collections.abc import Callable
from functools import cache
from typing import Any

from zray import errors
from zray.client import global_state
from zray.client.arguments import encode_arguments
from zray.options.table import TaskOptions
from zray.protocol.autoscaling import LASTING
from zray.protocol.ids import NodeId, ObjectId, node_of
from zray.refs import ObjectRef, restore
from zray.remote_function import RemoteFunction


def call_in_cluster[T](
    name: str, function: Callable[..., T], *args: Any, lasting: bool = False
) -> T:
    """Run `function` as a task, without retries, and raise zray's own errors unwrapped.

    With `lasting`, the task runs on a node that is not ephemeral.
    """
    try:
        result: T = _task(name, function, lasting).remote(*args).result()
    except errors.TaskError as error:
        if isinstance(error.cause, errors.ZrayError):
            raise error.cause from None
        raise
    return result


@cache
def _task(name: str, function: Callable[..., Any], lasting: bool = False) -> RemoteFunction:
    where = {"label_selector": LASTING, "placement_group": None} if lasting else {}
    options = TaskOptions.parse({"num_cpus": 0, "max_retries": 0, "name": name, **where})
    return RemoteFunction(function, options)


def refs_in(*args: Any, **kwargs: Any) -> list[ObjectRef[Any]]:
    """Return the distinct object references in these arguments, at any depth."""
    runtime = global_state.runtime()
    arguments = encode_arguments(runtime, args, kwargs)
    refs = {id(ref): ref for ref in (*arguments.keepalive, *arguments.encoded.refs)}
    return [ref for ref in refs.values() if ref.id not in runtime.session.actors.routes]


def adopt_refs(refs: list[ObjectRef[Any]], source: NodeId, pending: set[ObjectId]) -> None:
    """Redirect, in place, the references to objects of a driver's node to copies in the cluster.

    Args:
        refs: the references, as refs_in() returns them.
        source: the driver's node.
        pending: the objects that have no value yet. Their copies are not waited for.
    """
    awaited = []
    for ref in refs:
        if node_of(ref.id) == source:
            if ref.id not in pending:
                awaited.append(ref)
            # The task keeps a reference of its own, since this one is about to change.
            copy = _task("copy_argument", _copy).remote(restore(ref.id), source)
            ref.key, copy.key = copy.key, ref.key
    for ref in awaited:
        ref.exception()  # A failed copy raises its error later, when the actor reads it.


def _copy[T](value: T, source: NodeId) -> T:
    adopt_refs(refs_in(value), source, set())
    return value
