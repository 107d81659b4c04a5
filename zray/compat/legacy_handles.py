"""Loads the handles of KeyedActors from the pickles of release 0.2."""

from typing import Any

from zray.actor import ActorHandle, ActorMethod
from zray.protocol.method_names import SHARD_CODE, options_of
from zray.protocol.specs import MethodSpec


def add_methods(shards: list[ActorHandle], methods: dict[str, MethodSpec]) -> None:
    """Give the handles of shards the methods of their keys, which they lacked."""
    for shard in shards:
        own = shard._specs["call"]
        specs = {
            name: spec._replace(max_retries=own.max_retries, concurrency_group="")
            for name, spec in methods.items()
        }
        vars(shard).update(_specs={**specs, SHARD_CODE: own}, _packed=None)


class KeyedHandle(ActorHandle):
    """Loads a key's handle as an ActorHandle."""

    def __new__(cls, *fields: Any, **_unused: Any) -> Any:
        actors, packed_key = fields
        return actors._handle_of(packed_key)


class KeyedMethod(ActorMethod):
    """Loads a key's method as an ActorMethod."""

    __slots__ = ()

    def __setstate__(self, state: dict[str, Any]) -> None:
        call: ActorMethod = state["_call"]
        object.__setattr__(self, "__class__", ActorMethod)
        ActorMethod.__init__(
            self,
            *(call._runtime, call._ref, call._route, state["_name"], call._returns, call._retries),
            *("", state["_parameters"], call._timeout_s, call._schedule),
            {**options_of(call._call_name), "key": state["_key"]},
        )
