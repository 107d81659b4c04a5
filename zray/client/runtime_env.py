"""What a task or an actor has around it, as variables of its process.

What    variables_of() adds what its runtime_env says to what the process that submits it has;
        for_everywhere() is for functions and classes that travel before they are called.
Never   imports what sends files before there are any.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, TypeVar

from zray.client.core_worker import Runtime
from zray.options.table import ActorOptions, TaskOptions
from zray.protocol.runtime_env import ENVIRONMENT_VARIABLE, GPU_VARIABLE, merged, parts_of

Options = TypeVar("Options", TaskOptions, ActorOptions)


def variables_of(
    runtime: Runtime, given: Mapping[str, Any] | None, *, gpus: float = 0, lasts: bool = False
) -> dict[str, str]:
    """Return the variables of a process that is to run something of ours.

    Args:
        runtime: of this process.
        given: the runtime_env of the task or actor, checked.
        gpus: how many it holds.
        lasts: whether it may begin when this process has gone.

    Raises RuntimeEnvSetupError where a folder or module can't be sent.
    """
    if not given:
        variables = dict(runtime.job.env_vars)
    elif given.keys() == {"env_vars"}:
        variables = {**runtime.job.env_vars, **given["env_vars"]}
    else:
        from zray.client.runtime_env_upload import send

        variables = merged(runtime.job.env_vars, send(runtime, given))
    # Once CUDA has looked, in a task without a GPU, its process sees none: workers are not shared.
    variables.pop(GPU_VARIABLE, None)
    if gpus:
        variables[GPU_VARIABLE] = "1"
    if lasts and ENVIRONMENT_VARIABLE in variables:
        from zray.client.runtime_env_upload import keep

        variables |= merged({}, keep(runtime, parts_of(variables)))
    return variables


def for_everywhere(runtime: Runtime | None, options: Options) -> Options:
    """Return options that mean the same in other processes: their files are sent before them."""
    given = options.runtime_env
    if runtime is None or not given or given.keys() <= {"env_vars", "config"}:
        return options
    from zray.client.runtime_env_upload import send

    return replace(options, runtime_env=send(runtime, given))
