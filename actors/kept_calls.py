"""Receives the calls that a node keeps for an exited caller, and reports their answers to it.

The node sends every call whose reply the caller had not read (brokers/actor_manager/kept_calls.py),
so most are duplicates. An answer is reported together with the call's reply. If that reply has left
before the node took over, the duplicate gets a stand-in for it, which only the node hears of.
"""

from __future__ import annotations

import pickle
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence

from zray.client.core_worker import CoreWorker
from zray.protocol import messages, outcome
from zray.protocol.codec import encode_unbounded
from zray.protocol.ids import NodeId, ProcessId, object_id, task_number_of
from zray.session.outbox import RPC_STREAM, QueuedMessage

from .actor_call import Delivery, deliveries_of

ANSWERED = pickle.dumps("zray: the reply to this call has left", 5)
"""The stand-in for a reply."""
_RECENT_ERRORS_MAX = 64


class KeptCallers:
    """The exited callers of one process's actors."""

    def __init__(self, runtime: CoreWorker) -> None:
        self._runtime = runtime
        self.keepers: dict[ProcessId, frozenset[NodeId]] = {}
        """The nodes that await the answers to each caller. Such a node removes itself."""
        self.recent_errors: deque[tuple[ProcessId, int, bytes]] = deque(maxlen=_RECENT_ERRORS_MAX)
        """The last replies with an exception. A caller that was exiting has not read them."""

    def on_calls(
        self, message: messages.KeptCalls, enqueue: Callable[[list[Delivery]], None]
    ) -> None:
        """Handle KEPT_CALLS (I/O thread)."""
        caller, keeper, runtime = message.caller, message.keeper, self._runtime
        keepers = self.keepers.get(caller, frozenset[NodeId]())
        if not message.calls:
            with runtime.lock:
                if others := keepers - {keeper}:
                    self.keepers[caller] = others
                else:
                    self.keepers.pop(caller, None)
            return
        with runtime.lock:
            self.keepers[caller] = keepers | {keeper}
            numbers = {call.number for call in message.calls}
            runtime.session.references.unhandled_errors.to_log.extend(
                (object_id(caller, number), result)
                for client, number, result in self.recent_errors.copy()
                if client == caller and number in numbers
            )
        runtime.receiver.read_in_background()  # The caller's streams are not among these calls.
        enqueue(deliveries_of(caller, message.calls, message.incarnation, time.monotonic()))
        runtime.sender.notify(messages.CallsAnswered(keeper, caller, [], message.calls[0].actor))

    def reports(self, replies: Sequence[tuple[ProcessId, int, bytes]]) -> Iterator[QueuedMessage]:
        """Yield the reports that follow these replies, and log the errors among them.

        The caller holds the session's lock.
        """
        to_log = self._runtime.session.references.unhandled_errors.to_log
        answered: dict[ProcessId, list[int]] = {}
        for caller, number, result in replies:
            if number == task_number_of(number):  # The other returns of a call come with its first.
                answered.setdefault(caller, []).append(number)
                if result[0] == outcome.ERROR:
                    to_log.append((object_id(caller, number), result))
        for caller, numbers in answered.items():
            for keeper in self.keepers[caller]:
                report = messages.CallsAnswered(keeper, caller, numbers)
                yield RPC_STREAM, encode_unbounded(report), ()
