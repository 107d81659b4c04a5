"""The caller's side of zray.kill(). A node kills an actor, and a shard kills one of its keys."""

import contextlib

from zray import errors
from zray.actor.handle import ActorHandle, wait_for_shard
from zray.client import global_state
from zray.protocol.method_names import DELETE_KEY, KILL_KEY
from zray.session.routes import UNBOUND, from_timer


def kill_actor(actor: ActorHandle, *, no_restart: bool, delete_state: bool) -> None:
    if (turns := actor._runtime.hooks.turns) is not None:
        turns.before_effect("kill an actor")
    if actor._key is not None:
        _kill_key(actor, no_restart=no_restart, delete_state=delete_state)
        return
    actor._runtime.connection.check_usable()
    current = actor._runtime

    def end() -> None:
        current.hooks.on_unreplayable()  # A replay must not kill again.
        route = current.actors.resolver.refreshed(actor._route)
        if route.state != UNBOUND:
            current.actors.kill(
                route.actor, actor._class_name, no_restart=no_restart, deletes_state=delete_state
            )
        elif no_restart and not (route.durable and route.durable.directory):
            # The actor may await revival, which the kill prevents.
            lost = route.actor if route.durable else route.identity
            current.actors.kill(lost, actor._class_name, no_restart=True)
        if delete_state and route.durable is not None:
            from zray.actor import durable
            from zray.topics import stored_subscriptions

            durable.delete_state(current, route.durable)
            stored_subscriptions.forget(current, route.identity, actor._specs)
        if route.state == UNBOUND and (delete_state or not route.durable):
            current.actors.resolver.resolve(route)  # The end of the address ends its timers.

    if current.deferred.must_defer():
        current.deferred.add(end, returns=0)
    else:
        end()


def _kill_key(key: ActorHandle, *, no_restart: bool, delete_state: bool) -> None:
    """Send the request to the shard, and wait unless the key may be waiting for the caller."""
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
