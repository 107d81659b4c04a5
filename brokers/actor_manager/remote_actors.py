"""Asks the owner node of a remote actor whether the actor is alive.

The GCS maps a name to an actor, but only the owner node knows whether that actor is alive. The
query travels on the peer link, so it arrives after this node's earlier references and kills. The
owner node replies once no termination is in progress (termination.py).
"""

from __future__ import annotations

from collections.abc import Callable

from zray import errors
from zray._records import define
from zray.protocol import peer_messages
from zray.protocol.ids import ActorId, NodeId

from ..peers.members import Members
from .termination import Then

REACHED_S = 10.0
"""The longest wait for an unreachable owner node to reconnect or to fail over."""

Reached = Callable[[Exception | None], None]


@define
class _Waiter:
    actor: ActorId
    until: float
    then: Reached


class ActorsElsewhere:
    """This node's queries about the actors of other nodes.

    Args:
        owner_node_of: returns an actor's owner node: b"" if it has none, and None if that is not
            known yet.
    """

    def __init__(self, members: Members, owner_node_of: Callable[[ActorId], NodeId | None]) -> None:
        self._members = members
        self._home = owner_node_of
        self._asked: dict[int, tuple[ActorId, NodeId, Then]] = {}
        self._last = 0
        self._waiting: list[_Waiter] = []

    def reach(self, actor: ActorId, now: float, callback: Reached) -> None:
        """Call back once the actor's owner node is known, or with an error after a timeout."""
        if self._home(actor) is None:
            self._waiting.append(_Waiter(actor, now + REACHED_S, callback))
        else:
            callback(None)

    def look(self, now: float) -> None:
        """Complete or time out the waits for owner nodes. Called a few times a second."""
        waiting, self._waiting = self._waiting, []
        for waiter in waiting:
            if self._home(waiter.actor) is not None:
                waiter.then(None)
            elif now < waiter.until:
                self._waiting.append(waiter)
            else:
                waiter.then(_out_of_reach(waiter.actor))

    def ask(self, actor: ActorId, callback: Then) -> None:
        """Ask the actor's owner node whether the actor is alive."""
        owner_node = self._home(actor)
        if owner_node is None or owner_node not in self._members:
            callback(0, _out_of_reach(actor) if owner_node is None else None)
            return
        self._last += 1
        self._asked[self._last] = actor, owner_node, callback
        self._members.send(owner_node, peer_messages.ACTOR_ASKED, self._last, actor)

    def said(self, owner_node: NodeId, request: int, incarnations: int, error_text: str) -> None:
        """Handle ACTOR_REPLY."""
        pending = self._asked.get(request)
        if pending is None or pending[1] != owner_node:
            return  # The link was lost meanwhile, and the callback has already been called.
        actor, _owner_node, callback = self._asked.pop(request)
        error = (
            errors.ActorUnavailableError(error_text, actor_id=actor.hex()) if error_text else None
        )
        callback(incarnations, error)

    def node_lost(self, node: NodeId) -> None:
        """Fail the queries to a lost node. An actor without a successor is reported as dead."""
        for request, (actor, owner_node, callback) in list(self._asked.items()):
            if owner_node == node:
                del self._asked[request]
                callback(0, None if self._home(actor) == b"" else _out_of_reach(actor))


def _out_of_reach(actor: ActorId) -> Exception:
    text = (
        f"the owner node of actor {actor.hex()} can't be reached now, and no other node"
        " knows whether the actor is alive; try again"
    )
    return errors.ActorUnavailableError(
        text, actor_id=actor.hex(), reason="its owner node is unreachable"
    )
