"""Encodes the runtime_env of a task or actor as environment variables for its worker.

runtime_env_upload.py is imported only if there are files to upload.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from zray.client.core_worker import CoreWorker
from zray.host.paths import import_paths
from zray.options.table import ActorOptions, TaskOptions
from zray.protocol import messages
from zray.protocol.runtime_env import (
    ENVIRONMENT_VARIABLE,
    GPU_VARIABLE,
    PRELOAD,
    PRELOAD_PATH,
    PY_EXECUTABLE,
    PY_EXECUTABLE_CWD,
    merge_runtime_env,
    parts_of,
)


def env_vars_for(
    runtime: CoreWorker,
    runtime_env: Mapping[str, Any] | None,
    *,
    has_devices: bool = False,
    outlives_job: bool = False,
) -> dict[str, str]:
    """Merge a runtime_env into the job's, and return the worker's environment variables.

    Args:
        runtime_env: the validated option of the task or actor.
        outlives_job: whether the worker may start after this process has exited.

    Raises:
        RuntimeEnvSetupError: a directory or module cannot be uploaded.
    """
    if not runtime_env:
        variables = dict(runtime.job.env_vars)
    elif runtime_env.keys() == {"env_vars"}:
        variables = {**runtime.job.env_vars, **runtime_env["env_vars"]}
    else:
        from zray.client.runtime_env_upload import upload

        parts = upload(runtime, runtime_env)
        if PRELOAD in parts:
            # A node learns the job's details only after a fork.
            parts[PRELOAD_PATH] = import_paths() | {"script_modules": runtime.job.script_modules}
        if PY_EXECUTABLE in parts:
            parts[PY_EXECUTABLE_CWD] = import_paths()["cwd"]
        variables = merge_runtime_env(runtime.job.env_vars, parts)
    # GPU and non-GPU tasks must not share workers: CUDA reads the visible devices only once.
    variables.pop(GPU_VARIABLE, None)
    if has_devices:
        variables[GPU_VARIABLE] = "1"
    if outlives_job and ENVIRONMENT_VARIABLE in variables:
        from zray.client.runtime_env_upload import persist

        variables |= merge_runtime_env({}, persist(runtime, parts_of(variables)))
    return variables


def set_job_env(runtime: CoreWorker, runtime_env: Mapping[str, Any]) -> None:
    """Set a driver's runtime_env. Its node starts to import the modules of `preload` at once."""
    runtime.job.env_vars = env_vars_for(runtime, runtime_env)
    if PRELOAD in runtime_env:
        runtime.rpc.request(messages.Preload(runtime.job.env_vars))


def portable_options[Options: (TaskOptions, ActorOptions)](
    runtime: CoreWorker | None, options: Options
) -> Options:
    """Upload the files that the options name, and return options that any process can use."""
    runtime_env = options.runtime_env
    if runtime is None or not runtime_env or runtime_env.keys() <= {"env_vars", "config"}:
        return options
    from zray.client.runtime_env_upload import upload_for_pickle

    return replace(options, runtime_env=upload_for_pickle(runtime, runtime_env))
