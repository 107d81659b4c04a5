"""RuntimeEnv: the environment of tasks and actors, with a name for each of its parts.

What    Dicts, for whatever takes a runtime_env.
Never   checks them: who is given one does (zray/options/runtime_env.py).
"""

from __future__ import annotations

from typing import Any

from zray import _import_hooks


class RuntimeEnv(dict[str, Any]):
    """What ``runtime_env=`` takes: ``RuntimeEnv(env_vars={"MODE": "fast"})``.

    Args:
        env_vars: environment variables of the processes.
        others: working_dir, py_modules, excludes, pip, uv, worker_process_setup_hook and config.
            Those that Ray has beside them are refused where the environment is used.
    """

    def __init__(self, *, env_vars: dict[str, str] | None = None, **others: Any) -> None:
        given = {"env_vars": env_vars, **others}
        super().__init__({name: value for name, value in given.items() if value is not None})

    def set(self, name: str, value: Any) -> None:
        """Set one of its parts."""
        self[name] = value

    def to_dict(self) -> dict[str, Any]:
        """Return it as a plain dict."""
        return dict(self)


class RuntimeEnvConfig(dict[str, Any]):
    """What a runtime_env says of how it is made, under ``config``.

    Args:
        setup_timeout_seconds: how long the packages may take to be installed; -1: as they like.
        eager_install: taken for Ray's programs: what nobody needs yet is not installed.
    """

    def __init__(self, setup_timeout_seconds: int = 600, eager_install: bool = True) -> None:
        super().__init__(setup_timeout_seconds=setup_timeout_seconds, eager_install=eager_install)

    def to_dict(self) -> dict[str, Any]:
        """Return it as a plain dict."""
        return dict(self)


_import_hooks.as_package(__name__, "runtime_env")

__all__ = ["RuntimeEnv", "RuntimeEnvConfig"]
