"""A simulated gateway: the real state machine between random clients and the run's actors.

Clients call named actors, cancel calls, stop reading, disconnect, and reconnect with the same
routing id. A client that stays connected must get exactly one reply per call, whichever processes
die. Cancellation does not stop a running call, and a cancelled call still gets a reply.
"""

import random
from typing import Any

import msgpack

from tests.sim.driver import NAMES
from tests.sim.process import Program, SimError, SimRef, Wait
from tests.sim.runtime import SimRuntime
from tests.sim.scripts import BOOM, Expected, expected_result, make_script
from zray import errors
from zray.gateway.calls import OK, VERSION, Gateway
from zray.gateway.clients import Call, Frames
from zray.gateway.exports import Exports
from zray.serialization import blob

_ROUTING_IDS = (b"one", b"two")
_TIMEOUT_S = 0.5
_SWEEP_S = 0.25
_ACCEPTED_ERRORS = (
    *("ActorNotFoundError", "ActorDiedError", "ActorUnavailableError", "TaskCancelledError"),
    BOOM,
)
"""Acceptable errors: names vanish with drivers, any process may kill an actor, and __init__ may
raise."""


class SimClient:
    """One client connection."""

    def __init__(self) -> None:
        self.pending: dict[bytes, Expected] = {}
        """The unanswered calls and their expected results."""
        self.count = 0
        self.reads = True

    def check_reply(self, identity: bytes, status: bytes, value: Any) -> None:
        """Check a reply. A KeyError means that the reply is unsolicited or a duplicate."""
        expected = self.pending.pop(identity)
        if status == OK:
            assert value == expected, f"a client got {value}, expected {expected}"
        else:
            assert value["type"] in (expected, *_ACCEPTED_ERRORS), (
                f"a client got {value}, expected {expected}"
            )


class SimGateway(SimRuntime):
    """The gateway process.

    Args:
        world: the simulated world.
        identity: the process id.
        rng: a separate RNG, so that the clients do not change the seed's other programs.
    """

    def __init__(self, world: Any, identity: bytes, rng: random.Random) -> None:
        self.rng = rng
        self.gateway = Gateway(Exports(NAMES), timeout_s=_TIMEOUT_S)
        self.clients: dict[bytes, SimClient] = {}
        self.running: dict[Call, SimRef] = {}
        self._scripts = [0]
        self._is_closing = False
        super().__init__(world, identity)
        for _ in range(rng.choice((5, 20, 60))):
            self._later(rng.expovariate(1 / 0.1), self._client_acts)

    # -- clients ---------------------------------------------------------------------------------

    def _client_acts(self) -> None:
        if self._is_closing:
            return
        rng, gateway, now = self.rng, self.gateway, self.world.now
        routing_id = rng.choice(_ROUTING_IDS)
        client = self.clients.get(routing_id)
        if client is None or rng.random() < 0.1:
            gateway.on_connected(routing_id, now)
            client = self.clients[routing_id] = SimClient()
        act = rng.choices(("call", "cancel", "read", "leave"), (10, 2, 2, 1))[0]
        if act == "call":
            gateway.on_messages([self._call(routing_id, client) for _ in range(rng.choice((1, 6)))])
        elif act == "cancel" and client.pending:
            gateway.on_messages([[routing_id, VERSION, rng.choice(list(client.pending)), b""]])
        elif act == "read":
            client.reads = not client.reads
        elif act == "leave":
            gateway.on_disconnected(routing_id, now)
            del self.clients[routing_id]
        self.check()
        self._reschedule()

    def _call(self, routing_id: bytes, client: SimClient) -> list[bytes]:
        rng = self.rng
        script = make_script(rng, self._scripts, 0, crashes=False)
        script = {**script, "out": rng.choice(("plain", "plain", BOOM))}
        client.count += 1
        identity = b"%d" % client.count
        client.pending[identity] = expected_result(script, [])
        target = rng.choice(NAMES) + ".m"
        return [routing_id, VERSION, identity, target.encode(), msgpack.packb([script])]

    def _send(self, frames: Frames) -> bool:
        client = self.clients[bytes(frames[0])]
        if client.reads:
            _routing_id, _version, identity, status, value = map(bytes, frames)
            client.check_reply(identity, status, msgpack.unpackb(value))
        return client.reads

    def close(self) -> None:
        """Exit once all connected clients have their replies."""
        self._is_closing = True
        for client in self.clients.values():
            client.reads = True

    # -- I/O layer -------------------------------------------------------------------------------

    def program(self) -> Program:
        while not self._is_closing or self.running or any(c.pending for c in self.clients.values()):
            yield Wait(self._has_work, _SWEEP_S)
            yield from self._execute()
            self._settle()
            self.gateway.deliver(self._send)
            self.gateway.flush_backlogs(self._send)
            self.gateway.tick(self.world.now)
        self.gateway = Gateway(Exports(NAMES), timeout_s=_TIMEOUT_S)  # Drops the actor handles.
        self.flush()

    def _has_work(self) -> bool:
        commands = self.gateway.commands
        if commands.lookups or commands.calls or commands.cancels:
            return True
        return any(self.ready(ref.key) for ref in self.running.values())

    def _execute(self) -> Program:
        gateway, commands = self.gateway, self.gateway.commands
        lookups, commands.lookups = commands.lookups, []
        for name in lookups:
            handle = yield from self.named(name)
            gateway.on_actor_found(name, None if handle is None else {"m": handle})
        calls, commands.calls = commands.calls, []
        for call, data in calls:
            assert call.method is not None
            (script,), _by_name = blob.decode(data)
            (self.running[call],) = yield from self.call_actor(call.method.handle, script, [])
        commands.cancels = []

    def _settle(self) -> None:
        for call, ref in list(self.running.items()):
            if self.ready(ref.key):
                del self.running[call]
                try:
                    value = self.value(ref.id, ref.key, self.results[ref.key])
                except SimError as error:
                    self.gateway.on_failed(call, _reported(error))
                else:
                    self.gateway.on_returned(call, value["v"])

    def check(self) -> None:
        super().check()
        self.gateway.check()


def _reported(error: SimError) -> errors.ZrayError:
    """Convert a simulated error to the exception that the runtime would raise."""
    if error.kind == "ActorDiedError":
        return errors.ActorDiedError(error.kind)
    return errors.TaskError(f"{error.kind}: simulated")
