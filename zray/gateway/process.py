"""The gateway's process: one loop for clients, cluster and time.

What    Takes messages from the port to the machine and its answers back, and lets zray.embed() do
        its part in between.
Never   decides what a message means: calls.py does.
"""

from __future__ import annotations

import logging
import signal
import time
from typing import Any

from zray import _global_state
from zray.embedding.embed import embed
from zray.net.curve import ClusterKeys
from zray.net.gateway_router import ClientPort
from zray.net.poller import READABLE, new_poller
from zray.net.wakeup_fd import Wake

from .actor_calls import ActorCalls
from .calls import Gateway
from .exports import Exports

_MESSAGES_MAX = 128
"""Taken from clients between two looks at the cluster."""

_RETRY_S = 0.01
"""Between two attempts to send to clients that do not read."""

_SWEEP_S = 0.25

_log = logging.getLogger("zray.gateway")


class GatewayProcess:
    """A gateway in this process: serve() runs it until stop().

    Args:
        bind: "tcp://HOST:PORT" or "ipc://PATH", for clients.
        exports: what they may call.
        timeout_s: seconds that the calls of a client who has gone may still take.
        namespace: where the actors' names are.
        keys: who may come in; None: whoever is on this machine.
        cluster: options of zray.init() that say which cluster it is.

    Raises what zray.init() raises, and ClientPort for ``bind``.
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
    ) -> None:
        self._port = ClientPort(keys, bind)
        self.address = self._port.address
        self.server_key = self._port.server_key
        try:
            self._embedded = embed(namespace=namespace, **cluster)
        except BaseException:
            self._port.close()
            raise
        self._gateway = Gateway(exports, timeout_s=timeout_s)
        self._calls = ActorCalls(
            self._gateway, _global_state.runtime(), self._embedded.callbacks, namespace=namespace
        )
        self._embedded.callbacks.first = self._pass_on
        self._wake = Wake()
        self._is_stopped = False
        self._swept = 0.0
        self._tried = 0.0

    def stop(self) -> None:
        """End serve() soon (any thread, or a signal's handler)."""
        self._is_stopped = True
        self._wake.set()

    def serve(self) -> None:
        """Serve clients until stop().

        Raises NodeDiedError when the node has ended.
        """
        port, embedded = self._port, self._embedded
        messages, comings = port.descriptors
        cluster = embedded.fileno()
        poller = new_poller()
        for descriptor in (messages, comings, cluster, self._wake.fileno()):
            poller.register(descriptor, READABLE)
        try:
            while not self._is_stopped:
                # To send is a look at the port's socket, after which its descriptor is silent.
                has_more = port.has_more()
                is_due = has_more or self._calls.go_on()
                wait_s = 0 if is_due else _RETRY_S if self._gateway.has_unread else _SWEEP_S
                ready = [descriptor for descriptor, _events in poller.poll(wait_s)]
                if has_more or messages in ready:
                    # Who calls alone waits for it: hand that call on before a look for more.
                    self._hear(_MESSAGES_MAX if has_more else 1)
                if comings in ready:
                    port.serve()
                if cluster in ready:
                    embedded.process()
                self._calls.settle()
                self._calls.told.clear()
                self._calls.obey()  # Names may have been found.
                self._answer()
        finally:
            poller.close()

    def _hear(self, messages_max: int) -> None:
        """Take what clients have sent to the machine, and its calls to the cluster."""
        gateway, port = self._gateway, self._port
        messages = port.receive(messages_max)
        if port.joined:
            now = time.monotonic()
            for routing_id, member in port.joined:
                gateway.joined(routing_id, now, member=member)
            port.joined.clear()
        gateway.received(messages)
        self._calls.obey()

    def _pass_on(self) -> None:
        """Send clients what has come for them, while the session has more to do in its turn."""
        self._calls.settle()
        self._gateway.deliver(self._port.send)

    def _answer(self) -> None:
        """Send what there is for clients, and do what time asks for."""
        gateway, port = self._gateway, self._port
        gateway.deliver(port.send)
        now = time.monotonic()
        while port.left and not port.has_more():
            routing_id = port.left.popleft()
            port.forget(routing_id)
            gateway.left(routing_id, now)
        if gateway.has_unread and now - self._tried >= _RETRY_S:
            self._tried = now
            gateway.deliver_kept(port.send)
        if now - self._swept >= _SWEEP_S:
            self._swept = now
            port.sweep()
            gateway.time_passed(now)
            self._calls.obey()
        commands = gateway.commands
        if commands.cuts or commands.notes:
            for routing_id in commands.cuts:
                port.cut(routing_id, "does not read")
            for note in commands.notes:
                _log.warning("%s", note)
            commands.cuts, commands.notes = [], []

    def close(self) -> None:
        """Close the port and end the session."""
        self._calls.close()
        self._port.close()
        self._embedded.close()
        self._wake.close()


def serve_until_signal(process: GatewayProcess) -> None:
    """Serve until this process is told to end, by SIGTERM or Ctrl-C."""
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda _number, _frame: process.stop())
    try:
        process.serve()
    finally:
        process.close()
