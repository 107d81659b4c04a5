"""The state machine of a run: which part starts next, which test is retried, and the verdict."""

import math
from collections.abc import Iterable, Mapping
from typing import Literal, NamedTuple

from scripts.lib.runner.plan import Case, Part, Stage

AT_ONCE = 3
"""Most parts mostly wait for their nodes, so three of them fit on two cores."""
RETRIES = 2
GRACE_S = 120
"""The time after the deadline in which the running tests of optional parts may finish."""
PASSED, FAILED, INTERRUPTED, CANNOT_START = 0, 1, 2, 3
"""The exit statuses. The first three are those of pytest."""


class Result(NamedTuple):
    """How one case has ended.

    Attributes:
        failure: the traceback and the output of a failed case.
        may_retry: whether the case had real processes, and nothing forbids another try.
    """

    outcome: Literal["passed", "failed", "skipped", "flaky", "left out"]
    seconds: float = 0.0
    failure: str = ""
    may_retry: bool = False
    node_starts: int = 0


def status_of(results: Mapping[Case, Result]) -> int:
    return FAILED if any(each.outcome == "failed" for each in results.values()) else PASSED


def certain(results: Mapping[Case, Result]) -> dict[Case, Result]:
    """Return the results of an unfinished part that are final.

    No pass is, because shared nodes check their invariants at the end of the part.
    """
    return {case: result for case, result in results.items() if result.outcome == "failed"}


class Schedule:
    """Hands out the parts of a plan, and keeps the result of each case.

    Args:
        deadline: the time after which only mandatory parts and retries start.
        flakes_max: the most failed cases that are retried.
    """

    def __init__(
        self, parts: Iterable[Part], *, deadline: float = math.inf, flakes_max: int = 0
    ) -> None:
        self._waiting = list(parts)
        self._running: list[Part] = []
        self._deadline = deadline
        self._flakes_left = flakes_max
        self._passes_needed: dict[Case, int] = {}
        """The failed cases that wait for a retry, or are in one."""
        self.results: dict[Case, Result] = {}
        self.is_interrupted = False

    def deadline_of(self, part: Part) -> float:
        """Return the time after which no test of this part starts."""
        return math.inf if part.stage is Stage.MANDATORY else self._deadline

    def is_overdue(self, part: Part, now: float) -> bool:
        """Return whether the caller must interrupt a running part, so that the run ends in time."""
        return now >= self.deadline_of(part) + GRACE_S

    def start_next(self, now: float) -> Part | None:
        """Return a part that the caller must start now, or None."""
        if self.is_interrupted or any(part.is_retry for part in self._running):
            return None
        for late in [part for part in self._waiting if now >= self.deadline_of(part)]:
            self._waiting.remove(late)
            self.results.update(dict.fromkeys(late.cases, Result("left out")))
        # A retry goes before the optional parts, so that its time comes out of their budget.
        if self._passes_needed and not self._has_mandatory_work():
            case = next(iter(self._passes_needed))
            part = None if self._running else Part((case,), is_retry=True)
        elif (part := self._choose()) is not None:
            self._waiting.remove(part)
        if part is not None:
            self._running.append(part)
        return part

    def _has_mandatory_work(self) -> bool:
        return any(part.stage is Stage.MANDATORY for part in self._waiting + self._running)

    def _choose(self) -> Part | None:
        # The parts that need the machine's network have no namespace, and would share its ports.
        is_network_free = not any(part.needs_network for part in self._running)
        ready = [part for part in self._waiting if is_network_free or not part.needs_network]
        if not ready or len(self._running) == AT_ONCE:
            return None
        # CPU-bound mandatory parts have one slot, and more only if no other such part needs them.
        has_cpu_bound = any(part.is_cpu_bound for part in self._running)
        mandatory = (part for part in ready if part.stage is Stage.MANDATORY)
        return next((part for part in mandatory if part.is_cpu_bound != has_cpu_bound), ready[0])

    def on_stopped(self, part: Part, results: Mapping[Case, Result]) -> None:
        """Record the end of an overdue part. Its failures count, and the rest is left out."""
        left_out = dict.fromkeys(part.cases, Result("left out"))
        self.on_ended(part, left_out | certain(results), is_complete=True)

    def on_ended(self, part: Part, results: Mapping[Case, Result], *, is_complete: bool) -> None:
        """Record the results of a part. An incomplete one has crashed or was interrupted.

        A crash fails the unfinished cases without a retry, or the last case if all have finished.
        """
        self._running.remove(part)
        if not is_complete and self.is_interrupted:
            results = certain(results)
        elif not is_complete:
            crash = Result("failed", failure=f"The process of {part} has crashed; see above.")
            unfinished = [case for case in part.cases if case not in results]
            results = {**results, **dict.fromkeys(unfinished or part.cases[-1:], crash)}
        if part.is_retry:
            self._on_retried(part.cases[0], results.get(part.cases[0]))
            return
        self.results.update(results)
        for case, result in results.items():
            if result.outcome == "failed" and result.may_retry and self._flakes_left:
                self._flakes_left -= 1
                self._passes_needed[case] = RETRIES

    def _on_retried(self, case: Case, result: Result | None) -> None:
        if result is None or result.outcome != "passed":
            del self._passes_needed[case]
        elif self._passes_needed[case] > 1:
            self._passes_needed[case] -= 1
        else:
            del self._passes_needed[case]
            self.results[case] = self.results[case]._replace(outcome="flaky")

    def status(self) -> int:
        """Return the exit status of the run, once no part runs and none can start."""
        return INTERRUPTED if self.is_interrupted else status_of(self.results)
