"""The caller's side of zray.upgrade(). The actor's side is actors/lifecycle/upgrade.py."""

import inspect
import logging
import os
from typing import Any

from zray import errors
from zray.actor import ActorClass, ActorHandle, ActorMethod, ClassInfo
from zray.client.core_worker import CoreWorker
from zray.options.table import ActorOptions
from zray.options.timeout import FOREVER_S, seconds
from zray.protocol import knobs, messages, version
from zray.protocol.code_ids import ids_in_text
from zray.protocol.method_names import SHARD_CODE, UPGRADE
from zray.protocol.specs import WORKER_DIED, UpgradeSpec
from zray.serialization import script_catalog

_ATTEMPTS_MAX = knobs.raises(3)
"""The number of times that an upgrade is tried if the actor's worker dies during it. zray.upgrade()
then raises UpgradeError."""
_SILENT_WAIT_S = 30.0
_CANCEL_SINCE = 8
_log = logging.getLogger("zray")


def upgrade_actor(actor: Any, cls: Any, drain_timeout: Any, cancels_tasks: Any) -> None:
    drain_timeout_s = seconds(drain_timeout, "drain_timeout")
    drain_timeout_s = FOREVER_S if drain_timeout_s is None else drain_timeout_s
    if type(cancels_tasks) is not bool:
        message = f"cancel_tasks must be True or False, not {cancels_tasks!r}"
        raise errors.OptionTypeError(message, option="cancel_tasks")
    if cancels_tasks and version.in_use() < _CANCEL_SINCE:
        message = version.too_new("cancel_tasks=True", _CANCEL_SINCE, version.in_use())
        raise errors.OptionError(message, option="cancel_tasks")
    if hasattr(type(actor), "_upgrade_group"):
        actor._upgrade_group(cls, drain_timeout_s, cancels_tasks)
    elif isinstance(actor, ActorHandle):
        if SHARD_CODE in actor._specs:
            message = f"all keys share their class: pass the KeyedActors, and not {actor!r}"
            raise errors.OptionError(message, option="actor")
        spec, _captured = prepare_upgrade(actor, cls, drain_timeout_s)
        apply_upgrade(actor, spec, cancels_tasks)
    else:
        message = f"zray.upgrade() takes an actor handle, a group or KeyedActors, not {actor!r}"
        raise errors.OptionTypeError(message, option="actor")


def prepare_upgrade(
    actor: ActorHandle, cls: Any, drain_timeout_s: float
) -> tuple[UpgradeSpec, list[Any]]:
    """Export a class and its modules. Also return the references that the class captures."""
    cls = cls.__wrapped__ if isinstance(cls, ActorClass) else cls
    if not inspect.isclass(cls):
        raise errors.OptionTypeError(f"zray.upgrade() takes a class, not {cls!r}", option="cls")
    info, runtime = ClassInfo(cls), actor._runtime
    runtime.connection.check_usable()
    runtime.hooks.on_unreplayable()
    # A handle does not have the actor's max_task_retries, but most of its methods do.
    retries = [spec.max_retries for spec in actor._specs.values()] or [0]
    default = ActorOptions.parse({"max_task_retries": max(retries, key=retries.count)})
    methods = info.method_specs(default)
    class_id, captured = runtime.functions.export(script_catalog.attach(cls))
    spec = UpgradeSpec(class_id, cls.__name__, methods, os.urandom(8))
    spec = spec._replace(is_async=info.asynchronous, drain_timeout_s=drain_timeout_s)
    modules, in_cluster = runtime.job.modules, runtime.connection.welcome["in_cluster"]
    # With send_modules=False, the actor keeps the snapshot that it has.
    if modules is not None and ((record := modules.for_upgrade()).is_snapshot or not in_cluster):
        spec = spec._replace(script_modules=record)
    runtime.functions.pin([class_id, *ids_in_text(repr(spec.script_modules))])
    if in_cluster:
        _await_stored_code(runtime, spec)
    return spec, captured


def _await_stored_code(runtime: CoreWorker, spec: UpgradeSpec) -> None:
    """Wait until the GCS has the code. It applies a node's writes in order, so any is a barrier."""
    try:
        runtime.rpc.request(messages.Kv("delete", ["zray-upgrades", spec.request]))
    except errors.GcsError as error:
        text = "zray: only one node may have the code of %s, so stop none until the GCS is back: %s"
        _log.warning(text, spec.class_name, error)


def apply_upgrade(actor: ActorHandle, spec: UpgradeSpec, cancels_tasks: bool) -> None:
    """Upgrade an actor and wait for the result. An attempt that a crash ends is repeated."""

    def call(name: str, *arguments: object) -> Any:
        method = ActorMethod(actor._runtime, actor._ref, actor._route, name, 1, _ATTEMPTS_MAX, "")
        ref = method.remote(*arguments)
        try:
            return actor._runtime.getter.get_one(ref, _SILENT_WAIT_S)
        except errors.GetTimeoutError:
            text = "zray: the upgrade of %r has waited %g s: `zray-node why %s` says for what"
            _log.warning(text, actor, _SILENT_WAIT_S, ref.hex())
        return ref.result()

    failure = None
    for attempt in range(_ATTEMPTS_MAX):
        own = spec._replace(request=spec.request + bytes([attempt]))
        arguments = (own, True) if cancels_tasks else (own,)  # Release 0.6 takes only the spec.
        failure = call(UPGRADE, *arguments) or call("__zray_upgrade_failure__", own.request)
        if failure not in (None, WORKER_DIED):
            break
    else:
        knobs.reached("_ATTEMPTS_MAX")
    if failure is None:
        failure = f"{WORKER_DIED}, or other upgrades came in between"
    if failure:
        text = f"{actor!r} was not upgraded to {spec.class_name}: {failure}"
        raise errors.UpgradeError(text, actor_id=actor._route.actor.hex(), reason=failure)
    for name in actor._specs:
        vars(actor).pop(name, None)  # The handle caches its methods.
    vars(actor).update(_specs=spec.methods, _class_name=spec.class_name, _packed=None)
    actor._route.class_name = spec.class_name
