"""Commits the finished calls from another thread, if a later call keeps the actor's own thread.

Group commit lets a call start while the replies of earlier ones wait for a checkpoint. That call
may block where zray cannot see it: in time.sleep(), on a socket or in a computation. The state from
before it is still at hand. A single actor has a snapshot (Checkpointer.defer), and a turn changes
the rows of its shard only at its end.

The actor's thread owns the journal and the content of the next checkpoint. It *lends* them while a
call runs, and *reclaims* them before it changes any. The watchdog commits only during a loan.
"""

from collections.abc import Callable
from contextlib import suppress
from threading import RLock, Thread

from ..execution_context import ExecutionContext
from .commits import Commits
from .recorded_clocks import monotonic as _now

_PERIOD_S = 0.02
"""The watchdog commits after a whole period in which no call has finished. While calls do finish,
Commits.may_wait_for() bounds the delay, and further commits would only make the groups smaller."""


class CommitWatchdog:
    """The watchdog timer of one actor or shard."""

    def __init__(
        self, context: ExecutionContext, commits: Commits, commit: Callable[[], None]
    ) -> None:
        self._context, self._runtime = context, context.runtime
        self._commits, self._commit = commits, commit
        self._lock = RLock()
        self._is_lent = self._is_committing = self._is_armed = False
        self._completed = 0
        """Commits.completed at the start of the period."""

    def lend(self) -> None:
        """Allow a commit until reclaim()."""
        if self._commits.is_dirty:
            self._is_lent = True
            if not self._is_armed:
                self._arm()

    def reclaim(self) -> None:
        """End the loan, and wait for a commit that has begun."""
        if self._is_lent or self._is_committing:
            with self._lock:
                self._is_lent = False

    def _arm(self) -> None:
        with self._runtime.lock:
            self._is_armed, self._completed = True, self._commits.completed
            self._runtime.timers.set_alarm(self._on_alarm, _now() + _PERIOD_S)

    def _on_alarm(self) -> None:
        self._is_armed = False  # From here on, a new loan sets the alarm itself.
        if not self._is_lent:
            return
        is_overdue = self._completed == self._commits.completed
        self._arm()
        if is_overdue:  # A commit may wait for messages, which this I/O thread must read.
            with suppress(RuntimeError):  # The process has no thread left. The next alarm retries.
                Thread(target=self._run, name="zray-commit", daemon=True).start()

    def _run(self) -> None:
        try:
            self.commit_if_lent()
            self._runtime.sender.flush()
        except Exception as error:  # The journal may have half of a commit.
            self._context.report_failure("a checkpoint", error)
            self._context.crash(1)

    def commit_if_lent(self) -> None:
        """End the loan with a commit (any thread)."""
        with self._lock:
            if self._is_lent:
                self._is_committing = True  # First, because reclaim() reads both without the lock.
                self._is_lent = False
                self._commit()
                self._is_committing = False
