"""Exposes an object of this program as an actor whose worker is the program itself.

actors/embedded/service.py runs the calls. The node never stops or restarts such a worker.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.actor import ActorClass, ActorHandle, ClassInfo
from zray.client.core_worker import CoreWorker
from zray.options.table import ActorOptions
from zray.protocol.specs import ActorSpec, MethodSpec
from zray.refs import ObjectRef

if TYPE_CHECKING:
    from zray.actors.embedded.service import Service

_ASYNC_CONCURRENCY = 1000
"""The concurrency limit of an object with async methods."""


def serve(
    runtime: CoreWorker,
    service: Service,
    value: Any,
    *,
    name: str,
    namespace: str | None,
    data_only: bool,
) -> ActorHandle:
    """Create an actor for a local object, as Embedded.serve() describes."""
    options = ActorOptions.parse({"name": name, "namespace": namespace, "num_cpus": 0})
    if not name:
        raise errors.OptionError(
            "serve() needs the name by which others find the object", option="name"
        )
    facts, methods = _callable_methods(value, options)
    cls = type(value).__name__
    if facts.asynchronous:
        loop = asyncio._get_running_loop()
        if loop is None:
            raise errors.OptionError(
                f"{cls} has async methods, and no asyncio loop runs here: call serve() in a"
                " coroutine, or make its methods plain ones",
                option="value",
            )
        service.run_async_on(loop)
    spec: ActorSpec = {
        "class": cls,
        "resources": {},
        "placement": {},
        "where": None,
        "restarts": 0,
        "concurrency": _ASYNC_CONCURRENCY if facts.asynchronous else 1,
        "groups": {},
        "async": facts.asynchronous,
        "isolation": "service",
        "name": name,
        "namespace": namespace or runtime.job.namespace,
        "detached": False,
        "env": runtime.job.env_vars,
        "methods": methods,
        "pending": -1,
        "writable": False,
        "data_only": data_only,
    }
    class_id = service.offer(value)
    try:
        ref, route = runtime.actors.create(class_id, spec, (), {}, keepalive=())
    except BaseException:
        service.withdraw(class_id)
        raise
    route.data_only = data_only
    handle = ActorHandle(runtime, ref, cls, methods, route)
    service.keep_alive(route.actor, handle)
    return handle


def _callable_methods(value: Any, options: ActorOptions) -> tuple[ClassInfo, dict[str, MethodSpec]]:
    """Return an object's callable methods: the public ones and __call__.

    Raises OptionError if there are none, or if the value is a class, a handle or a ref.
    """
    if isinstance(value, (type, ActorClass)):
        constructor = (
            f"{value.__name__}.__wrapped__" if isinstance(value, ActorClass) else value.__name__
        )
        raise errors.OptionError(
            f"serve() takes an object, and {value.__name__} is a class: pass {constructor}(...)",
            option="value",
        )
    if isinstance(value, (ActorHandle, ObjectRef)):
        raise errors.OptionError(
            f"serve() takes an object of this program, and {value!r} refers to one in"
            " another process: give that actor a name instead",
            option="value",
        )
    facts = ClassInfo(type(value))
    methods = {
        name: spec
        for name, spec in facts.method_specs(options).items()
        if name == "__call__" or not name.startswith("_")
    }
    if not methods:
        raise errors.OptionError(
            f"{type(value).__name__} has no method that others could call: serve() shares those of"
            " its class whose names do not begin with an underscore, and __call__",
            option="value",
        )
    groups = sorted({spec.concurrency_group for spec in methods.values() if spec.concurrency_group})
    if groups:
        raise errors.OptionError(
            f"a program that serves an object has no concurrency groups, and its class names"
            f" {', '.join(groups)}: leave them out",
            option="concurrency_group",
        )
    return facts, methods
