"""Fencing: the zygote suspends the workers of actors while their lease has expired.

The node assigns each such worker to a slot of its lease table. If the slot expires, its workers get
SIGSTOP, and after a renewal SIGCONT. So an actor that is restarted on another node never runs twice
at the same time. The node cannot do this, because its own process may be paused, and a worker
cannot, because user code may hold the GIL. Only children of the zygote are signalled, and only
those that it has stopped are continued.
"""

import contextlib
import os
import signal
from collections.abc import Callable

from zray.store.lease_table import LeaseTable

_STOPPED_POLL_S = 0.01
"""The polling interval while any worker is stopped."""
_RUNNING_POLL_S = 0.5
"""The longest polling interval otherwise. A node that has just joined learns of its own lease only
after its first actors run, and an expiry that moves earlier is not announced."""
_UNFENCED = 0
"""The slot of workers that no longer run an actor."""


class LeaseFencing:
    """The fenced workers of one zygote."""

    def __init__(
        self, table: LeaseTable, kill: Callable[[int, signal.Signals], object] = os.kill
    ) -> None:
        self._table = table
        self._kill = kill
        self._slots: dict[int, int] = {}
        self._stopped: set[int] = set()

    def add(self, pid: int, slot: int) -> None:
        """Put a child under the lease in this slot."""
        self._slots[pid] = slot

    def forget(self, pid: int) -> None:
        """Forget a reaped child, whose pid may be reused."""
        self._slots.pop(pid, None)
        self._stopped.discard(pid)

    def enforce(self, now: float) -> float | None:
        """Stop and continue workers as needed; return the seconds until the next check."""
        if not self._slots:
            return None
        expiries = {slot: self._table.expiry(slot) for slot in set(self._slots.values())}
        for pid, slot in self._slots.items():
            if expiries[slot] <= now and pid not in self._stopped:
                self._stopped.add(pid)
                self._signal(pid, signal.SIGSTOP)
            elif expiries[slot] > now and pid in self._stopped:
                self._stopped.discard(pid)
                self._signal(pid, signal.SIGCONT)
        if self._stopped:
            return _STOPPED_POLL_S
        if expiries.keys() == {_UNFENCED}:
            return None
        return min(_RUNNING_POLL_S, min(expiries.values()) - now)

    def _signal(self, pid: int, signum: signal.Signals) -> None:
        # The child has not been reaped, so its pid cannot have been reused.
        with contextlib.suppress(ProcessLookupError):
            self._kill(pid, signum)
