"""JobConfig, for Ray programs that call ``init(job_config=...)``."""

from collections.abc import Mapping
from typing import Any

from zray.errors import OptionError

_UNSUPPORTED_HINTS = {
    "code_search_path": "workers find a program's modules as the program does",
    "default_actor_lifetime": "set lifetime='detached' on each actor that should outlive the job",
    "jvm_options": "zray runs Python only",
    "metadata": "the job list identifies a job by its command line",
}


class JobConfig:
    """Settings for a job, as in ``zray.init(job_config=JobConfig(ray_namespace="mine"))``.

    The arguments of init() take precedence.

    Args:
        runtime_env: the default runtime environment of tasks and actors.
        ray_namespace: the namespace of the job's named actors.
        others: Ray's other settings, which are accepted if their values have no effect.

    Raises:
        OptionError: a setting is not supported.
    """

    def __init__(
        self,
        *,
        runtime_env: Mapping[str, Any] | None = None,
        ray_namespace: str | None = None,
        **others: Any,
    ) -> None:
        self.runtime_env = runtime_env
        self.ray_namespace = ray_namespace
        for name, value in others.items():
            self._check_unsupported(name, value)

    def set_runtime_env(self, runtime_env: Mapping[str, Any] | None, validate: bool = True) -> None:
        """Set the runtime environment. ``validate`` is ignored: init() always validates it."""
        del validate
        self.runtime_env = runtime_env

    def set_ray_namespace(self, ray_namespace: str) -> None:
        """Set the namespace of the job's named actors."""
        self.ray_namespace = ray_namespace

    def set_default_actor_lifetime(self, default_actor_lifetime: str) -> None:
        """Accept only "non_detached", which is the default, and raise OptionError otherwise."""
        self._check_unsupported("default_actor_lifetime", default_actor_lifetime)

    def set_metadata(self, key: str, value: str) -> None:
        """Raise OptionError: jobs have no metadata in zray."""
        self._check_unsupported("metadata", {key: value})

    @staticmethod
    def _check_unsupported(name: str, value: Any) -> None:
        if name in _UNSUPPORTED_HINTS and (not value or value == "non_detached"):
            return
        hint = _UNSUPPORTED_HINTS.get(name, "it takes runtime_env and ray_namespace")
        raise OptionError(f"JobConfig does not honour {name}={value!r}: {hint}", option=name)


__all__ = ["JobConfig"]
