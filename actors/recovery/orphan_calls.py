"""Finds the calls with an idempotency key whose arguments have died with their sender.

Such a call must not enter the deduplication table, or the sender's retry would get its error
instead of running. The later calls of the same attempt are refused too, so that the retry keeps
their order.
"""

from __future__ import annotations

from zray.protocol.arguments import copied_inputs, stored_inputs
from zray.protocol.ids import owner_of
from zray.protocol.method_names import ParentId

from ..actor_call import ActorCall
from ..methods.batches import BATCHED
from ..values import ValueIO
from .interactions import InteractionTracker


class OrphanCalls:
    """The orphans among one journaled actor's incoming calls."""

    def __init__(self, values: ValueIO, interactions: InteractionTracker) -> None:
        self._values, self._interactions = values, interactions
        self.attempts: dict[tuple[bytes, ParentId], bytes] = {}
        """The error outcome for each dead sender and its task or call."""

    def check(self, call: ActorCall) -> tuple[bytes | None, object]:
        """Return the error outcome of an orphan, or None and references that keep its arguments."""
        key = call.target.idempotency_key
        if key is None or not key.parent or call.returns == BATCHED:
            return None, None
        attempt = call.client, key.parent
        own = [each for each in stored_inputs(call.arguments) if owner_of(each) == call.client]
        if attempt in self.attempts or not own:
            return self.attempts.get(attempt), None
        self._interactions.suspend()
        try:
            error, refs = self._values.find_lost(own)
        finally:
            self._interactions.resume()
        if error is None:
            return None, refs
        refusal = self._values.make_error(error, "the arguments of the call")
        # A live sender may pass a reference to a lost object, but it keeps its copied values.
        if own == copied_inputs(call.arguments):
            self.attempts[attempt] = refusal
        return refusal, None
