"""The gateway's event loop, which connects its port, its state machine and zray.embed()."""

import contextlib
import logging
import os
import signal
import time
from collections.abc import Callable
from typing import Any

from zray import errors
from zray.embedding.embed import embed
from zray.embedding.embedded import Embedded
from zray.net.curve import ClusterKeys
from zray.net.gateway_router import GatewayRouter
from zray.net.poller import READABLE, new_poller
from zray.net.topic_sockets import STEP_MESSAGES_MAX
from zray.net.wakeup_fd import WakeupFd
from zray.protocol.limits import GATEWAY_REDEPLOY_S
from zray.protocol.specs import GATEWAYS_NAMESPACE

from .actor_calls import ActorCalls
from .bridges import Bridges
from .calls import Gateway
from .exports import Exports

_RETRY_S, _READING_RETRY_S = 0.01, 0.001
"""The interval between attempts to flush the backlogs, and the same while a client is reading."""

_TICK_S = 0.1

_FAREWELL_S = 1.0
"""The time that the last errors of a drain get to leave the gateway."""

_log = logging.getLogger("zray.gateway")


class GatewayLifetime:
    """The served object through which actors watch a gateway."""

    def ping(self) -> None:
        """Do nothing. A served object needs a method."""


class GatewayProcess:
    """A gateway in this process. serve() runs it until stop().

    Args:
        bind: the clients' endpoint, "tcp://HOST:PORT" or "ipc://PATH".
        timeout_s: the grace period after which a disconnected client's calls are cancelled.
        drain_s: the time for which accepted calls may finish after stop().
        namespace: the namespace of the actors' names.
        keys: the keys that authenticate clients, or None to admit every local program.
        cluster: the options of zray.init() that select the cluster.
        bridges: the bridges of topics, which the caller closes afterwards.

    Raises the errors of zray.init() and of GatewayRouter.
    """

    def __init__(
        self,
        bind: str,
        exports: Exports,
        *,
        timeout_s: float,
        drain_s: float,
        namespace: str,
        keys: ClusterKeys | None,
        cluster: dict[str, Any],
        bridges: Bridges | None = None,
    ) -> None:
        self._bridges = bridges or None
        self._drain_s = drain_s
        self._port = GatewayRouter(keys, bind)
        self.address = self._port.address
        self.server_key = self._port.server_key
        try:
            self._embedded = _connect(namespace, cluster, bridges)
        except BaseException:
            self._port.close()
            raise
        gateway_id = os.urandom(8).hex()
        # A gateway's key may create no actor, which GatewayClient.get_gateway() documents.
        with contextlib.suppress(errors.SecurityError):
            self._embedded.serve(gateway_id, GatewayLifetime(), namespace=GATEWAYS_NAMESPACE)
        self._gateway = Gateway(
            exports,
            timeout_s=timeout_s,
            redeploy_s=GATEWAY_REDEPLOY_S,
            lookup_interval_s=_TICK_S,
            gateway_id=gateway_id,
        )
        self._calls = ActorCalls(self._gateway, self._embedded.callbacks, namespace=namespace)
        self._embedded.callbacks.after_read = self._reply_early
        self._wakeup = WakeupFd()
        self._poller = new_poller()
        self._descriptors = (*self._port.descriptors, self._embedded.fileno())
        for descriptor in (*self._descriptors, self._wakeup.fileno()):
            self._poller.register(descriptor, READABLE)
        if self._bridges is not None:
            self._poller.register(self._bridges.fileno(), READABLE)
        self._is_bridging = self._bridges is not None
        self._is_port_open = True
        self._stops = 0
        self._ticked_at = 0.0
        self._flush_at = 0.0
        self._reading_until = 0.0

    def stop(self) -> None:
        """Begin the drain, or end it if it has begun. Any thread or signal handler may call it."""
        self._stops += 1
        self._wakeup.set()

    def serve(self) -> None:
        """Serve clients until stop(), then drain. While the node is lost, calls fail at once."""
        while not self._stops:
            self._iterate(_TICK_S)
        self._wakeup.clear()
        gateway, deadline = self._gateway, time.monotonic() + self._drain_s
        gateway.drain()
        self._flush_while(lambda: self._stops < 2 and time.monotonic() < deadline)
        self._wakeup.clear()
        if count := gateway.abort():
            _log.warning("the drain has ended before %d calls had their replies", count)
            deadline = time.monotonic() + _FAREWELL_S
            self._flush_while(lambda: time.monotonic() < deadline)
        if count := len({*gateway.backlogged(), *self._port.unsent()}):
            _log.warning("the drain has ended before %d clients had read their replies", count)
        gateway.close()
        self._calls.execute_commands()
        self._close_port()  # No request may arrive while the bridges drain.
        if self._bridges is not None:
            self._bridges.drain()

    def _flush_while(self, has_time: Callable[[], bool]) -> None:
        """Serve until all calls have finished and their replies have left this machine's queues."""
        while has_time() and not self._gateway.is_idle:
            self._iterate(_RETRY_S)
        # A client that keeps calling mostly has an error on its way, so one quiet moment suffices.
        unsent, check_at = None, time.monotonic() + _RETRY_S
        while has_time() and unsent != set():
            self._iterate(_RETRY_S)
            if (now := time.monotonic()) >= check_at:
                unsent = self._port.unsent() if unsent is None else unsent & self._port.unsent()
                check_at = now + _RETRY_S

    def _iterate(self, wait_s: float) -> None:
        """Wait for events, and handle them."""
        port, calls, gateway = self._port, self._calls, self._gateway
        messages, connections, cluster = self._descriptors
        # A send can consume the descriptor's event, so check before each wait.
        has_more = port.has_more()
        if calls.resume() or has_more or self._is_bridging or gateway.has_work:
            wait_s = 0
        elif gateway.has_backlog:
            wait_s = max(0.0, self._flush_at - time.monotonic())
        ready = [descriptor for descriptor, _events in self._poller.poll(wait_s)]
        if cluster in ready:  # First, so that no call goes to an actor reported dead.
            self._embedded.process()
            calls.evict_dead_actors(only_if_changed=True)
        if has_more or messages in ready:
            # For latency, submit a single call before checking for more.
            self._receive(STEP_MESSAGES_MAX if has_more else 1)
        if connections in ready:
            port.serve()
        calls.settle()
        calls.delivered_refs.clear()
        calls.execute_commands()  # A lookup may have completed.
        self._reply()
        if self._bridges is not None:
            self._is_bridging = self._bridges.process()

    def _receive(self, messages_max: int) -> None:
        """Pass the clients' messages to the state machine, and submit the resulting calls."""
        gateway, port = self._gateway, self._port
        messages = port.receive(messages_max)
        if port.joined:
            now = time.monotonic()
            for routing_id, member in port.joined:
                gateway.on_connected(routing_id, now, member=member)
            port.joined.clear()
        gateway.on_messages(messages, time.monotonic())
        self._calls.execute_commands()

    def _reply_early(self) -> None:
        """Send the available replies at once, before the session finishes its iteration."""
        self._calls.settle()
        self._gateway.deliver(self._port.send)

    def _reply(self) -> None:
        """Send the replies, and do the periodic work."""
        gateway, port = self._gateway, self._port
        gateway.deliver(port.send)
        now = time.monotonic()
        while port.left and not port.has_more():
            routing_id = port.left.popleft()
            port.forget(routing_id)
            gateway.on_disconnected(routing_id, now)
        if gateway.has_backlog and now >= self._flush_at:
            if gateway.flush_backlogs(port.send):
                self._reading_until = now + _TICK_S
            self._flush_at = now + (_READING_RETRY_S if now < self._reading_until else _RETRY_S)
        if now - self._ticked_at >= _TICK_S:
            self._ticked_at = now
            port.tick()
            gateway.tick(now)
            self._calls.evict_dead_actors()
            self._calls.execute_commands()
        commands = gateway.commands
        if commands.disconnects or commands.log_lines:
            for routing_id in commands.disconnects:
                port.disconnect(routing_id, "does not read")
            for line in commands.log_lines:
                _log.warning("%s", line)
            commands.disconnects, commands.log_lines = [], []

    def _close_port(self) -> None:
        if self._is_port_open:
            self._is_port_open = False
            self._embedded.callbacks.after_read = None
            self._poller.close()
            self._port.close(int(_FAREWELL_S * 1000))

    def close(self) -> None:
        self._calls.close()
        self._close_port()
        self._embedded.close()
        self._wakeup.close()


class BridgeProcess:
    """A gateway that only bridges topics, and has no port for calls. See GatewayProcess."""

    def __init__(self, bridges: Bridges, *, namespace: str, cluster: dict[str, Any]) -> None:
        self._bridges, self._embedded = bridges, _connect(namespace, cluster, bridges)
        self._is_stopped = False

    def stop(self) -> None:
        self._is_stopped = True

    def serve(self) -> None:
        with new_poller() as poller:
            for descriptor in (self._embedded.fileno(), self._bridges.fileno()):
                poller.register(descriptor, READABLE)
            while not self._is_stopped:
                self._embedded.process()
                poller.poll(0 if self._bridges.process() else _TICK_S)
        self._bridges.drain()

    def close(self) -> None:
        self._embedded.close()


def _connect(namespace: str, cluster: dict[str, Any], bridges: Bridges | None) -> Embedded:
    embedded = embed(namespace=namespace, reconnect=True, **cluster)
    try:
        if bridges is not None:
            bridges.start(embedded, namespace)
    except BaseException:
        embedded.close()
        raise
    return embedded


def serve_until_signal(process: GatewayProcess | BridgeProcess) -> None:
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda _number, _frame: process.stop())
    try:
        process.serve()
    finally:
        process.close()
