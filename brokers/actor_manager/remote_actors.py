"""Asks the owner node of a remote actor whether the actor is alive.

The GCS maps a name to an actor, but only the owner node knows whether that actor is alive. The
query travels on the peer link, so it arrives after this node's earlier references and kills. The
owner node replies once no termination is in progress (termination.py).
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct

from zray import errors
from zray.protocol import peer_messages
from zray.protocol.ids import ActorId, NodeId

from ..peers.members import Members
from .termination import OnSettled

OWNER_NODE_TIMEOUT_S = 10.0
"""The longest wait for an unreachable owner node to reconnect or to fail over."""

OnOwnerNode = Callable[[Exception | None], None]


class _Waiter(Struct):
    actor: ActorId
    deadline: float
    callback: OnOwnerNode


class RemoteActors:
    """This node's queries about the actors of other nodes.

    Args:
        owner_node_of: returns an actor's owner node: b"" if it has none, and None if that is not
            known yet.
    """

    def __init__(self, members: Members, owner_node_of: Callable[[ActorId], NodeId | None]) -> None:
        self._members = members
        self._owner_node_of = owner_node_of
        self._pending: dict[int, tuple[ActorId, NodeId, OnSettled]] = {}
        self._last_request = 0
        self._waiting: list[_Waiter] = []

    def await_owner_node(
        self, actor: ActorId, now: float, callback: OnOwnerNode, *, extra_wait_s: float
    ) -> None:
        """Call back once the actor's owner node is known, or with an error after a timeout."""
        if self._owner_node_of(actor) is None:
            deadline = now + OWNER_NODE_TIMEOUT_S + extra_wait_s
            self._waiting.append(_Waiter(actor, deadline, callback))
        else:
            callback(None)

    def tick(self, now: float) -> None:
        """Complete or time out the waits for owner nodes. Called a few times a second."""
        waiting, self._waiting = self._waiting, []
        for waiter in waiting:
            if self._owner_node_of(waiter.actor) is not None:
                waiter.callback(None)
            elif now < waiter.deadline:
                self._waiting.append(waiter)
            else:
                waiter.callback(_unreachable_error(waiter.actor))

    def query(self, actor: ActorId, callback: OnSettled) -> None:
        """Ask the actor's owner node whether the actor is alive."""
        owner_node = self._owner_node_of(actor)
        if owner_node is None or owner_node not in self._members:
            callback(0, _unreachable_error(actor) if owner_node is None else None)
            return
        self._last_request += 1
        self._pending[self._last_request] = actor, owner_node, callback
        self._members.send(owner_node, peer_messages.ACTOR_REQUEST, self._last_request, actor)

    def on_reply(
        self, owner_node: NodeId, request: int, incarnations: int, error_text: str
    ) -> None:
        """Handle ACTOR_REPLY."""
        pending = self._pending.get(request)
        if pending is None or pending[1] != owner_node:
            return  # The link was lost meanwhile, and the callback has already been called.
        actor, _owner_node, callback = self._pending.pop(request)
        error = (
            errors.ActorUnavailableError(error_text, actor_id=actor.hex()) if error_text else None
        )
        callback(incarnations, error)

    def node_lost(self, node: NodeId) -> None:
        """Fail the queries to a lost node. An actor without a successor is reported as dead."""
        for request, (actor, owner_node, callback) in list(self._pending.items()):
            if owner_node == node:
                del self._pending[request]
                callback(
                    0, None if self._owner_node_of(actor) == b"" else _unreachable_error(actor)
                )


def _unreachable_error(actor: ActorId) -> Exception:
    text = (
        f"the owner node of actor {actor.hex()} can't be reached now, and no other node"
        " knows whether the actor is alive; try again"
    )
    return errors.ActorUnavailableError(
        text, actor_id=actor.hex(), reason="its owner node is unreachable"
    )
