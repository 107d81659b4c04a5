"""Encodes a runtime_env as environment variables.

Nodes distinguish workers by their environment variables. The other parts of a runtime_env, such as
directories and packages, are stored as JSON in one more variable, ENVIRONMENT_VARIABLE. They
therefore follow the work to any node without a message of their own. Uploaded files are named
"files:HASH:LOCATION".
"""

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from .limits import ENVIRONMENT_SETUP_S
from .version import PYTHON

ENVIRONMENT_VARIABLE = "ZRAY_ENVIRONMENT"
JOB_ENV_VARIABLE = "ZRAY_JOB_RUNTIME_ENV"
"""The variable in which a driver gets its job's runtime_env as JSON, as the default of init()."""
GPU_VARIABLE = "ZRAY_HOLDS_GPUS"
"""The variable that marks workers for tasks and actors with GPUs, so that no other work uses
them."""
FILES = "files:"
INSTALLERS = ("pip", "uv")
HOOK = "worker_process_setup_hook"
"""The key of the hook that each process calls: "module.function", or the hash of its code."""
LOGGING = "logging"
"""The key of the logging configuration, which comes from the job's LoggingConfig."""
PY_EXECUTABLE = "py_executable"
"""The key of the shell command that starts a worker's interpreter."""
PY_EXECUTABLE_CWD = "py_executable_cwd"
"""The key of the submitter's directory, in which that command runs without a working_dir."""
PRELOAD = "preload"
"""The key of the modules that a template process imports before it forks the workers."""
PRELOAD_PATH = "preload_path"
"""The key of the directory and sys.path with which the template imports them."""
IS_REVIVED = "is_revived"
"""The key that marks the sys.path in a job's details, or in PRELOAD_PATH, as an earlier run's."""
MODULES = "modules"
"""The key of the ScriptModules that replace the job's first ones, after a reload or an upgrade."""
MANIFEST, SNAPSHOT_ROOT = ".manifest.json", "root"
"""The names, in a snapshot's archive, of its ModuleManifest and of the driver's root directory."""
PRELOAD_OPTIONAL_VARIABLE = "ZRAY_WAITS_BRIEFLY"
"""The variable that marks workers for tasks that do not seem to need those modules."""
_REFERENCE = re.compile(r"\$\{(?P<name>\w+)\}")


class ScriptModules(NamedTuple):
    """The version of the user's modules that work runs (zray/client/script_modules.py)."""

    folder: str
    """The script's folder. It is "", like the digest, if workers import the files themselves."""
    identity: str
    """The folder_identity() by which a worker recognizes the driver's machine."""
    digest: str
    """The hash of the snapshot's archive in hex, or "" if there is nothing to send."""
    since: float = 0.0
    """The time at which the job has started."""
    revision: int = 0
    """It grows with each reload in the driver."""

    @property
    def is_snapshot(self) -> bool:
        return bool(self.folder or self.digest)

    @property
    def code_id(self) -> bytes:
        """The archive's key in the function table."""
        return bytes.fromhex(self.digest)


class ModuleManifest(NamedTuple):
    """The description of a snapshot, in its archive. All paths are the driver's."""

    modules: dict[str, str]
    """The file of each module that the driver has imported."""
    omitted: dict[str, str]
    """The reason for each file or package that was left out."""
    binaries: dict[str, str]
    """The checksum of each imported module that has no source, such as an extension module."""
    data_files: dict[str, list[str]]
    """By a module's file, the entries beside it that it seems to look for."""
    format: int = 2
    """Format 1, of release 0.3, has no manifest, and paths relative to the script's folder."""


class LocalFiles(NamedTuple):
    """A local path that pip requirements refer to, as the submitter sees it."""

    path: str
    is_file: bool
    is_links: bool
    """Whether it is the value of `--find-links`."""
    excludes: Sequence[str]
    fingerprint: str
    """A digest that tells a node whether it sees the same files at that path."""
    archive: str
    """The name of the copy that was sent; "" if the files could not be sent."""
    problem: str
    """The reason why the files could not be sent."""


def merge_runtime_env(
    inherited: Mapping[str, str], runtime_env: Mapping[str, Any]
) -> dict[str, str]:
    """Return the environment variables of a new task or actor.

    Args:
        inherited: the submitter's variables.
        runtime_env: the requested environment. Its env_vars are added to the inherited ones, and
            each other part replaces the inherited part.
    """
    variables = {**inherited, **runtime_env.get("env_vars", {})}
    overrides = {
        part: value for part, value in runtime_env.items() if part not in ("env_vars", "excludes")
    }
    if overrides:
        parts = parts_of(inherited)
        if any(installer in overrides for installer in INSTALLERS):
            parts = {part: value for part, value in parts.items() if part not in INSTALLERS}
        variables[ENVIRONMENT_VARIABLE] = json.dumps({**parts, **overrides}, sort_keys=True)
    return variables


def has_reference(text: str) -> bool:
    """Return whether a value of env_vars contains a `${NAME}`."""
    return _REFERENCE.search(text) is not None


def expand_variables(variables: Mapping[str, str], environ: Mapping[str, str]) -> dict[str, str]:
    """Replace each `${NAME}` in the values of env_vars with its value in `environ`."""
    return {
        name: _REFERENCE.sub(lambda match: environ.get(match["name"], ""), text)
        for name, text in variables.items()
    }


def parts_of(variables: Mapping[str, str]) -> dict[str, Any]:
    """Return the parts of the runtime_env other than env_vars."""
    text = variables.get(ENVIRONMENT_VARIABLE)
    parts: dict[str, Any] = {} if text is None else json.loads(text)
    return parts


def other_python_of(path: Sequence[str]) -> str:
    """Return the minor version whose standard library a sys.path has, or "" if it is this one."""
    found = (re.search(r"/python3(\d+)t?\.zip$", str(entry)) for entry in path)
    version = next((f"3.{each[1]}" for each in found if each), PYTHON)
    return "" if version == PYTHON else version


def preload_of(variables: Mapping[str, str]) -> list[str]:
    """Return the modules to preload. Malformed input from a client gives an empty list."""
    try:
        modules = parts_of(variables).get(PRELOAD)
    except ValueError, AttributeError, RecursionError:
        return []
    is_valid = type(modules) is list and all(type(each) is str for each in modules)
    return modules if modules and is_valid else []


def setup_timeout_s(variables: Mapping[str, str]) -> float:
    """Return the timeout for setting up a worker's own packages or interpreter, or 0 without them.

    The node calls this on input from a client, so malformed input returns 0 instead of raising.
    """
    try:
        parts = parts_of(variables)
        if not any(part in parts for part in (*INSTALLERS, PY_EXECUTABLE)):
            return 0.0
        limit_s = float(parts.get("config", {}).get("setup_timeout_seconds", ENVIRONMENT_SETUP_S))
    except ValueError, TypeError, AttributeError, RecursionError:
        return 0.0
    return limit_s if limit_s > 0 else float("inf")


def files_name(digest: str, location: str) -> str:
    """Return the name of uploaded files, given their hash and location."""
    return f"{FILES}{digest}:{location}"


def parse_files_name(name: str) -> tuple[str, str]:
    """Return the hash and the location in the name of uploaded files."""
    _files, digest, location = name.split(":")
    return digest, location
