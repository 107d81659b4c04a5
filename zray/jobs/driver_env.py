"""Applies a job's runtime_env to its driver.

The driver's process gets the variables, modules and packages. It also gets the whole runtime_env in
JOB_ENV_VARIABLE, from which zray.init() passes it on to the workers.
"""

import json
import os
import sys
import tempfile
from collections.abc import Mapping, Sequence
from typing import Any

from zray.launch.config import inherit_job_env
from zray.protocol.detached_jobs import JobContext
from zray.protocol.runtime_env import (
    INSTALLERS,
    JOB_ENV_VARIABLE,
    expand_variables,
    merge_runtime_env,
    setup_timeout_s,
)


def driver_variables(
    inherited: Mapping[str, str], runtime_env: Mapping[str, Any], module_path: Sequence[str]
) -> dict[str, str]:
    """Return the environment of a driver, with `module_path` at the start of its PYTHONPATH."""
    variables = {**inherited, **expand_variables(runtime_env.get("env_vars", {}), inherited)}
    # The inherited entries stay, as in a worker, because zray itself may be among them.
    paths = [*module_path, variables.get("PYTHONPATH"), inherited.get("PYTHONPATH")]
    if any(paths):
        variables["PYTHONPATH"] = os.pathsep.join(dict.fromkeys(filter(None, paths)))
    return variables | {JOB_ENV_VARIABLE: json.dumps(runtime_env)}


def unpacked_paths(directory: str, archives: Sequence[str]) -> list[str]:
    """Return the paths of uploaded files on the node in `directory`."""
    from zray.actors.runtime_env.file_cache import cache_path

    return [cache_path(directory, name) for name in archives]


def enter(runtime_env: Mapping[str, Any]) -> str:
    """Prepare this process to become an attached driver, and return the path of its Python.

    Raises RuntimeEnvSetupError if the packages cannot be installed.
    """
    module_path = [
        path if path.endswith((".zip", ".whl")) else os.path.dirname(path)
        for path in runtime_env.get("py_modules", ())
    ]
    job = JobContext.of(os.environ)  # A job's script may call `zray-node run` itself.
    merged = inherit_job_env(dict(runtime_env), job.directory if job else None, os.environ)
    os.environ.update(driver_variables(os.environ, runtime_env, module_path))
    os.environ[JOB_ENV_VARIABLE] = json.dumps(merged)
    python = _install_packages(runtime_env)
    if directory := runtime_env.get("working_dir"):
        os.chdir(directory)
        os.environ["PWD"] = directory
    return python


def _install_packages(runtime_env: Mapping[str, Any]) -> str:
    """Return the path of a Python that has the packages of a runtime_env."""
    installer = next((name for name in INSTALLERS if name in runtime_env), None)
    if installer is None:
        return sys.executable
    from zray.actors.runtime_env.pip_environments import VirtualEnvironment, are_installed
    from zray.client.runtime_env_upload import resolve_requirements

    excludes = tuple(runtime_env.get("excludes", ()))
    parts = {installer: resolve_requirements(None, runtime_env[installer], excludes)}
    if are_installed(parts):
        return sys.executable
    fallback = tempfile.mkdtemp()  # It holds the environment if the user's cache is read-only.
    environment = VirtualEnvironment(parts, fallback)
    if not environment.python.startswith(fallback):
        os.rmdir(fallback)
    lock = environment.acquire(setup_timeout_s(merge_runtime_env({}, runtime_env)))
    os.set_inheritable(lock, True)  # The lock protects the environment until the driver exits.
    return environment.python
