"""Moves a running actor to a new class between two calls, for zray.upgrade().

The state is pickled with the old class and unpickled with the new one, so the old instance is
untouched until the new one is complete. If anything fails before that, the old one goes on.
"""

from __future__ import annotations

import contextlib
import importlib
import os
import sys
import time
from collections.abc import Generator, Iterable
from functools import partial

from zray import errors
from zray.protocol import messages
from zray.protocol.specs import ActorSpec, UpgradeSpec
from zray.serialization import bindings, functions
from zray.serialization.instance_state import run_start_hook

from ..execution_context import ExecutionContext
from ..replay import rng_state
from .instance import Instance
from .versions import ClassVersion

_STARTED_AT = time.time() - 2
"""No module of this worker was imported earlier. The margin covers coarse file timestamps."""


def upgrade(context: ExecutionContext, instance: Instance, spec: UpgradeSpec) -> None:
    """Implement the system method __zray_upgrade__."""
    recovery = instance.recovery

    def failure(reason: str) -> errors.UpgradeError:
        text = f"{instance.description} was not upgraded to {spec.class_name}: {reason}"
        return errors.UpgradeError(text, actor_id=instance.actor.hex(), reason=reason)

    if not instance.mailbox.is_serial:
        raise failure("it runs several calls at a time, so there is no moment between two calls")
    if recovery is not None:
        # A checkpoint follows a successful upgrade, so the journal has only failed ones.
        if recovery.log.is_rerun or recovery.log.pins.is_replaying:
            raise failure("its worker died during the upgrade")
        recovery.log.mark_sending()  # So that a crash makes this call a rerun.
    rng = rng_state.dump_rng_state()
    try:
        with contextlib.nullcontext() if recovery is None else recovery.parts.outside_journal():
            _replace_instance(context, instance, spec)
    except Exception as error:
        rng_state.load_rng_state(rng)
        if recovery is not None:
            recovery.log.interactions.reset()
        raise failure(f"{type(error).__name__}: {error}") from error
    details: ActorSpec = {**instance.details, "class": spec.class_name, "methods": spec.methods}
    instance.details = details
    instance.place.class_name = instance.place.printed_name = spec.class_name
    instance.place.methods = spec.methods
    instance.set_printed_name()
    announced = (instance.actor, spec.class_id, spec.class_name, spec.methods, spec.script_modules)
    announce = partial(context.runtime.sender.notify, messages.ActorUpgraded(*announced))
    if recovery is None:
        announce()
    else:
        recovery.mark_unreplayable()
        recovery.parts.checkpointer.after_next.append(announce)


def _replace_instance(context: ExecutionContext, instance: Instance, spec: UpgradeSpec) -> None:
    old = instance.version or ClassVersion(type(instance.value), b"")
    state = old.codec.encode(instance.value, instance.transient)
    with (
        bindings.using(None),
        context.newer_modules(spec.script_modules) as are_replaced,
        _fresh_modules({*old.code.modules, *spec.modules}, are_replaced=are_replaced),
    ):
        cls = functions.load(context.runtime.functions.fetch(spec.class_id))
        new = ClassVersion(cls, spec.class_id)
        value = new.decode(b"".join(state.parts))
        transient = run_start_hook(value)
        if instance.recovery is not None:
            new.codec.encode(value, transient or {})
    try:
        instance.stop_started()
    except Exception as error:
        context.report_failure(f"{instance.class_name}.__ray_shutdown__", error)
    instance.adopt(new, value)
    instance.transient = transient or {}


@contextlib.contextmanager
def _fresh_modules(names: Iterable[str], *, are_replaced: bool) -> Generator[None]:
    """Have the user's modules imported again if a file has changed, unless the block fails."""
    loaded = {name: sys.modules[name] for name in names if name in sys.modules}
    paths = {name: getattr(module, "__file__", None) or "" for name, module in loaded.items()}
    sources = [name for name, path in paths.items() if path.endswith(".py")]
    stale = sources if are_replaced or any(_has_changed(paths[name]) for name in sources) else []
    for name in stale:
        del sys.modules[name]
    importlib.invalidate_caches()
    try:
        yield
    except BaseException:
        for name in stale:
            sys.modules[name] = loaded[name]
            package, _dot, last = name.rpartition(".")
            if package in sys.modules:
                setattr(loaded.get(package) or sys.modules[package], last, loaded[name])
        raise


def _has_changed(path: str) -> bool:
    try:
        return os.stat(path).st_ctime >= _STARTED_AT
    except OSError:
        return False
