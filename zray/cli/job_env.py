"""Builds a job's runtime_env from --runtime-env, --working-dir and --env."""

import importlib
import json
import os
from collections.abc import Sequence
from typing import Any

from zray import errors
from zray.host.text_files import decode_text
from zray.options import runtime_env as env_options
from zray.options.validators import WrongValueError
from zray.protocol.runtime_env import INSTALLERS, has_reference


def from_options(
    source: str | None, working_dir: str | None = None, variables: Sequence[str] = ()
) -> dict[str, Any]:
    """Return a validated runtime_env with absolute paths. The later arguments take precedence.

    Args:
        source: a JSON object, or the path of a JSON or YAML file.
        variables: each is NAME=VALUE, or the NAME of a variable of this process.
    """
    runtime_env = validate({} if source is None else _load(source))
    env_vars = runtime_env.get("env_vars", {}) | dict(map(_variable, variables))
    runtime_env |= validate({"working_dir": working_dir, "env_vars": env_vars})
    if "working_dir" in runtime_env:
        runtime_env["working_dir"] = _existing_path(runtime_env["working_dir"])
    if "py_modules" in runtime_env:
        runtime_env["py_modules"] = list(map(_existing_path, runtime_env["py_modules"]))
    for part in filter(None, map(runtime_env.get, INSTALLERS)):
        if isinstance(lines := part["packages"], str):
            part["packages"] = _existing_path(lines)
        else:
            part["packages"] = [os.path.abspath(x) if x.startswith(".") else x for x in lines]
    return runtime_env


def validate(runtime_env: Any) -> dict[str, Any]:
    """Normalize a runtime_env. An error omits the values, which may be secrets."""
    try:
        return env_options.runtime_env("runtime_env", runtime_env)
    except WrongValueError as error:
        raise env_options.setup_error("the job's runtime environment", error) from None


def _variable(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not equals and name not in os.environ:
        message = f"--env {name}: this shell has no such variable: use --env {name}=VALUE"
        raise errors.OptionError(message, option="env")
    if not equals and has_reference(os.environ[name]):
        message = f"--env {name}: zray would expand the ${{...}} in its value: pass it in a file"
        raise errors.OptionError(message, option="env")
    return name, value if equals else os.environ[name]


def _existing_path(path: str) -> str:
    absolute = os.path.abspath(os.path.expanduser(path))
    if not os.path.exists(absolute):
        raise _error(f"names {path!r}, which does not exist on this machine")
    return absolute


def _load(source: str) -> Any:
    try:
        if source.lstrip().startswith("{"):
            return json.loads(source)
        with open(source, "rb") as file:
            text = decode_text(file.read())
    except ValueError as error:
        raise _error(f"is not valid JSON: {error}") from None
    except OSError as error:
        raise _error(f"cannot be read from {source}: {error.strerror}") from None
    try:
        return json.loads(text)
    except ValueError:
        return _parse_yaml(source, text)


def _parse_yaml(path: str, text: str) -> Any:
    try:
        yaml = importlib.import_module("yaml")
    except ImportError:
        raise _error(f"in {path} is not JSON, and YAML needs `pip install pyyaml`") from None
    try:
        return yaml.safe_load(text) or {}
    except yaml.YAMLError as error:
        raise _error(f"in {path} is neither JSON nor YAML: {error}") from None


def _error(text: str) -> errors.OptionError:
    return errors.OptionError(f"the job's runtime environment {text}", option="runtime_env")
