"""Decides whether and when one actor restarts: a rate limit, and exponential backoff with jitter.

The rate limit is Erlang's restart intensity: at most `max_restarts` restarts in any `window_s`.

The first restart of a series is immediate, and each further one waits twice as long as the one
before. A series ends with an incarnation that has been stable for some time. An actor without a
restart_policy has not asked for pauses, so it backs off only in a crash loop: its series also ends
with a deliberate kill, and with an incarnation that has started a new call.
"""

import math
import zlib
from collections import deque

from msgspec import Struct

from zray.protocol import knobs
from zray.protocol.end_reasons import KILLED, EndReason
from zray.protocol.ids import ActorId, ProcessId
from zray.protocol.specs import RestartSpec

DEFAULT_POLICY = RestartSpec(-1, None, 0.1, 10.0, b"")
"""The policy of an actor that has only max_restarts."""
STABLE_S, DEFAULT_STABLE_S = 10.0, 1.0
"""The uptime that ends a series of restarts, with and without a restart_policy."""
HISTORY_MAX = knobs.counts(20)
"""The latest restarts that an actor's history shows. Its count of restarts includes the older
ones."""
_JITTER = 1.25
"""The ratio between the longest and the shortest pause of one step."""
_DOUBLINGS_MAX = knobs.tunes(64)
"""The cap on the backoff's exponent, which keeps a float from overflowing."""


class IncarnationEnd(Struct, frozen=True):
    """The facts about an incarnation that has ended."""

    reason: EndReason
    message: str
    uptime_s: float | None
    """The time since __init__ returned, or None if it never did."""
    started_calls: dict[ProcessId, int] | None
    """The last call of each caller that had started, or None if that is unknown."""
    worker: ProcessId = b""
    is_shared: bool = False
    """Other actors ran in the same process, and may have caused the crash."""
    is_planned: bool = False
    """The actor is moving off a draining node, or to balance shards."""

    @property
    def calls(self) -> dict[ProcessId, int]:
        """The entries of `started_calls` whose callers have had a call started."""
        return {caller: number for caller, number in (self.started_calls or {}).items() if number}


class Restart(Struct, frozen=True):
    """One restart in an actor's history."""

    at: float
    reason: EndReason
    message: str
    delay_s: float
    worker: ProcessId
    """The worker of the incarnation that ended, or b"" if that is unknown."""


class RestartTracker:
    """The restarts of one actor. `policy` is None if it has only max_restarts."""

    def __init__(self, actor: ActorId, policy: RestartSpec | None) -> None:
        self._actor = actor
        self._is_default = policy is None
        self.policy = policy or DEFAULT_POLICY
        self.history: deque[Restart] = deque(maxlen=HISTORY_MAX)
        self._window: deque[float] = deque()
        """The times of the restarts that count toward the rate limit."""
        self._series = 0
        """The number of restarts in the current series."""
        self._started_calls: dict[ProcessId, int] = {}
        """Those of the latest incarnation that started any call."""

    def restart(self, end: IncarnationEnd, now: float) -> Restart | None:
        """Record and return the restart that follows, or return None if the limit forbids it."""
        delay_s = 0.0
        if not end.is_planned:
            if not self._admit(now):
                return None
            if self._ends_series(end):
                self._series = 0
            delay_s = self._delay_s(now)
            self._series += 1
            self._started_calls = end.calls or self._started_calls
        restart = Restart(now, end.reason, end.message, delay_s, end.worker)
        if len(self.history) == HISTORY_MAX:
            knobs.reached("HISTORY_MAX")
        self.history.append(restart)
        return restart

    def _admit(self, now: float) -> bool:
        limit, window_s = self.policy.max_restarts, self.policy.window_s
        if limit < 0 or window_s is None:
            return True  # A limit without a window is part of the actor's restarts_left.
        while self._window and self._window[0] <= now - window_s:
            self._window.popleft()
        if len(self._window) >= limit:
            return False
        self._window.append(now)
        return True

    def _ends_series(self, end: IncarnationEnd) -> bool:
        if not self._is_default:
            stable_s = min(STABLE_S, self.policy.window_s or math.inf)
            return end.uptime_s is not None and end.uptime_s >= stable_s
        if end.reason == KILLED:
            return True
        if any(last > self._started_calls.get(caller, 0) for caller, last in end.calls.items()):
            return True
        if end.uptime_s is None:
            return False
        is_bystander = end.is_shared and not end.calls
        return end.uptime_s >= DEFAULT_STABLE_S or end.started_calls is None or is_bystander

    def _delay_s(self, now: float) -> float:
        if not self._series:
            return 0.0
        least_s, most_s = self.policy.backoff_min_s, self.policy.backoff_max_s
        step_s = least_s * 2.0 ** min(self._series - 1, _DOUBLINGS_MAX)
        high_s = min(step_s * _JITTER, most_s)
        low_s = max(high_s / _JITTER, least_s)
        # A hash in place of a random number keeps the simulation deterministic.
        fraction = zlib.crc32(self._actor + repr(now).encode()) / 2**32
        return low_s + (high_s - low_s) * fraction
