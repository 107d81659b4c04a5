"""Tests with Hypothesis that the gateway answers every call once and respects its limits.

Clients call, cancel, stop reading and reconnect under the same routing id. Lookups complete late or
fail, and calls return, raise, yield or die. The limits are small so that the test reaches them.
"""

from collections import Counter
from contextlib import ExitStack
from typing import Any

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from tests.knobs import shrunk
from zray import errors
from zray.gateway.calls import Gateway
from zray.gateway.clients import Call, Frames
from zray.gateway.exports import Exports

IDS = st.sampled_from([b"one", b"two", b"three"])
TARGETS = st.sampled_from([b"shop.sell", b"shop.steal", b"bank.pay", b"bank", b"cellar", b"shop._"])
METHODS = {"shop": {"sell": 1}, "bank": {"pay": 1, "__call__": 1}}
CALLS_MAX, UNREAD_BYTES_MAX, TIMEOUT_S = 4, 400, 10


class Connection:
    """One client connection, with its requests and replies."""

    def __init__(self) -> None:
        self.requests: Counter[bytes] = Counter()
        self.replies: Counter[bytes] = Counter()
        self.reads = True
        self.is_disconnected = False


class Clients(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.limits = ExitStack()
        small = {"GATEWAY_CLIENT_CALLS_MAX": CALLS_MAX, "gateway.clients.WINDOW_MIN": 2}
        self.limits.enter_context(shrunk(small | {"GATEWAY_UNREAD_BYTES_MAX": UNREAD_BYTES_MAX}))
        self.gateway = Gateway(Exports(["shop", "bank"]), timeout_s=TIMEOUT_S)
        self.connections: dict[bytes, Connection] = {}
        self.running: list[Call] = []
        self.lookups: list[str] = []
        self.now = 0.0

    def send(self, frames: Frames) -> bool:
        """Send to the client that currently has this routing id, as the I/O layer does."""
        there = self.connections.get(bytes(frames[0]))
        assert there is not None, "a reply has no recipient"
        if there.reads and frames[3] != b"item":
            there.replies[bytes(frames[2])] += 1
            assert there.replies[bytes(frames[2])] <= there.requests[bytes(frames[2])]
        return there.reads

    def take_commands(self) -> None:
        """Take the state machine's commands, as the I/O layer does in each iteration."""
        commands = self.gateway.commands
        self.running += [call for call, _data in commands.calls]
        self.lookups += commands.lookups
        for routing_id in commands.disconnects:
            self.connections[routing_id].is_disconnected = True
        commands.calls, commands.lookups, commands.cancels, commands.disconnects = [], [], [], []
        assert len(self.lookups) == len(set(self.lookups)), "two lookups of one name are in flight"

    # -- clients -----------------------------------------------------------------------------------

    @rule(routing_id=IDS)
    def joins(self, routing_id: bytes) -> None:
        self.gateway.on_connected(routing_id, self.now)
        self.connections[routing_id] = Connection()

    @rule(routing_id=IDS)
    def leaves(self, routing_id: bytes) -> None:
        self.gateway.on_disconnected(routing_id, self.now)
        self.connections.pop(routing_id, None)

    @precondition(lambda self: self.connections)
    @rule(data=st.data(), name=TARGETS, count=st.integers(1, 6), number=st.integers(0, 9))
    def calls(self, data: Any, name: bytes, count: int, number: int) -> None:
        routing_id = data.draw(st.sampled_from(sorted(self.connections)))
        identities = [b"%d" % (number + more) for more in range(count)]
        self.connections[routing_id].requests.update(identities)
        self.gateway.on_messages(
            [routing_id, b"ZR1", identity, name, b"\x90"] for identity in identities
        )

    @precondition(lambda self: self.connections)
    @rule(data=st.data(), number=st.integers(0, 9))
    def cancels(self, data: Any, number: int) -> None:
        routing_id = data.draw(st.sampled_from(sorted(self.connections)))
        self.gateway.on_messages([[routing_id, b"ZR1", b"%d" % number, b""]])

    @precondition(lambda self: self.connections)
    @rule(data=st.data(), reads=st.booleans())
    def toggle_reading(self, data: Any, reads: bool) -> None:
        routing_id = data.draw(st.sampled_from(sorted(self.connections)))
        self.connections[routing_id].reads = reads

    # -- the cluster -------------------------------------------------------------------------------

    @precondition(lambda self: self.lookups)
    @rule(data=st.data(), answers=st.booleans())
    def node_replies(self, data: Any, answers: bool) -> None:
        name = data.draw(st.sampled_from(self.lookups))
        self.lookups.remove(name)
        if answers:
            self.gateway.on_actor_found(name, METHODS.get(name) if self.now % 2 else None)
        else:
            self.gateway.on_lookup_failed(name, errors.GcsUnavailableError("no answer"))

    @precondition(lambda self: self.running)
    @rule(data=st.data(), way=st.sampled_from(["returned", "no data", "raised", "died", "items"]))
    def call_ends(self, data: Any, way: str) -> None:
        call = data.draw(st.sampled_from(self.running))
        self.running.remove(call)
        if way == "items":
            for item in (1, 2, object(), 3):
                self.gateway.on_yielded(call, item)
        if way == "raised":
            self.gateway.on_failed(call, errors.TaskError("ValueError: no"))
        elif way == "died":
            self.gateway.on_failed(call, errors.ActorDiedError("gone"))
        else:
            self.gateway.on_returned(call, object() if way == "no data" else "much " * 10)

    @precondition(lambda self: self.running)
    @rule(data=st.data())
    def actor_restarts(self, data: Any) -> None:
        call = data.draw(st.sampled_from(self.running))
        self.running.remove(call)
        self.gateway.on_restarted(call, b"")

    # -- the I/O layer ---------------------------------------------------------------------------

    @rule()
    def deliver_replies(self) -> None:
        self.take_commands()
        self.gateway.deliver(self.send)
        self.take_commands()

    @rule()
    def flush_backlogs(self) -> None:
        self.gateway.flush_backlogs(self.send)

    @rule(seconds=st.integers(1, TIMEOUT_S))
    def time_passes(self, seconds: int) -> None:
        self.now += seconds
        self.gateway.tick(self.now)

    @invariant()
    def invariants_hold(self) -> None:
        self.gateway.check()

    def teardown(self) -> None:
        try:
            self.settle()
        finally:
            self.limits.close()

    def settle(self) -> None:
        """Complete all calls, let all clients read, and check that every call is answered."""
        for connection in self.connections.values():
            connection.reads = True
        self.take_commands()
        while self.running or self.lookups or any(c.held for c in self.gateway.clients.values()):
            while self.lookups:
                name = self.lookups.pop()
                self.gateway.on_actor_found(name, METHODS[name])
            while self.running:
                self.gateway.on_returned(self.running.pop())
            self.gateway.deliver(self.send)
            self.take_commands()
        while self.gateway.has_backlog:
            self.gateway.flush_backlogs(self.send)
        self.gateway.deliver(self.send)
        self.take_commands()
        for connection in self.connections.values():
            assert connection.is_disconnected or connection.replies == connection.requests
        assert not any(client.calls for client in self.gateway.clients.values())
        self.gateway.check()


TestClients = Clients.TestCase
TestClients.settings = settings(max_examples=150, stateful_step_count=40, deadline=None)
