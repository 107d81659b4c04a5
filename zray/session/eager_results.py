"""Credit-based flow control for the medium results that workers on other nodes send eagerly.

A medium result is larger than INLINE_BYTES_MAX and at most EAGER_BYTES_MAX. A worker stores it as
an object, which suits a caller that passes the reference on. A caller that reads the value pays
another round trip. That caller therefore grants the worker credit for the function, and the worker
sends the next values in its replies until the credit is spent. MPI calls the two ways the
rendezvous protocol and the eager protocol.

- Only a read renews the credit, so unread results soon stay in their stores, which can spill.
- The caller revokes the credit if it passes an unread result on. Exponential backoff then delays
  the next grant.
- The credit and the eager results that the caller still holds share one budget.

A grant replaces the worker's credit, so a lost or repeated grant needs no repair. The results that
are in flight during a grant can exceed the budget by one window of that worker.
"""

from collections import OrderedDict
from collections.abc import Mapping
from dataclasses import dataclass

from zray.protocol import knobs, messages, outcome
from zray.protocol.ids import ProcessId
from zray.protocol.limits import EAGER_BYTES_MAX, EAGER_WINDOW_BYTES_MAX

from .outbox import Outbox

_UNREAD_MAX = knobs.rebuilds(4096, tiny=1)
"""The number of unread results that are tracked. Reading an older one earns no credit."""
_FLOWS_MAX = knobs.rebuilds(1024, tiny=1)
"""The number of workers and functions with credit. The least recent one loses it."""
_BACKOFF_FACTOR = 4
_READS_NEEDED_MAX = knobs.tunes(64, tiny=1)
"""The most reads that a flow needs to get credit again, after a result was passed on unread."""
_IDLE_ROUNDS = 4
"""A flow is idle after the average flow has delivered this many results since its last one."""


@dataclass(slots=True)
class _Flow:
    """The results of one function from one worker."""

    worker: ProcessId
    function: int | str
    window_bytes: int = 0
    """The credit of the last grant."""
    read_bytes: int = 0
    """The size of the results that were read since that grant."""
    reads: int = 0
    """The number of results that were read since one was passed on."""
    reads_needed: int = 1
    last_arrival: int = 0


class EagerResults:
    """The credit that one caller has granted. Methods need the session's lock."""

    def __init__(self, results: Mapping[int | bytes, bytes], outbox: Outbox) -> None:
        self._results, self._outbox = results, outbox
        self.budget_bytes = 0
        """Set by the I/O layer."""
        self.unread: OrderedDict[int | bytes, _Flow] = OrderedDict()
        """The latest results that the caller has neither read nor passed on."""
        self._flows: OrderedDict[tuple[ProcessId, int | str], _Flow] = OrderedDict()
        """An LRU cache."""
        self._held: dict[int, int] = {}
        """The size of each eager result. A grant removes the results that have been dropped."""
        self._arrivals = 0

    def arrived(self, worker: ProcessId, function: int | str, number: int, result: bytes) -> None:
        """Record an outcome from a worker on another node."""
        if outcome.is_medium(result):
            self._held[number] = len(result)
        elif result[0] != outcome.REMOTE:
            return
        flows, name = self._flows, (worker, function)
        flow = flows.get(name) or flows.setdefault(name, _Flow(worker, function))
        flows.move_to_end(name)
        flow.last_arrival = self._arrivals = self._arrivals + 1
        self.unread[number] = flow
        if len(self.unread) > _UNREAD_MAX:
            knobs.reached("_UNREAD_MAX")
            self.unread.popitem(last=False)
        if len(flows) > _FLOWS_MAX:
            knobs.reached("_FLOWS_MAX")
            _name, oldest = flows.popitem(last=False)
            self._set_credit(oldest, 0)

    def read(self, key: int | bytes, nbytes: int) -> None:
        """Record the first read of a result, and renew the credit after half of a window."""
        flow = self.unread.pop(key, None)
        if flow is None or nbytes > EAGER_BYTES_MAX:
            return
        flow.reads += 1
        flow.read_bytes += nbytes
        is_due = flow.reads >= flow.reads_needed and 2 * flow.read_bytes >= flow.window_bytes
        if is_due and self._flows.get((flow.worker, flow.function)) is flow:
            self._grant(flow, nbytes)

    def passed_on(self, key: int | bytes) -> None:
        """Revoke the credit of a result's worker, unless the caller has read that result."""
        flow = self.unread.pop(key, None)
        if flow is not None:
            flow.reads = 0
            if flow.window_bytes:
                flow.reads_needed = min(_BACKOFF_FACTOR * flow.reads_needed, _READS_NEEDED_MAX)
                self._set_credit(flow, 0)

    def _grant(self, flow: _Flow, nbytes: int) -> None:
        """Grant a fair share of half of the budget, or enough for two results of this size."""
        results, flows = self._results, self._flows.values()
        self._held = {number: size for number, size in self._held.items() if number in results}
        idle_before = self._arrivals - _IDLE_ROUNDS * len(flows)
        idle = [each for each in flows if each.last_arrival < idle_before and each is not flow]
        share = self.budget_bytes // (2 * (len(flows) - len(idle)))
        wanted = max(2 * nbytes, min(share, EAGER_WINDOW_BYTES_MAX))
        granted = sum(each.window_bytes for each in flows) - flow.window_bytes
        free = self.budget_bytes - granted - sum(self._held.values())
        for each in idle:
            if free < wanted:
                free += each.window_bytes
                self._set_credit(each, 0)
        self._set_credit(flow, min(wanted, free) if free >= nbytes else 0)

    def _set_credit(self, flow: _Flow, nbytes: int) -> None:
        if nbytes or flow.window_bytes:
            self._outbox.message(flow.worker, messages.ResultCredit(flow.function, nbytes))
        flow.window_bytes, flow.read_bytes = nbytes, 0
