"""What becomes of an actor whose home is another node: asked there, where it is decided.

What    The GCS says who has a name, the actor's home whether it lives: ask() puts the question
        behind all that this node has said before, holds and kills among it. The home answers when
        no end is under way (termination.py). reach() waits for a home that is out of reach: it may
        come back, or have a successor soon.
Never   takes the word of another node than the home.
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
"""Who waits for the home of an actor for longer is told so."""

Reached = Callable[[Exception | None], None]


@define
class _Waiter:
    actor: ActorId
    until: float
    then: Reached


class ActorsElsewhere:
    """The questions of one node about actors of others.

    Args:
        members: the other nodes.
        home: returns who has the books of an actor; b"": nobody; None: that is not known yet.
    """

    def __init__(self, members: Members, home: Callable[[ActorId], NodeId | None]) -> None:
        self._members = members
        self._home = home
        self._asked: dict[int, tuple[ActorId, NodeId, Then]] = {}
        self._last = 0
        self._waiting: list[_Waiter] = []

    def reach(self, actor: ActorId, now: float, then: Reached) -> None:
        """Call when the home of an actor is known: now or in a moment, else with an error."""
        if self._home(actor) is None:
            self._waiting.append(_Waiter(actor, now + REACHED_S, then))
        else:
            then(None)

    def look(self, now: float) -> None:
        """A few times a second."""
        waiting, self._waiting = self._waiting, []
        for each in waiting:
            if self._home(each.actor) is not None:
                each.then(None)
            elif now < each.until:
                self._waiting.append(each)
            else:
                each.then(_out_of_reach(each.actor))

    def ask(self, actor: ActorId, then: Then) -> None:
        """Have the actor's home say whether it lives."""
        home = self._home(actor)
        if home is None or home not in self._members:
            then(0, _out_of_reach(actor) if home is None else None)
            return
        self._last += 1
        self._asked[self._last] = actor, home, then
        self._members.send(home, peer_messages.ACTOR_ASKED, self._last, actor)

    def said(self, home: NodeId, question: int, lives: int, refusal: str) -> None:
        """ACTOR_SAID."""
        asked = self._asked.get(question)
        if asked is None or asked[1] != home:
            return  # Its link had ended meanwhile: who asked has been told.
        actor, _home, then = self._asked.pop(question)
        error = errors.ActorUnavailableError(refusal, actor_id=actor.hex()) if refusal else None
        then(lives, error)

    def node_lost(self, node: NodeId) -> None:
        """Nobody answers any more: an actor without a home is dead with it."""
        for question, (actor, home, then) in list(self._asked.items()):
            if home == node:
                del self._asked[question]
                then(0, None if self._home(actor) == b"" else _out_of_reach(actor))


def _out_of_reach(actor: ActorId) -> Exception:
    text = (
        f"the home of actor {actor.hex()} can't be reached now: nobody else knows whether the actor"
        " lives; try again"
    )
    return errors.ActorUnavailableError(
        text, actor_id=actor.hex(), reason="its home is out of reach"
    )
