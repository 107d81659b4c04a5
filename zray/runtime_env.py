"""RuntimeEnv and RuntimeEnvConfig, dict subclasses that describe a runtime environment.

They are validated when they are used (zray/options/runtime_env.py).
"""

from typing import Any

from zray.alias import import_hooks


class RuntimeEnv(dict[str, Any]):
    """A value for the ``runtime_env`` option, as in ``RuntimeEnv(env_vars={"MODE": "fast"})``.

    Args:
        env_vars: the environment variables of the workers.
        others: working_dir, py_modules, excludes, pip, uv, py_executable, preload,
            worker_process_setup_hook and config. Ray's other fields are rejected when the
            environment is used.
    """

    def __init__(self, *, env_vars: dict[str, str] | None = None, **others: Any) -> None:
        fields = {"env_vars": env_vars, **others}
        super().__init__({name: value for name, value in fields.items() if value is not None})

    def set(self, name: str, value: Any) -> None:
        """Set a field."""
        self[name] = value

    def to_dict(self) -> dict[str, Any]:
        """Return the fields as a plain dict."""
        return dict(self)


class RuntimeEnvConfig(dict[str, Any]):
    """The ``config`` field of a runtime environment, which controls its setup.

    Args:
        setup_timeout_seconds: the time limit for installing packages, or -1 for no limit.
        eager_install: ignored. Packages are installed when a task or actor first needs them.
    """

    def __init__(self, setup_timeout_seconds: int = 600, eager_install: bool = True) -> None:
        super().__init__(setup_timeout_seconds=setup_timeout_seconds, eager_install=eager_install)

    def to_dict(self) -> dict[str, Any]:
        """Return the fields as a plain dict."""
        return dict(self)


import_hooks.as_package(__name__, "runtime_env")

__all__ = ["RuntimeEnv", "RuntimeEnvConfig"]
