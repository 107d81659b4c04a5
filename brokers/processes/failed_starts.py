"""Blames a runtime_env, instead of the node, for workers that die in a new interpreter.

A worker that has called exec() depends on the files on disk, and can't report that it fails to
start. After a few such deaths in a row, the next worker therefore stays a fork of the zygote, and
fails its work with the cause. Only the death of such a fork shows that the node can run nothing.
"""

from typing import NamedTuple

from zray.protocol.limits import WORKER_STARTS_FAILED_MAX

from .jobs import Environment


class _Deaths(NamedTuple):
    total: int
    last_reason: str


class FailedStarts:
    """The workers that have died at their start since the last successful start, by environment."""

    def __init__(self) -> None:
        self._deaths: dict[Environment, _Deaths] = {}
        self.last_reason = ""
        """The cause of the latest failed start in any environment, failed forks included."""

    def died(self, env: Environment, reason: str) -> None:
        before = self._deaths.get(env)
        self._deaths[env] = _Deaths(1 if before is None else before.total + 1, reason)

    def started(self) -> None:
        self._deaths.clear()

    def describe(self, count: int) -> str:
        return f"{count} workers in a row failed to start, and the last one: {self.last_reason}"

    def exec_error(self, env: Environment) -> str:
        """Return why the next worker must not start a new interpreter, or "" if it may."""
        deaths = self._deaths.get(env)
        if deaths is None or 2 * deaths.total < WORKER_STARTS_FAILED_MAX:
            return ""
        return f"{deaths.total} workers in a row died, and the last one: {deaths.last_reason}"
