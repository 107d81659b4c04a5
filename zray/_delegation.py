"""Lets a task act for a driver that is connected by zray://.

The node of such a driver ends with it, and its key may not write the cluster's tables. So a task on
a node of the cluster creates its detached actors and changes its placement groups.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any, TypeVar

from zray import _global_state, errors
from zray.client.arguments import encode_arguments
from zray.options.table import TaskOptions
from zray.protocol.ids import NodeId, ObjectId, node_of
from zray.refs import ObjectRef, restore
from zray.remote_function import RemoteFunction

T = TypeVar("T")


def call_on_a_node(name: str, function: Callable[..., T], *args: Any) -> T:
    """Run a function once as a task of this name, and raise zray's own errors unwrapped."""
    try:
        result: T = _task(name, function).remote(*args).result()
    except errors.TaskError as error:
        if isinstance(error.cause, errors.ZrayError):
            raise error.cause from None
        raise
    return result


@cache
def _task(name: str, function: Callable[..., Any]) -> RemoteFunction:
    options = TaskOptions.parse({"num_cpus": 0, "max_retries": 0, "name": name})
    return RemoteFunction(function, options)


def refs_in(*args: Any, **kwargs: Any) -> list[ObjectRef[Any]]:
    """Return each reference to a value in these arguments once, at any depth."""
    runtime = _global_state.runtime()
    arguments = encode_arguments(runtime, args, kwargs)
    refs = {id(ref): ref for ref in (*arguments.keep, *arguments.encoded.refs)}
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
        ref.exception()  # An error is the copy's value too, and is raised where that is read.


def _copy(value: T, source: NodeId) -> T:
    adopt_refs(refs_in(value), source, set())
    return value
