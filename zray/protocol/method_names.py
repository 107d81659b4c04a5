"""Parses the method field of an actor call.

The field is a name, "name@group", or the packed array [name, group, call options], which may also
have an idempotency key (actors/recovery/idempotency_keys.py). The functions trust their input:
brokers/peers/authorization.py validates the calls of gateways.
"""

from functools import lru_cache
from typing import Any

from zray.protocol import knobs

from .packing import packb, unpackb

MethodField = str | bytes
"""The method field of a call, as messages and journals have it."""
DELETE_KEY, KILL_KEY, WATCH_KEY = "__zray_delete__", "__zray_kill__", "__zray_watch__"
"""The system methods of a key of KeyedActors. A watch returns an ActorEnd when the key ends."""
UPGRADE = "__zray_upgrade__"
IF_EXISTS = "if exists"
"""The option of a call that must not create its key, unless that key has subscribed to a topic."""
CLIENT = "client"
"""The option with which a gateway names the client of a call, as [key name, connection id]."""
DISCONNECT_HOOK = "__zray_disconnect__"
"""The method that a gateway calls after the connection of a client has ended."""
PINNED = "pinned"
"""The option of a call that must not follow a served object's name to its next holder."""
STAMP = "conflation stamp"
"""The option [digest, time] of a conflated message. The digest names its subscription and key."""
SHARD_CODE = "__zray_code__"
"""A method that only the shards of KeyedActors have, so it identifies their handles."""
SHARD_SUFFIX = "Shard"
"""The name of a shard's class is that of its keys' class with this suffix."""


def options_of(method: Any) -> dict[str, Any]:
    options: dict[str, Any] = unpackb(method)[2] if isinstance(method, bytes) else {}
    return options


def key_of(method: Any) -> bytes | None:
    """Return the packed key of a call to KeyedActors, or None for a call to any other actor."""
    return options_of(method).get("key")


@lru_cache(maxsize=knobs.memoized(4096))
def client_of(method: Any) -> list[Any] | None:
    """Return the CLIENT option of a call, or None if its caller is not a gateway."""
    return options_of(method).get(CLIENT)


def without_client(method: bytes) -> MethodField:
    """Return the method field that a caller other than a gateway would have sent."""
    name, group, options = unpackb(method)
    del options[CLIENT]
    plain: str | bytes = f"{name}@{group}" if group else name
    return packb((name, group, options)) if options else plain


def is_pinned(method: Any) -> bool:
    return PINNED in options_of(method)


def has_idempotency_key(method: Any) -> bool:
    return isinstance(method, bytes) and len(unpackb(method)) > 3


def with_options(method: MethodField, options: dict[str, Any]) -> bytes:
    """Add options to a method field that has no idempotency key."""
    return packb((name_of(method), group_of(method), {**options_of(method), **options}))


def group_of(method: Any) -> str:
    """Return the call's concurrency group, or "" for the method's own or the default group."""
    return str(unpackb(method)[1] if isinstance(method, bytes) else method.partition("@")[2])


def name_of(method: Any) -> str:
    """Return the bare name of the method."""
    name = unpackb(method)[0] if isinstance(method, bytes) else method.partition("@")[0]
    return str(name)


def in_form_of_0_2(method: MethodField) -> tuple[MethodField, tuple[Any, ...]]:
    """Return the method field and the leading arguments with which release 0.2 made a call."""
    options, name = options_of(method), name_of(method)
    if (key := options.pop("key", None)) is None:
        return method, ()
    name, leading = ("delete", (key,)) if name == DELETE_KEY else ("call", (key, name))
    return packb((name, "", options)) if options else name, leading
