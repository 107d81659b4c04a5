"""An object of this program as an actor: what of it may be called, and by whom.

What    serve() looks at the object, and has the node make an actor of it whose place is here.
Never   runs a method: zray/actors/embedded/service.py does, in the program's own turns.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.actor import ActorClass, ActorHandle, ClassFacts
from zray.client.core_worker import Runtime
from zray.options.table import ActorOptions
from zray.protocol.specs import ActorSpec, MethodSpec
from zray.refs import ObjectRef

if TYPE_CHECKING:
    from zray.actors.embedded.service import Service

_CALLS_AT_A_TIME = 1000
"""Of async methods."""


def serve(
    runtime: Runtime,
    service: Service,
    value: Any,
    *,
    name: str,
    namespace: str | None,
    data_only: bool,
) -> ActorHandle:
    """Make an actor of an object that lives in this program: see Embedded.serve()."""
    options = ActorOptions.parse({"name": name, "namespace": namespace, "num_cpus": 0})
    if not name:
        raise errors.OptionError("serve() takes the name that others find it by", option="name")
    facts, methods = _methods_of(value, options)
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
    details: ActorSpec = {
        "class": cls,
        "resources": {},
        "placement": {},
        "where": None,
        "restarts": 0,
        "concurrency": _CALLS_AT_A_TIME if facts.asynchronous else 1,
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
    identity = service.offer(value)
    try:
        ref, route = runtime.actors.create(identity, details, (), {}, keepalive=())
    except BaseException:
        service.withdraw(identity)
        raise
    route.data_only = data_only
    handle = ActorHandle(runtime, ref, cls, methods, route)
    service.keep(route.actor, handle)
    return handle


def _methods_of(value: Any, options: ActorOptions) -> tuple[ClassFacts, dict[str, MethodSpec]]:
    """Return what may be called of an object: its public methods, and __call__.

    Raises OptionError where that is nothing, or where the object is none that lives here.
    """
    if isinstance(value, (type, ActorClass)):
        made = f"{value.__name__}.__wrapped__" if isinstance(value, ActorClass) else value.__name__
        raise errors.OptionError(
            f"serve() takes an object, and {value.__name__} is a class: pass {made}(...)",
            option="value",
        )
    if isinstance(value, (ActorHandle, ObjectRef)):
        raise errors.OptionError(
            f"serve() takes an object of this program, and {value!r} refers to one that lives"
            " elsewhere: others find that by a name of its own",
            option="value",
        )
    facts = ClassFacts(type(value))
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
