"""The settings of the job that a process submits for."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from .own_modules import latest_version

if TYPE_CHECKING:
    from .script_modules import JobModules


class JobState:
    """The job's settings, as the running task or actor has changed them."""

    def __init__(self) -> None:
        self.namespace = ""
        self.member = ""
        """The member whose key the job's driver presents, if that is a remote driver."""
        self.shares_cwd = False
        """This worker sees its remote driver's working directory, and not just an equal path."""
        self.env_vars: dict[str, str] = {}
        """The runtime_env that submitted tasks and actors inherit, as environment variables."""
        self.script_modules: Sequence[Any] | None = None
        """The row of the ScriptModules with which the job has started, if any."""
        self.modules: JobModules | None = None
        """A driver's modules."""
        self.revision = 0
        """It changes when the driver may have imported or reloaded a module."""
        self.captured_group: list[Any] | None = None
        """The placement group, in its wire form, that the running task or actor submits to."""
        self.failed = False
        """Whether the program is known to end with an error."""
        self.is_exiting = False
        """The interpreter is exiting. After sys.exit(), only its exit status shows a failure."""

    def refresh_modules(self) -> None:
        """Add the modules that an export has imported through lazy imports to `env_vars`."""
        if self.modules is not None:
            self.modules.refresh()

    def reloaded(self, definition: Any, revision: int) -> Any:
        """Bring `env_vars` up to date with the driver's modules.

        Returns:
            The present version of a function or class whose module was reloaded after that
            revision, and None for any other.
        """
        if self.modules is None:
            return None
        self.modules.refresh()
        is_reloaded = self.modules.reloads.get(definition.__module__, 0) > revision
        return latest_version(definition) if is_reloaded else None
