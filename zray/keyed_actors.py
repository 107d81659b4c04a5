"""KeyedActors: any number of small actors, addressed by key and created on first use."""

import inspect
import logging
import os
from collections.abc import Callable
from dataclasses import fields
from math import inf
from types import GenericAlias
from typing import Any

from zray import errors
from zray.actor import Actor, ActorClass, ActorHandle, actor_class, named_handle
from zray.actor.handle import wait_for_shard
from zray.actor.kill import kill_actor
from zray.client import global_state
from zray.compat.moved_modules import forward
from zray.options.table import ActorOptions
from zray.protocol import knobs
from zray.protocol.ids import owner_of
from zray.protocol.method_names import DELETE_KEY, SHARD_CODE, SHARD_SUFFIX, STOP_HOOK
from zray.protocol.specs import DurableSpec, is_anonymous
from zray.serialization.bindings import code_checksums
from zray.serialization.module_sources import CLASS_SOURCE, SCRIPT, is_users_class, source_of
from zray.serialization.routing_keys import Key, hash_key, pack_key, unpack_key
from zray.serialization.snapshots import is_by_reference

_FIXED_OPTIONS = ("recovery", "checkpoint_every", "get_if_exists")
_ESSENTIAL_OPTIONS = ("durable", "survives", "lifetime", "namespace", "num_gpus")
"""Without these options of a class, its keys would lose their state, their name or their device."""
_CLASS_OPTIONS = (
    "max_task_retries",
    "max_pending_calls",
    "restart_policy",
    "writable",
    "runtime_env",
)
"""The options of @zray.remote that mean for a key what they mean for a single actor."""
_CACHED_HANDLES_MAX = knobs.tunes(4096, tiny=2)
"""A new handle and its method take a quarter of a caller's time for a call to a key."""
_log = logging.getLogger("zray")
forward(__name__, "zray.compat.legacy_handles", "KeyedHandle", "KeyedMethod")


class KeyedActors:
    """One instance of a class for each key, such as one cart for each user.

    ``carts["user-17"].add.remote("tea")`` calls ``Cart("user-17")``, which is created on first use.
    The instances live in a fixed number of shards, each an actor with recovery="state". Each key
    runs one call at a time. Idle instances leave memory for a file.

    This object can be passed to tasks and actors. Creating it again with the same name, while its
    shards run, gives access to the same instances.

    Args:
        cls: a class whose __init__ takes the key.
        name: the shards are the named actors ``name/0``, ``name/1`` and so on.
        shards: their number, which cannot change once there is state.
        durable: a directory in which the state outlives the program, or True for detached shards
            whose state the nodes keep. Without it, the state lasts as long as the shards.
        interleave: whether other keys of a shard run while a method waits without `await`, as in
            zray.get(). By default only those run that some key waits for, until the wait has held
            up others for 10 s. True lets all run, and False none.
        request_ttl: the seconds for which a key keeps its answer to a call with a request_id. The
            default is 24 hours.
        options: further options for the shards, such as namespace or lifetime. With
            survives="node", a second node has a replica of each shard. That option and
            durable=True spread the shards over the nodes.

    Raises:
        OptionError: an argument is invalid, or the name has other shards or another directory.
        DurabilityError: the directory is in use, damaged or unsafe.
    """

    __class_getitem__: Any = classmethod(GenericAlias)
    _interleave: bool | None = None
    _request_ttl: float | None = None
    _has_stop_hook = False

    def __init__(
        self,
        cls: Any,
        *,
        name: str,
        shards: int = 8,
        durable: str | os.PathLike[str] | bool | None = None,
        interleave: bool | None = None,
        request_ttl: float | None = None,
        **options: Any,
    ) -> None:
        from zray.actors.keyed.shard import shard_class

        _check(name, shards, interleave, options)
        cls, options = _plain_class(cls), _shard_options(cls, options, is_durable=bool(durable))
        self._name, self._interleave = name, interleave
        self._request_ttl, self._has_stop_hook = _checked_ttl(request_ttl), hasattr(cls, STOP_HOOK)
        options = _with_cluster_defaults(durable, options)
        fixed = {"recovery": "state", "durable": durable, "get_if_exists": True, "name": name}
        parsed = ActorOptions.parse({**options, **fixed})
        shard = ActorClass(shard_class(cls, interleave, self._request_ttl), parsed)
        # The first shard knows the number. It must agree before other shards store a wrong one.
        first = shard.options(name=f"{name}/0").remote(shards)
        if (actual := wait_for_shard(_ask_count(first))) != shards:
            raise errors.OptionError(
                f"shards={shards}: {name!r} has {actual} shards, and its keys can't move to others",
                option="shards",
            )
        others = [shard.options(name=f"{name}/{each}").remote(shards) for each in range(1, shards)]
        self._shards: list[ActorHandle] = [first, *others]
        self._handles: dict[bytes, ActorHandle] = {}
        """A cache of handles by packed key. The program gets only aliases of them."""
        for ref in [*map(_ask_count, others)]:
            wait_for_shard(ref)
        self._warn_of_other_code(cls)

    def _warn_of_other_code(self, cls: type) -> None:
        """Compare the shards that were running already with this program's class and files."""
        runtime = global_state.runtime()
        name = cls.__name__ + SHARD_SUFFIX
        changes = {
            f"the class {_class_of(each)}" for each in self._shards if each._class_name != name
        }
        if runtime.connection.role == "driver":
            found = [s for s in self._shards if owner_of(s._actor_id) != runtime.connection.process]
            replies = [*map(wait_for_shard, [_ask(s, SHARD_CODE) for s in found])]
            changes.update(filter(None, (_other_module(cls, each) for each in replies)))
            for module, fingerprint in {pair for reply in replies for pair in reply.items()}:
                is_relevant = module != SCRIPT or cls.__module__ == SCRIPT
                own = source_of(module) if is_relevant else None
                if own is not None and own.fingerprint != fingerprint:
                    changes.add(f"another version of {own.path}")
            if not changes and cls.__module__ == SCRIPT and source_of(SCRIPT) is None:
                running = wait_for_shard(_ask(self._shards[0], "code_checksums"))
                if not code_checksums(cls) <= running:
                    changes.add(f"another version of {cls.__name__}")
        if self._interleave is not None and (setting := self._ask_interleave()) != self._interleave:
            changes.add(f"set to interleave={setting}")
        if self._request_ttl is not None and (ttl := self._ask_ttl()) != self._request_ttl:
            changes.add(f"set to request_ttl={ttl}")
        if changes:
            _log.warning(
                "zray: the running KeyedActors %r keep their code, which is %s. To change it, call"
                " zray.upgrade() with them and %s",
                *(self._name, " and ".join(sorted(changes)), cls.__name__),
            )

    def _ask_interleave(self) -> Any:
        return wait_for_shard(_ask(self._shards[0], "interleave_option"))

    def _ask_ttl(self) -> Any:
        return wait_for_shard(_ask(self._shards[0], "request_ttl_option"))

    def __getstate__(self) -> dict[str, Any]:
        omitted = "_handles", "_has_stop_hook", "__orig_class__"
        return {name: value for name, value in vars(self).items() if name not in omitted}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self._name, self._shards, self._handles = state["_name"], state["_shards"], {}
        if "_methods" in state:
            from zray.compat.legacy_handles import add_methods

            add_methods(self._shards, state["_methods"])

    def __getitem__(self, key: Key) -> Any:
        """Return a key's ActorHandle. A key is a str, bytes, an int, a UUID or a tuple of them."""
        return self._handle_of(pack_key(key))

    def _handle_of(self, packed: bytes) -> ActorHandle:
        handles = self._handles
        handle = handles.get(packed)
        # An upgrade gives the shard's handle other methods.
        if handle is None or handle._shard is None or handle._specs is not handle._shard._specs:
            # The choice of the shard is part of the stored format.
            handle = self._shards[hash_key(packed) % len(self._shards)]._of_key(packed)
            if handle._runtime.hooks.recorder is not None:
                return handle  # Each key of a shard may have its own copy of this object.
            if len(handles) >= _CACHED_HANDLES_MAX:
                handles.clear()
            handles[packed] = handle
        return handle._alias()

    def keys(self) -> list[Key]:
        """Return the keys that have an instance, in no particular order."""
        refs = [_ask(shard, "keys") for shard in self._shards]
        per_shard = refs[0].client.getter.get_many(refs, None)
        return [unpack_key(packed) for keys in per_shard for packed in keys]

    def delete(self, key: Key) -> bool:
        """Delete a key's instance after this process's earlier calls. Return whether it existed."""
        return bool(self[key]._system_method(DELETE_KEY).remote().result())

    def close(self, *, delete_state: bool = False) -> None:
        """Kill the shards. Durable state stays in its directory, unless `delete_state` is true.

        If the state stays, and this object was created with a class that has __zray_stop__, the
        keys first run that hook.
        """
        if self._has_stop_hook and not delete_state:
            global_state.runtime().actors.last_checkpoints.write(
                [each._renewed()._route for each in self._shards]
            )
        self._kill_shards(delete_state)

    def _kill_shards(self, delete_state: bool) -> None:
        for shard in reversed(self._shards):  # The first shard guards the number of the others.
            kill_actor(shard._renewed(), no_restart=True, delete_state=delete_state)

    def _durable_spec(self) -> DurableSpec | None:
        return self._shards[0]._route.durable

    def _kill_group(self, kill: Callable[..., None], no_restart: bool, delete_state: bool) -> None:
        if no_restart:
            self._kill_shards(delete_state)
            return
        for shard in self._shards:
            kill(shard, no_restart=False, delete_state=delete_state)

    def _upgrade_group(self, cls: Any, drain_timeout_s: float, cancels_tasks: bool) -> None:
        """Upgrade one shard after the other, so that faulty code stops at the first that fails."""
        from zray.actor.upgrade import apply_upgrade, prepare_upgrade
        from zray.actors.keyed.shard import shard_class

        self._shards, self._handles = [each._renewed() for each in self._shards], {}
        interleave = self._ask_interleave() if self._interleave is None else self._interleave
        new_class = shard_class(_plain_class(cls), interleave, self._request_ttl or self._ask_ttl())
        self._has_stop_hook |= hasattr(_plain_class(cls), STOP_HOOK)
        spec, _captured = prepare_upgrade(self._shards[0], new_class, drain_timeout_s)
        for index, shard in enumerate(self._shards):
            try:
                apply_upgrade(shard, spec, cancels_tasks)
            except errors.UpgradeError as error:
                if not index:
                    raise
                raise errors.UpgradeError(
                    f"{error}. The first {index} of the {len(self._shards)} shards of"
                    f" {self._name!r} run the new code, and the others the old: upgrade again",
                    actor_id=error.actor_id,
                    reason=error.reason,
                ) from None

    __iter__ = None  # Otherwise Python would iterate with __getitem__, over all integers.

    def __repr__(self) -> str:
        class_name = _class_of(self._shards[0])
        return f"KeyedActors({class_name}, name={self._name!r}, shards={len(self._shards)})"


def find_keyed(name: str, namespace: str | None, counts: dict[bytes, int]) -> KeyedActors | None:
    """Return the KeyedActors with a name, if all its shards are alive.

    Args:
        counts: caches the number of shards by the id of the first, for further lookups of the name.
    """
    first = named_handle(f"{name}/0", namespace)
    if first is None and namespace is None and is_anonymous(global_state.runtime().job.namespace):
        first = named_handle(f"{name}/0", namespace := "default")  # See _with_cluster_defaults().
        if first is None or first._route.durable is None or first._route.durable.directory:
            return None
    if first is None or SHARD_CODE not in first._specs:
        return None
    found = KeyedActors.__new__(KeyedActors)
    found._name, found._shards, found._handles = name, [first], {}
    count = counts.get(first._actor_id) or wait_for_shard(_ask_count(first))
    counts.clear()
    counts[first._actor_id] = count
    for index in range(1, count):
        if (shard := named_handle(f"{name}/{index}", namespace)) is None:
            return None
        found._shards.append(shard)
    return found


def _other_module(cls: type, fingerprints: dict[str, bytes]) -> str:
    """Describe the class of a shard if it is from another module than `cls`, or else return "".

    Args:
        fingerprints: the shard's reply to SHARD_CODE. The caller reports an edit of a file in it.
    """
    module, running = cls.__module__, fingerprints.get(CLASS_SOURCE)
    if (own := source_of(module)) is None or not (module == SCRIPT or is_by_reference(cls)):
        return ""
    if running is None:  # A shard of release 0.6 does not say which of its files has the class.
        is_same = own.fingerprint in fingerprints.values() or not is_users_class(cls)
    else:  # The names do not count, because one file may run as a script and as a module.
        is_same = own.fingerprint == running
    is_edit = fingerprints.get(module, own.fingerprint) != own.fingerprint
    return "" if is_same or is_edit else f"a class {cls.__name__} from another file than {own.path}"


def _ask_count(shard: ActorHandle) -> Any:
    return _ask(shard, "shard_count")


def _ask(shard: ActorHandle, method: str) -> Any:
    """Call a method of a shard itself. A key that waits for it does not block its own shard."""
    shard._route.is_shard = True
    return shard._system_method(method).remote()


def _class_of(shard: ActorHandle) -> str:
    return shard._class_name.removesuffix(SHARD_SUFFIX)


def _with_cluster_defaults(durable: Any, options: dict[str, Any]) -> dict[str, Any]:
    """Detach the shards whose state the cluster keeps, and spread those that need no directory."""
    options = {**options}
    if durable is True and options.get("lifetime") is None:
        options["lifetime"] = "detached"
    if (
        durable is True
        and options.get("namespace") is None
        and is_anonymous(global_state.runtime().job.namespace)
    ):
        options["namespace"] = "default"  # The next run would not find this job's own namespace.
    is_placed = options.get("scheduling_strategy") or options.get("placement_group")
    if (durable is True or options.get("survives") == "node") and not is_placed:
        options["scheduling_strategy"] = "SPREAD"
    return options


def _plain_class(cls: Any) -> type:
    plain = cls.__wrapped__ if isinstance(cls, ActorClass) else cls
    if not inspect.isclass(plain):
        raise errors.OptionTypeError(f"KeyedActors takes a class, not {cls!r}", option="cls")
    return plain


def _shard_options(cls: Any, given: dict[str, Any], *, is_durable: bool) -> dict[str, Any]:
    """Add the options of a class's @zray.remote. Refuse or report those that keys cannot have."""
    if isinstance(cls, type) and issubclass(cls, Actor):
        cls = actor_class(cls)
    options = {**given}
    if isinstance(cls, ActorClass):
        defaults = ActorOptions.parse({})
        declared = {
            each.name: value
            for each in fields(defaults)
            if (value := getattr(cls._options, each.name)) != getattr(defaults, each.name)
            and each.name not in given
            and not (is_durable and each.name == "durable")
            and (each.name, value) not in (("recovery", "state"), ("max_concurrency", 1))
        }
        if cls._facts.asynchronous:
            _check_serial(declared)
        options |= {name: declared.pop(name) for name in _CLASS_OPTIONS if name in declared}
        text = (
            f"KeyedActors does not apply {', '.join(declared)} of @zray.remote on {cls.__name__},"
            " because its keys share the processes of the shards. Pass the options of the shards to"
            " KeyedActors"
        )
        if essential := [name for name in _ESSENTIAL_OPTIONS if name in declared]:
            advice = f"or pass {cls.__name__}.__wrapped__ to do without them"
            raise errors.OptionError(f"{text}, {advice}", option=essential[0])
        if declared:
            _log.warning("zray: %s", text)
    if options.get("isolation") == "shared":
        _log.warning('zray: isolation="shared" has no effect: each shard has a process of its own')
        options["isolation"] = "process"
    return options


def _check(name: Any, shards: Any, interleave: Any, options: dict[str, Any]) -> None:
    if interleave is not None and type(interleave) is not bool:
        text = f"interleave={interleave!r}: it must be True, False or None"
        raise errors.OptionTypeError(text, option="interleave")
    if not isinstance(name, str) or not name:
        raise errors.OptionError(
            f"name={name!r}: it must be a string, and not empty", option="name"
        )
    if type(shards) is not int or shards < 1:
        raise errors.OptionError(f"shards={shards!r}: it must be 1 or more", option="shards")
    for option in _FIXED_OPTIONS:
        if option in options:
            raise errors.OptionError(f"KeyedActors does not take {option}", option=option)
    _check_serial(options)


def _checked_ttl(given: Any) -> float | None:
    if given is None:
        return None
    is_number = isinstance(given, int | float) and not isinstance(given, bool)
    if not (is_number and 0 < given < inf):
        kind = errors.OptionError if is_number else errors.OptionTypeError
        text = f"request_ttl={given!r}: it must be a finite number of seconds, and more than 0"
        raise kind(text, option="request_ttl")
    return float(given)


def _check_serial(options: dict[str, Any]) -> None:
    for option in ("max_concurrency", "concurrency_groups"):
        if options.get(option) not in (None, 1, {}):
            raise errors.OptionError(
                f"{option}={options[option]!r}: a key runs one call at a time, so that its saved"
                " state is always one between two calls. Different keys interleave when they wait",
                option=option,
            )
