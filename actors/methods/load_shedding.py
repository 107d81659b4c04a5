"""Load shedding: a state machine that skips the waiting calls that cannot finish in time.

An overloaded FIFO queue always starts the call that is about to expire, so none finishes in time.

Shedding begins when a call finishes too late. The *backlog* consists of the calls that were sent
before the end of that call, or before the end of a later call of the backlog. It therefore ends
when the queue has emptied, wherever its calls have waited, and a call that finds a free slot is
never part of it. Such a call always runs, which also corrects a wrong estimate.

The estimate is the median of a method's recent durations, without those that exceed the whole
timeout. If deadlines interrupt the calls, it is the minimum, because a try then costs only the time
that is left. At first, a call is shed only if it has less time left than that, because the queue
may be a burst that drains by itself. A call of the backlog that was sent after the shedding began
shows a standing queue (as in CoDel). Younger calls can take its slot, so it also needs a margin.

A shed call gives no sample, so a wrong estimate could shed a whole burst. Its first hopeless
call therefore runs as a *probe*. If that finishes in time, the method's durations are forgotten.

The keys of a shard share the durations. A key with a backlog also has its own, and the longer
estimate counts, because the cheap calls of other keys would outvote its slow ones.
"""

from collections import deque
from math import inf

from msgspec import Struct

from zray.protocol import knobs

from ..actor_call import Run

_SAMPLES = 15
_REPLY_S = 0.005
"""The time for which a reply may wait for a commit, or for other replies."""
_METHODS_MAX = knobs.rebuilds(256, tiny=1)
"""The number of methods whose durations are remembered. A forgotten one is measured again."""


class Request(Struct):
    """A call with a deadline, on this process's clock."""

    method: str
    sent_at: float
    due_at: float
    own: Durations | None = None
    """Those of its key."""


class Durations:
    """The recent durations of each method."""

    def __init__(self) -> None:
        self.by_method: dict[str, deque[float]] = {}

    def estimate_s(self, method: str, timeout_s: float, *, is_minimum: bool) -> float:
        timely = sorted(each for each in self.by_method.get(method, ()) if each < timeout_s)
        return timely[0 if is_minimum else (len(timely) - 1) // 2] if timely else 0.0

    def record(self, method: str, took_s: float) -> None:
        if method not in self.by_method:
            if len(self.by_method) >= _METHODS_MAX:  # A caller may send any name.
                knobs.reached("_METHODS_MAX")
                self.by_method.clear()
            # The zeros outvote the first runs, which are often slow.
            self.by_method[method] = deque([0.0] * _SAMPLES, _SAMPLES)
        self.by_method[method].append(took_s)


class Shedder:
    """The overload of one concurrency group, or of all keys of a shard."""

    def __init__(self) -> None:
        self._began_at = self._backlog_until = -inf
        self._interrupts = self._needs_probe = False
        self._durations = Durations()

    def is_backlog(self, sent_at: float) -> bool:
        return sent_at < self._backlog_until

    def is_hopeless(self, request: Request, now: float) -> bool:
        """Return whether a waiting call must be shed. A batch may ask twice for one call."""
        if not self.is_backlog(request.sent_at):
            return False
        timeout_s = request.due_at - request.sent_at
        needed_s = self._estimate_s(request.method, timeout_s, request.own)
        if request.sent_at > self._began_at:  # The margin takes at most half of the spare time.
            margin_s = needed_s if self._interrupts else needed_s + _REPLY_S
            needed_s += min(margin_s, (timeout_s - needed_s) / 2)
        elif self._needs_probe:
            return False
        return request.due_at - now < needed_s

    def start(self, request: Request, now: float) -> Run:
        since = self._began_at if self.is_backlog(request.sent_at) else None
        timeout_s = request.due_at - request.sent_at
        return Run(request.method, timeout_s, now, request.due_at, since)

    def finish(
        self, run: Run, now: float, *, is_cut_short: bool, own: Durations | None = None
    ) -> bool:
        """Record the end of a run, and return whether the shedding goes on.

        Args:
            is_cut_short: whether it is a cancelled async call, whose duration is a lower bound.
            own: that of its Request.
        """
        method, took_s, left_s = run.method, now - run.started_at, run.due_at - run.started_at
        self._interrupts |= is_cut_short
        is_probe = self._needs_probe and 0 < left_s < self._estimate_s(method, run.timeout_s, own)
        for durations in filter(None, (self._durations, own)):
            if is_probe and now < run.due_at and not is_cut_short:
                durations.by_method.pop(method, None)
            if not is_cut_short or took_s > durations.estimate_s(
                method, run.timeout_s, is_minimum=True
            ):
                durations.record(method, took_s)
        if is_probe:
            self._needs_probe = False
        if run.shedding_since is not None:
            self._began_at = run.shedding_since
        elif now >= run.due_at:
            self._began_at, self._needs_probe = now, True
        else:
            return False
        self._backlog_until = now
        return True

    def _estimate_s(self, method: str, timeout_s: float, own: Durations | None) -> float:
        return max(
            each.estimate_s(method, timeout_s, is_minimum=self._interrupts)
            for each in filter(None, (self._durations, own))
        )
