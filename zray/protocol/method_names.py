"""Parses the method field of an actor call.

The field is a name, "name@group", or the packed array [name, group, call options], which may also
have an idempotency key (actors/replay/idempotency_keys.py). The functions trust their input:
brokers/peers/authorization.py validates the calls of gateways.
"""

from typing import Any

from .packing import unpackb


def group_of(method: Any) -> str:
    """Return the call's concurrency group, or "" for the method's own or the default group."""
    return str(unpackb(method)[1] if isinstance(method, bytes) else method.partition("@")[2])


def name_of(method: Any) -> str:
    """Return the bare name of the method."""
    name = unpackb(method)[0] if isinstance(method, bytes) else method.partition("@")[0]
    return str(name)
