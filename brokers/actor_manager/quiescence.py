"""Decides which calls the workers of a planned stop may start, until none of their calls runs.

The stop proceeds in *rounds*. A round begins with all queued calls held, and ends when the calls
that were running then, the calls *ahead*, have finished. One of those may need a held call, through
any chain of tasks and actors. While a worker waits for a result, the round therefore admits a wider
class of calls after each pause. A call may also wait for an event that a later call sets, so a long
round admits all calls. The admitted calls are ahead in the next round, whose pause is as long as
this round was. Under a steady load, the pause thus grows until the calls fit into it.

The workers are at rest if all are idle in a round that has admitted nothing. Only then, or near the
deadline, do their actors stop their background work, which a call might have needed. The hooks that
do so count as calls ahead. The workers are quiescent if they are at rest without such work.
"""

from collections.abc import Collection, Iterator

from zray.protocol.ids import ProcessId
from zray.protocol.limits import UPGRADE_DRAIN_S
from zray.protocol.messages import Admission, QuiesceReply

_FIRST_PAUSE_S = 0.1
_LAST_PAUSE_S = 1.0
"""No call starts this shortly before the deadline, so an endless call takes no short ones along."""
_STOP_S = 3.0
"""Background work gets this time before the deadline, even if a call is still running."""
_SAVE_S = 1.0
"""The hooks end this long before the deadline, so that the states can be saved."""


class Quiescence:
    """The rounds of one planned stop. `round_ids` never repeats an id."""

    def __init__(
        self,
        workers: Collection[ProcessId],
        round_ids: Iterator[bytes],
        now: float,
        deadline: float,
    ) -> None:
        self.workers = set(workers)
        self.began_at = now
        self.deadline = deadline
        self._round_ids = round_ids
        self._pause_s = _FIRST_PAUSE_S
        self._stops_work = False
        self._begin_round(now)

    def _begin_round(self, now: float) -> None:
        self.round = next(self._round_ids)
        self.admission = Admission.NONE
        self._round_at = now
        self._replies: dict[ProcessId, QuiesceReply] = {}
        self._idle: set[ProcessId] = set()

    def replied(self, worker: ProcessId, reply: QuiesceReply) -> None:
        if reply.round == self.round and worker in self.workers:
            self._replies[worker] = reply
            (self._idle.add if reply.is_idle else self._idle.discard)(worker)

    def set_workers(self, workers: Collection[ProcessId]) -> None:
        self.workers = set(workers)
        self._idle &= self.workers
        self._replies = {each: self._replies[each] for each in self.workers & self._replies.keys()}

    def tick(self, now: float) -> None:
        replies = self._replies.values()
        round_s = now - self._round_at
        is_late = self.deadline - now < min(_STOP_S, (self.deadline - self.began_at) / 2)
        self._stops_work |= self._is_at_rest or is_late
        # A long poll need not freeze its actor first, if admitted calls have the time to finish.
        age_s = self.longest_call_s if self.deadline - now > UPGRADE_DRAIN_S else 0.0
        if now >= self.deadline - _LAST_PAUSE_S or not any(each.has_ahead for each in replies):
            if self.admission is not Admission.NONE:
                self._pause_s = round_s
                self._begin_round(now)
        elif max(round_s, age_s) >= max(UPGRADE_DRAIN_S, 2 * self._pause_s):
            self.admission = Admission.ALL
        elif round_s >= self._pause_s and any(each.is_waiting for each in replies):
            self.admission = Admission.AWAITED if round_s < 2 * self._pause_s else Admission.WORKERS

    @property
    def workers_ahead(self) -> set[ProcessId]:
        """The workers with an unfinished call that is ahead."""
        return {worker for worker, reply in self._replies.items() if reply.has_ahead}

    @property
    def longest_call_s(self) -> float:
        return max((each.longest_call_s for each in self._replies.values()), default=0.0)

    @property
    def longest_calls(self) -> list[str]:
        """The oldest running call of each busy worker."""
        return sorted(each.longest_call for each in self._replies.values() if each.longest_call)

    def stop_s(self, now: float) -> float:
        """Return the time that the workers get to stop their background work, or 0 for not yet."""
        left_s = self.deadline - now
        return max(left_s - _SAVE_S, left_s / 2, 0.0) if self._stops_work else 0.0

    @property
    def is_refused(self) -> bool:
        return any(each.refuses for each in self._replies.values())

    @property
    def is_quiescent(self) -> bool:
        return self._is_at_rest and not any(each.has_work for each in self._replies.values())

    @property
    def _is_at_rest(self) -> bool:
        return self.admission is Admission.NONE and len(self._idle) == len(self.workers)
