"""Jobs and environments: which driver a worker serves, and what it needs for that.

What    A worker's environment names its job, so modules of two drivers never meet in one process.
        Work ends with its owner: the driver, unless the environment names another one. A detached
        actor is its own owner, and the owner of all that it creates, directly or through others.
Never   starts a process.
"""

from __future__ import annotations

from collections.abc import Mapping

from zray.protocol.ids import JOB_VARIABLE as JOB_VARIABLE
from zray.protocol.ids import OBJECT_ID_BYTES
from zray.protocol.ids import OWNER_VARIABLE as OWNER_VARIABLE

Environment = tuple[tuple[str, str], ...]

SHARED_HOST = "host"
"""Stands for the owner in the environment of a worker whose shared actors have different owners."""
_SET_BY_NODE = (JOB_VARIABLE, OWNER_VARIABLE)


def job_of(env: Environment) -> str:
    """Return the job of an environment in hex, "" for a worker that serves whoever comes first."""
    return next((value for name, value in env if name == JOB_VARIABLE), "")


def ends_with(env: Environment) -> str:
    """Return the owner of an environment in hex; it is the job unless the work outlives that."""
    return next((value for name, value in env if name == OWNER_VARIABLE), "") or job_of(env)


def is_actor_id(owner: str) -> bool:
    """Return whether an owner is an actor, and not a process."""
    return len(owner) == 2 * OBJECT_ID_BYTES


def stamped(variables: Mapping[str, str], job: str, owner: str) -> dict[str, str]:
    """Return the variables of new work with its job and owner, which only a node may set."""
    result = {**variables, JOB_VARIABLE: job, OWNER_VARIABLE: owner}
    if owner == job:
        del result[OWNER_VARIABLE]
    return result


def is_plain(env: Environment) -> bool:
    """Whether any fresh worker can take this environment on."""
    if len(env) == 1:
        return env[0][0] == JOB_VARIABLE
    return not env or (len(env) == 2 and (env[0][0], env[1][0]) == _SET_BY_NODE)
