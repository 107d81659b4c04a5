"""The method field of an actor call, and the CallTarget that a worker decodes from it.

No other package knows these encodings:

    "name" or "name@group"
    [name, group, options]                                 packed with msgpack
    [name, group, options, [finished, parent, position]]   the same with an idempotency key
    [name, group, options, [...], tag]                     a task's call, from cluster version 6

The option "key" addresses one key of KeyedActors. The functions trust their input, except
parse_untrusted().
"""

import struct
import sys
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, NamedTuple

from msgspec import Struct

from zray.protocol import knobs

from .packing import packb, unpackb

MethodField = str | bytes
"""The method field of a call, as messages and journals have it."""
DELETE_KEY, KILL_KEY, WATCH_KEY = "__zray_delete__", "__zray_kill__", "__zray_watch__"
"""The system methods of a key of KeyedActors. A watch returns an ActorEnd when the key ends."""
UPGRADE = "__zray_upgrade__"
IF_EXISTS = "if exists"
"""The option of a call that must not create its key, unless that key has subscribed to a topic."""
AWAITED = "awaited"
"""The option of a call to a key that another key may wait for (actors/keyed/interleaving.py)."""
SUBSCRIPTION = "subscription"
"""The option [topic, prefix] of a topic's message to a key, beside IF_EXISTS. The shard delivers
the message only if the key still has that subscription."""
CLIENT = "client"
"""The option with which a gateway names the client of a call, as [key name, connection id]."""
REQUEST = "request"
"""The option with the id by which a key recognizes a repeat."""
STOP_HOOK = "__zray_stop__"
"""The method with which a class lets zray end its background work."""
LAST_CHECKPOINT = "__zray_checkpoint__"
"""The call with which a driver has a durable actor stop its background work and save its state."""
REPEATABLE, REPEATABLE_SINCE = "repeatable", 8
"""The option of a call whose method has deduplicate=False, and the cluster version for it."""
REPEATABLE_METHODS = "__zray_repeatable__"
"""The entry of a handle's methods whose `parameters` name the methods with deduplicate=False. A
MethodSpec cannot take another field, because release 0.6 decodes it by its length."""
EARLIER_CALLS, EARLIER_CALLS_SINCE = "__zray_earlier_calls__", 8
"""The query with which a retried task counts the calls of its earlier attempts, and its version."""
KEEP_TIMER, DELAYED_CALLS_SINCE = "__zray_keep_timer__", 8
"""The system method that stores a caller's timer in a durable actor, and its cluster version."""
KEPT_TIMER = "kept timer"
"""The option of such a call, with a KeptTimer."""
TIMER_ID = "timer id"
"""The option of the delayed call itself. The call removes that stored timer, or does not run."""
END_TIMER, END_KEY_TIMER = "__zray_end_timer__", "__zray_end__"
"""The system methods that remove a stored timer of a single actor, and one of a key."""
READ_ONLY_GROUP = "__zray_read_only__"
"""The concurrency group of a key's read-only methods. Their calls need no order in the caller."""
DISCONNECT_HOOK = "__zray_disconnect__"
"""The method that a gateway calls after the connection of a client has ended."""
STORE_SUBSCRIPTIONS = "__zray_store_subscriptions__"
"""The system method that moves changes of subscriptions into a single actor's journal."""
PINNED = "pinned"
"""The option of a call that must not follow a served object's name to its next holder."""
STAMP = "conflation stamp"
"""The option [digest, time] of a conflated message. The digest names its subscription and key."""
SHARD_CODE = "__zray_code__"
"""A method that only the shards of KeyedActors have, so it identifies their handles."""
SHARD_SUFFIX = "Shard"
"""The name of a shard's class is that of its keys' class with this suffix."""
_CAUSES = {
    DELETE_KEY: "KeyedActors.delete()",
    KILL_KEY: "zray.kill()",
    WATCH_KEY: "zray.watch()",
    UPGRADE: "zray.upgrade()",
    DISCONNECT_HOOK: DISCONNECT_HOOK,
    "__zray_timer__": "a timer",
    "__zray_fire__": "a timer",
    KEEP_TIMER: "a timer",
    "__zray_reactivate__": "the activation",
}
POSITION_BYTES = 8
"""The position ends a field with an idempotency key. The prefix is the same for all of a parent's
calls to one method, so neither side packs or parses it for each call."""
_LIST_OF_THREE, _LIST_OF_FOUR, _EIGHT_BYTES = b"\x93", b"\x94", b"\xcf"
_PARENT_AND_POSITION_BYTES = 16 + len(_EIGHT_BYTES) + POSITION_BYTES
TAG = struct.Struct(">12sQ?")
"""The tag of a task's call has the attempt, the fingerprint of the arguments, and whether some of
those are references, whose values only the receiver knows."""
ATTEMPT_BYTES = 12
_LIST_OF_FIVE, _TAG_HEADER = b"\x95", bytes((0xC4, TAG.size))
_TAG_AT, _TAG_HEADER_AT = -TAG.size, -TAG.size - len(_TAG_HEADER)
_CLIENT = CLIENT.encode()
STAMP_BYTES = STAMP.encode()
"""A field without these bytes has no stamp."""
_NO_OPTIONS: Mapping[str, Any] = {}
_from_bytes = int.from_bytes

ParentId = bytes
"""The 16-byte id of the task or actor call that makes a call, after that of its origin, if any."""


class IdempotencyKey(Struct, gc=False):
    """Identifies a call across the attempts of its parent (actors/recovery/idempotency_keys.py)."""

    parent: ParentId
    """b"" if the call only reports finished parents."""
    position: int
    finished: list[ParentId]
    """Parents that will never call again, whose entries the actor may drop."""
    tag: bytes = b""
    """A packed TAG. Without one, the position alone identifies the call."""


class KeptTimer(NamedTuple):
    """A delayed call that a durable receiver makes if its sender cannot (client/call_timers.py)."""

    id: bytes
    """A new object id of the sender, which names the sender's process too."""
    delay_s: float
    method: MethodField
    returns: int
    retries: int
    timeout_s: float | None


class CallTarget(Struct, frozen=True, gc=False):
    """A decoded method field."""

    name: str
    group: str
    options: Mapping[str, Any]
    """Its options, except the key, AWAITED, SUBSCRIPTION and CLIENT. REQUEST is only True."""
    key: bytes | None
    """The packed key, in a call to KeyedActors."""
    method: MethodField
    """The field of the name, the group and `options`, which all keys and clients share."""
    address: MethodField
    """The whole field without its idempotency key."""
    idempotency_key: IdempotencyKey | None = None
    is_awaited: bool = False
    request_id: str | None = None


def target_of(field: MethodField) -> CallTarget:
    """Decode a field through a cache."""
    if type(field) is not bytes:
        return _decode(field)
    if (kind := field[:1]) == _LIST_OF_FIVE:
        field, tag = field[:_TAG_HEADER_AT], field[_TAG_AT:]
    elif kind == _LIST_OF_FOUR:
        tag = b""
    else:
        return _decode(field)
    base, parent, finished = _decode_prefix(field[:-POSITION_BYTES])
    idempotency_key = IdempotencyKey(parent, _from_bytes(field[-POSITION_BYTES:]), finished, tag)
    return CallTarget(
        base.name,
        base.group,
        base.options,
        base.key,
        base.method,
        base.address,
        idempotency_key,
        base.is_awaited,
        base.request_id,
    )


@lru_cache(maxsize=knobs.memoized(8192))
def _decode(field: MethodField) -> CallTarget:
    name, group, options = _parts(field)
    key, is_awaited = options.pop("key", None), options.pop(AWAITED, False)
    options.pop(SUBSCRIPTION, None)  # The messages of all subscriptions can share a batch.
    is_shared = options.pop(CLIENT, None) is None and key is None
    if is_shared:
        return CallTarget(name, group, options, None, field, field, None, is_awaited)
    name = sys.intern(name)  # The cache has an entry for each key.
    group = "" if group == READ_ONLY_GROUP else group  # The shard's own class decides that.
    if (request_id := options.get(REQUEST)) is not None:
        options[REQUEST] = True  # All requests share one entry in the table of methods.
    method, shared = method_field(name, group, options), options or _NO_OPTIONS
    return CallTarget(name, group, shared, key, method, field, None, is_awaited, request_id)


@lru_cache(maxsize=knobs.memoized(256))
def _decode_prefix(prefix: bytes) -> tuple[CallTarget, ParentId, list[ParentId]]:
    untagged = _LIST_OF_FOUR + prefix[1:] + bytes(POSITION_BYTES)
    name, group, options, (finished, parent, _position) = unpackb(untagged)
    return _decode(method_field(name, group, options)), parent, finished


def clear_parent_cache() -> None:
    """Drop the decoded idempotency keys, because their senders may be gone."""
    _decode_prefix.cache_clear()


def _parts(field: MethodField) -> tuple[str, str, dict[str, Any]]:
    if isinstance(field, str):
        name, _at, group = field.partition("@")
        return name, group, {}
    name, group, options, *_idempotency_key = unpackb(field)
    return name, group, options


def parse_untrusted(field: Any) -> tuple[str, dict[str, Any]]:
    """Return the name and options of a field. Raises ValueError if it has anything else."""
    try:
        name, group, options = unpackb(field) if type(field) is bytes else _parts(field)
    except Exception as error:  # msgpack raises a dozen types for malformed input.
        raise ValueError(f"that is not msgpack: {error}") from None
    if (type(name), type(group), type(options)) != (str, str, dict):
        raise ValueError("without a name, a group and options")
    return name.partition("@")[0], options


# -- Single parts, for a caller's fields, which would only fill the cache --------------------------


def name_of(field: MethodField) -> str:
    return _parts(field)[0]


def is_system(name: str) -> bool:
    return name.startswith("__zray_")


def public_name(name: str) -> str:
    """Return the name of a method for an error, or what the program has done to cause its call."""
    return _CAUSES.get(name, "an operation") if is_system(name) else name


def group_of(field: MethodField) -> str:
    """Return the call's concurrency group, or "" for the method's own or the default group."""
    return _parts(field)[1]


def options_of(field: MethodField) -> dict[str, Any]:
    return {} if isinstance(field, str) else _parts(field)[2]


def key_of(field: MethodField) -> bytes | None:
    """Return the packed key of a call to KeyedActors, or None for a call to any other actor."""
    return options_of(field).get("key")


def client_of(field: MethodField) -> list[Any] | None:
    """Return the CLIENT option of a call, or None if its caller is not a gateway."""
    return _client_of(field) if type(field) is bytes and _CLIENT in field else None


@lru_cache(maxsize=knobs.memoized(4096))
def _client_of(field: bytes) -> list[Any] | None:
    return options_of(field).get(CLIENT)


def is_pinned(field: MethodField) -> bool:
    return PINNED in options_of(field)


def idempotency_bytes_of(field: MethodField) -> bytes:
    """Return the packed parent and position of a field, or b"" if it has no idempotency key."""
    if type(field) is bytes and field[:1] == _LIST_OF_FOUR:
        return field[-_PARENT_AND_POSITION_BYTES:]
    if type(field) is bytes and field[:1] == _LIST_OF_FIVE:
        return field[_TAG_HEADER_AT - _PARENT_AND_POSITION_BYTES : _TAG_HEADER_AT]
    return b""


def split_stamp(field: bytes) -> tuple[bytes, list[Any] | None]:
    """Return a field without its STAMP option, and that option if it has one."""
    name, group, options = _parts(field)
    stamp = options.pop(STAMP, None)
    return field if stamp is None else packb((name, group, options)), stamp


# -- Encoding --------------------------------------------------------------------------------------


def method_field(
    name: str, group: str = "", options: Mapping[str, Any] | None = None
) -> MethodField:
    if options:
        return packb((name, group, options))
    return f"{name}@{group}" if group else name


def with_options(field: MethodField, options: dict[str, Any]) -> bytes:
    """Add options to a field that has no idempotency key."""
    name, group, earlier = _parts(field)
    return packb((name, group, earlier | options))


def as_awaited(field: MethodField) -> MethodField:
    """Add AWAITED to a field, if it is that of a call to a key."""
    if isinstance(field, str):
        return field
    name, group, options, *rest = unpackb(field)
    if "key" not in options:
        return field
    address = packb((name, group, options | {AWAITED: True}))
    if not rest:
        return address
    (finished, parent, position), *tag = rest
    return with_idempotency_key(address, IdempotencyKey(parent, position, finished, *tag))


def with_idempotency_key(field: MethodField, idempotency_key: IdempotencyKey) -> bytes:
    prefix = idempotent_prefix(field, idempotency_key.parent, idempotency_key.finished)
    return complete_prefix(prefix, idempotency_key.position, idempotency_key.tag)


def complete_prefix(prefix: bytes, position: int, tag: bytes) -> bytes:
    """Return the field that starts with an idempotent_prefix()."""
    packed = position.to_bytes(POSITION_BYTES)
    if not tag:
        return prefix + packed
    return b"".join((_LIST_OF_FIVE, prefix[1:], packed, _TAG_HEADER, tag))


def idempotent_prefix(field: MethodField, parent: ParentId, finished: list[ParentId]) -> bytes:
    """Return a field with an idempotency key, without the position at its end."""
    return _first_three(field) + _LIST_OF_THREE + packb(finished) + packb(parent) + _EIGHT_BYTES


@lru_cache(maxsize=knobs.memoized(1024))
def _first_three(field: MethodField) -> bytes:
    packed = field if isinstance(field, bytes) else packb(_parts(field))
    return _LIST_OF_FOUR + packed[1:]
