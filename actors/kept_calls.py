"""Receives the calls that a node keeps for an exited caller, and reports their answers to it.

The node sends every call whose reply the caller had not read (brokers/actor_manager/kept_calls.py),
so most are duplicates. An answer is reported together with the call's reply. If that reply has left
before the node took over, the duplicate gets a stand-in for it, which only the node hears of.
"""

import logging
import pickle
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Sequence

from zray.client.core_worker import CoreWorker
from zray.protocol import knobs, messages, outcome
from zray.protocol.codec import encode_unbounded
from zray.protocol.ids import NodeId, ProcessId, object_id, task_number_of
from zray.session.outbox import RPC_STREAM, QueuedMessage

from .actor_call import Delivery, deliveries_of

ANSWERED = pickle.dumps("zray: the reply to this call has left", 5)
"""The stand-in for a reply."""
_RECENT_ERRORS_MAX = knobs.counts(64, tiny=1)
"""The number of failed calls that a worker remembers, to log their errors if the caller exits
without reading them. A warning says that there were earlier ones."""

_EVICTED_CALLERS_MAX = knobs.counts(1024)
"""The number of callers that can get that warning. The node's list of errors counts all errors."""
_log = logging.getLogger("zray")


class KeptCallers:
    """The exited callers of one process's actors."""

    def __init__(self, runtime: CoreWorker) -> None:
        self._runtime = runtime
        self.keepers: dict[ProcessId, frozenset[NodeId]] = {}
        """The nodes that await the answers to each caller. Such a node removes itself."""
        self._recent_errors: deque[tuple[ProcessId, int, bytes]] = deque()
        """The last replies with an exception. A caller that was exiting has not read them."""
        self._last_evicted: OrderedDict[ProcessId, int] = OrderedDict()
        """The number of each caller's last call whose error has left that ring."""

    def record_error(self, caller: ProcessId, number: int, result: bytes) -> None:
        """Remember the reply of a failed call, unless reports() will log it (any thread)."""
        if caller in self.keepers:
            return
        self._recent_errors.append((caller, number, result))
        if len(self._recent_errors) > _RECENT_ERRORS_MAX:
            knobs.reached("_RECENT_ERRORS_MAX")
            client, evicted, _result = self._recent_errors.popleft()
            self._last_evicted.pop(client, None)
            self._last_evicted[client] = evicted
            if len(self._last_evicted) > _EVICTED_CALLERS_MAX:
                knobs.reached("_EVICTED_CALLERS_MAX")
                self._last_evicted.popitem(last=False)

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
                for client, number, result in self._recent_errors.copy()
                if client == caller and number in numbers
            )
        if self._last_evicted.get(caller) in numbers:
            self._last_evicted.pop(caller, None)
            _log.warning(
                "zray: more calls of the exited process %s have failed than this log shows."
                " `zray-node list errors` counts all of them",
                caller.hex(),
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
