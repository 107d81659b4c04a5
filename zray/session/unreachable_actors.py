"""Fails the calls to actors that the cluster version puts out of reach, and keeps their routes.

The node answers WATCH_ACTOR for such an actor with UNREACHABLE. The version may have risen since
that answer, so the process asks again whenever it has calls, and only the new answer fails them.
"""

from zray.protocol import messages
from zray.protocol.ids import ActorId
from zray.protocol.rows import UNREACHABLE, ActorStatus

from .actor_submitter import ActorSubmitter
from .outbox import Outbox


class UnreachableActors(dict[ActorId, bool]):
    """The actors whose last status was UNREACHABLE, and whether the process has asked again."""

    def __init__(self, actors: ActorSubmitter, outbox: Outbox) -> None:
        super().__init__()
        self._actors = actors
        self._outbox = outbox

    def on_status(self, status: ActorStatus) -> bool:
        """Handle a row of ACTOR_STATE, and return whether it is UNREACHABLE."""
        if status.state != UNREACHABLE:
            self.pop(status.actor, None)
            return False
        has_asked = self.get(status.actor)
        self[status.actor] = False
        if has_asked and (route := self._actors.unlocated.get(status.actor)) is not None:
            numbers = [row.number for row in route.outgoing]
            self._actors.fail_calls(route, numbers, status.cause, even_persistent=False)
        self.ask_again()
        return True

    def due(self) -> list[ActorId]:
        """Return the actors that have calls, and no unanswered WATCH_ACTOR."""
        return [each for each in self._actors.unlocated.copy() if self.get(each) is False]

    def ask_again(self) -> None:
        for actor in self.due():
            self._outbox.call(messages.WatchActor(actor))
            self[actor] = True
