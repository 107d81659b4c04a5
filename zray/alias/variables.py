"""Translates Ray's environment variables into zray's settings, if the alias is active."""

import json
import os
import warnings
from collections.abc import Mapping
from typing import Any

from zray import errors
from zray.alias.activation import is_active
from zray.protocol.runtime_env import JOB_ENV_VARIABLE

JOB_CONFIG_VARIABLE = "RAY_JOB_CONFIG_JSON_ENV_VAR"
_SETTING_OF = {
    "RAY_ADDRESS": "address",
    "RAY_NAMESPACE": "namespace",
    "RAY_LOG_TO_DRIVER": "log_to_driver",
    "RAY_OVERRIDE_LABELS": "labels",
    "RAY_OVERRIDE_RESOURCES": "resources",
    "RAY_object_spilling_directory": "spill_directory",
}
_SETTING_OF_RESOURCE = {
    "CPU": "num_cpus",
    "GPU": "num_gpus",
    "memory": "memory",
    "object_store_memory": "object_store_memory",
}
_has_warned = False


def value_of(variable: str, environ: Mapping[str, str] = os.environ) -> str | None:
    """Return the value of one of Ray's variables, or None if it is blank or the alias is off."""
    value = environ.get(variable, "").strip()
    return value if value and is_active() else None


def sources(environ: Mapping[str, str]) -> list[tuple[str, Mapping[str, Any]]]:
    """Return each of Ray's variables that is set, together with the settings that it gives."""
    found: list[tuple[str, Mapping[str, Any]]] = []
    for variable, setting in _SETTING_OF.items():
        if (value := value_of(variable, environ)) is not None:
            found.append(
                (variable, _split_resources(value) if setting == "resources" else {setting: value})
            )
    return found


def export_job_config() -> None:
    """Copy the job's runtime_env to the variable in which Ray's libraries look for it."""
    if (text := os.environ.get(JOB_ENV_VARIABLE)) is not None:
        os.environ[JOB_CONFIG_VARIABLE] = json.dumps({"runtime_env": json.loads(text)})


def translate_address(address: str, environ: Mapping[str, str]) -> str:
    """Return the address that Ray's spelling means: RAY_ADDRESS for "auto", zray:// for ray://."""
    if address == "auto":
        address = value_of("RAY_ADDRESS", environ) or address
    return f"z{address}" if address.startswith("ray://") and is_active() else address


def warn_if_address_is_ignored(used: str | None) -> None:
    """Warn once if RAY_ADDRESS is set without the alias, and differs from the address in use."""
    global _has_warned
    ignored = os.environ.get("RAY_ADDRESS", "").strip()
    if ignored and ignored != used and not _has_warned and not is_active():
        _has_warned = True
        warnings.warn(
            f"zray ignores RAY_ADDRESS={ignored}: set ZRAY_ADDRESS instead, or run the program with"
            " `zray-node run --as-ray`",
            stacklevel=5,  # The caller of init().
        )


def _split_resources(text: str) -> dict[str, Any]:
    """Separate the built-in resources, which have their own settings, from the custom ones."""
    try:
        amounts = json.loads(text)
    except ValueError:
        amounts = None
    if not isinstance(amounts, dict):
        raise errors.OptionError(
            f'RAY_OVERRIDE_RESOURCES={text!r}: it must be a JSON object, such as {{"CPU": 4}}',
            option="resources",
        )
    settings = {
        setting: amounts.pop(resource)
        for resource, setting in _SETTING_OF_RESOURCE.items()
        if resource in amounts
    }
    return settings | ({"resources": amounts} if amounts else {})
