"""The keys of KeyedActors and ActorGroup.by(), as bytes that are the same in every process."""

import hashlib
from typing import Any
from uuid import UUID

from msgpack import ExtType

from zray.protocol.packing import packb, unpackb

Key = str | bytes | int | UUID | tuple[Any, ...]
_UUID_TYPE = 1
_MULTIPLIER, _MASK = 2862933555777941757, (1 << 64) - 1


def pack_key(key: Any) -> bytes:
    packed: bytes = packb(_plain_key(key))
    return packed


def unpack_key(packed: bytes) -> Key:
    key: Key = unpackb(packed, use_list=False, ext_hook=lambda _type, data: UUID(bytes=data))
    return key


def hash_key(packed: bytes) -> int:
    """Return a 64-bit hash. Stored state depends on this function, so it must never change."""
    return int.from_bytes(hashlib.blake2b(packed, digest_size=8).digest(), "little")


def jump_hash(hashed: int, buckets: int) -> int:
    """Return a bucket by jump consistent hashing (Lamping and Veach, 2014).

    If buckets are added at the end, only the keys that move to them change their bucket.
    """
    bucket = following = 0
    while following < buckets:
        bucket = following
        hashed = (hashed * _MULTIPLIER + 1) & _MASK
        following = ((bucket + 1) << 31) // ((hashed >> 33) + 1)
    return bucket


def _plain_key(key: Any) -> Any:
    """Return a key in plain types, so that equal keys pack to equal bytes."""
    if isinstance(key, tuple):
        return [*map(_plain_key, key)]
    if isinstance(key, str):
        return str.__str__(key)
    if isinstance(key, bytes):
        return bytes(key)
    if isinstance(key, UUID):
        return ExtType(_UUID_TYPE, key.bytes)
    if hasattr(key, "__index__") and -(1 << 63) <= (number := int(key.__index__())) < 1 << 64:
        return number
    raise TypeError(
        f"{key!r} is not a key: use a str, bytes, a 64-bit int, a UUID, or a tuple of those"
    )
