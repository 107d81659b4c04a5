"""Bridges between topics and plain ZeroMQ PUB, SUB, PUSH and PULL sockets.

A message is [key, value, *buffers], and its value is encoded like a result of the gateway. An
outgoing bridge is a served object that has subscribed to its topic, so a reconnect renews it.

PUSH and PULL sockets have backpressure. An incoming bridge reads only while all subscribers have
room. An outgoing one accepts no calls while its peers take no messages.
"""

import logging
import os
import re
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from zray import errors
from zray.embedding.embedded import Embedded
from zray.groups.fan_out import session
from zray.net import topic_sockets
from zray.net.curve import ClusterKeys
from zray.net.gateway_router import is_local_only
from zray.net.poller import READABLE, is_readable, new_poller
from zray.net.topic_senders import Frames, PubSender, PushSender
from zray.net.topic_sockets import STEP_MESSAGES_MAX, BoundSocket, ConnectedSocket
from zray.protocol import knobs
from zray.protocol.limits import GATEWAY_BUFFERS_MAX
from zray.protocol.specs import BRIDGES_NAMESPACE
from zray.serialization import blob
from zray.serialization.safe_codec import data_blob
from zray.topics.publisher import Publisher, encoded_key
from zray.topics.topic import Topic

from .values import ResultEncoder

PUBLISH, SUBSCRIBE, PUSH, PULL = "publish", "subscribe", "push", "pull"
_SOCKET_KINDS = {
    PUBLISH: topic_sockets.PUB,
    SUBSCRIBE: topic_sockets.SUB,
    PUSH: topic_sockets.PUSH,
    PULL: topic_sockets.PULL,
}
_log = logging.getLogger("zray.gateway")
_TICK_S = 0.1
_WARNING_INTERVAL_S = 10.0
_DRAIN_S = 2.0
_OPTION = re.compile(r"[?&](raw|insecure|server_key=(.{40}))(?=[?&]|$)")
"""A key has a fixed length, because Z85 contains the separators."""


class BridgeSpec(NamedTuple):
    """The value of one --publish, --subscribe, --push or --pull flag."""

    direction: str
    topic: str
    address: str
    binds: bool
    is_raw: bool
    """The keys and values are bytes, and their frames are not MessagePack."""
    is_insecure: bool
    server_key: str

    @staticmethod
    def parse(direction: str, text: str) -> BridgeSpec:
        def refused(advice: str) -> errors.OptionError:
            return errors.OptionError(f"--{direction} {text}: {advice}", option=direction)

        topic, equals, rest = text.partition("=")
        address = rest.partition("?")[0]
        if not (topic and equals and address):
            raise refused("give TOPIC=tcp://HOST:PORT or TOPIC=ipc://PATH")
        options: dict[str, str] = {}
        position = len(address)
        while position < len(rest):
            if (match := _OPTION.match(rest, position)) is None:
                raise refused("the options are raw, insecure, and server_key= with 40 characters")
            options[match[1].partition("=")[0]], position = match[2] or "", match.end()
        binds, server_key = direction == PUBLISH or address[0] == "@", options.get("server_key", "")
        if server_key and binds:
            raise refused("a bound socket has the gateway's own server key, so drop server_key")
        if server_key and "insecure" in options:
            raise refused("server_key and insecure exclude each other")
        flags = binds, "raw" in options, "insecure" in options
        return BridgeSpec(direction, topic, address.removeprefix("@"), *flags, server_key)

    @property
    def permission(self) -> str:
        """The name of this bridge in --allow."""
        return f"{self.direction}:{self.topic}"

    @property
    def authenticates(self) -> bool:
        """Whether --allow applies to its peers."""
        return self.binds and not self.is_insecure

    @property
    def needs_keys(self) -> bool:
        return self.authenticates and not is_local_only(self.address)


class _Losses:
    """Counts the messages that a bridge has lost, and logs the count now and then."""

    def __init__(self, spec: BridgeSpec) -> None:
        self._flag = f"--{spec.direction} {spec.topic}"
        self._count = self._logged = 0
        self._reason, self._log_at = "", 0.0
        self._noted_at: dict[str, float] = {}

    def add(self, count: int, reason: object) -> None:
        self._count, self._reason = self._count + count, str(reason)
        self.log(time.monotonic())

    def log(self, now: float) -> None:
        if self._count > self._logged and now >= self._log_at:
            self._logged, self._log_at = self._count, now + _WARNING_INTERVAL_S
            _log.warning("%s drops messages (%d so far): %s", self._flag, self._count, self._reason)

    def note(self, text: str, *args: object) -> bool:
        """Log an event that has no count, unless it was logged just now; return whether it is."""
        now = time.monotonic()
        if now < self._noted_at.get(text, -_WARNING_INTERVAL_S) + _WARNING_INTERVAL_S:
            return False
        self._noted_at[text] = now
        _log.warning("%s: %s", self._flag, text % args)
        return True


class _Bridge(ABC):
    """One flag's socket and topic."""

    def __init__(self, spec: BridgeSpec, socket: BoundSocket | ConnectedSocket) -> None:
        self.spec, self.socket, self.losses = spec, socket, _Losses(spec)
        self.topic = Topic(spec.topic, "")

    def start(self, embedded: Embedded, namespace: str) -> None:
        self.embedded, self.topic = embedded, Topic(self.spec.topic, namespace)

    @abstractmethod
    def process(self) -> bool:
        """Move the available messages. Return whether more may be waiting."""

    def tick(self, now: float) -> None:
        self.socket.tick()
        self.losses.log(now)
        if self.socket.failed_handshakes and self.losses.note(
            "the handshake with %s has failed: check the keys and the type of that socket",
            self.socket.address,
        ):
            self.socket.failed_handshakes = 0

    @abstractmethod
    def drain(self) -> None:
        """Stop taking messages, and pass on those that have arrived."""

    def close(self) -> None:
        self.socket.close()


class _Received(NamedTuple):
    key: str | bytes
    value: Any
    received_at: float


class _Incoming(_Bridge):
    """Publishes the messages of a SUB or PULL socket."""

    def __init__(self, spec: BridgeSpec, socket: BoundSocket | ConnectedSocket) -> None:
        super().__init__(spec, socket)
        self._waiting: deque[_Received] = deque()

    def process(self) -> bool:
        # Always try, because a tick may have consumed the descriptor's event.
        self._accept(messages := self.socket.receive(0 if self._waiting else STEP_MESSAGES_MAX))
        has_work = bool(messages or self._waiting)
        self._publish(is_last_chance=False)
        is_paced = self.spec.direction == PULL
        return has_work and not self._waiting if is_paced else len(messages) == STEP_MESSAGES_MAX

    def _accept(self, messages: list[list[bytes]]) -> None:
        now = time.monotonic()
        for frames in messages:
            try:
                self._waiting.append(_Received(*_decode(frames, is_raw=self.spec.is_raw), now))
            except errors.ZrayError as error:
                self.losses.add(1, error)

    def _publish(self, *, is_last_chance: bool) -> None:
        while self._waiting:
            try:
                if self.spec.direction == SUBSCRIBE:
                    self.topic.publish(self._waiting[0].key, self._waiting[0].value)
                elif not self._offer(self._waiting[0], is_last_chance):
                    return
            except errors.ZrayError as error:
                self.losses.add(1, error)
            self._waiting.popleft()

    def _offer(self, message: _Received, is_last_chance: bool) -> bool:
        publisher = Publisher.of(session())
        return publisher.offer(
            publisher.subscriptions((self.topic.name, self.topic.namespace)),
            message.key,
            message.value,
            received_at=message.received_at,
            is_last_chance=is_last_chance,
        )

    def drain(self) -> None:
        messages, was_cut_off = self.socket.drain()
        if was_cut_off and self.spec.direction == PULL:
            self.losses.note("a PUSH socket was still sending, and may have lost some in transit")
        self._accept(messages)
        deadline = time.monotonic() + _DRAIN_S
        self._publish(is_last_chance=True)
        while self._waiting and time.monotonic() < deadline:
            is_readable(self.embedded.fileno(), _TICK_S)
            self.embedded.process()
            self._publish(is_last_chance=True)

    def close(self) -> None:
        if self._waiting:
            self.losses.add(len(self._waiting), "the gateway has stopped, and has no subscriber")
        super().close()


class TopicBridge:
    """The served object that gets a topic's messages for an outgoing bridge."""

    def __init__(self, send: Callable[[str | bytes, Any], None]) -> None:
        self._send = send

    def forward(self, key: str | bytes, value: Any) -> None:
        self._send(key, value)


class _Outgoing(_Bridge):
    """Sends the messages of a topic to a PUB or PUSH socket."""

    def __init__(self, spec: BridgeSpec, socket: BoundSocket | ConnectedSocket) -> None:
        super().__init__(spec, socket)
        self._sender: PubSender | PushSender
        if spec.direction == PUBLISH:
            assert isinstance(socket, BoundSocket)
            self._sender = PubSender(socket, self.losses.add)
        else:
            self._sender = PushSender(socket, self.losses.add)
        self._served, self._encoder = TopicBridge(self._send), ResultEncoder()
        self._is_paused = self._is_draining = False
        self._sent_at_disconnect = 0

    def start(self, embedded: Embedded, namespace: str) -> None:
        super().start(embedded, namespace)
        name = f"{self.spec.topic}-{os.urandom(6).hex()}"
        try:
            self._handle = embedded.serve(name, self._served, namespace=BRIDGES_NAMESPACE)
        except errors.SecurityError:
            raise errors.SecurityError(
                f"--{self.spec.direction} subscribes to a topic, which the key of a gateway may not"
                " do: run this gateway on a node (--dir), or with the key of a client"
            ) from None
        self.topic.subscribe(self._handle.forward)

    def _send(self, key: str | bytes, value: Any) -> None:
        try:
            frames = _raw_frames(value) if self.spec.is_raw else self._encoder.frames(value)
        except errors.SerializationError as error:
            self.losses.add(1, error)
            return
        self._sender.send((encoded_key(key), *frames))
        if self._sender.is_full and not self._is_draining:
            self._set_paused(True)

    def _set_paused(self, is_paused: bool) -> None:
        self._is_paused = is_paused
        self.embedded._set_paused(self._served, is_paused)

    def process(self) -> bool:
        self._sender.flush()
        if self._is_paused and not self._sender.is_full:
            self._set_paused(False)
        return False

    def tick(self, now: float) -> None:
        super().tick(now)
        self._sender.tick()
        if isinstance(self._sender, PushSender) and self.socket.disconnects:
            sent = self._sender.sent - self._sent_at_disconnect
            text = "a PULL socket has disconnected, and has lost any of %d messages that it had not"
            if not sent or self.losses.note(f"{text} read", sent):
                self.socket.disconnects, self._sent_at_disconnect = 0, self._sender.sent

    def drain(self) -> None:
        self._is_draining, embedded = True, self.embedded
        self._set_paused(False)
        try:
            if embedded.is_connected:
                self.topic.unsubscribe(self._handle.forward)
        except errors.ZrayError as error:
            self.losses.note("the subscription remains until the gateway exits: %s", error)
        deadline = time.monotonic() + _DRAIN_S
        while time.monotonic() < deadline and is_readable(embedded.fileno(), _TICK_S):
            embedded.process()
            self.process()

    def close(self) -> None:
        self._sender.close()


class Bridges:
    """The bridges of one gateway. Watch fileno(), and call process() after every iteration.

    Call drain() before the session ends, and close() after that.

    Args:
        keys: the keys that authenticate the peers of bound sockets, or None.
        allowed: the permissions of the members that are restricted.

    Raises OptionError or SecurityError if a socket cannot be opened.
    """

    def __init__(
        self,
        specs: Iterable[BridgeSpec],
        keys: ClusterKeys | None,
        allowed: Mapping[str, list[str]],
    ) -> None:
        self._keys, self._allowed = keys, allowed
        self._bridges: list[_Bridge] = []
        self._poller = new_poller()
        self.fileno = self._poller.fileno
        self._ticked_at = 0.0
        try:
            for spec in specs:
                kind = _Incoming if spec.direction in (SUBSCRIBE, PULL) else _Outgoing
                self._bridges.append(bridge := kind(spec, self._open(spec)))
                for descriptor in bridge.socket.descriptors:
                    self._poller.register(descriptor, READABLE)
        except BaseException:
            self.close()
            raise

    def _open(self, spec: BridgeSpec) -> BoundSocket | ConnectedSocket:
        def is_allowed(member: str) -> bool:
            return member not in self._allowed or spec.permission in self._allowed[member]

        kind, address = _SOCKET_KINDS[spec.direction], spec.address
        try:
            if not spec.binds:
                return ConnectedSocket(kind, address, spec.server_key, self._keys, spec.is_insecure)
            has_keys = spec.needs_keys or (spec.authenticates and self._allowed)
            keys = self._keys if has_keys else None
            return BoundSocket(kind, address, keys, is_allowed, is_insecure=spec.is_insecure)
        except OSError as error:
            text = f"--{spec.direction} {spec.topic}={address}: {error}"
            raise errors.OptionError(text, option=spec.direction) from None

    def __len__(self) -> int:
        return len(self._bridges)

    def describe(self) -> list[str]:
        """Return a line about each bridge, with the port that it has got."""
        verbs = {PUBLISH: "is published at", PUSH: "is pushed to"}
        return [
            f"topic {each.spec.topic} {verbs.get(each.spec.direction, 'is fed from')}"
            f" {each.socket.address}{each.socket.key_note}"
            for each in self._bridges
        ]

    def start(self, embedded: Embedded, namespace: str) -> None:
        """Subscribe the outgoing bridges to their topics."""
        for bridge in self._bridges:
            bridge.start(embedded, namespace)

    def process(self) -> bool:
        """Move the available messages. Return whether more may be waiting."""
        has_more, now = False, time.monotonic()
        is_tick = now - self._ticked_at >= _TICK_S
        if is_tick:
            self._ticked_at = now
        for bridge in self._bridges:
            if is_tick:
                bridge.tick(now)
            has_more = bridge.process() or has_more
        return has_more

    def drain(self) -> None:
        """Pass on the messages that have arrived. An incoming bridge may feed an outgoing one."""
        for bridge in sorted(self._bridges, key=lambda each: isinstance(each, _Outgoing)):
            bridge.drain()

    def close(self) -> None:
        for bridge in self._bridges:
            bridge.close()
            bridge.losses.log(float("inf"))
        self._bridges.clear()
        self._poller.close()


def _raw_frames(value: Any) -> Frames:
    frames: Any = value if isinstance(value, list | tuple) else (value,)
    for frame in frames:
        if not isinstance(frame, bytes):
            raise errors.SerializationError(
                f"a raw value is bytes or a list of bytes, and not {type(frame).__name__}"
            )
    return [*frames]


def _decode(frames: list[bytes], *, is_raw: bool) -> tuple[str | bytes, Any]:
    """Return the key and the value of an outsider's message. Nothing here is unpickled."""
    key, *rest = frames
    if is_raw:
        return key, rest[0] if len(rest) == 1 else rest
    if not 1 <= len(rest) <= 1 + GATEWAY_BUFFERS_MAX:
        if rest:
            knobs.reached("GATEWAY_BUFFERS_MAX")
        raise errors.SerializationError(
            f"a message has a frame for its key and one for its value, and not {len(frames)}"
            " frames: for any number of frames, add ?raw to the endpoint"
        )
    try:
        value = blob.decode(data_blob(rest[0], rest[1:]))
    except errors.SerializationError:
        raise errors.SerializationError(
            "a value is not valid MessagePack: for plain bytes, add ?raw to the endpoint"
        ) from None
    try:
        return key.decode(), value
    except UnicodeDecodeError:
        return key, value
