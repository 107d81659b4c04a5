"""Resolves the settings of drivers and nodes from arguments, ZRAY_* variables and files.

Arguments take precedence over the environment, then come zray.toml or [tool.zray] in
pyproject.toml, and finally the user's own file. Every value is validated, and an unknown name is an
error.
"""

import difflib
import json
import os
import re
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NoReturn

from zray import errors
from zray.alias import variables as ray_variables
from zray.alias.activation import is_active as is_alias_active
from zray.host.text_files import decode_text
from zray.job_config import JobConfig
from zray.options.timeout import seconds_between
from zray.options.validators import (
    WrongTypeError,
    WrongValueError,
    amount,
    boolean,
    custom_resources,
    integer_from,
    text,
)
from zray.protocol import knobs
from zray.protocol.detached_jobs import CONTEXT_VARIABLE, JobContext
from zray.protocol.fields import LABELS_MAX
from zray.protocol.ids import (
    CODE_VARIABLE,
    JOB_VARIABLE,
    NODE_VARIABLE,
    OWNER_VARIABLE,
    WORKER_VARIABLE,
)
from zray.protocol.limits import NODE_LEASE_S_MIN, STALL_S
from zray.protocol.runtime_env import INSTALLERS, JOB_ENV_VARIABLE, has_reference
from zray.protocol.units import RESOURCE_UNITS, RESOURCE_UNITS_MAX

_BYTES_MAX = knobs.raises(RESOURCE_UNITS_MAX // RESOURCE_UNITS)
"""The largest size in a node's settings. A larger one raises OptionError."""
LANES_MAX = knobs.raises(32)
"""The largest value of transfer_lanes. A larger one raises OptionError."""
_OWN_LABELS = 8
"""The room for the labels that zray adds to those of the user."""
OBJECT_STORE_BYTES_MIN = 1 << 20
LINEAGE_BYTES_MIN = 1 << 20
_BYTES = re.compile(r"(\d+(?:\.\d+)?)\s*(?:([kmgt])(i?)b?|b)?", re.IGNORECASE)
_ADDRESS = re.compile(r"(?:(?:tcp|zray)://)?(\[[0-9a-fA-F:.%]+\]|[^\s:/\[\]]+):(\d{1,5})")
_ADVERTISED = re.compile(
    r"[0-9a-fA-F:.]+:[0-9a-fA-F:.]*:[0-9a-fA-F:.]*"  # A bare IPv6 address has no port.
    r"|(?:\[[0-9a-fA-F:.]+\]|[^\s:/\[\]]+)(?::(?P<port>\d{1,5}))?"
)
_FILES = ("zray.toml", "pyproject.toml")
_OTHER_VARIABLES = {
    *("ZRAY_CONFIG", "ZRAY_TMPDIR", "ZRAY_PYTHON", NODE_VARIABLE, JOB_ENV_VARIABLE),
    *(JOB_VARIABLE, OWNER_VARIABLE, WORKER_VARIABLE, CONTEXT_VARIABLE, CODE_VARIABLE),
}
"""ZRAY_* variables that are not settings."""


def byte_count(_name: str, value: Any) -> int:
    """Parse a number of bytes, or a string such as "4GiB" or "500 MB"."""
    if isinstance(value, str):
        match = _BYTES.fullmatch(value.strip())
        if match is None:
            raise WrongValueError('it must be a number of bytes, such as 1000000000 or "4GiB"')
        number, unit, binary = match.groups()
        step = 1024 if binary else 1000
        return _bounded_bytes(float(number) * step ** (" kmgt".index(unit.lower()) if unit else 0))
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        raise WrongTypeError(f"it must be a number of bytes, not {type(value).__name__}")
    if value < 0:
        raise WrongValueError("it must be 0 or more")
    return _bounded_bytes(value)


def _bounded_bytes(nbytes: float) -> int:
    if not nbytes <= _BYTES_MAX:  # This also rejects NaN.
        knobs.reached("_BYTES_MAX")
        raise WrongValueError(f"it must be {_BYTES_MAX >> 40} TiB or less")
    return int(nbytes)


def _store_bytes(name: str, value: Any) -> int:
    count = byte_count(name, value)
    if count < OBJECT_STORE_BYTES_MIN:
        raise WrongValueError("it must be 1 MiB or more")
    return count


def _lineage_bytes(name: str, value: Any) -> int:
    count = byte_count(name, value)
    if 0 < count < LINEAGE_BYTES_MIN:
        raise WrongValueError("it must be 1 MiB or more, or 0")
    return count


def _copies(name: str, value: Any) -> int:
    if isinstance(value, str) and value.isdigit():
        value = int(value)
    return int(integer_from(0)(name, value))


def _lanes(name: str, value: Any) -> int:
    if isinstance(value, str) and re.fullmatch(r"-?[0-9]+", value):
        value = int(value)
    count = int(integer_from(1)(name, value))
    if count > LANES_MAX:
        knobs.reached("LANES_MAX")
        raise WrongValueError(f"it must be {LANES_MAX} or less")
    return count


def _resources(name: str, value: Any) -> dict[str, float]:
    if isinstance(value, str):
        try:
            value = json.loads(value)
        except ValueError:
            raise WrongValueError('it must be JSON, such as {"license": 1}') from None
    return custom_resources(name, value)


def _amount(name: str, value: Any) -> float:
    if isinstance(value, str):
        try:
            value = float(value) if "." in value or "e" in value else int(value)
        except ValueError:
            raise WrongValueError(f"it must be a number, not {value!r}") from None
    return amount(name, value)


def _boolean(name: str, value: Any) -> bool:
    spellings = {"1": True, "true": True, "yes": True, "0": False, "false": False, "no": False}
    if isinstance(value, str) and value.lower() in spellings:
        return spellings[value.lower()]
    if isinstance(value, str):
        raise WrongTypeError("it must be True or False")
    return boolean(name, value)


def _labels(_name: str, value: Any) -> dict[str, str]:
    if isinstance(value, str) and value.lstrip().startswith("{"):
        try:
            value = json.loads(value)
        except ValueError:
            raise WrongValueError('it must be zone=a,disk=ssd, or JSON: {"zone": "a"}') from None
    elif isinstance(value, str):
        pairs = [pair.partition("=") for pair in value.split(",")]
        if not all(key.strip() and equals for key, equals, _ in pairs):
            raise WrongValueError("it must be names and values, such as zone=a,disk=ssd")
        if any("=" in item for _, _, item in pairs):
            raise WrongValueError("it must have commas between its pairs: zone=a,disk=ssd")
        value = {key.strip(): item.strip() for key, _, item in pairs}
    if not isinstance(value, Mapping) or not all(
        isinstance(item, str) for pair in value.items() for item in pair
    ):
        raise WrongValueError('it must be a dict of strings, such as {"zone": "a"}')
    if len(value) > LABELS_MAX - _OWN_LABELS:
        knobs.reached("LABELS_MAX")
        raise WrongValueError(f"it must have at most {LABELS_MAX - _OWN_LABELS} labels")
    return dict(value)


def _module_names(name: str, value: Any) -> list[str]:
    from zray.options.runtime_env import module_names

    return module_names(name, value)


def _port(name: str, value: Any) -> int:
    if isinstance(value, str):
        try:
            value = int(value)
        except ValueError:
            raise WrongValueError(f"it must be a number, not {value!r}") from None
    port: int = integer_from(0)(name, value)
    if port > 65535:
        raise WrongValueError("it must be 65535 or less; 0 selects a free port")
    return port


def _advertised(name: str, value: Any) -> str:
    address: str = text(name, value)
    parts = _ADVERTISED.fullmatch(address)
    if parts is None or not 0 < int(parts["port"] or 1) < 65536:
        raise WrongValueError(f"{address!r} must be HOST or HOST:PORT, such as [fd00::1]:6380")
    return address


def _addresses(_name: str, value: Any) -> list[str]:
    items = value.split(",") if isinstance(value, str) else value
    if not isinstance(items, list | tuple) or not items:
        raise WrongValueError("it must be HOST:PORT, or several with commas between them")
    addresses = []
    for each in items:
        parts = _ADDRESS.fullmatch(each.strip()) if isinstance(each, str) else None
        if parts is None or not 0 < int(parts[2]) < 65536:
            raise WrongValueError(
                f"{each!r} must be HOST:PORT, such as 10.0.0.7:6380 or [::1]:6380"
            )
        addresses.append(f"tcp://{parts[1]}:{parts[2]}")
    return addresses


@dataclass(frozen=True, slots=True)
class Setting:
    """The validator, scope and description of a setting."""

    check: Callable[[str, Any], Any]
    scope: Literal["driver", "node", "cluster"]
    """"node" settings apply to every node, and "cluster" settings only to cluster members."""
    description: str


SETTINGS: dict[str, Setting] = {
    "address": Setting(
        text, "driver", "where to connect: local, auto, zray://HOST:PORT, or a node's directory"
    ),
    "namespace": Setting(text, "driver", "namespace of the driver's named actors"),
    "log_to_driver": Setting(_boolean, "driver", "print the workers' output in the driver"),
    "errors_to_driver": Setting(
        _boolean, "driver", "print task errors that the program never retrieves"
    ),
    "stall_s": Setting(
        seconds_between(0, 10**8),
        "driver",
        "seconds without a finished call after which status reports an actor with waiting calls",
    ),
    "preload": Setting(
        _module_names, "driver", "modules that a node imports once for all workers, such as torch"
    ),
    "send_modules": Setting(
        _boolean, "driver", "send a snapshot of the program's modules to a cluster's workers"
    ),
    "driver_host": Setting(text, "driver", "IP address at which the nodes reach a remote driver"),
    "driver_port": Setting(_port, "driver", "TCP port of a remote driver; 0: any free port"),
    "driver_bulk_port": Setting(
        _port, "driver", "TCP port of a remote driver for object transfers; 0: any free port"
    ),
    "driver_advertise": Setting(
        _advertised,
        "driver",
        "HOST or HOST:PORT at which the nodes reach a remote driver, if it differs (NAT)",
    ),
    "num_cpus": Setting(_amount, "node", "CPUs the node offers"),
    "num_gpus": Setting(_amount, "node", "GPUs the node offers"),
    "memory": Setting(byte_count, "node", "bytes the node offers as the resource memory"),
    "resources": Setting(_resources, "node", "custom resources, as amounts by name"),
    "worker_memory": Setting(
        byte_count,
        "node",
        "memory limit of all workers together, in bytes; default: the available memory",
    ),
    "object_store_memory": Setting(_store_bytes, "node", "bytes of shared memory for objects"),
    "spill_directory": Setting(
        text, "node", "directory to which objects are spilled when the store is full"
    ),
    "lineage_bytes": Setting(
        _lineage_bytes, "node", "bytes of lineage to keep for each job; 0: none"
    ),
    "lineage_copies": Setting(
        _copies, "node", "number of other nodes that keep a replica of the lineage"
    ),
    "spin": Setting(
        _boolean, "node", "let drivers and workers poll briefly before they sleep; default: true"
    ),
    "labels": Setting(_labels, "node", "labels for scheduling, such as zone=a,disk=ssd"),
    "head": Setting(_boolean, "cluster", "start a new cluster as its first node"),
    "join": Setting(_addresses, "cluster", "join the cluster of the node at HOST:PORT"),
    "voter": Setting(
        _boolean, "cluster", "with join: replicate the GCS tables and take part in leader elections"
    ),
    "bootstrap": Setting(
        _boolean, "cluster", "with join: its addresses are the voters that create the cluster"
    ),
    "host": Setting(text, "cluster", "IP address at which other nodes reach this one"),
    "port": Setting(
        _port, "cluster", "TCP port at which other nodes reach this one; 0: any free port"
    ),
    "bulk_port": Setting(_port, "cluster", "TCP port for object transfers; 0: any free port"),
    "advertise": Setting(
        _advertised,
        "cluster",
        "HOST or HOST:PORT at which other nodes reach this one, if it differs (NAT)",
    ),
    "bulk_advertise": Setting(_advertised, "cluster", "like advertise, for bulk_port"),
    "transfer_lanes": Setting(
        _lanes,
        "cluster",
        "most connections and threads that carry objects to one node; default: half of the cores,"
        " from 1 to 8",
    ),
    "encrypt_objects": Setting(
        _boolean, "cluster", "false: send large objects in the clear to nodes that chose it too"
    ),
    "plain_port": Setting(
        _port, "cluster", "with encrypt_objects=false: TCP port for those objects; 0: any free port"
    ),
    "direct_links": Setting(
        _boolean, "cluster", "false: all calls between nodes pass through the nodes' own processes"
    ),
    "direct_port": Setting(_port, "cluster", "TCP port for direct links; 0: any free port"),
    "keys": Setting(text, "cluster", "directory of the cluster's keys, or none"),
    "lease_s": Setting(
        seconds_between(NODE_LEASE_S_MIN, 600),
        "cluster",
        "seconds without a heartbeat after which a node is declared dead",
    ),
    "drain_s": Setting(
        seconds_between(0, 3600), "cluster", "seconds for which a node drains after SIGTERM"
    ),
    "grace_s": Setting(
        seconds_between(1, 86_400),
        "cluster",
        "seconds that a node with an expired lease keeps its actors",
    ),
}
REMOTE_DRIVER_SETTINGS = ("driver_host", "driver_port", "driver_bulk_port", "driver_advertise")
NODE_SETTINGS = tuple(name for name, row in SETTINGS.items() if row.scope == "node")
CLUSTER_SETTINGS = tuple(name for name, row in SETTINGS.items() if row.scope == "cluster")


@dataclass(frozen=True, slots=True)
class Resolved:
    """The resolved settings, and the source of each."""

    values: dict[str, Any]
    origins: dict[str, str]
    sources: tuple[str, ...] = ()
    """All sources, in order of precedence."""

    def node(self) -> dict[str, Any]:
        """Return the settings that apply to every node."""
        return {name: self.values[name] for name in NODE_SETTINGS if name in self.values}

    def is_explicit(self, name: str) -> bool:
        """Return whether a setting was given in the code or on the command line."""
        return name in self.values and self._rank(name) == 0

    def cluster(self) -> dict[str, Any] | None:
        """Return the cluster settings, or None for a standalone node.

        Raises OptionError if they contradict each other.
        """
        settings = {name: self.values[name] for name in CLUSTER_SETTINGS if name in self.values}
        head, join = settings.pop("head", False), settings.get("join", [])
        if head and join:
            ranks = [self._rank("head"), self._rank("join")]
            if ranks[0] == ranks[1]:
                raise errors.OptionError(
                    f"{self.origins['join']}: a node is the head of a cluster or joins one: leave"
                    " out head or join",
                    option="join",
                )
            if ranks[0] < ranks[1]:
                del settings["join"]
        if self.is_explicit("plain_port") and settings.get("encrypt_objects", True):
            raise errors.OptionError(
                f"{self.origins['plain_port']}: plain_port applies only with encrypt_objects=false",
                option="plain_port",
            )
        if self.is_explicit("direct_port") and not settings.get("direct_links", True):
            raise errors.OptionError(
                f"{self.origins['direct_port']}: direct_port applies only with direct_links=true",
                option="direct_port",
            )
        if head and settings.get("bootstrap") and "join" not in settings:
            raise errors.OptionError(
                f"{self.origins['bootstrap']}: bootstrap needs join with the addresses of the"
                " initial voters, instead of head",
                option="bootstrap",
            )
        if head or join:
            return settings
        for name in settings:
            # A file may be shared by all commands, but an explicit argument must not be ignored.
            if self._rank(name) == 0:
                raise errors.OptionError(
                    f"{self.origins[name]}: {name} applies only to a cluster node: set head"
                    " or join too",
                    option=name,
                )
        return None

    def _rank(self, name: str) -> int:
        """Return the precedence of a setting's source, where 0 is the highest."""
        return list(self.sources).index(self.origins[name])


def resolve(
    explicit: Mapping[str, Any],
    *,
    environ: Mapping[str, str] | None = None,
    directory: str | None = None,
    called: str = "zray.init()",
) -> Resolved:
    """Merge and validate the settings of all sources.

    Args:
        explicit: the arguments from the code or the command line; None values are unset.
        environ: the environment variables; by default, this process's.
        directory: the start of the upward search for a file; by default, the current directory.
        called: the name of the caller, for error messages.

    Raises OptionError for an unknown name or an invalid value.
    """
    environ = os.environ if environ is None else environ
    values: dict[str, Any] = {}
    origins: dict[str, str] = {}
    sources: list[tuple[str, Mapping[str, Any]]] = [
        (called, {name: value for name, value in explicit.items() if value is not None}),
        ("environment", _variables(environ)),
        *ray_variables.sources(environ),
        _file_settings(environ, directory),
        _user_settings(environ),
    ]
    for origin, settings in sources:
        for name, value in settings.items():
            checked = _validated(name, value, origin)  # Validate overridden values too.
            if name not in values:
                values[name], origins[name] = checked, origin
    if "address" in values:
        values["address"] = ray_variables.translate_address(values["address"], environ)
    return Resolved(values, origins, tuple(origin for origin, _settings in sources))


def stall_threshold_s(explicit: float | None = None) -> float:
    """Return the setting stall_s, with which `status` and the dashboard query the nodes."""
    settings = resolve({"stall_s": explicit}, called="--stall-s")
    return float(settings.values.get("stall_s", STALL_S))


def _validated(name: str, value: Any, origin: str) -> Any:
    row = SETTINGS.get(name)
    if row is None:
        _raise_unknown(name, origin)
    try:
        return row.check(name, value)
    except WrongValueError as error:
        label = f"ZRAY_{name.upper()}" if origin == "environment" else name
        kind = errors.OptionTypeError if isinstance(error, WrongTypeError) else errors.OptionError
        raise kind(f"{label}={value!r} ({origin}): {error}", option=name) from None


def _raise_unknown(name: str, origin: str) -> NoReturn:
    close = difflib.get_close_matches(name, SETTINGS, 1)
    hint = f"did you mean {close[0]}?" if close else f"there are {', '.join(SETTINGS)}"
    raise errors.OptionError(f"{origin}: unknown setting {name!r}: {hint}", option=name)


def _variables(environ: Mapping[str, str]) -> dict[str, str]:
    settings: dict[str, str] = {}
    for variable, value in environ.items():
        if not variable.startswith("ZRAY_") or variable in _OTHER_VARIABLES or not value.strip():
            continue
        name = variable.removeprefix("ZRAY_").lower()
        value = value.strip()  # An environment file from Windows leaves a carriage return.
        if name not in SETTINGS:
            known = [f"ZRAY_{each.upper()}" for each in SETTINGS] + sorted(_OTHER_VARIABLES)
            close = difflib.get_close_matches(variable, known, 1)
            hint = f"did you mean {close[0]}?" if close else f"there are {', '.join(known)}"
            raise errors.OptionError(
                f"environment: unknown variable {variable}: {hint}", option=name
            )
        settings[name] = value
    return settings


# -- files -------------------------------------------------------------------------------------


def _file_settings(environ: Mapping[str, str], directory: str | None) -> tuple[str, dict[str, Any]]:
    configured_path = environ.get("ZRAY_CONFIG")
    if configured_path:
        return configured_path, _read(configured_path)
    try:
        current = os.path.abspath(directory or os.getcwd())
    except FileNotFoundError:
        return "no file", {}  # The current directory was deleted.
    while True:
        for name in _FILES:
            path = os.path.join(current, name)
            if os.path.isfile(path):
                settings = _read(path)
                if settings or name == "zray.toml":
                    return path, settings
        parent = os.path.dirname(current)
        if parent == current or os.path.exists(os.path.join(current, ".git")):
            return "no file", {}  # The search stops at the repository's root.
        current = parent


def user_file(environ: Mapping[str, str]) -> str | None:
    """Return the path of the user's settings file, or None if the environment gives no home."""
    base = environ.get("XDG_CONFIG_HOME")
    if not base and environ.get("HOME"):
        base = os.path.join(environ["HOME"], ".config")
    return os.path.join(base, "zray", "zray.toml") if base else None


def _user_settings(environ: Mapping[str, str]) -> tuple[str, dict[str, Any]]:
    path = user_file(environ)
    if environ.get("ZRAY_CONFIG") or path is None or not os.path.isfile(path):
        return "no file of the user", {}
    return path, _read(path)


def _read(path: str) -> dict[str, Any]:
    try:
        with open(path, "rb") as file:
            data = file.read()
    except OSError as error:
        raise errors.OptionError(
            f"{path} cannot be read: {error.strerror}", option="config"
        ) from None
    in_pyproject = os.path.basename(path) == "pyproject.toml"
    if in_pyproject and b"zray" not in data.replace(b"\0", b""):
        return {}  # This saves the 5 ms of importing a TOML parser.
    import tomllib

    try:
        parsed = tomllib.loads(decode_text(data))
    except ValueError as error:
        raise errors.OptionError(
            f"{path} can't be read as TOML: {error}", option="config"
        ) from None
    if in_pyproject:
        parsed = parsed.get("tool", {}).get("zray", {})
    elif isinstance(parsed.get("zray"), dict):
        raise errors.OptionError(
            f"{path}: this file takes settings without a heading: remove the line [zray]",
            option="config",
        )
    if not isinstance(parsed, dict):
        raise errors.OptionError(f"{path}: [tool.zray] must be a table", option="config")
    return parsed


# -- Ray's options of init() ---------------------------------------------------------------------

_UNSUPPORTED = {
    **dict.fromkeys(
        (name for name in CLUSTER_SETTINGS if name != "keys"),
        "start a cluster node with `zray-node start --head`; to set where the nodes reach"
        " a remote driver, use driver_host, driver_port and related settings",
    ),
    "local_mode": "use the function itself: f.__wrapped__(...)",
    "storage": "pass a directory to the tasks, or use durable= for an actor's state",
    "allow_multiple": "a process has one session; use a process for each cluster",
    "job_config": "it must be a zray.job_config.JobConfig; or use runtime_env and namespace",
}
_IGNORED_RAY_OPTIONS = (
    *("include_dashboard", "enable_resource_isolation"),
    *("cgroup_path", "system_reserved_cpu", "system_reserved_memory", "proxy_server_url"),
)
"""Ray's options that do not affect results. Those that begin with an underscore also do not."""
_INAPPLICABLE_RAY_OPTIONS = (
    *("dashboard_host", "dashboard_port", "dashboard_agent_listen_port"),
    *("configure_logging", "logging_format", "_redis_username", "_redis_password"),
    *("_enable_object_reconstruction", "_skip_env_hook", "_driver_object_store_memory"),
    *("_redis_max_memory", "_node_name"),
)
"""Ray's options that configure parts that zray does not need, or ask for what it always does.
Libraries pass them where the user cannot remove them, so they give no warning."""


_RAY_ALIASES = {"object_spilling_directory": "spill_directory", "_memory": "memory"}


def translate_ray_names(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options of init() with Ray's names translated to zray's."""
    return {_RAY_ALIASES.get(name, name): value for name, value in options.items()}


def apply_job_config(
    options: dict[str, Any], runtime_env: Any, namespace: str | None
) -> tuple[Any, str | None]:
    """Remove a JobConfig from ``options``, and return the effective runtime_env and namespace.

    The explicit arguments take precedence over the JobConfig.
    """
    if isinstance(config := options.get("job_config"), JobConfig):
        del options["job_config"]
        runtime_env = config.runtime_env if runtime_env is None else runtime_env
        namespace = config.ray_namespace if namespace is None else namespace
    return runtime_env, namespace


def logging_level(level: Any) -> int | None:
    """Return the level that init() sets, or None. A level's name may be in any case."""
    import logging

    if level is None:
        return None
    levels = logging.getLevelNamesMapping()
    number = levels.get(level, levels.get(level.upper())) if isinstance(level, str) else level
    if not isinstance(number, int):
        kind = errors.OptionError if isinstance(level, str) else errors.OptionTypeError
        raise kind(
            f"logging_level={level!r}: it must be an int or one of {', '.join(levels)}",
            option="logging_level",
        )
    return number


def drop_ignored_options(
    options: Mapping[str, Any], called: str, *, callers: int, others: Sequence[str] = ()
) -> dict[str, Any]:
    """Remove Ray's options that do not affect results, with one warning for all of them.

    Args:
        called: the name of the caller, for the warning.
        callers: the number of zray's frames between this function and the user's code.
        others: additional options to remove.
    """
    known = (*_IGNORED_RAY_OPTIONS, *_INAPPLICABLE_RAY_OPTIONS, *others)
    ignored = [name for name in options if name in known or name.startswith("_")]
    enabled = [name for name in ignored if options[name] and name not in _INAPPLICABLE_RAY_OPTIONS]
    if enabled:
        warnings.warn(
            f"{called} accepts {', '.join(enabled)} for compatibility with Ray, and ignores it",
            stacklevel=2 + callers,
        )
    return {name: value for name, value in options.items() if name not in ignored}


def refuse_unsupported(options: Mapping[str, Any]) -> None:
    """Raise OptionError for options that init() does not support, unless they are None."""
    for name, value in drop_ignored_options(options, "zray.init()", callers=3).items():
        if name in _UNSUPPORTED and (value is None or (value is False and name not in SETTINGS)):
            continue
        why = _UNSUPPORTED.get(name)
        if why is None:
            known = [each for each in SETTINGS if each not in _UNSUPPORTED]
            known += ["ignore_reinit_error", "runtime_env", "logging_level", "_temp_dir"]
            close = difflib.get_close_matches(name, known, 1)
            why = f"did you mean {close[0]}?" if close else f"init() takes {', '.join(known)}"
        raise errors.OptionError(
            f"zray.init() does not honour {name}={value!r}: {why}", option=name
        )


def session_env(runtime_env: Any) -> dict[str, Any]:
    """Validate the runtime_env of init(). Raise RuntimeEnvSetupError if it is unsupported."""
    if runtime_env is None:
        return {}
    from zray.options import runtime_env as env_options

    try:
        return env_options.runtime_env("runtime_env", runtime_env)
    except WrongValueError as error:
        description = f"zray.init(runtime_env={runtime_env!r})"
        raise env_options.setup_error(description, error) from None


def inherit_job_env(
    own: dict[str, Any],
    directory: str | None,
    environ: Mapping[str, str],
    *,
    is_embedded: bool = False,
) -> dict[str, Any]:
    """Merge the runtime_env of init() into that of `zray-node run`, as a task's is into its job's.

    Args:
        directory: the node that the driver connects to, or None if it starts one.
        is_embedded: the workers inherit `environ`, in which the job's variables are expanded.
    """
    job = JobContext.of(environ)
    inherited: dict[str, Any] = {}
    if job is None or job.directory == directory:  # A job's files exist only in its own cluster.
        inherited = json.loads(environ.get(JOB_ENV_VARIABLE, "{}"))
    for name, value in inherited.get("env_vars", {}).items():
        if is_embedded and has_reference(value):  # A worker would extend "${A}:x" a second time.
            inherited["env_vars"][name] = environ.get(name, value)
    if own.keys() & INSTALLERS:
        inherited = {part: value for part, value in inherited.items() if part not in INSTALLERS}
    # Programs pass all of os.environ as env_vars, but some variables describe only the driver.
    variables = {
        name: value
        for name, value in (inherited.get("env_vars", {}) | own.get("env_vars", {})).items()
        if name not in (JOB_ENV_VARIABLE, CONTEXT_VARIABLE, WORKER_VARIABLE, NODE_VARIABLE)
        and not (name in ("ZRAY_ADDRESS", "RAY_ADDRESS") and value == directory)
    }
    merged = inherited | own
    return merged | {"env_vars": variables} if "env_vars" in merged else merged


def refuse_node_settings(explicit: Mapping[str, Any], location: str) -> None:
    """Raise OptionError if node settings were given for a node that is already running."""
    for name, value in explicit.items():
        # Ray ignores _temp_dir for a running node, and libraries pass it in either case.
        if value is not None and not (name == "_temp_dir" and is_alias_active()):
            raise errors.OptionError(
                f"zray.init({name}={value!r}) connects to the node at {location}, which has"
                " its settings already: pass this one to `zray-node start`, or pass"
                " address='local' to start a node of your own",
                option=name,
            )
