"""Warns if a method of a "state" actor lacks `may_block=False`, or has it although it waits."""

from zray.client.core_worker import CoreWorker
from zray.protocol.method_names import MethodField, name_of

from ..actor_call import ActorCall
from ..method_warnings import warn_once
from .commits import Commits
from .recorded_clocks import monotonic as _now

_CHEAP_S = 0.0002
"""A quicker pickle does not count, because a declaration would save little."""
_EXCESS_S = 0.25
"""The actor warns once the pickles have taken this much more time than everything else."""
_OVERDUE_S = 5.0
"""It also warns after a whole period of this length in one call of a declared method."""


class BlockingAdvice:
    """The warnings of one incarnation."""

    def __init__(self, runtime: CoreWorker, class_name: str, commits: Commits) -> None:
        self._runtime, self._class_name, self._commits = runtime, class_name, commits
        self._excess_s = 0.0
        """A leaky bucket, which the pickles fill and the time between them drains."""
        self._pickled_at = self._took_s = 0.0
        self._has_advised = self._is_armed = False
        self._trusted: MethodField = ""
        self._trusted_after = self._armed_after = 0
        """Commits.completed before that method's last call, and when the period began."""

    def on_pickled(self, cause: ActorCall, took_s: float) -> None:
        """Count a pickle of the state because of a call that may block."""
        # One slow pickle says little, because the kernel may have preempted it.
        usual_s, self._took_s = min(took_s, self._took_s), took_s
        if usual_s < _CHEAP_S:
            return
        now = _now()
        left_s = max(0.0, self._excess_s - (now - self._pickled_at - took_s))
        self._excess_s, self._pickled_at = left_s + usual_s, now
        if self._excess_s > _EXCESS_S and not self._has_advised:
            self._has_advised = True
            warn_once(
                f"{self._class_name} spends most of its time pickling its state, because its method"
                f" {cause.target.name}() may block. If that only computes, declare"
                " @zray.method(may_block=False). If it waits, may_block=True turns this warning off"
            )

    def on_trusted(self, call: ActorCall) -> None:
        """Watch the next call, for which the finished ones wait because of its declaration."""
        self._trusted, self._trusted_after = call.method, self._commits.completed
        if not self._is_armed:
            self._arm()

    def _arm(self) -> None:
        with self._runtime.lock:
            self._is_armed, self._armed_after = True, self._commits.completed
            self._runtime.timers.set_alarm(self._on_alarm, _now() + _OVERDUE_S)

    def _on_alarm(self) -> None:
        self._is_armed = False  # From here on, a new call sets the alarm itself.
        if not self._commits.is_dirty or self._commits.completed != self._trusted_after:
            return
        if self._armed_after != self._trusted_after:
            self._arm()
            return
        warn_once(
            f"{self._class_name}.{name_of(self._trusted)} has may_block=False, but has run for"
            f" {_OVERDUE_S:g} s, and the replies of earlier calls wait for it. Remove that option"
            " if the method can wait"
        )
