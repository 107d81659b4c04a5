"""Every public name, parameter and flag of the earlier releases still exists.

released_names.txt has one on each line. After a release, add that release's names to it:
`python -m tests.house.test_released_names` prints them. Other tests check what the names do.
"""

import importlib
import inspect
from collections.abc import Iterator
from enum import Enum
from pathlib import Path
from typing import Any

import typer

RELEASED = Path(__file__).with_name("released_names.txt")
MODULES = (
    *("zray", "zray.actor", "zray.exceptions", "zray.testing", "zray.util"),
    *("zray.util.actor_pool", "zray.util.kv", "zray.util.multiprocessing", "zray.util.queue"),
    *("zray.util.placement_group", "zray.util.scheduling_strategies", "zray.util.state"),
    *("zray.cloudpickle", "zray.cluster_utils", "zray.dag", "zray.errors", "zray.internal"),
    *("zray.job_config", "zray.logging_config", "zray.pytest_plugin", "zray.remote_function"),
    *("zray.runtime_context", "zray.runtime_env", "zray.state", "zray.types"),
    *("zray.experimental", "zray.experimental.locations", "zray.experimental.state"),
    *("zray.experimental.tqdm_ray", "zray.util.annotations", "zray.util.check_serialize"),
    *("zray.util.collective", "zray.util.collective.types", "zray.util.debug"),
    *("zray.util.executor", "zray.util.gymnasium", "zray.util.joblib", "zray.util.metrics"),
    *("zray.util.serialization", "zray.autoscaler.sdk", "zray.alias.job_submission"),
)


def public_names() -> list[str]:
    """Return the current public names, in the format of released_names.txt."""
    result = {line for module in MODULES for line in _of_module(module)}
    from zray.cli.commands import app

    return sorted(result | set(_of_command("zray-node", typer.main.get_command(app))))


def _of_module(module: str) -> Iterator[str]:
    loaded = importlib.import_module(module)
    for name in getattr(loaded, "__all__", None) or _own_names(loaded):
        value = getattr(loaded, name)
        yield f"{module}.{name}"
        if inspect.isclass(value):
            yield from _of_class(f"{module}.{name}", value)
        # The order of imports decides whether zray.util.placement_group is the function or its
        # callable module. The function is listed under that module.
        elif callable(value) and f"{module}.{name}" not in MODULES:
            yield from _parameters(f"{module}.{name}", value)


def _own_names(module: Any) -> list[str]:
    """Return what a module without __all__ defines, and the limits that it offers."""
    return [
        name
        for name, value in vars(module).items()
        if not name.startswith("_")
        and (getattr(value, "__module__", None) == module.__name__ or name.endswith("_MAX"))
    ]


def _of_class(name: str, cls: type) -> Iterator[str]:
    if not issubclass(cls, BaseException | Enum):  # Python defines their parameters.
        yield from _parameters(name, cls)
    for member in dir(cls):
        value = inspect.getattr_static(cls, member)
        if member.startswith("_") or not _is_ours(cls, member):
            continue
        yield f"{name}.{member}"
        if inspect.isfunction(value):
            yield from _parameters(f"{name}.{member}", value)


def _is_ours(cls: type, member: str) -> bool:
    return any(member in vars(each) and each.__module__.startswith("zray") for each in cls.__mro__)


def _parameters(name: str, function: Any) -> Iterator[str]:
    try:
        parameters = inspect.signature(function).parameters.values()
    except TypeError, ValueError:  # Written in C.
        return
    for each in parameters:
        if each.name != "self" and not each.name.startswith("_"):
            yield f"{name}({each.name})"


def _of_command(name: str, command: Any) -> Iterator[str]:
    yield name
    for parameter in command.params:
        for flag in parameter.opts if parameter.param_type_name == "option" else ():
            yield f"{name} {flag}"
    for each, below in getattr(command, "commands", {}).items():
        yield from _of_command(f"{name} {each}", below)


def test_every_released_name_parameter_and_flag_still_exists():
    released = RELEASED.read_text().splitlines()
    assert len(released) > 100
    gone = sorted(set(released) - set(public_names()))
    assert not gone, f"released names are missing: {gone}"


def test_the_functions_of_the_state_api_have_their_own_names():
    functions = inspect.getmembers(importlib.import_module("zray.util.state"), inspect.isfunction)
    assert not [name for name, each in functions if each.__qualname__ != name]


if __name__ == "__main__":
    print("\n".join(public_names()))
