"""The caller's side of zray.upgrade(). The actor's side is actors/methods/upgrade.py."""

from __future__ import annotations

import inspect
from typing import Any

from zray import errors
from zray.actor import ActorClass, ActorHandle, ActorMethod, ClassInfo
from zray.client import global_state
from zray.options.table import ActorOptions
from zray.protocol.specs import MethodSpec, UpgradeSpec
from zray.serialization import script_catalog
from zray.serialization.fingerprint import inspect_code


def upgrade_actor(actor: Any, cls: Any) -> None:
    if not isinstance(actor, ActorHandle):
        message = f"zray.upgrade() takes an actor handle, not {actor!r}"
        raise errors.OptionTypeError(message, option="actor")
    cls = cls.__wrapped__ if isinstance(cls, ActorClass) else cls
    if not inspect.isclass(cls):
        raise errors.OptionTypeError(f"zray.upgrade() takes a class, not {cls!r}", option="cls")
    info, runtime = ClassInfo(cls), actor._runtime
    if info.asynchronous:
        reason = f"{cls.__name__} has async methods, so its calls would not run one at a time"
        raise errors.UpgradeError(f"{actor!r} was not upgraded: {reason}", reason=reason)
    runtime.connection.check_usable()
    # A handle does not have the actor's max_task_retries, but most of its methods do.
    retries = [MethodSpec(*spec).max_retries for spec in actor._specs.values()] or [0]
    default = ActorOptions.parse({"max_task_retries": max(retries, key=retries.count)})
    methods = info.method_specs(default)
    class_id, captured = runtime.functions.export(script_catalog.attach(cls))
    spec = UpgradeSpec(class_id, cls.__name__, methods, inspect_code(cls).modules)
    options = global_state.session_options
    if options is not None and (packed := options.pack_modules(runtime.connection.directory)):
        runtime.functions.put(packed.modules.code_id, packed.data)
        spec = spec._replace(script_modules=packed.modules)
    method = ActorMethod(runtime, actor._ref, actor._route, "__zray_upgrade__", 1, 0, "")
    method.remote(spec).result()
    del captured  # The worker holds these references now.
    for name in actor._specs:
        vars(actor).pop(name, None)  # The handle caches its methods.
    vars(actor).update(_specs=methods, _class_name=cls.__name__, _packed=None)
    actor._route.class_name = cls.__name__
