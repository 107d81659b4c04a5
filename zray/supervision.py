"""watch(), which reports the end of an actor, and its result ActorEnd."""

import pickle
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.actor import ActorHandle, ActorMethod
from zray.client.method_signature import check_callback
from zray.protocol import messages
from zray.protocol.end_reasons import EndReason
from zray.refs import ObjectRef
from zray.serialization.exceptions import report_of
from zray.session.routes import UNBOUND

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker
    from zray.session.routes import ActorRoute


@dataclass(frozen=True)
class ActorEnd:
    """The value of zray.watch(): which actor has ended, and why.

    Attributes:
        actor_id: the actor's id, in hex. A key has the id of its shard.
        reason: "exited" if the actor ended itself or its program stopped serving it; "killed" if
            zray.kill() ended it, or it ended with its job, owner or placement group; "crashed" if
            its process died or it failed to start; "unreferenced" if its last handle was dropped;
            "node lost" if it ended with a node.
        message: one line with the details, for logs.
        is_final: False if the actor may come back under a new id, after which its handles work
            again. A supervisor should then not replace it with another one.
    """

    actor_id: str
    reason: EndReason
    message: str
    is_final: bool = True


def watch(
    actor: ActorHandle, *, notify: ActorMethod | None = None, args: Sequence[Any] = ()
) -> ObjectRef[Any]:
    """Return a ref that resolves to an ActorEnd when an actor has ended.

    A restart or a failover does not resolve the ref. If the actor is already dead, the ref resolves
    at once. The watch does not keep the actor alive. zray.cancel(ref) stops it, and so does
    dropping the ref. A key of KeyedActors ends when it exits, is killed or deleted, or its shard
    ends.

    Args:
        notify: a method, such as ``supervisor.on_end``, that is called once with the ActorEnd. The
            ref then resolves to that call's result, and dropping it does not stop the watch.
        args: further arguments of that call.

    Raises:
        TypeError: `actor` is not an actor handle, or `notify` can't take these arguments.
    """
    if (handle_of_group := getattr(type(actor), "_lifetime_handle", None)) is not None:
        actor = handle_of_group(actor)
    unchecked: object = actor
    if not isinstance(unchecked, ActorHandle):
        raise errors.OptionTypeError(
            f"zray.watch() takes an actor handle, not {actor!r}: use zray.wait() for tasks",
            option="actor",
        )
    if actor._key is not None:
        actor = actor._renewed()  # A key follows the name of its shard, also after a reconnect.
    if notify is None:
        if args:
            raise errors.OptionError("args are those of the notify method: name one", option="args")
        return watch_route(actor._runtime, actor._route, actor._key)
    _check_notify(notify, args)
    ref: ObjectRef[Any] = notify._set_timer(
        (*args,),
        {},
        watched=actor.__ray_ready__._weak(),
        watch=partial(watch_route, actor._runtime, actor._route, actor._key),
    )
    return ref


def _check_notify(notify: object, args: object) -> None:
    if not isinstance(notify, ActorMethod) or not isinstance(args, tuple | list):
        raise errors.OptionTypeError(
            "notify must be a method of an actor handle, as in notify=handle.on_end, and args must"
            " be a tuple. For a function, use zray.watch(actor).add_done_callback(function)",
            option="notify",
        )
    if notify._schedule is not None:
        raise errors.OptionError(
            "notify is called once, at once: drop after and every", option="notify"
        )
    if notify._route.data_only:
        raise errors.OptionError(
            "notify: this actor accepts only plain data, and an ActorEnd is none. Use"
            " zray.watch(actor).add_done_callback(function)",
            option="notify",
        )
    passed = "end", *(f"args[{index}]" for index in range(len(args)))
    check_callback(notify._name, notify._parameters, caller="a watch", passed=passed)


def watch_route(runtime: CoreWorker, route: ActorRoute, key: bytes | None) -> ObjectRef[ActorEnd]:
    """Watch the actor of a route, or one key of that shard. See watch()."""
    connection, session = runtime.connection, runtime.session
    connection.check_usable()
    connection.refuse_reentry()
    runtime.hooks.on_unreplayable()
    try:
        route = runtime.actors.resolver.refreshed(route)
    except errors.ClusterError, errors.ActorUnavailableError:
        if route.durable and route.state == UNBOUND:
            raise  # Any other route has an id whose end its owner node will report.
    try:
        with runtime.lock:
            session.watches.encode_end = _encode_end
            number = session.tasks.take_numbers()
            ref: ObjectRef[ActorEnd] = ObjectRef(runtime, number)
            if key is not None:
                session.watches.add_key(number, route.destination(), key)
            else:
                session.watches.add(number, route)
                if route.end_reason is not None:
                    session.watches.actor_ended(route.actor, route.end_reason, route.cause)
                    session.after_arrival()
                elif route.state == UNBOUND:  # This process has never subscribed to that id.
                    session.outbox.call(messages.WatchActor(route.actor))
        runtime.sender.flush()
    except BaseException:
        connection.after_interrupt()
        raise
    if route.end_reason is not None:
        connection.followers.wake_all()  # Other threads may wait for earlier watches.
    return ref


def _encode_end(actor: bytes, reason: EndReason, cause: bytes, is_final: bool) -> bytes:
    try:
        error = report_of(cause[1:])
    except errors.SerializationError as garbled:
        error = garbled
    message = str(getattr(error, "reason", "") or getattr(error, "summary", "") or error)
    return pickle.dumps(ActorEnd(actor.hex(), reason, message, is_final), 5)
