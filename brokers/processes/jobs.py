"""Worker environments, and the job and the owner that they name.

A worker serves one job, so the modules of two drivers never meet in one process. Work shares fate
with its owner, which is the driver unless the environment names another. A detached actor is its
own owner, and the owner of everything that it creates directly or indirectly.
"""

from collections.abc import Mapping

from zray.protocol.ids import JOB_VARIABLE as JOB_VARIABLE
from zray.protocol.ids import OBJECT_ID_BYTES
from zray.protocol.ids import OWNER_VARIABLE as OWNER_VARIABLE

Environment = tuple[tuple[str, str], ...]

SHARED_WORKER = "host"
"""The placeholder for the owner of a shared worker whose actors have different owners."""
_SET_BY_NODE = (JOB_VARIABLE, OWNER_VARIABLE)


def job_of(env: Environment) -> str:
    """Return the job of an environment in hex, or "" for a fresh worker that can serve any job."""
    return next((value for name, value in env if name == JOB_VARIABLE), "")


def ends_with(env: Environment) -> str:
    """Return the owner of an environment in hex. It is the job unless the work outlives the job."""
    return next((value for name, value in env if name == OWNER_VARIABLE), "") or job_of(env)


def is_actor_id(owner: str) -> bool:
    """Return whether an owner is an actor rather than a process."""
    return len(owner) == 2 * OBJECT_ID_BYTES


def with_job_and_owner(variables: Mapping[str, str], job: str, owner: str) -> dict[str, str]:
    """Add the job and the owner to the variables of new work. Only a node may set these two."""
    result = {**variables, JOB_VARIABLE: job, OWNER_VARIABLE: owner}
    if owner == job:
        del result[OWNER_VARIABLE]
    return result


def is_plain(env: Environment) -> bool:
    """Return whether any fresh worker can adopt this environment."""
    if len(env) == 1:
        return env[0][0] == JOB_VARIABLE
    return not env or (len(env) == 2 and (env[0][0], env[1][0]) == _SET_BY_NODE)
