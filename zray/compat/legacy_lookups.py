"""Resolves an address in a cluster of version 5, whose nodes may not know RESOLVE."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from zray.protocol import messages
from zray.protocol.addresses import DURABLE, Address
from zray.protocol.codec import convert
from zray.protocol.specs import Found, Resolution


def resolve(
    request: Callable[[messages.Request], Any], address: Address, holder: bytes | None
) -> Resolution:
    """Do as RESOLVE does, with the requests that a node of release 0.4 knows."""
    namespace, name, token, kind = address
    reply = request(messages.NamedActor(name, namespace, holder)) if holder else None
    found = None if reply is None else convert(reply, Found)
    if (found and found.has(address)) or (kind == DURABLE and token):
        return Resolution(found, True)
    if kind == DURABLE:
        return Resolution(found, request(messages.HasDurableState(namespace, name)))
    return Resolution(found, request(messages.MayRevive(namespace, name, bytes.fromhex(token))))
