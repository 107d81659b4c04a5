"""Reads and validates the node types, from the command line or from a TOML file."""

import difflib
import json
import os
import re
import shlex
import shutil
import tomllib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from zray import errors
from zray.autoscaler import sbatch_options
from zray.autoscaler.packing import NodeType
from zray.host.text_files import decode_text
from zray.launch.config import NODE_SETTINGS, SETTINGS
from zray.options.timeout import seconds_between
from zray.options.validators import WrongValueError, integer_from
from zray.protocol.autoscaling import EPHEMERAL_LABEL, LAUNCH_LABEL, NODE_TYPE_LABEL
from zray.protocol.limits import SIGTERM_DRAIN_S
from zray.protocol.units import CPU, GPU, MEMORY, RESOURCE_UNITS_MAX, to_units

_START_DELAYS_S = {"local": 2.0, "slurm": 10.0, "command": 10.0, "kubernetes": 10.0}
"""The providers, each with the start delay that is assumed until one has been measured."""
_NODE_OPTIONS = tuple(
    name for name in (*NODE_SETTINGS, "preload", "drain_s") if name not in ("worker_memory", "spin")
)
"""The settings that are options of `zray-node start`."""
_DAY_S = 86_400


@dataclass(frozen=True, slots=True)
class TypeConfig:
    """A node type, and how its nodes are started.

    Args:
        settings: the settings of each node.
        args: further options, for sbatch or else for `zray-node start`.
    """

    kind: NodeType
    provider: str
    settings: Mapping[str, Any]
    args: list[str]
    start: list[str]
    stop: list[str]

    def node_options(self, launch: str) -> list[str]:
        """Return the options of `zray-node start` that describe one node of this type."""
        settings = {**self.settings, "labels": {**self.kind.labels, LAUNCH_LABEL: launch}}
        options = ["--ephemeral"]
        for name, value in settings.items():
            text = json.dumps(value) if isinstance(value, dict) else value
            text = ",".join(text) if isinstance(text, list) else str(text)
            options += [f"--{name.replace('_', '-')}", text]
        return options


def _provider(_name: str, value: Any) -> str:
    if not isinstance(value, str) or value not in _START_DELAYS_S:
        raise WrongValueError(f"it must be one of {', '.join(_START_DELAYS_S)}")
    return value


def _words(_name: str, value: Any) -> list[str]:
    try:
        words = shlex.split(value) if isinstance(value, str) else value
    except ValueError as error:
        raise WrongValueError(str(error)) from None
    if not isinstance(words, list) or not all(isinstance(word, str) for word in words):
        raise WrongValueError("it must be a list of strings")
    return words


_KEYS: dict[str, Callable[[str, Any], Any]] = {
    "provider": _provider,
    "min": integer_from(0),
    "max": integer_from(0),
    "idle": seconds_between(0, 365 * _DAY_S),
    "start_timeout": seconds_between(1, _DAY_S),
    **dict.fromkeys(("args", "start", "stop"), _words),
    **{name: SETTINGS[name].check for name in _NODE_OPTIONS},
}
_DEFAULTS: dict[str, Any] = {
    **{"min": 0, "idle": 60, "start_timeout": 300, "args": [], "start": [], "stop": []},
    **{"num_cpus": 1, "num_gpus": 0, "drain_s": SIGTERM_DRAIN_S},
}


def read_file(path: str) -> list[TypeConfig]:
    """Return the node types of a file. Its top-level keys are defaults for all of them."""
    try:
        with open(path, "rb") as file:
            defaults = tomllib.loads(decode_text(file.read()))
    except (OSError, ValueError) as error:
        raise errors.OptionError(f"{path} can't be read: {error}", option="config") from None
    tables = defaults.pop("types", None)
    if not (isinstance(tables, dict) and {*map(type, tables.values())} == {dict}):
        text = f"{path} needs a table for each node type, such as [types.small]"
        raise errors.OptionError(text, option="config")
    return [
        parse_type(name, defaults | table, f"{path}, [types.{name}]", os.path.dirname(path))
        for name, table in tables.items()
    ]


def parse_type(name: str, given: Mapping[str, Any], origin: str, base: str = "") -> TypeConfig:
    """Validate one node type, or raise OptionError. Commands are relative to `base`."""
    values: dict[str, Any] = {}
    for key, value in {**_DEFAULTS, **given}.items():
        if key not in _KEYS:
            close = difflib.get_close_matches(key, _KEYS, 1)
            hint = f"did you mean {close[0]}?" if close else f"there are {', '.join(_KEYS)}"
            raise errors.OptionError(f"{origin}: unknown key {key!r}: {hint}", option=key)
        try:
            values[key] = _KEYS[key](key, value)
        except WrongValueError as error:
            raise errors.OptionError(f"{origin}: {key}={value!r}: {error}", option=key) from None
    if problem := _contradiction(name, values, given):
        raise errors.OptionError(f"{origin}: {problem}", option="config")
    provider = values["provider"]
    for program in ("sbatch", "squeue", "scancel") if provider == "slurm" else ():
        _resolve([program], base, origin)
    amounts = {CPU: values["num_cpus"], GPU: values["num_gpus"], **values.get("resources", {})}
    resources = {each: to_units(amount) for each, amount in amounts.items() if amount}
    # Without the option, any request for memory may fit until a node has reported its own.
    resources[MEMORY] = to_units(values["memory"]) if "memory" in values else RESOURCE_UNITS_MAX
    kind = NodeType(
        name,
        resources,
        {**values.get("labels", {}), NODE_TYPE_LABEL: name, EPHEMERAL_LABEL: "true"},
        min_nodes=values["min"],
        max_nodes=values["max"],
        idle_s=values["idle"],
        start_delay_s=_START_DELAYS_S[provider],
        start_timeout_s=values["start_timeout"],
        is_external=provider == "kubernetes",
    )
    settings = {key: values[key] for key in _NODE_OPTIONS if key in values}
    start, stop = (_resolve(values[key], base, origin) for key in ("start", "stop"))
    if provider == "slurm":
        clusters = sbatch_options.parse(values["args"], os.environ).get("clusters")
        stop = ["scancel", f"--clusters={clusters}"] if clusters else []
    return TypeConfig(kind, provider, settings, values["args"], start, stop)


def _contradiction(name: str, values: Mapping[str, Any], given: Mapping[str, Any]) -> str:
    if not re.fullmatch(r"[\w.-]{1,63}", name):
        return "the name of a node type may have only letters, digits, '_', '.' and '-'"
    if "provider" not in values:
        return f"name a provider: {', '.join(_START_DELAYS_S)}"
    if "max" not in values:
        return "set max, the largest number of nodes to add"
    if values["min"] > values["max"]:
        return "min must not exceed max"
    if {bool(values["start"]), bool(values["stop"])} != {values["provider"] == "command"}:
        return "the provider command needs both start and stop, and no other provider takes them"
    for option in sbatch_options.parse(values["args"], {}) if values["provider"] == "slurm" else ():
        if option in sbatch_options.REFUSED:
            return f"remove --{option}: each call of sbatch must queue one node and return"
    described = {"num_cpus", "num_gpus", "memory", "resources", "labels"}
    unused = given.keys() - described - {"provider", "min", "max", "idle"}
    if values["provider"] == "kubernetes" and unused:
        return f"Kubernetes starts the nodes: set {', '.join(sorted(unused))} in the manifest"
    return ""


def _resolve(command: list[str], base: str, origin: str) -> list[str]:
    """Give a command its program's absolute path, which a later autoscaler can use too."""
    if not command:
        return []
    program, *arguments = command
    program = os.path.expanduser(program)
    found = shutil.which(os.path.join(base, program) if os.sep in program else program)
    if found is None:
        text = f"{origin}: {program} is not an executable file, or is not on PATH"
        raise errors.OptionError(text, option="provider")
    return [os.path.abspath(found), *arguments]
