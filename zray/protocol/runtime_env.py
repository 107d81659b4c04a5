"""What a process of user code has around it, as text among its environment variables.

What    Nodes tell workers apart by their variables, a dict of strings. What else a runtime_env asks
        for (folders, packages) is one more of them, ENVIRONMENT_VARIABLE, in JSON: so it goes
        wherever work goes. Files in it are named "files:HASH:PLACE".
Never   reads a file, or looks at what is in a folder.
"""

import json
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from .limits import ENVIRONMENT_SETUP_S

ENVIRONMENT_VARIABLE = "ZRAY_ENVIRONMENT"
GPU_VARIABLE = "ZRAY_HOLDS_GPUS"
"""Of the processes of tasks and actors that hold GPUs, so that no others ever run in them."""
FILES = "files:"
INSTALLERS = ("pip", "uv")
HOOK = "worker_process_setup_hook"
"""The part that is called in each process: "module.function", or the hash of its code."""
LOGGING = "logging"
"""The part that says how a process logs: of a job's LoggingConfig, not of a runtime_env."""


class LocalFiles(NamedTuple):
    """A local path that pip requirements refer to, as the submitter has found it."""

    path: str
    is_file: bool
    is_links: bool
    """Whether it is the value of `--find-links`."""
    excludes: Sequence[str]
    fingerprint: str
    """Tells a node whether it sees the same files at that path."""
    archive: str
    """The name of the copy that was sent; "" if the files could not be sent."""
    problem: str
    """Why the files could not be sent."""


def merged(inherited: Mapping[str, str], given: Mapping[str, Any]) -> dict[str, str]:
    """Return the variables of what somebody submits.

    Args:
        inherited: variables of who submits it.
        given: the runtime_env it is to have: its variables are added, each other part replaces
            the inherited one.
    """
    variables = {**inherited, **given.get("env_vars", {})}
    own = {part: value for part, value in given.items() if part not in ("env_vars", "excludes")}
    if own:
        parts = parts_of(inherited)
        if any(installer in own for installer in INSTALLERS):
            parts = {part: value for part, value in parts.items() if part not in INSTALLERS}
        variables[ENVIRONMENT_VARIABLE] = json.dumps({**parts, **own}, sort_keys=True)
    return variables


def parts_of(variables: Mapping[str, str]) -> dict[str, Any]:
    """Return what a process is to have beside its variables."""
    text = variables.get(ENVIRONMENT_VARIABLE)
    found: dict[str, Any] = {} if text is None else json.loads(text)
    return found


def setup_s(variables: Mapping[str, str]) -> float:
    """Return how long it may take to install what a process needs, before it can begin.

    A node asks, of what a client has said: text that makes no sense needs no time.
    """
    try:
        parts = parts_of(variables)
        if not any(installer in parts for installer in INSTALLERS):
            return 0.0
        limit_s = float(parts.get("config", {}).get("setup_timeout_seconds", ENVIRONMENT_SETUP_S))
    except (ValueError, TypeError, AttributeError, RecursionError):
        return 0.0
    return limit_s if limit_s > 0 else float("inf")


def files_name(digest: str, place: str) -> str:
    """Return the name of files that were sent: by their hash, and where they are."""
    return f"{FILES}{digest}:{place}"


def files_at(name: str) -> tuple[str, str]:
    """Return the hash and the place of files by their name."""
    _files, digest, place = name.split(":")
    return digest, place
