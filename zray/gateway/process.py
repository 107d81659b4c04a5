"""The gateway's event loop, which connects its port, its state machine and zray.embed()."""

from __future__ import annotations

import logging
import signal
import time
from typing import Any

from zray.embedding.embed import embed
from zray.embedding.embedded import Embedded
from zray.net.curve import ClusterKeys
from zray.net.gateway_router import GatewayRouter
from zray.net.poller import READABLE, new_poller
from zray.net.wakeup_fd import WakeupFd
from zray.protocol.limits import GATEWAY_REDEPLOY_S

from .actor_calls import ActorCalls
from .bridges import Bridges
from .calls import Gateway
from .exports import Exports

_MESSAGES_MAX = 128
"""The number of client messages handled in one iteration."""

_RETRY_S = 0.01
"""The interval between attempts to flush the backlogs."""

_TICK_S = 0.1

_log = logging.getLogger("zray.gateway")


class GatewayProcess:
    """A gateway in this process. serve() runs it until stop().

    Args:
        bind: the clients' endpoint, "tcp://HOST:PORT" or "ipc://PATH".
        timeout_s: the grace period after which a disconnected client's calls are cancelled.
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
        namespace: str,
        keys: ClusterKeys | None,
        cluster: dict[str, Any],
        bridges: Bridges | None = None,
    ) -> None:
        self._bridges = bridges
        self._port = GatewayRouter(keys, bind)
        self.address = self._port.address
        self.server_key = self._port.server_key
        try:
            self._embedded = _connect(namespace, cluster, bridges)
        except BaseException:
            self._port.close()
            raise
        self._gateway = Gateway(exports, timeout_s=timeout_s, redeploy_s=GATEWAY_REDEPLOY_S)
        self._calls = ActorCalls(self._gateway, self._embedded.callbacks, namespace=namespace)
        self._embedded.callbacks.after_read = self._reply_early
        self._wakeup = WakeupFd()
        self._is_stopped = False
        self._ticked_at = 0.0
        self._flushed_at = 0.0

    def stop(self) -> None:
        """Make serve() return soon. Any thread or a signal handler may call it."""
        self._is_stopped = True
        self._wakeup.set()

    def serve(self) -> None:
        """Serve clients until stop(). While the node is lost, their calls fail at once."""
        port, embedded = self._port, self._embedded
        messages, connections = port.descriptors
        cluster = embedded.fileno()
        poller = new_poller()
        for descriptor in (messages, connections, cluster, self._wakeup.fileno()):
            poller.register(descriptor, READABLE)
        bridges, is_bridging = self._bridges or None, bool(self._bridges)
        if bridges is not None:
            poller.register(bridges.fileno(), READABLE)
        try:
            while not self._is_stopped:
                # A send can consume the descriptor's event, so check before each wait.
                has_more = port.has_more()
                is_due = has_more or self._calls.resume_generators() or is_bridging
                wait_s = 0 if is_due else _RETRY_S if self._gateway.has_backlog else _TICK_S
                ready = [descriptor for descriptor, _events in poller.poll(wait_s)]
                if cluster in ready:  # First, so that no call goes to an actor reported dead.
                    embedded.process()
                    self._calls.evict_dead_actors(only_if_changed=True)
                if has_more or messages in ready:
                    # For latency, submit a single call before checking for more.
                    self._receive(_MESSAGES_MAX if has_more else 1)
                if connections in ready:
                    port.serve()
                self._calls.settle()
                self._calls.delivered_refs.clear()
                self._calls.execute_commands()  # A lookup may have completed.
                self._reply()
                if bridges is not None:
                    is_bridging = bridges.process()
        finally:
            poller.close()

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
        if gateway.has_backlog and now - self._flushed_at >= _RETRY_S:
            self._flushed_at = now
            gateway.flush_backlogs(port.send)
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

    def close(self) -> None:
        self._calls.close()
        self._embedded.callbacks.after_read = None
        self._port.close()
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
