"""The lower half of a CoreWorker, as ObjectRef and the code that creates references see it.

CoreWorker imports that code, so they name it by this protocol and avoid an import cycle.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from zray.client.connection import Connection
    from zray.client.get import Getter
    from zray.client.hooks import Hooks
    from zray.client.object_waiter import ObjectWaiter
    from zray.client.receiver import Receiver
    from zray.client.rpc import RpcClient
    from zray.client.sender import Sender
    from zray.client.store_client import StoreClient
    from zray.client.timers import Timers
    from zray.interrupts.locks import RepairingLock
    from zray.session.reference_counter import Key
    from zray.session.session import Session


class Client(Protocol):
    """See CoreWorker for what each part does."""

    connection: Connection
    session: Session
    lock: RepairingLock
    results: dict[Key, bytes]
    garbage: deque[Key]
    hooks: Hooks
    timers: Timers
    sender: Sender
    receiver: Receiver
    rpc: RpcClient
    waiter: ObjectWaiter
    objects: StoreClient
    getter: Getter


class Ref(Protocol):
    """An ObjectRef, for the modules that zray.refs imports."""

    client: Client
    key: Key
