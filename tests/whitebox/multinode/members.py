"""A fake cluster member with any key and role, which sends the messages that a test gives it."""

import os
from typing import Any

from tests.waiting import wait_until
from tests.wire import decode, forged_peer, plain_peer
from zray.net.curve import ClusterKeys
from zray.net.link_routes import Routes
from zray.net.node_sockets import new_context
from zray.net.peer_dealers import LinkState, PeerDealers
from zray.net.peer_inbox import PeerInbox
from zray.net.peer_links import PeerLinks
from zray.net.peer_router import PeerRouter
from zray.protocol import peer_messages
from zray.protocol.ids import node_id
from zray.protocol.link_packets import outbound_only_address
from zray.protocol.relay import Reassembly, destination_of, seal
from zray.protocol.roles import Role


class Member:
    """One link to a node, and the messages received from it.

    Args:
        address: the node's "tcp://HOST:PORT".
        keys: the key set to authenticate with.
        key_role: the role whose key is used.
        claims: the role that LINK_HELLO claims.
        identity: the node id to claim; None picks a random one.
    """

    def __init__(
        self,
        address: str,
        keys: ClusterKeys,
        key_role: Role,
        claims: Role | str,
        identity: bytes | None = None,
    ) -> None:
        self.identity = identity or node_id(os.urandom(4))
        self.driver = self.identity[:4] + b"driv"
        self.context = new_context()
        router = PeerRouter(self.context, keys, role=key_role)
        dealers = PeerDealers(self.context, self.identity, keys, key_role)
        routes = Routes(router, dealers, router.address, is_driver=key_role is not Role.NODE)
        self.links = PeerLinks(self.identity, routes)
        self.inbox = PeerInbox(routes, self.links)
        self.reasons: list[str] = []
        self.address = address.encode()
        self.received: list[tuple[list[Any], list[bytes]]] = []
        self.states: list[LinkState] = []
        self.links.connect(self.address, address, keys.server_keys())
        self.say(peer_messages.LinkHello, self.hello(claims))

    def hello(self, claims: Role | str, **others: Any) -> dict[str, Any]:
        """Return the fields of a valid LINK_HELLO."""
        row = [self.identity, 1, 1, {}, {}, {}, 0, 0, 0, 0, "DRAINING", "3.12"]
        return {
            "node": self.identity,
            "address": self.inbox.address,
            "to": self.address.decode(),
            "answers": "",
            "gcs": None,
            "role": str(claims),
            "incarnation": 1,
            "losses": [],
            "bulk": [self.inbox.address, self.identity + os.urandom(8)],
            "total": {},
            "load": row,
            "directory": "",
            "hostname": "",
            "labels": {},
        } | others

    def turn_to_driver(self, driver: bytes, claims: Role, **others: Any) -> None:
        """Greet a remote driver through the node, and send all later messages to that driver."""
        node = self.heard(peer_messages.LinkHello)[0][0][-1]["node"]
        self.links.identify(self.address, node, self.address.decode(), is_full_node=True)
        self.address = outbound_only_address(driver).encode()
        self.links.connect(self.address, self.address.decode())
        self.say(peer_messages.LinkHello, self.hello(claims, **others))

    def say(self, kind: type, *fields: Any, payloads: tuple[bytes, ...] = ()) -> None:
        """Send one message."""
        header = forged_peer(kind, *fields)
        assert self.links.send(self.address, header, payloads)
        self.step()

    def relay(self, destination: bytes, *parts: bytes, source: bytes = b"") -> None:
        """Relay a message to a process, from this member's driver or from another source."""
        sealed = tuple(seal(destination, source or self.driver, parts))
        self.say(peer_messages.Relay, payloads=sealed)

    def told(self) -> list[tuple[bytes, list[Any]]]:
        """Return the destination and header of each relayed message received so far."""
        found = []
        for _header, sealed in self.heard(peer_messages.Relay):
            for envelope in sealed:
                message = Reassembly().add(envelope)
                assert message is not None
                found.append((destination_of(envelope), decode(message[1])))
        return found

    def step(self) -> None:
        """Receive the pending messages and link events."""
        self.links.flush()
        self.links.read()
        for event in self.links.events():
            self.states.append(event.state)
            if event.state is LinkState.REFUSED:
                self.reasons.append(event.reason)
        while (message := self.inbox.receive()) is not None:
            _sender, header, payloads = message
            self.received.append((plain_peer(header), [bytes(each) for each in payloads]))

    def heard(self, kind: type) -> list[tuple[list[Any], list[bytes]]]:
        """Return the received messages of one kind."""
        self.step()
        return [each for each in self.received if each[0][0] == kind]

    def await_welcome(self) -> None:
        """Wait for the node's LINK_HELLO."""
        wait_until(lambda: self.heard(peer_messages.LinkHello), what="a greeting")

    def await_rejection(self) -> str:
        """Wait for the node's reason not to admit this member."""
        return wait_until(lambda: self.step() or self.reasons, what="a rejection")[0]

    def await_end(self) -> None:
        """Wait until the node has disconnected this member."""

        def is_over() -> bool:
            self.step()
            return LinkState.DISCONNECTED in self.states

        wait_until(is_over, what="the end of the connection")

    def close(self) -> None:
        self.links.close()
        self.inbox.close()
        self.context.destroy(0)
