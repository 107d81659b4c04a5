"""Finds the actor that has a name, or one of the name's replicas."""

import os
from typing import TYPE_CHECKING

from zray import errors
from zray.protocol import messages
from zray.protocol.codec import convert
from zray.protocol.replicas import replica_namespace
from zray.protocol.specs import Found

if TYPE_CHECKING:
    from zray.client.rpc import RpcClient


def find_named(rpc: RpcClient, namespace: str, name: str, holder: bytes) -> Found | None:
    """Return the live actor that has a name, or None. `holder` then references it."""
    reply = rpc.request(messages.NamedActor(name, namespace, holder))
    return None if reply is None else convert(reply, Found)


def find_actor(rpc: RpcClient, namespace: str, name: str, holder: bytes) -> Found | None:
    """Do as find_named() does, and fall back on the name's replicas."""
    return find_named(rpc, namespace, name, holder) or find_replica(rpc, namespace, name, holder)


def find_replica(rpc: RpcClient, namespace: str, name: str, holder: bytes) -> Found | None:
    replicas = rpc.request(messages.ListNamed(replica_namespace(namespace, name)))
    # A random order spreads the callers. The random module's state belongs to the program.
    replicas.sort(key=lambda _replica: os.urandom(4))
    unreachable = None
    for space, replica in replicas:
        try:
            if found := find_named(rpc, space, replica, holder):
                return found
        except errors.ClusterError as error:
            unreachable = error
    if unreachable is not None:
        raise unreachable
    return None
