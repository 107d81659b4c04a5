"""Answers __ray_ready__ for a resuming actor that still finishes the calls of its last run.

Such a call may wait for an actor that the program creates only after this one is ready.
"""

import pickle
from collections.abc import Callable, Generator
from contextlib import contextmanager

from .actor_call import ActorCall
from .result_batcher import ResultBatcher

_TRUE = pickle.dumps(True, 5)


class EarlyReady:
    """The resuming actors of one worker."""

    def __init__(self, outbound: ResultBatcher) -> None:
        self._outbound = outbound
        self.actors: set[bytes] = set()
        self.undelivered: Callable[[], list[ActorCall]] = list
        """Returns the calls that have arrived and are in no mailbox yet, in order."""

    @contextmanager
    def answering(self, actor: bytes) -> Generator[None]:
        self.actors.add(actor)
        try:
            self.answer()
            yield
        finally:
            self.actors.discard(actor)

    def answer(self) -> None:
        """Answer the calls that no other call of their caller precedes."""
        with self._outbound.runtime.lock:
            self._answer()

    def _answer(self) -> None:
        blocked = set[tuple[bytes, bytes]]()
        for call in self.undelivered():
            if call.actor not in self.actors or call.is_answered:
                continue
            if call.target.name != "__ray_ready__" or call.returns != 1:
                blocked.add((call.actor, call.client))
            elif (call.actor, call.client) not in blocked:
                call.is_cancelled = call.is_answered = True
                connection = self._outbound.runtime.connection
                if not connection.transport.knows(call.client):
                    endpoint = f"ipc://{connection.directory}/{call.client.hex()}"
                    connection.session.outbox.connect(call.client, endpoint)
                self._outbound.reply(call.client, call.number, _TRUE, False)
                self._outbound.runtime.timers.arm()
