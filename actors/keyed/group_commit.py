"""Commits the turns of a shard in groups: one checkpoint releases their replies and their calls."""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import TYPE_CHECKING

from zray.journal.journal import RUNNING
from zray.protocol import knobs
from zray.protocol.method_names import MethodField
from zray.session.routes import HeldCall

from ..recovery.deduplication import Reply

if TYPE_CHECKING:
    from .shard_executor import ShardExecutor

_METHODS_MAX = knobs.rebuilds(256, tiny=1)
"""The number of methods whose peak durations are remembered. A forgotten one is measured again."""
_QUICK_S, _PEAK_DECAY = 0.0002, 0.5
_DELAY_S = 0.01
"""Later turns delay a commit by this time, and by more if it has many rows or unanswered calls."""
_IDLE_S = 0.05


class GroupCommit:
    """The changes of one shard since its last checkpoint."""

    def __init__(self, executor: ShardExecutor) -> None:
        self._executor, self._parts, self._log = executor, executor.parts, executor.parts.log
        self._context, self._runtime = executor.context, executor.context.runtime
        self.count = 0
        """The number of changes. Each takes one sequence number of the journal."""
        self._calls: list[HeldCall] = []
        self.awaited: set[int] = set()
        """The numbers of those calls that unfinished turns wait for."""
        self._commit_s = self._delayed_s = 0.0
        self._peak_s: dict[str | bytes, float] = {}

    def add(self, replies: list[Reply], calls: Iterable[HeldCall] = ()) -> None:
        """Count a change of rows, and withhold what depends on it."""
        log = self._log
        self.count += 1
        log.running = log.completed = log.completed + 1
        log.replies.unconfirmed += replies
        log.replies.withheld += replies
        self._calls += calls

    def before_run(self, method: MethodField) -> None:
        """Commit before a method runs, unless that is known to take less time than a commit."""
        is_due = self._delayed_s > _DELAY_S + 2 * self._commit_s
        if is_due or self._peak_s.get(method, 1.0) > _QUICK_S + self._commit_s:
            self.commit()
            self._runtime.sender.flush()

    def after_run(self, method: MethodField, took_s: float) -> None:
        self._delayed_s += took_s
        peak_s = self._peak_s.get(method, 0.0) * _PEAK_DECAY
        if not peak_s and len(self._peak_s) > _METHODS_MAX:  # Each call may have a name of its own.
            knobs.reached("_METHODS_MAX")
            self._peak_s.clear()
        self._peak_s[method] = took_s if took_s > peak_s else peak_s

    def commit(self, *, has_output: bool = False) -> None:
        """Write the checkpoint. `has_output` means that the caller will send something itself."""
        if not self.count:
            return
        parts, log, calls, self._calls, self.count = self._parts, self._log, self._calls, [], 0
        if unjournaled := [each for each in calls if not each.route.is_journaled]:
            self._send_ahead(unjournaled)
        self.awaited.clear()
        log.replies.trim_sent()
        started_at = time.monotonic()
        parts.checkpointer.write()
        self._commit_s = time.monotonic() - started_at
        self._delayed_s = 0.0
        self._executor.random.on_checkpoint(parts.checkpointer.rng.last)
        log.journal.cells[RUNNING] = log.completed
        if parts.output_commit is not None and (calls or has_output):
            parts.output_commit.await_journal(log.journal)
        if calls:
            self.release(calls)
            if self._executor.hub.loop is not None:  # The worker's other loop does this itself.
                self._executor.hub.at(time.monotonic() + _IDLE_S, self._report_finished)

    def _send_ahead(self, calls: list[HeldCall]) -> None:
        """Send calls to actors without a journal. A crash may repeat them, but loses none."""
        self.release(calls)
        with self._runtime.lock:
            delayed = [each for each in calls if self._runtime.session.actors.is_delayed(*each)]
        self._runtime.sender.flush()
        for route, call in delayed:
            if call.number not in self.awaited:  # A repeated turn makes such a call itself.
                self._parts.outgoing.on_sent(route.identity, call.number)
                self._executor.hooks.idempotent_calls.has_unreported = True

    def release(self, calls: Iterable[HeldCall]) -> None:
        with self._runtime.lock:
            for each in calls:
                self._runtime.session.actors.release(*each)
            self._runtime.session.after_arrival()
        self._executor.fibers.poll_soon()  # A call to a dead actor has failed.

    def _report_finished(self) -> None:
        calls = self._executor.hooks.idempotent_calls
        calls.report_finished()
        if calls.has_unreported:
            self._executor.hub.at(time.monotonic() + _IDLE_S, self._report_finished)
