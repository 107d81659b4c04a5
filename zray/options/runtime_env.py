"""Validates a runtime_env and normalizes it, using Ray's field names.

Paths are not checked here, but when their files are uploaded.
"""

from collections.abc import Callable, Mapping
from typing import Any

from zray.errors import RuntimeEnvSetupError, RuntimeEnvTypeError

from .validators import WrongTypeError, WrongValueError, boolean, utf8

_NO_IMAGE = "start nodes in that image, and give them a label that tasks select"
_NO_PROFILER = "start the nodes under it, or profile the function itself"
_UNSUPPORTED = {
    "conda": "name the packages with pip or uv, or the environment's Python with py_executable",
    **dict.fromkeys(("container", "docker", "image_uri"), _NO_IMAGE),
    **dict.fromkeys(("nsight", "_nsight", "rocprof_sys", "_rocprof_sys"), _NO_PROFILER),
    "java_jars": "zray runs Python only",
    "plugins": "use working_dir, py_modules, pip, uv and env_vars",
    "mpi": "start nodes with `zray-node launch`, and use zray inside them",
}
"""Ray's fields that zray does not support, with the advice for each."""
_RAY_VERSION_FIELDS = ("_ray_release", "_ray_commit", "_inject_current_ray")
"""Fields that select the Ray version to install. They are ignored."""
_EMPTY: tuple[Any, ...] = ("", [], (), {})
_FIELDS = {
    "pip": ("packages", "pip_check", "pip_version", "pip_install_options"),
    "uv": ("packages", "uv_check", "uv_version", "uv_pip_install_options"),
}
_CONFIG = ("setup_timeout_seconds", "eager_install", "log_files")


def setup_error(context: str, error: WrongValueError) -> RuntimeEnvSetupError:
    """Return the public error for a failed validation. ``context`` names the value and its use."""
    kind = RuntimeEnvTypeError if isinstance(error, WrongTypeError) else RuntimeEnvSetupError
    return kind(f"{context}: {error}", option="runtime_env")


def runtime_env(_name: str, value: Any) -> dict[str, Any]:
    """Return a normalized runtime_env without its empty fields."""
    if not isinstance(value, Mapping):
        raise WrongTypeError('it must be a dict, such as {"env_vars": {"OMP_NUM_THREADS": "1"}}')
    normalized = {}
    for part, setting in value.items():
        is_known = part in _VALIDATORS or part in _UNSUPPORTED
        if part in _RAY_VERSION_FIELDS or setting is None or (is_known and setting in _EMPTY):
            continue
        if part in _UNSUPPORTED:
            raise WrongValueError(
                f"the runtime_env field {part} is not supported: {_UNSUPPORTED[part]}"
            )
        if not is_known:
            import difflib

            suggestions = difflib.get_close_matches(str(part), _VALIDATORS, n=1)
            hint = (
                f"did you mean {suggestions[0]}?"
                if suggestions
                else f"there are {', '.join(_VALIDATORS)}"
            )
            raise WrongValueError(f"a runtime_env has no {part!r}: {hint}")
        if checked := _VALIDATORS[part](part, setting):
            normalized[part] = checked
    if "pip" in normalized and "uv" in normalized:
        raise WrongValueError("pip and uv both define the packages to install: keep one of them")
    return normalized


def _env_vars(part: str, value: Any) -> dict[str, str]:
    if not isinstance(value, Mapping) or not all(
        isinstance(text, str) for pair in value.items() for text in pair
    ):
        raise WrongTypeError(f"{part} must be a dict of strings")
    for name, text in value.items():
        if not name or "=" in name or "\0" in utf8(name) + utf8(text):
            raise WrongValueError(f"{part} has {name!r}, which is not a valid environment variable")
    return dict(value)


def _path(part: str, value: Any) -> str:
    """Return a path on the driver's host as a string."""
    # This is os.fspath() without its type check.
    path = type(value).__fspath__(value) if hasattr(type(value), "__fspath__") else value
    if not isinstance(path, str):
        raise WrongTypeError(f"{part} must be a path, not {type(value).__name__}")
    if "://" in path:
        raise WrongValueError(
            f"{part} names {path!r}, but URLs are not supported: download it first, and"
            " name the directory or the zip file"
        )
    return path


def _command(part: str, value: Any) -> str:
    """Return a shell command. A path object names a program without arguments."""
    if hasattr(type(value), "__fspath__"):
        import shlex

        value = shlex.quote(_path(part, value))
    if not isinstance(value, str):
        raise WrongTypeError(f"{part} must be a command in one string, such as 'uv run --locked'")
    if "\0" in value:
        raise WrongValueError(f"{part} contains a null character")
    return value.strip()


def _modules(part: str, value: Any) -> list[str]:
    if not isinstance(value, list | tuple):
        raise WrongTypeError(f"{part} must be a list of paths and modules")
    return [_module(part, each) for each in value]


def _module(part: str, value: Any) -> str:
    """Return the path of a module that is given as a path or as a module object."""
    if type(value).__name__ != "module":
        return _path(part, value)
    directories = list(getattr(value, "__path__", ()))
    location = directories[0] if directories else getattr(value, "__file__", None)
    if location is None:
        raise WrongValueError(f"{part} has {value!r}, which is built into Python and has no file")
    return str(location)


def _strings(part: str, value: Any) -> list[str]:
    if not isinstance(value, list | tuple) or not all(isinstance(each, str) for each in value):
        raise WrongTypeError(f"{part} must be a list of strings")
    return list(value)


def module_names(part: str, value: Any) -> list[str]:
    """Return the module names in a list, or in a string with commas between them."""
    names = [each.strip() for each in value.split(",")] if isinstance(value, str) else value
    for name in (names := _strings(part, names)):
        if not all(map(str.isidentifier, name.split("."))) or name == "__main__":
            raise WrongValueError(f"{name!r} is not the name of a module, such as 'torch.nn'")
    return list(dict.fromkeys(names))


def _packages(part: str, value: Any) -> dict[str, Any]:
    """Normalize pip or uv. The packages are a list of requirements or the path of a file."""
    fields = dict(value) if isinstance(value, Mapping) else {"packages": value}
    # RuntimeContext.runtime_env has these fields, and a program may pass that dict on.
    uploaded = {name: fields.pop(name) for name in ("included", "local") if name in fields}
    for name, original in zip(("check", "version", "options"), _FIELDS[part][1:], strict=True):
        if name in fields:
            fields[original] = fields.pop(name)
    for name in fields:
        if name not in _FIELDS[part]:
            raise WrongValueError(f"{part} has no {name!r}: there are {', '.join(_FIELDS[part])}")
    packages = fields.get("packages")
    if not packages:
        raise WrongValueError(f"{part} must name packages")
    normalized: dict[str, Any] = {
        "packages": packages if isinstance(packages, str) else _strings(part, packages)
    }
    if "RAY_RUNTIME_ENV_CREATE_WORKING_DIR" in str(packages):
        raise WrongValueError(
            f"{part} refers to files of the working_dir, which is set up after the"
            " packages: name a requirements file by its local path, and put modules into"
            " py_modules"
        )
    if fields.get(f"{part}_check") is not None and boolean(part, fields[f"{part}_check"]):
        normalized["check"] = True
    version = fields.get(f"{part}_version")
    if version and part == "uv":
        raise WrongValueError(
            "uv_version is not supported: each node uses the uv that is installed there"
        )
    if version:
        normalized["version"] = _strings("pip_version", [version])[0]
    options = fields.get("pip_install_options" if part == "pip" else "uv_pip_install_options")
    if options:
        normalized["options"] = _strings(part, options)
    return normalized | uploaded


def _hook(part: str, value: Any) -> Any:
    """Accept a function, or its import path."""
    if not (callable(value) or isinstance(value, str)):
        raise WrongTypeError(
            f"{part} must be a function or its import path, such as 'module.function'"
        )
    if isinstance(value, str):
        names = value.split(".")
        if len(names) < 2 or not all(map(str.isidentifier, names)):
            raise WrongValueError(f"{part} must have the form 'module.function', not {value!r}")
    return value


def _config(part: str, value: Any) -> dict[str, Any]:
    if not isinstance(value, Mapping):
        raise WrongTypeError(f"{part} must be a dict, such as {{'setup_timeout_seconds': 60}}")
    for name in value:
        if name not in _CONFIG:
            raise WrongValueError(f"{part} has no {name!r}: there are {', '.join(_CONFIG)}")
    limit_s = value.get("setup_timeout_seconds")
    if limit_s is None:
        return {}
    if type(limit_s) is not int or (limit_s <= 0 and limit_s != -1):
        raise WrongValueError("setup_timeout_seconds must be a whole number above 0; -1: no limit")
    return {"setup_timeout_seconds": limit_s}


_VALIDATORS: dict[str, Callable[[str, Any], Any]] = {
    "env_vars": _env_vars,
    "working_dir": _path,
    "py_modules": _modules,
    "excludes": _strings,
    "pip": _packages,
    "uv": _packages,
    "py_executable": _command,
    "worker_process_setup_hook": _hook,
    "preload": module_names,
    "config": _config,
}
