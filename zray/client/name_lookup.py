"""Finds the actor that has a name, or one of the name's replicas."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.protocol import messages
from zray.protocol.replicas import replica_namespace

if TYPE_CHECKING:
    from zray.client.rpc import RpcClient


def find_actor(rpc: RpcClient, namespace: str, name: str, holder: bytes) -> list[Any] | None:
    """Return the reply to NAMED_ACTOR for a live actor, or None. `holder` then references it."""
    reply: list[Any] | None = rpc.request(messages.NAMED_ACTOR, name, namespace, holder)
    if reply is not None:
        return reply
    replicas = rpc.request(messages.LIST_NAMED, replica_namespace(namespace, name))
    # A random order spreads the callers. The random module's state belongs to the program.
    replicas.sort(key=lambda _replica: os.urandom(4))
    unreachable = None
    for space, replica in replicas:
        try:
            reply = rpc.request(messages.NAMED_ACTOR, replica, space, holder)
        except errors.ClusterError as error:
            unreachable = error
        if reply is not None:
            return reply
    if unreachable is not None:
        raise unreachable
    return None
