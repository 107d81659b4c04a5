"""The gateway's state machine, which tracks every call from request to reply.

Its inputs are the clients' messages and the results of their calls. Its outputs are Commands, and
replies that it buffers until deliver(). Each call gets exactly one final reply, unless its client
has disconnected. docs/reference/gateway.md specifies the protocol.
"""

import math
from collections import Counter, deque
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from itertools import count, islice
from typing import Any

from zray import errors
from zray.protocol import knobs
from zray.protocol.limits import (
    GATEWAY_BACKLOG_BYTES_MAX,
    GATEWAY_CALLEES_MAX,
    GATEWAY_CLIENT_CALLS_MAX,
    GATEWAY_STALL_S,
    GATEWAY_UNREAD_BYTES_MAX,
)

from . import majordomo
from .clients import Actor, Call, Client, Frames, Method, Send, key_of
from .exports import Exports, excerpt, split_key, split_options, split_target
from .values import ResultEncoder, call_blob, error_map

VERSION, FAMILY = b"ZR1", b"ZR"
OK, ERROR, ITEM = b"ok", b"error", b"item"

_PROTOCOLS = (VERSION, majordomo.MDP_01, majordomo.MDP_02)
_ENVELOPE_FRAMES_MAX = knobs.raises(32)
"""The number of frames in the envelope of a gateway call, with the routing id and the empty
delimiter. Each proxy adds one. The gateway rejects and logs a message with more."""

_LOG_LINES_MAX = knobs.counts(16, tiny=2)
"""The limit on the log lines about one client. All rejected messages are still counted."""

_ITEM_BYTES_MAX = knobs.waits(1024 * 1024, tiny=1)
"""The generator items buffered for one client before a send shows whether it is reading."""

_FLUSH_CLIENTS_MAX = knobs.waits(64, tiny=1)
"""The number of clients that one call of flush_backlogs() tries."""

_SMALL_BYTES_MAX = knobs.tunes(GATEWAY_BACKLOG_BYTES_MAX // GATEWAY_CLIENT_CALLS_MAX)
"""A reply up to this size opens the window by one call."""

_CAUGHT_UP_S = 1.0
"""The time without a backlog after which a client's window opens again."""

_CONFIRM_S = 1.0


def _message_offset(frames: Sequence[bytes]) -> int:
    """Return the index of the first frame after the envelope, which ends with an empty frame.

    ZMQ_REQ_CORRELATE and each proxy add a frame to the envelope (RFC 28). A DEALER needs none.
    """
    if frames[1] not in _PROTOCOLS:
        for index, frame in enumerate(frames[:_ENVELOPE_FRAMES_MAX]):
            if not frame:
                return index + 1
        if len(frames) > _ENVELOPE_FRAMES_MAX:
            knobs.reached("_ENVELOPE_FRAMES_MAX")
    return 1


def _stopping(what: str) -> errors.GatewayStoppingError:
    return errors.GatewayStoppingError(
        f"the gateway is stopping, and {what}: call again after its restart, or call another one"
    )


class Commands:
    """The commands that the I/O layer takes and executes."""

    __slots__ = ("calls", "cancels", "disconnects", "log_lines", "lookups", "notices")

    def __init__(self) -> None:
        self.calls: list[tuple[Call, bytes]] = []
        """The calls to submit, each with its argument blob."""
        self.cancels: list[Call] = []
        """The calls to cancel. Their outcome must still be reported."""
        self.lookups: list[str] = []
        """The actor names to look up. The answer is on_actor_found() or on_lookup_failed()."""
        self.disconnects: list[bytes] = []
        """The routing ids of the connections to close."""
        self.notices: list[tuple[Client, Any]] = []
        """The disconnect hooks to call, each with the client whose connection has ended."""
        self.log_lines: list[str] = []
        """The lines to log."""


class Gateway:
    """The clients of one gateway and their calls.

    Args:
        timeout_s: the grace period after which a disconnected client's calls are cancelled.
        redeploy_s: how long calls wait for a new actor after the holder of a name has died.
        lookup_interval_s: the least time between two lookups of a name that clients can cause.
        gateway_id: the prefix of the connection ids.
    """

    def __init__(
        self,
        exports: Exports,
        *,
        timeout_s: float,
        redeploy_s: float = 0.0,
        lookup_interval_s: float = 0.0,
        gateway_id: str = "",
    ) -> None:
        self.commands = Commands()
        self.clients: dict[bytes, Client] = {}
        """The connected clients, by routing id."""
        self.refused: Counter[str] = Counter()
        """The number of rejected messages, by reason."""
        self._exports = exports
        self._timeout_s = timeout_s
        self._actors: dict[str, Actor] = {}
        self._redeploy_s = redeploy_s
        self._now = 0.0
        """The time of the last tick() or batch of messages."""
        self._expected_until: dict[str, float] = {}
        """The names whose actors have died, each with the end of the wait for a new one."""
        self._lookup_interval_s = lookup_interval_s
        self._lookup_count = 0
        self._lookups: dict[str, int] = {}
        """The number of each running lookup, by name."""
        self._due: dict[str, None] = {}
        """The names whose lookups wait for a tick()."""
        self._next_lookup_at: dict[str, float] = {}
        self._connection_ids = (f"{gateway_id}-{number}" for number in count(1))
        self._is_draining = False
        self._holding: dict[Client, None] = {}
        """The clients that have had held calls since the last tick()."""
        self._releasable: dict[Client, None] = {}
        """The clients with held calls whose windows may have room."""
        self._departed: dict[Client, None] = {}
        """The disconnected clients whose callees may not all know that yet."""
        self._methods: dict[str, dict[bytes, Method]] = {}
        """A cache of authorized methods, by member and target."""
        self._results = ResultEncoder()
        self._request_numbers = count()
        """Generates ids for Majordomo requests, which have none."""
        self._replies: list[tuple[Client, Frames]] = []
        self._backlogged: dict[bytes, Client] = {}
        """The clients with a backlog, by routing id, in round-robin order."""
        self._disconnected: deque[tuple[float, Client]] = deque()
        """The disconnected clients with pending calls, and the deadline of those calls."""

    # -- connections -----------------------------------------------------------------------------

    def on_connected(self, routing_id: bytes, now: float, *, member: str = "") -> None:
        """Add a client, replacing any earlier one with the same routing id."""
        self.on_disconnected(routing_id, now)
        methods = self._methods.setdefault(member, {})
        self.clients[routing_id] = Client(routing_id, next(self._connection_ids), member, methods)

    def on_disconnected(self, routing_id: bytes, now: float) -> None:
        """Remove a client. Its streams end, and its other calls get a grace period."""
        client = self.clients.pop(routing_id, None)
        if client is not None:
            self._close_client(client)
            if client.calls:
                self._disconnected.append((now + self._timeout_s, client))
            self._departed[client] = None
            self._notify_callees(client)

    def tick(self, now: float) -> None:
        """Do the work that depends on time. Call it many times a second."""
        self._now = now
        due, self._due = self._due, {}
        for name in due:
            self._look_up(name)
        for actor in list(self._actors.values()):
            self._expire(actor.waiting)
            if actor.confirm_at <= now:
                actor.confirm_at = math.inf
                self._refresh(actor)
        for client in list(self._holding):
            self._expire(client.held)
            if not client.backlog and now - client.behind_at >= _CAUGHT_UP_S and client.held:
                client.window = min(2 * client.window, GATEWAY_CLIENT_CALLS_MAX)
            self._release(client)
            if not client.held:
                del self._holding[client]
        for client in list(self._backlogged.values()):
            if client.is_full and now - client.behind_at >= GATEWAY_STALL_S:
                self._disconnect(client, f"it has read no reply for {GATEWAY_STALL_S:g} s")
        while self._disconnected and self._disconnected[0][0] <= now:
            _deadline, client = self._disconnected.popleft()
            for call in list(client.calls.values()):
                self._cancel(call)
        for client in list(self._departed):
            self._notify_callees(client)

    def _expire(self, calls: Iterable[Call]) -> None:
        for call in list(calls):
            if call.expires_at is not None and call.expires_at <= self._now:
                self._withdraw(call)
                self.on_expired(call)

    def _close_client(self, client: Client) -> None:
        client.close()
        self._backlogged.pop(client.routing_id, None)
        for call in [each for each in client.calls.values() if each.is_stream]:
            self._cancel(call)

    def _disconnect(self, client: Client, reason: str) -> None:
        self._close_client(client)
        self.commands.disconnects.append(client.routing_id)
        self._log(client, f"disconnected: {reason}")

    def add_callee(self, call: Call, callee: Hashable, hook: Any) -> None:
        """Record that a call goes to an actor or key with a disconnect hook.

        Raises PendingCallsLimitError if the client has too many of those.
        """
        callees = call.client.callees
        if len(callees) >= GATEWAY_CALLEES_MAX and callee not in callees:
            knobs.reached("GATEWAY_CALLEES_MAX")
            raise errors.PendingCallsLimitError(
                f"this connection has called {len(callees)} actors and keys that await its end,"
                " which is the limit: open another connection",
                limit=GATEWAY_CALLEES_MAX,
            )
        call.callee = callee
        callees[callee] = hook

    def _notify_callees(self, client: Client) -> None:
        """Call the disconnect hook of each actor that has finished a departed client's calls."""
        calls = [*client.calls.values(), *client.stopping]
        is_unsent = any(call.client is client for call, _data in self.commands.calls)
        if is_unsent or any(call.method is None for call in calls):
            return  # The callee of a call is known only after its submission.
        for callee in client.callees.keys() - {call.callee for call in calls}:
            self.commands.notices.append((client, client.callees.pop(callee)))
        if not calls:
            del self._departed[client]

    # -- the drain -------------------------------------------------------------------------------

    def drain(self) -> None:
        """Refuse further calls, and end the streams."""
        self._is_draining = True
        for call in self._pending_calls():
            if call.is_stream:
                self._end_stream(call, _stopping("has ended this stream"))

    @property
    def is_idle(self) -> bool:
        """Whether all calls have finished, and their connections have accepted all replies."""
        clients = [*self.clients.values(), *self._departed]
        is_busy = self._replies or self._backlogged or any(each.stopping for each in clients)
        return not (is_busy or self._pending_calls())

    def abort(self) -> int:
        """Cancel and answer the calls that the drain has left, and return their number."""
        calls = self._pending_calls()
        for call in calls:
            if call.method is None:
                self._withdraw(call)
                self.on_failed(call, _stopping("has not run this call"))
            else:
                self._cancel(call)
                text = "the gateway has stopped before this call had its reply. It may have run"
                self.on_failed(call, errors.TaskCancelledError(text))
        return len(calls)

    def close(self) -> None:
        """End all connections after abort(), so that their callees learn of it."""
        for routing_id in list(self.clients):
            self.on_disconnected(routing_id, self._now)
        for client in list(self._departed):
            client.stopping.clear()
            self._notify_callees(client)

    def _pending_calls(self) -> list[Call]:
        clients = [*self.clients.values(), *(client for _when, client in self._disconnected)]
        return [call for client in clients for call in client.calls.values()]

    # -- requests --------------------------------------------------------------------------------

    def on_messages(self, messages: Iterable[Sequence[bytes]], now: float = 0.0) -> None:
        """Handle messages from connected clients. The first frame of each is the routing id."""
        self._now = now or self._now
        for frames in messages:
            client = self.clients.get(frames[0])  # The port may have refused the connection.
            offset = 1 if frames[1] == VERSION else _message_offset(frames)
            if client is None or not client.is_connected:
                continue
            if len(frames) > offset + 3 and frames[offset] == VERSION:
                self._handle_call(client, frames, offset)
            else:
                self._handle_other(client, frames, offset)

    def _handle_call(self, client: Client, frames: Sequence[bytes], offset: int) -> None:
        head = tuple(frames[: offset + 2])
        call_id, target, arguments = frames[offset + 1 : offset + 4]
        calls, method = client.calls, client.methods.get(target)
        timeout_s = request_id = None
        try:
            if self._is_draining:
                raise _stopping("has not run this call")
            if method is None:
                target, (timeout_s, request_id) = split_options(target)
                method = client.methods.get(target)
            if len(calls) >= GATEWAY_CLIENT_CALLS_MAX:
                knobs.reached("GATEWAY_CLIENT_CALLS_MAX")
                raise errors.PendingCallsLimitError(
                    f"{len(calls)} calls of this client have no answer yet, which is the"
                    " limit: wait for some first",
                    limit=GATEWAY_CLIENT_CALLS_MAX,
                )
            if key_of(head) in calls:
                raise errors.RemoteProtocolError(
                    f"a call with the id {excerpt(call_id)!r} has no answer yet: give each"
                    " call its own id"
                )
            data = call_blob(arguments, frames[offset + 4 :])
        except errors.ZrayError as error:
            self._refuse(client, head, error)
            return
        call = Call(client, head, method)
        calls[call.key], call.request_id = call, request_id
        if timeout_s is not None:
            call.expires_at = self._now + timeout_s
        has_room = len(calls) <= client.window and not client.held
        if has_room and method is not None:
            self.commands.calls.append((call, data))
            return
        call.method = None
        call.lookups_before = self._lookup_count
        if not (has_room and self._resolve_target(call, target, data, may_refresh=True)):
            client.held[call] = target, data
            client.held_bytes += len(data)
            self._holding[client] = None
            self._release(client)

    def _release(self, client: Client, at_least: int = 0) -> None:
        """Submit a client's held calls in order, as far as its window allows."""
        while client.held:
            is_heavy = client.held_bytes > GATEWAY_BACKLOG_BYTES_MAX
            if not (client.has_room or is_heavy or at_least > 0):
                return
            call, (target, data) = next(iter(client.held.items()))
            if (method := client.methods.get(target)) is not None:
                call.method = method
                self.commands.calls.append((call, data))
            elif not self._resolve_target(call, target, data, may_refresh=not is_heavy):
                return
            client.unhold(call)
            at_least -= 1

    def _withdraw(self, call: Call) -> None:
        """Remove a call that has not been submitted from the queue in which it waits."""
        call.client.unhold(call)
        for actor in self._actors.values():
            actor.waiting.pop(call, None)

    def _handle_other(self, client: Client, frames: Sequence[bytes], offset: int) -> None:
        """Handle a cancellation, a Majordomo request or an invalid message."""
        version, *rest = frames[offset:] or (b"",)
        if version == VERSION and len(rest) == 2 and not rest[1]:
            call = client.calls.get(key_of(tuple(frames[: offset + 2])))
            if call is not None:  # Otherwise its reply has been queued already.
                call.is_cancelled_by_client = True
                self._cancel(call)
        elif version != VERSION and version.startswith(FAMILY) and rest:
            error = errors.RemoteProtocolError(
                f"this gateway speaks {VERSION.decode()}, and not {excerpt(version)!r}"
            )
            self._refuse(client, (*frames[:offset], VERSION, rest[0]), error)
        elif request := majordomo.call_frames(frames, offset, next(self._request_numbers)):
            if request[offset + 2].startswith(majordomo.MMI_PREFIX):
                self._handle_mmi(client, tuple(request[: offset + 2]), frames[-1])
            else:
                self._handle_call(client, request, offset)
        else:
            reason = "too few frames" if version == VERSION else "another protocol"
            self.refused[reason] += 1
            self._log(client, f"{reason}: a message that begins with {excerpt(version)!r}")

    def _handle_mmi(self, client: Client, head: tuple[bytes, ...], target: bytes) -> None:
        """Handle a request to the Majordomo management interface (RFC 8)."""
        if majordomo.service_of(head) != majordomo.MMI_SERVICE:
            self._replies.append((client, majordomo.reply_frames(head, majordomo.NOT_IMPLEMENTED)))
        elif self._is_draining:
            self._replies.append((client, majordomo.reply_frames(head, majordomo.NOT_FOUND)))
        elif len(client.calls) < GATEWAY_CLIENT_CALLS_MAX:
            call = Call(client, head, None)
            client.calls[call.key] = call
            self._resolve_target(call, target, None)
        else:
            knobs.reached("GATEWAY_CLIENT_CALLS_MAX")
            error = errors.PendingCallsLimitError(
                "too many calls have no answer yet", limit=GATEWAY_CLIENT_CALLS_MAX
            )
            self._refuse(client, head, error)

    def _refuse(self, client: Client, head: tuple[bytes, ...], error: errors.ZrayError) -> None:
        self.refused[type(error).__name__] += 1
        self._reply_error(client, head, error)

    def _log(self, client: Client, text: str) -> None:
        """Log a line about a client, without duplicates and up to a limit."""
        if text not in client.logged and len(client.logged) < _LOG_LINES_MAX:
            client.logged.add(text)
            if len(client.logged) == _LOG_LINES_MAX:
                knobs.reached("_LOG_LINES_MAX")
                text += "; further lines about this client are omitted"
            name = client.member or client.routing_id.hex()
            self.commands.log_lines.append(f"client {name}: {text}")

    # -- actors ------------------------------------------------------------------------------------

    def _resolve_target(
        self, call: Call, target: bytes, data: bytes | None, *, may_refresh: bool = False
    ) -> bool:
        """Authorize and resolve a target that is not cached for this member, then submit the call.

        If ``data`` is None, the call only asks whether the target exists.

        Args:
            may_refresh: whether to look the actor up again if it lacked the method before the call
                arrived. The result is then False, and the caller must hold the call.
        """
        text, key = target.decode(errors="replace"), None
        name, method = split_target(text)
        reason = self._exports.denial_reason(call.client.member, name, method)
        if reason and "[" in text:  # An exported actor may have brackets in its own name.
            name, method, key = split_key(text)
            reason = self._exports.denial_reason(call.client.member, name, method)
        if reason:
            self._refuse_target(call, target, reason)
            return True
        actor = self._actors.get(name)
        if actor is None:
            actor = self._actors[name] = Actor(name)
            self._look_up(name)
        if actor.methods is None:
            actor.waiting[call] = target, data
        elif (handle := actor.methods.get(method)) is None:
            if may_refresh and actor.lookup <= call.lookups_before:
                self._look_up(name)
                return False
            if data is None:
                self._refresh(actor)  # A later question gets the current answer.
            self._refuse_target(call, target, "the actor has no such method")
        elif data is None:
            self.on_returned(call, majordomo.FOUND)
        else:
            self._submit(call, Method(actor, target, handle), key, data)
        return True

    def _submit(self, call: Call, method: Method, key: str | None, data: bytes) -> None:
        if hasattr(method.handle, "of_key") != (key is not None):
            reason = "KeyedActors need a key, and other actors take none"
            self._refuse_target(call, method.target, reason)
            return
        if key is None:
            call.client.methods[method.target] = method
        else:  # The cache would grow with the number of keys.
            try:
                method.handle = method.handle.of_key(key)
            except errors.OptionError as error:
                self.on_failed(call, error)
                return
        call.method = method
        self.commands.calls.append((call, data))

    def _refresh(self, actor: Actor) -> None:
        if actor.lookup < math.inf:
            self._look_up(actor.name)

    def _look_up(self, name: str) -> None:
        """Look a name up, now or after its interval. Concurrent requests share one lookup."""
        if name in self._lookups:
            return
        if self._now < self._next_lookup_at.get(name, 0.0):
            self._due[name] = None
        else:
            self._lookup_count += 1
            self._lookups[name] = self._lookup_count
            self.commands.lookups.append(name)

    def _refuse_target(self, call: Call, target: bytes, reason: str) -> None:
        """Reject a call without giving the reason, so that clients cannot probe for names."""
        name = excerpt(target).decode(errors="replace")
        self._log(call.client, f"can't call {name!r}: {reason}")
        self.refused["target"] += 1
        self.on_failed(
            call,
            errors.ActorNotFoundError(
                f"there is nothing named {name!r} that you may call; the gateway's log says why"
            ),
        )

    def on_actor_found(
        self,
        name: str,
        methods: Mapping[str, Any] | None,
        incarnations: dict[Any, int] | None = None,
        is_served: bool = False,
    ) -> None:
        """Handle the result of a name lookup.

        Args:
            methods: the actor's method handles by name, or None if there is no such actor.
            incarnations: see Actor.
            is_served: whether it is a served object. Its class never changes, and another lookup
                could find another replica.
        """
        lookup, actor = self._lookups.pop(name), self._actors.get(name)
        if actor is None or actor.methods is not None or methods is None:
            self._next_lookup_at[name] = self._now + self._lookup_interval_s
        self._releasable.update(self._holding)
        if actor is None:
            return  # The actor has died during a refresh.
        if methods is None and actor.waiting and self._now < self._expected_until.get(name, 0.0):
            self._due[name] = None
            return
        self._forget_methods(actor)
        if not is_served and incarnations and incarnations != actor.incarnations:
            actor.confirm_at = self._now + _CONFIRM_S
        actor.methods = methods
        actor.previous = None
        actor.incarnations = incarnations or {}
        actor.lookup = math.inf if is_served else lookup
        waiting, actor.waiting = actor.waiting, {}
        if methods is None:
            del self._actors[name]  # The actor may be created later, so do not cache this.
        for call, (target, data) in waiting.items():
            if methods is None:
                self._refuse_target(call, target, "no actor has this name")
            else:
                self._resolve_target(call, target, data)

    def on_lookup_failed(self, name: str, error: BaseException) -> None:
        """Go on with the methods that the gateway knows, or else fail the waiting calls."""
        actor = self._actors.get(name)
        if actor is not None and (known := actor.methods or actor.previous):
            self.on_actor_found(name, known, actor.incarnations if actor.methods else None)
            return
        del self._lookups[name]
        if actor is not None:
            for call in self._actors.pop(name).waiting:
                self.on_failed(call, error)

    def on_restarted(self, call: Call, data: bytes) -> None:
        """Resolve an unsent call again, because an upgrade may have restarted its actor."""
        method, call.method = call.method, None
        assert method is not None
        actor = method.actor
        if self._actors.get(actor.name) is actor and actor.methods is not None:
            actor.previous = actor.methods
            actor.methods = None
            self._forget_methods(actor)
            self._look_up(actor.name)
        self._resubmit(call, method.target, data)

    def evict_dead(self, is_dead: Callable[[Any], bool]) -> None:
        """Evict the actors for whose method handles is_dead() is true."""
        for actor in list(self._actors.values()):
            if actor.methods and is_dead(next(iter(actor.methods.values()))):
                self.on_actor_died(actor)

    def on_not_started(self, call: Call, data: bytes) -> None:
        """Send a call that its dead actor has certainly not run to the name's next holder."""
        method, call.method = call.method, None
        assert method is not None
        self.on_actor_died(method.actor)
        self._resubmit(call, method.target, data)

    def _resubmit(self, call: Call, target: bytes, data: bytes) -> None:
        call.is_stream = False
        if call.is_cancelled:
            self._cancel(call)
        elif self._is_pending(call):
            self._resolve_target(call, target, data)

    def on_actor_died(self, actor: Actor) -> None:
        """Evict a dead actor from the caches, so that the next call looks its name up again."""
        if self._actors.get(actor.name) is actor and actor.methods is not None:
            del self._actors[actor.name]
            self._expected_until[actor.name] = self._now + self._redeploy_s
            self._forget_methods(actor)

    def _forget_methods(self, actor: Actor) -> None:
        for methods in self._methods.values():
            for target in [each for each, method in methods.items() if method.actor is actor]:
                del methods[target]

    # -- results ---------------------------------------------------------------------------------

    def on_returned(self, call: Call, value: Any = None) -> None:
        """Reply with a call's result. A finished generator has the result None."""
        client, head = call.client, call.head
        if client.calls.get(call.key) is not call:  # Inlines _is_pending().
            return
        del client.calls[call.key]
        if client.held:
            self._releasable[client] = None
        if not client.is_connected:
            return
        try:
            if head[-2] == VERSION:
                body: Frames = self._results.frames(value)
                frames: Frames = (*head, OK, *body)
            else:
                frames = body = majordomo.reply_frames(head, value)
        except errors.SerializationError as error:
            self._reply_error(client, head, error)
            return
        self._replies.append((client, frames))
        nbytes = len(body[0]) if len(body) == 1 else sum(map(len, body))
        client.new_bytes += nbytes
        if client.held and nbytes <= _SMALL_BYTES_MAX and not client.backlog:
            client.window += 1

    def on_stream_opened(self, call: Call) -> None:
        """Handle a submitted call that has turned out to be a generator's."""
        call.is_stream = True
        if self._is_draining:
            self._end_stream(call, _stopping("has ended this stream"))
        elif call.is_cancelled or not call.client.is_connected:
            self._cancel(call)

    def on_yielded(self, call: Call, value: Any) -> None:
        if self._is_pending(call) and call.client.is_connected:
            try:
                if call.head[-2] != VERSION:
                    raise errors.SerializationError(
                        "a Majordomo reply cannot come from a generator"
                    )
                frames = self._results.frames(value)
            except errors.SerializationError as error:
                self._end_stream(call, error)
            else:
                self._replies.append((call.client, (*call.head, ITEM, *frames)))
                call.client.new_bytes += sum(map(len, frames))

    def _end_stream(self, call: Call, error: errors.ZrayError) -> None:
        """Cancel a stream and reply at once. Its generator stops at its next yield."""
        call.is_cancelled = True
        self.commands.cancels.append(call)
        if call.callee is not None:
            call.client.stopping.add(call)
        self.on_failed(call, error)

    def on_failed(self, call: Call, error: BaseException) -> None:
        """Reply that a call has raised, was cancelled, or could not be submitted."""
        if call.method is not None:
            if isinstance(error, errors.ActorDiedError):
                self.on_actor_died(call.method.actor)
            elif isinstance(error, AttributeError):  # An upgrade may have removed the method.
                call.method.actor.confirm_at = self._now
        if self._is_pending(call):
            del call.client.calls[call.key]
            if call.client.held:
                self._releasable[call.client] = None
            self._reply_error(call.client, call.head, error)

    def on_expired(self, call: Call) -> None:
        text = "the call's timeout expired before it was sent: raise it, or start the actor"
        self.on_failed(call, errors.DeadlineExceededError(text))

    def _is_pending(self, call: Call) -> bool:
        """Return whether a call still awaits its reply. Another call may have reused its id."""
        return call.client.calls.get(call.key) is call

    def _cancel(self, call: Call) -> None:
        if call.method is None:
            self._withdraw(call)
            self.on_failed(call, errors.TaskCancelledError("cancelled before it began"))
        elif call.is_stream:
            self._end_stream(call, errors.TaskCancelledError("the stream was cancelled"))
        elif not call.is_cancelled:
            call.is_cancelled = True
            self.commands.cancels.append(call)

    def _reply_error(self, client: Client, head: tuple[bytes, ...], error: BaseException) -> None:
        if not client.is_connected:
            return
        if head[-2] == VERSION:
            frames: Frames = (*head, ERROR, *self._results.frames(error_map(error)))
        elif majordomo.service_of(head) == majordomo.MMI_SERVICE and isinstance(
            error, errors.ActorNotFoundError
        ):
            frames = majordomo.reply_frames(head, majordomo.NOT_FOUND)
        else:
            fields = error_map(error)
            service = excerpt(majordomo.service_of(head))
            self._log(client, f"no reply of {service!r}: {fields['type']}: {fields['message']}")
            return
        self._replies.append((client, frames))

    # -- replies ---------------------------------------------------------------------------------

    def deliver(self, send: Send) -> None:
        """Send the new replies, and buffer those that a client's connection does not accept."""
        replies, self._replies = self._replies, []
        for client, frames in replies:
            client.new_bytes = 0
            if client.is_connected and (client.backlog or not send(frames)):
                self._backlogged[client.routing_id] = client
                if not client.buffer(frames, self._now):
                    knobs.reached("GATEWAY_UNREAD_BYTES_MAX")
                    reason = f"it has not read {GATEWAY_UNREAD_BYTES_MAX} bytes of replies"
                    self._disconnect(client, reason)
        while self._releasable:
            client, _none = self._releasable.popitem()
            self._release(client)

    @property
    def has_backlog(self) -> bool:
        return bool(self._backlogged)

    def backlogged(self) -> Iterable[bytes]:
        """Return the routing ids of the clients with a backlog."""
        return self._backlogged.keys()

    @property
    def has_work(self) -> bool:
        """Whether the I/O layer must execute commands or call deliver() before it waits."""
        commands = self.commands
        return bool(commands.calls or commands.cancels or commands.lookups or self._replies)

    def flush_backlogs(self, send: Send) -> bool:
        """Retry the backlogs, and return whether any has advanced. Call it many times a second.

        Each call tries only a few clients, because a failed send costs as much as a successful one.
        """
        has_advanced = False
        if len(self._backlogged) > _FLUSH_CLIENTS_MAX:
            knobs.reached("_FLUSH_CLIENTS_MAX")
        for routing_id in list(islice(self._backlogged, _FLUSH_CLIENTS_MAX)):
            client = self._backlogged.pop(routing_id)
            has_advanced |= client.flush(send, self._now)
            if client.backlog:
                self._backlogged[routing_id] = client
            else:  # Long calls may fill the window, while a stream keeps it from opening.
                self._release(client, at_least=1)
        return has_advanced

    def must_pause(self, call: Call) -> bool:
        """Return whether a generator call must pause because its client has a backlog."""
        if call.client.new_bytes >= _ITEM_BYTES_MAX:
            knobs.reached("_ITEM_BYTES_MAX")
            return True
        return bool(call.client.backlog)

    # -- invariants --------------------------------------------------------------------------------

    def check(self) -> None:
        """Assert the invariants that hold between events."""
        for routing_id, client in self.clients.items():
            assert client.routing_id == routing_id
            assert len(client.calls) <= GATEWAY_CLIENT_CALLS_MAX
            assert client.is_connected or not client.backlog
            assert bool(client.backlog) == (routing_id in self._backlogged)
        for client in (*self.clients.values(), *(client for _when, client in self._disconnected)):
            unread = sum(len(frame) for frames in client.backlog for frame in frames)
            assert client.backlog_bytes == unread <= GATEWAY_UNREAD_BYTES_MAX + client.largest_bytes
            assert client.held_bytes == sum(len(data) for _target, data in client.held.values())
            assert client.held_bytes <= GATEWAY_BACKLOG_BYTES_MAX
            assert all(call.method is None and self._is_pending(call) for call in client.held)
            assert client in self._holding or not client.held
            assert all(call.key == each for each, call in client.calls.items())
        assert all(client.is_connected for client in self._backlogged.values())
        assert sorted(when for when, _client in self._disconnected) == [
            when for when, _ in self._disconnected
        ]
        for name, actor in self._actors.items():
            assert actor.name == name
            assert actor.methods is None or not actor.waiting
            assert actor.methods is not None or name in self._lookups or name in self._due
            assert all(call.method is None and self._is_pending(call) for call in actor.waiting)
        for methods in self._methods.values():
            assert all(self._actors.get(each.actor.name) is each.actor for each in methods.values())
