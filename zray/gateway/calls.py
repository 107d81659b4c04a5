"""The gateway's state machine, which tracks every call from request to reply.

Its inputs are the clients' messages and the results of their calls. Its outputs are Commands, and
replies that it buffers until deliver(). Each call gets exactly one final reply, unless its client
has disconnected. docs/reference/gateway.md specifies the protocol.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import count, islice
from typing import Any

from zray import errors
from zray.protocol.limits import GATEWAY_CLIENT_CALLS_MAX, GATEWAY_UNREAD_BYTES_MAX

from . import majordomo
from .clients import Actor, Call, Client, Frames, Method, Send, key_of
from .exports import Exports, split_key, split_target, split_timeout
from .values import ResultEncoder, call_blob, error_map

VERSION, FAMILY = b"ZR1", b"ZR"
OK, ERROR, ITEM = b"ok", b"error", b"item"

_PROTOCOLS = (VERSION, majordomo.MDP_01, majordomo.MDP_02)
_ENVELOPE_FRAMES_MAX = 32

_LOG_LINES_MAX = 16
"""The limit on the log lines about one client. All rejected messages are still counted."""

_ITEM_BYTES_MAX = 1024 * 1024
"""The generator items buffered for one client before a send shows whether it is reading."""

_FLUSH_CLIENTS_MAX = 64
"""The number of clients that one call of flush_backlogs() tries."""


def _message_offset(frames: Sequence[bytes]) -> int:
    """Return the index of the first frame after the envelope, which ends with an empty frame.

    ZMQ_REQ_CORRELATE and each proxy add a frame to the envelope (RFC 28). A DEALER needs none.
    """
    if frames[1] not in _PROTOCOLS:
        for index, frame in enumerate(frames[:_ENVELOPE_FRAMES_MAX]):
            if not frame:
                return index + 1
    return 1


class Commands:
    """The commands that the I/O layer takes and executes."""

    __slots__ = ("calls", "cancels", "disconnects", "log_lines", "lookups")

    def __init__(self) -> None:
        self.calls: list[tuple[Call, bytes]] = []
        """The calls to submit, each with its argument blob."""
        self.cancels: list[Call] = []
        """The calls to cancel. Their outcome must still be reported."""
        self.lookups: list[str] = []
        """The actor names to look up. The answer is on_actor_found() or on_lookup_failed()."""
        self.disconnects: list[bytes] = []
        """The routing ids of the connections to close."""
        self.log_lines: list[str] = []
        """The lines to log."""


class Gateway:
    """The clients of one gateway and their calls.

    Args:
        timeout_s: the grace period after which a disconnected client's calls are cancelled.
        redeploy_s: how long calls wait for a new actor after the holder of a name has died.
    """

    def __init__(self, exports: Exports, *, timeout_s: float, redeploy_s: float = 0.0) -> None:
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
        self._missing: list[str] = []
        """The expected names that a lookup has not found. The next tick() repeats it."""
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
        self.clients[routing_id] = Client(routing_id, member, methods)

    def on_disconnected(self, routing_id: bytes, now: float) -> None:
        """Remove a client. Its calls may still be wanted, so they get a grace period."""
        client = self.clients.pop(routing_id, None)
        if client is not None:
            self._close_client(client)
            if client.calls:
                self._disconnected.append((now + self._timeout_s, client))

    def tick(self, now: float) -> None:
        """Cancel the calls of disconnected clients whose grace period has expired.

        Also repeat the lookups of actors that are being redeployed, and expire the waiting calls.
        """
        self._now = now
        self.commands.lookups += self._missing
        self._missing.clear()
        for actor in list(self._actors.values()):
            for call in list(actor.waiting):
                if call.expires_at is not None and call.expires_at <= now:
                    del actor.waiting[call]
                    self.on_expired(call)
        while self._disconnected and self._disconnected[0][0] <= now:
            _deadline, client = self._disconnected.popleft()
            for call in list(client.calls.values()):
                self._cancel(call)

    def _close_client(self, client: Client) -> None:
        client.close()
        self._backlogged.pop(client.routing_id, None)

    # -- requests --------------------------------------------------------------------------------

    def on_messages(self, messages: Iterable[Sequence[bytes]], now: float = 0.0) -> None:
        """Handle messages from connected clients. The first frame of each is the routing id."""
        self._now = now or self._now
        for frames in messages:
            client = self.clients[frames[0]]
            offset = 1 if frames[1] == VERSION else _message_offset(frames)
            if not client.is_connected:
                continue
            if len(frames) > offset + 3 and frames[offset] == VERSION:
                self._handle_call(client, frames, offset)
            else:
                self._handle_other(client, frames, offset)

    def _handle_call(self, client: Client, frames: Sequence[bytes], offset: int) -> None:
        head = tuple(frames[: offset + 2])
        call_id, target, arguments = frames[offset + 1 : offset + 4]
        calls, method, timeout_s = client.calls, client.methods.get(target), None
        try:
            if method is None:
                target, timeout_s = split_timeout(target)
                method = client.methods.get(target)
            if len(calls) >= GATEWAY_CLIENT_CALLS_MAX:
                raise errors.PendingCallsLimitError(
                    f"{len(calls)} calls of this client have no answer yet, which is the"
                    " limit: wait for some first",
                    limit=GATEWAY_CLIENT_CALLS_MAX,
                )
            if key_of(head) in calls:
                raise errors.RemoteProtocolError(
                    f"a call with the id {call_id[:100]!r} has no answer yet: give each"
                    " call its own id"
                )
            data = call_blob(arguments, frames[offset + 4 :])
        except errors.ZrayError as error:
            self._refuse(client, head, error)
            return
        call = Call(client, head, method)
        calls[call.key] = call
        if timeout_s is not None:
            call.expires_at = self._now + timeout_s
        if method is None:
            self._resolve_target(call, target, data)
        else:
            self.commands.calls.append((call, data))

    def _handle_other(self, client: Client, frames: Sequence[bytes], offset: int) -> None:
        """Handle a cancellation, a Majordomo request or an invalid message."""
        version, *rest = frames[offset:] or (b"",)
        if version == VERSION and len(rest) == 2 and not rest[1]:
            call = client.calls.get(key_of(tuple(frames[: offset + 2])))
            if call is not None:  # Otherwise its reply has been queued already.
                self._cancel(call)
        elif version != VERSION and version.startswith(FAMILY) and rest:
            error = errors.RemoteProtocolError(
                f"this gateway speaks {VERSION.decode()}, and not {version[:16]!r}"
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
            self._log(client, f"{reason}: a message that begins with {version[:16]!r}")

    def _handle_mmi(self, client: Client, head: tuple[bytes, ...], target: bytes) -> None:
        """Handle a request to the Majordomo management interface (RFC 8)."""
        if majordomo.service_of(head) != majordomo.MMI_SERVICE:
            self._replies.append((client, majordomo.reply_frames(head, majordomo.NOT_IMPLEMENTED)))
        elif len(client.calls) < GATEWAY_CLIENT_CALLS_MAX:
            call = Call(client, head, None)
            client.calls[call.key] = call
            self._resolve_target(call, target, None)
        else:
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
            name = client.member or client.routing_id.hex()
            self.commands.log_lines.append(f"client {name}: {text}")

    # -- actors ------------------------------------------------------------------------------------

    def _resolve_target(self, call: Call, target: bytes, data: bytes | None) -> None:
        """Authorize and resolve a target that is not cached for this member, then submit the call.

        If ``data`` is None, the call only asks whether the target exists.
        """
        text, key = target.decode(errors="replace"), None
        name, method = split_target(text)
        reason = self._exports.denial_reason(call.client.member, name, method)
        if reason and "[" in text:  # An exported actor may have brackets in its own name.
            name, method, key = split_key(text)
            reason = self._exports.denial_reason(call.client.member, name, method)
        if reason:
            self._refuse_target(call, target, reason)
            return
        actor = self._actors.get(name)
        if actor is None:
            actor = self._actors[name] = Actor(name)
            self.commands.lookups.append(name)
        if actor.methods is None:
            actor.waiting[call] = target, data
            return
        handle = actor.methods.get(method)
        if handle is None:
            self._refuse_target(call, target, "the actor has no such method")
            return
        if data is None:
            self.on_returned(call, majordomo.FOUND)
            return
        if hasattr(handle, "of_key") != (key is not None):
            self._refuse_target(call, target, "KeyedActors need a key, and other actors take none")
            return
        if key is None:
            call.method = call.client.methods[target] = Method(actor, target, handle)
        else:  # The cache would grow with the number of keys.
            try:
                call.method = Method(actor, target, handle.of_key(key))
            except errors.OptionError as error:
                self.on_failed(call, error)
                return
        self.commands.calls.append((call, data))

    def _refuse_target(self, call: Call, target: bytes, reason: str) -> None:
        """Reject a call without giving the reason, so that clients cannot probe for names."""
        name = target[:100].decode(errors="replace")
        self._log(call.client, f"can't call {name!r}: {reason}")
        self.refused["target"] += 1
        self.on_failed(
            call,
            errors.ActorNotFoundError(
                f"there is nothing named {name!r} that you may call; the gateway's log says why"
            ),
        )

    def on_actor_found(self, name: str, methods: Mapping[str, Any] | None) -> None:
        """Handle the result of a name lookup.

        Args:
            methods: the actor's method handles by name, or None if there is no such actor.
        """
        actor = self._actors[name]
        if methods is None and actor.waiting and self._now < self._expected_until.get(name, 0.0):
            self._missing.append(name)
            return
        actor.methods = methods
        waiting, actor.waiting = actor.waiting, {}
        if methods is None:
            del self._actors[name]  # The actor may be created later, so do not cache this.
        for call, (target, data) in waiting.items():
            if methods is None:
                self._refuse_target(call, target, "no actor has this name")
            else:
                self._resolve_target(call, target, data)

    def on_lookup_failed(self, name: str, error: BaseException) -> None:
        for call in self._actors.pop(name).waiting:
            self.on_failed(call, error)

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
        if call.is_cancelled:
            self._cancel(call)
        elif self._is_pending(call):
            self._resolve_target(call, method.target, data)

    def on_actor_died(self, actor: Actor) -> None:
        """Evict a dead actor from the caches, so that the next call looks its name up again."""
        if self._actors.get(actor.name) is actor:
            del self._actors[actor.name]
            self._expected_until[actor.name] = self._now + self._redeploy_s
            for methods in self._methods.values():
                for target in [each for each, method in methods.items() if method.actor is actor]:
                    del methods[target]

    # -- results ---------------------------------------------------------------------------------

    def on_returned(self, call: Call, value: Any = None) -> None:
        """Reply with a call's result. A finished generator has the result None."""
        if self._is_pending(call):
            client, head = call.client, call.head
            del client.calls[call.key]
            if client.is_connected:
                try:
                    if head[-2] == VERSION:
                        frames: Frames = (*head, OK, *self._results.frames(value))
                    else:
                        frames = majordomo.reply_frames(head, value)
                except errors.SerializationError as error:
                    self._reply_error(client, head, error)
                else:
                    self._replies.append((client, frames))

    def on_yielded(self, call: Call, value: Any) -> None:
        if self._is_pending(call) and call.client.is_connected:
            try:
                if call.head[-2] != VERSION:
                    raise errors.SerializationError(
                        "a Majordomo reply cannot come from a generator"
                    )
                frames = self._results.frames(value)
            except errors.SerializationError as error:
                self._cancel(call)
                self.on_failed(call, error)
            else:
                self._replies.append((call.client, (*call.head, ITEM, *frames)))
                call.client.item_bytes += sum(map(len, frames))

    def on_failed(self, call: Call, error: BaseException) -> None:
        """Reply that a call has raised, was cancelled, or could not be submitted."""
        if isinstance(error, errors.ActorDiedError) and call.method is not None:
            self.on_actor_died(call.method.actor)
        if self._is_pending(call):
            del call.client.calls[call.key]
            self._reply_error(call.client, call.head, error)

    def on_expired(self, call: Call) -> None:
        text = "the call's timeout expired before it was sent: raise it, or start the actor"
        self.on_failed(call, errors.DeadlineExceededError(text))

    def _is_pending(self, call: Call) -> bool:
        """Return whether a call still awaits its reply. Another call may have reused its id."""
        return call.client.calls.get(call.key) is call

    def _cancel(self, call: Call) -> None:
        if call.method is None:
            for actor in self._actors.values():
                actor.waiting.pop(call, None)
            self.on_failed(call, errors.TaskCancelledError("cancelled before it began"))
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
            service = majordomo.service_of(head)[:100]
            self._log(client, f"no reply of {service!r}: {fields['type']}: {fields['message']}")
            return
        self._replies.append((client, frames))

    # -- replies ---------------------------------------------------------------------------------

    def deliver(self, send: Send) -> None:
        """Send the new replies, and buffer those that a client's connection does not accept."""
        replies, self._replies = self._replies, []
        for client, frames in replies:
            if client.item_bytes:
                client.item_bytes = 0
            if client.is_connected and (client.backlog or not send(frames)):
                self._backlogged[client.routing_id] = client
                if not client.buffer(frames):
                    self._close_client(client)
                    self.commands.disconnects.append(client.routing_id)
                    self._log(
                        client,
                        (
                            f"disconnected: it has not read {GATEWAY_UNREAD_BYTES_MAX} bytes of"
                            " replies"
                        ),
                    )

    @property
    def has_backlog(self) -> bool:
        return bool(self._backlogged)

    def flush_backlogs(self, send: Send) -> None:
        """Retry the backlogs. Call it several times a second.

        Each call tries only a few clients, because a failed send costs as much as a successful one.
        """
        for routing_id in list(islice(self._backlogged, _FLUSH_CLIENTS_MAX)):
            client = self._backlogged.pop(routing_id)
            client.flush(send)
            if client.backlog:
                self._backlogged[routing_id] = client

    def must_pause(self, call: Call) -> bool:
        """Return whether a generator call must pause because its client has a backlog."""
        return bool(call.client.backlog) or call.client.item_bytes >= _ITEM_BYTES_MAX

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
            assert client.backlog_bytes == unread <= GATEWAY_UNREAD_BYTES_MAX
            assert all(call.key == each for each, call in client.calls.items())
        assert all(client.is_connected for client in self._backlogged.values())
        assert sorted(when for when, _client in self._disconnected) == [
            when for when, _ in self._disconnected
        ]
        for name, actor in self._actors.items():
            assert actor.name == name
            assert actor.methods is None or not actor.waiting
            assert all(call.method is None and self._is_pending(call) for call in actor.waiting)
        for methods in self._methods.values():
            assert all(self._actors.get(each.actor.name) is each.actor for each in methods.values())
