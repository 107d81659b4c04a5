"""Bridges between topics and plain ZeroMQ PUB and SUB sockets.

A message is [key, value, *buffers], and its value is encoded like a result of the gateway. An
outgoing bridge is a served object that has subscribed to its topic, so a reconnect renews it.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from zray import errors
from zray.embedding.embedded import Embedded
from zray.net.curve import ClusterKeys
from zray.net.gateway_router import is_local_only
from zray.net.poller import READABLE, new_poller
from zray.net.topic_sockets import BoundSocket, ConnectedSubscriber
from zray.protocol.limits import GATEWAY_BUFFERS_MAX
from zray.serialization import blob
from zray.serialization.safe_codec import data_blob
from zray.topics.publisher import encoded_key
from zray.topics.topic import Topic

from .values import ResultEncoder

PUBLISH, SUBSCRIBE = "publish", "subscribe"
_log = logging.getLogger("zray.gateway")
_MESSAGES_MAX = 128
"""The number of messages that one socket hands over in one iteration."""
_TICK_S = 0.1
_WARNING_INTERVAL_S = 10.0
_LINGER_MS = 1000
_RAW = "?raw"


class BridgeSpec(NamedTuple):
    """The value of one --publish or --subscribe flag."""

    direction: str
    topic: str
    address: str
    binds: bool
    is_raw: bool
    """The values are bytes, and their frames are not MessagePack."""

    @staticmethod
    def parse(direction: str, text: str) -> BridgeSpec:
        topic, equals, address = text.partition("=")
        if not (topic and equals and address):
            raise errors.OptionError(
                f"--{direction} {text}: give TOPIC=tcp://HOST:PORT or TOPIC=ipc://PATH",
                option=direction,
            )
        binds = direction == PUBLISH or address.startswith("@")
        bare = address.removeprefix("@").removesuffix(_RAW)
        return BridgeSpec(direction, topic, bare, binds, address.endswith(_RAW))

    @property
    def permission(self) -> str:
        """The name of this bridge in --allow."""
        return f"{self.direction}:{self.topic}"

    @property
    def needs_keys(self) -> bool:
        return self.binds and not is_local_only(self.address)


class _Losses:
    """Counts the messages that a bridge has lost, and logs the count now and then."""

    def __init__(self, spec: BridgeSpec) -> None:
        self._spec = spec
        self._count = self._logged = 0
        self._reason, self._log_at = "", 0.0

    def add(self, reason: object) -> None:
        self._count, self._reason = self._count + 1, str(reason)
        self.log(time.monotonic())

    def log(self, now: float) -> None:
        if self._count > self._logged and now >= self._log_at:
            self._logged, self._log_at = self._count, now + _WARNING_INTERVAL_S
            flag, topic = self._spec.direction, self._spec.topic
            _log.warning(
                "--%s %s drops messages (%d so far): %s", flag, topic, self._count, self._reason
            )


class TopicBridge:
    """The served object that sends a topic's messages to a PUB socket."""

    def __init__(self, socket: BoundSocket, losses: _Losses, *, is_raw: bool) -> None:
        self._socket, self._losses, self._is_raw = socket, losses, is_raw
        self._encoder = ResultEncoder()

    def forward(self, key: str | bytes, value: Any) -> None:
        if self._is_raw and not isinstance(value, bytes):
            self._losses.add(f"a raw value is bytes, and not {type(value).__name__}")
            return
        try:
            frames = (value,) if self._is_raw else self._encoder.frames(value)
        except errors.SerializationError as error:
            self._losses.add(error)
            return
        if problem := self._socket.send((encoded_key(key), *frames)):
            self._losses.add(problem)


class _Bridge(NamedTuple):
    spec: BridgeSpec
    socket: BoundSocket | ConnectedSubscriber
    losses: _Losses


class Bridges:
    """The bridges of one gateway. Watch fileno(), and call process() after every iteration.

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
        self._namespace, self._ticked_at = "", 0.0
        try:
            for spec in specs:
                self._bridges.append(bridge := _Bridge(spec, self._open(spec), _Losses(spec)))
                for descriptor in bridge.socket.descriptors:
                    self._poller.register(descriptor, READABLE)
        except BaseException:
            self.close()
            raise

    def _open(self, spec: BridgeSpec) -> BoundSocket | ConnectedSubscriber:
        def is_allowed(member: str) -> bool:
            return member not in self._allowed or spec.permission in self._allowed[member]

        try:
            if not spec.binds:
                return ConnectedSubscriber(spec.address)
            keys = self._keys if self._allowed or spec.needs_keys else None
            return BoundSocket(spec.address, keys, is_allowed, publishes=spec.direction == PUBLISH)
        except OSError as error:
            text = f"--{spec.direction} {spec.topic}={spec.address}: {error}"
            raise errors.OptionError(text, option=spec.direction) from None

    def __len__(self) -> int:
        return len(self._bridges)

    def describe(self) -> list[str]:
        """Return a line about each bridge, with the port that it has got."""
        lines = []
        for spec, socket, _losses in self._bridges:
            verb = "is published at" if spec.direction == PUBLISH else "is fed from"
            key = f" with the server key {socket.server_key}" if socket.server_key else ""
            lines.append(f"topic {spec.topic} {verb} {socket.address}{key}")
        return lines

    def start(self, embedded: Embedded, namespace: str) -> None:
        """Subscribe the outgoing bridges to their topics."""
        self._namespace = namespace
        for spec, socket, losses in self._bridges:
            if spec.direction == PUBLISH:
                assert isinstance(socket, BoundSocket)
                name = f"{spec.topic}-{os.urandom(6).hex()}"
                bridge = TopicBridge(socket, losses, is_raw=spec.is_raw)
                try:
                    handle = embedded.serve(name, bridge, namespace="zray-bridges")
                except errors.SecurityError:
                    raise errors.SecurityError(
                        "--publish subscribes to a topic, which the key of a gateway may not do:"
                        " run this gateway on a node (--dir), or with the key of a client"
                    ) from None
                Topic(spec.topic, namespace).subscribe(handle.forward)

    def process(self) -> bool:
        """Publish the messages that have arrived. Return whether more may be waiting."""
        has_more, now = False, time.monotonic()
        is_tick = now - self._ticked_at >= _TICK_S
        if is_tick:
            self._ticked_at = now
        for spec, socket, losses in self._bridges:
            if is_tick:
                socket.tick()
                losses.log(now)
            # Always try, because a send or a tick may have consumed the descriptor's event.
            messages = socket.receive(_MESSAGES_MAX)
            has_more = has_more or len(messages) == _MESSAGES_MAX
            if spec.direction == SUBSCRIBE and messages:
                topic = Topic(spec.topic, self._namespace)
                for frames in messages:
                    try:
                        topic.publish(*_decode(frames, is_raw=spec.is_raw))
                    except errors.ZrayError as error:
                        losses.add(error)
        return has_more

    def close(self) -> None:
        for spec, socket, losses in self._bridges:
            losses.log(float("inf"))
            if isinstance(socket, BoundSocket) and spec.direction == PUBLISH:
                socket.close(_LINGER_MS)
            else:
                socket.close()
        self._bridges.clear()
        self._poller.close()


def _decode(frames: list[bytes], *, is_raw: bool) -> tuple[str | bytes, Any]:
    """Return the key and the value of an outsider's message. Nothing here is unpickled."""
    if not 2 <= len(frames) <= (2 if is_raw else 2 + GATEWAY_BUFFERS_MAX):
        raise errors.SerializationError(
            f"a message has a frame for its key and one for its value, and not {len(frames)} frames"
        )
    key, packed, *buffers = frames
    try:
        value = packed if is_raw else blob.decode(data_blob(packed, buffers))
    except errors.SerializationError:
        raise errors.SerializationError(
            f"a value is not valid MessagePack: for plain bytes, add {_RAW} to the endpoint"
        ) from None
    try:
        return key.decode(), value
    except UnicodeDecodeError:
        return key, value
