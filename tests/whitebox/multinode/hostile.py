"""A fake cluster member that sends arbitrary frames, and a monitor of the target's resources."""

import contextlib
import os
from collections.abc import Callable
from typing import Any, Self

import psutil

from tests.waiting import wait_until
from tests.wire import forged_peer, plain_peer
from zray.net.curve import ClusterKeys
from zray.net.link_routes import Routes
from zray.net.node_sockets import new_context
from zray.net.peer_dealers import LinkState, PeerDealers
from zray.net.peer_inbox import PeerInbox
from zray.net.peer_links import PeerLinks
from zray.net.peer_router import PeerRouter
from zray.protocol import peer_messages
from zray.protocol.ids import node_id

NODE = b"the node"
_PATIENCE_S = 30.0


class HostileNode:
    """A context manager with both ends of a node's peer links, driven by the test.

    Args:
        keys: the keys of a valid member.
        address: the target node's "HOST:PORT".
    """

    def __init__(self, keys: ClusterKeys, address: str) -> None:
        self.own = node_id(os.urandom(4))
        self.address = f"tcp://{address}"
        self.contexts = [new_context(), new_context()]
        router = PeerRouter(self.contexts[0], keys)
        routes = Routes(router, PeerDealers(self.contexts[1], self.own, keys), router.address)
        self.links = PeerLinks(self.own, routes)
        self.inbox = PeerInbox(routes, self.links)
        self.heard: list[list[Any]] = []
        self.states: list[LinkState] = []
        self.links.connect(NODE, self.address)

    def turn(self) -> None:
        """Run one iteration of the event loop."""
        if isinstance(self.links, PeerLinks):
            self.links.flush()
            self.links.read()
        self.states += [event.state for event in self.links.events()]
        while (found := self.inbox.receive()) is not None:
            with contextlib.suppress(Exception):
                self.heard.append(plain_peer(found[1]))
        self.inbox.departed.clear()

    def until(self, condition: Callable[[], Any], what: str) -> None:
        """Run the loop until a condition holds."""

        def turned() -> Any:
            self.turn()
            return condition()

        wait_until(turned, _PATIENCE_S, what=f"{what}, after {self.states}", interval_s=0.0001)

    def greeting(self, **other: Any) -> dict[str, Any]:
        """Return the LINK_HELLO fields of a node without resources."""
        load = [self.own, 1, 1, {}, {}, {}, 0, 0, 0, 0, "ALIVE", "3.12"]
        return {
            "node": self.own,
            "address": self.inbox.address,
            "to": self.address,
            "answers": "",
            "gcs": None,
            "role": "node",
            "incarnation": 0,
            "losses": [],
            "bulk": [self.inbox.address, self.own],
            "total": {},
            "load": load,
            "directory": "/nowhere",
            "hostname": "nowhere",
            "labels": {},
            **other,
        }

    def join(self) -> Self:
        """Send LINK_HELLO, and wait for the node's."""
        self.send(peer_messages.LinkHello, self.greeting())
        self.until(
            lambda: any(each[0] == peer_messages.LinkHello for each in self.heard), "a greeting"
        )
        return self

    def send(self, kind: type, *fields: Any, payloads: tuple[bytes, ...] = ()) -> None:
        """Send a well-framed message with arbitrary fields."""
        self.send_raw(forged_peer(kind, *fields), payloads)

    def send_raw(self, header: bytes, payloads: tuple[bytes, ...] = ()) -> None:
        """Send arbitrary frames. They are dropped if the node has disconnected."""
        self.links.send(NODE, header, payloads)
        self.turn()

    def await_cut(self) -> None:
        """Wait until the node has closed the connection."""
        self.until(
            lambda: LinkState.DISCONNECTED in self.states or LinkState.REFUSED in self.states,
            "the end of the connection",
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.links.close()
        self.inbox.close()
        for context in self.contexts:
            context.destroy(0)


class Vitals:
    """Measures the growth of a process's memory and descriptors since this object's creation."""

    def __init__(self, pid: int) -> None:
        self._process = psutil.Process(pid)
        self.rss_then = self._process.memory_info().rss
        self.descriptors_then = self._process.num_fds()

    @property
    def grown_bytes(self) -> int:
        """The growth of the resident memory."""
        return int(self._process.memory_info().rss - self.rss_then)

    @property
    def more_descriptors(self) -> int:
        """The growth of the number of open descriptors."""
        return int(self._process.num_fds() - self.descriptors_then)
