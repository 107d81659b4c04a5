"""The settings of the job that a process submits for."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any


class JobState:
    """The job's settings, as the running task or actor has changed them."""

    def __init__(self) -> None:
        self.namespace = ""
        self.env_vars: dict[str, str] = {}
        """The runtime_env that submitted tasks and actors inherit, as environment variables."""
        self.uploads: dict[Any, tuple[str, list[Any]]] = {}
        """The uploaded directories and modules of runtime_envs, by their contents."""
        self.script_modules: Sequence[str] | None = None
        """The row of ScriptModules that the driver has sent, if any."""
        self.captured_group: list[Any] | None = None
        """The placement group, in its wire form, that the running task or actor submits to."""
        self.failed = False
        """Whether the program is known to end with an error."""
        self.is_exiting = False
        """The interpreter is exiting. After sys.exit(), only its exit status shows a failure."""
