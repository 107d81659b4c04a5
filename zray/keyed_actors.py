"""KeyedActors: any number of small actors, addressed by key and created on first use."""

from __future__ import annotations

import inspect
import os
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any

from zray import api, errors
from zray.actor import METHOD_OPTIONS, ActorClass, ActorHandle, ClassInfo
from zray.actor.special_methods import with_special_methods
from zray.client import global_state
from zray.client.method_signature import ANY, check_arguments
from zray.options.table import ActorOptions
from zray.protocol.method_names import DELETE_KEY
from zray.protocol.packing import unpackb
from zray.protocol.specs import MethodSpec, is_anonymous
from zray.serialization import bindings, earlier_run
from zray.serialization.routing_keys import Key, hash_key, pack_key, unpack_key

_FIXED_OPTIONS = ("recovery", "checkpoint_every", "get_if_exists")
_RETRY_OPTIONS = ("retry_exceptions", "max_task_retries")


class KeyedActors:
    """One instance of a class for each key, such as one cart for each user.

    ``carts["user-17"].add.remote("tea")`` calls ``Cart("user-17")``, which is created on first use.
    The instances live in a fixed number of shards, each an actor with recovery="state". Calls to
    the keys of one shard run one at a time. Idle instances leave memory for a file.

    This object can be passed to tasks and actors. Creating it again with the same name, while its
    shards run, gives access to the same instances.

    Args:
        cls: a class whose __init__ takes the key. Its methods must not be async.
        name: the shards are the named actors ``name/0``, ``name/1`` and so on.
        shards: their number, which cannot change once there is state.
        durable: a directory in which the state outlives the program, or True for detached shards
            whose state the nodes keep. Without it, the state lasts as long as the shards.
        options: further options for the shards, such as namespace or lifetime. With
            survives="node", a second node has a replica of each shard. That option and
            durable=True spread the shards over the nodes.

    Raises:
        OptionError: an argument is invalid, or the name has a different number of shards.
        DurabilityError: the directory is in use, damaged or unsafe.
    """

    _retry_options: Mapping[str, dict[str, Any]] = MappingProxyType({})
    """The retry options of @zray.method, by method. The pickles of release 0.2 have none."""
    _is_stored = False
    """A stored copy may know an older class, so it leaves the check of a call to the shard."""

    def __init__(
        self,
        cls: Any,
        *,
        name: str,
        shards: int = 8,
        durable: str | os.PathLike[str] | bool | None = None,
        **options: Any,
    ) -> None:
        from zray.actors.keyed.shard import shard_class

        cls = cls.__wrapped__ if isinstance(cls, ActorClass) else cls
        info = _check(cls, name, shards, durable, options)
        self._name, self._class_name = name, cls.__name__
        self._methods = info.methods
        self._retry_options = _retry_options(cls, info)
        options = _with_cluster_defaults(durable, options)
        fixed = {"recovery": "state", "durable": durable, "get_if_exists": True, "name": name}
        shard = ActorClass(shard_class(cls), ActorOptions.parse({**options, **fixed}))
        # The first shard knows the number. It must agree before other shards store a wrong one.
        first = shard.options(name=f"{name}/0").remote(shards)
        if (actual := api.get(first._system_method("__zray_shard_count__").remote())) != shards:
            raise errors.OptionError(
                f"shards={shards}: {name!r} has {actual} shards, and its keys can't move to others",
                option="shards",
            )
        others = [shard.options(name=f"{name}/{each}").remote(shards) for each in range(1, shards)]
        self._shards: list[ActorHandle] = [first, *others]
        api.get([each.__ray_ready__.remote() for each in others])

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self._is_stored = self._is_stored or bool(bindings.load.kind) or earlier_run.is_loading()

    def _spec_of(self, name: str) -> MethodSpec | None:
        spec = self._methods.get(name)
        if not self._is_stored or (spec is None and name[:1] == "_"):
            return spec
        return MethodSpec(1, 0, "") if spec is None else spec._replace(parameters=ANY)

    def __getitem__(self, key: Key) -> ActorHandle:
        """Return the handle of an instance. A key is a str, bytes, an int or a tuple of them."""
        return self._shard_of(packed := pack_key(key))._of_key(packed)

    def _shard_of(self, packed: bytes) -> ActorHandle:
        # This function is part of the stored format.
        return self._shards[hash_key(packed) % len(self._shards)]

    def keys(self) -> list[Key]:
        """Return the keys that have an instance, in no particular order."""
        per_shard = api.get(
            [shard._system_method("__zray_keys__").remote() for shard in self._shards]
        )
        return [unpack_key(packed) for keys in per_shard for packed in keys]

    def delete(self, key: Key) -> bool:
        """Delete a key's instance after this process's earlier calls. Return whether it existed."""
        return bool(api.get(self[key]._system_method(DELETE_KEY).remote()))

    def close(self, *, delete_state: bool = False) -> None:
        """Kill the shards. Durable state stays in its directory, unless `delete_state` is true."""
        for shard in reversed(self._shards):  # The first shard guards the number of the others.
            api.kill(shard, delete_state=delete_state and shard._route.durable is not None)

    __iter__ = None  # Otherwise Python would iterate with __getitem__, over all integers.

    def __repr__(self) -> str:
        return f"KeyedActors({self._class_name}, name={self._name!r}, shards={len(self._shards)})"


@with_special_methods
class KeyedHandle:
    """The instance of one key, whose methods are called as ``handle.add.remote(1)``."""

    __slots__ = ("_actors", "_key")

    def __init__(self, actors: KeyedActors, packed_key: bytes) -> None:
        self._actors, self._key = actors, packed_key

    def __getattr__(self, name: str) -> KeyedMethod:
        if name in self.__slots__:  # __init__ has not run yet.
            raise AttributeError(name)
        actors = self._actors
        if (spec := actors._spec_of(name)) is None:
            raise AttributeError(f"class {actors._class_name} has no method {name!r}")
        call = actors._shard_of(self._key).call
        options = actors._retry_options.get(name, {})
        if spec.returns != 1 or spec.timeout_s is not None:
            returns = "streaming" if spec.returns < 0 else spec.returns
            options = {**options, "num_returns": returns, "timeout": spec.timeout_s}
        method = KeyedMethod(call, self._key, name, spec.parameters)
        return method.options(**options) if options else method

    def __reduce__(self) -> tuple[Any, ...]:
        return KeyedHandle, (self._actors, self._key)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, KeyedHandle) and self._identity() == other._identity()

    def __hash__(self) -> int:
        return hash(self._identity())

    def _identity(self) -> tuple[ActorHandle, bytes]:
        return self._actors._shard_of(self._key), self._key

    def __repr__(self) -> str:
        return f"{self._actors!r}[{unpackb(self._key, use_list=False)!r}]"


class KeyedMethod:
    """A method of a KeyedHandle."""

    _options: Mapping[str, Any] = MappingProxyType({})
    """The options so far. The shard's own method has none to fall back on."""

    def __init__(self, call: Any, packed_key: bytes, name: str, parameters: str) -> None:
        self._call, self._key, self._name, self._parameters = call, packed_key, name, parameters

    def remote(self, /, *args: Any, **kwargs: Any) -> Any:
        """Submit a call and return its ObjectRef, as ActorMethod.remote() does."""
        check_arguments(self._name, self._parameters, len(args), *kwargs)
        return self._call.remote(self._key, self._name, *args, **kwargs)

    def options(self, **options: Any) -> KeyedMethod:
        """Return a copy of this method whose calls use other options."""
        inherited = {
            name: self._options[name]
            for name in _RETRY_OPTIONS
            if name in self._options and options.get(name) is None
        }
        options = {**options, **inherited}
        method = KeyedMethod(self._call.options(**options), self._key, self._name, self._parameters)
        method._options = options
        return method


def _retry_options(cls: type, info: ClassInfo) -> dict[str, dict[str, Any]]:
    """Return the retry options that calls must carry, because a shard sees only its own method."""
    declared = {name: getattr(getattr(cls, name), METHOD_OPTIONS, None) for name in info.methods}
    return {
        name: {option: getattr(options, option) for option in _RETRY_OPTIONS}
        for name, options in declared.items()
        if options and (options.retry_exceptions or options.max_task_retries is not None)
    }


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


def _check(cls: Any, name: Any, shards: Any, durable: Any, options: dict[str, Any]) -> ClassInfo:
    if not inspect.isclass(cls):
        raise errors.OptionTypeError(f"KeyedActors takes a class, not {cls!r}", option="cls")
    if not isinstance(name, str) or not name:
        raise errors.OptionError(
            f"name={name!r}: it must be a string, and not empty", option="name"
        )
    if type(shards) is not int or shards < 1:
        raise errors.OptionError(f"shards={shards!r}: it must be 1 or more", option="shards")
    for option in _FIXED_OPTIONS:
        if option in options:
            raise errors.OptionError(f"KeyedActors does not take {option}", option=option)
    info = ClassInfo(cls)
    return info
