"""The operations on a key of KeyedActors that the node performs for any other actor."""

from __future__ import annotations

import contextlib
from typing import Any

from zray import errors
from zray.actor.handle import ActorHandle
from zray.client import global_state
from zray.protocol.method_names import DELETE_KEY, KILL_KEY
from zray.session.routes import from_timer

_REPLY_TIMEOUT_S = 86400.0


def wait_for_shard(ref: Any) -> Any:
    """Block as a request to the node does. An embedding loop refuses a wait without a timeout."""
    return ref.result(_REPLY_TIMEOUT_S)


def kill_key(key: ActorHandle, *, no_restart: bool, delete_state: bool) -> None:
    """Implement zray.kill(). The caller waits, unless the key may need the caller's turn to end."""
    execution, may_wait = global_state.execution(), not key._runtime.deferred.must_defer()
    own_shard, own_key = (execution.info.identity, execution.info.key) if execution else (b"", None)
    is_same_shard = own_shard == key._route.identity
    if delete_state:
        deleted = key._system_method(DELETE_KEY).remote()
        if may_wait and not (is_same_shard and own_key == key._key):
            wait_for_shard(deleted)
        return
    with from_timer():  # The kill overtakes the calls that wait for their arguments.
        killed = key._system_method(KILL_KEY).remote(no_restart)
    if may_wait and (no_restart or not is_same_shard):
        with contextlib.suppress(errors.ActorDiedError):  # Its shard or another kill has ended it.
            wait_for_shard(killed)
