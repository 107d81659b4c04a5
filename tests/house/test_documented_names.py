"""Every name, parameter and flag that the manual of the last release shows still exists.

documented_names.txt has one on each line. After a release, replace that file with the output of
`python -m tests.house.test_documented_names`. Other tests check what the names do.
"""

import importlib
import inspect
import re
from annotationlib import Format
from collections.abc import Iterator
from enum import Enum
from pathlib import Path
from typing import Any

import typer

DOCUMENTED = Path(__file__).with_name("documented_names.txt")
REPOSITORY = Path(__file__).parents[2]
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
    """Return the current public names, in the format of documented_names.txt."""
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
        signature = inspect.signature(function, annotation_format=Format.FORWARDREF)
    except TypeError, ValueError:  # Written in C.
        return
    for each in signature.parameters.values():
        if each.name != "self" and not each.name.startswith("_"):
            yield f"{name}({each.name})"


def _of_command(name: str, command: Any) -> Iterator[str]:
    yield name
    for parameter in command.params:
        for flag in parameter.opts if parameter.param_type_name == "option" else ():
            yield f"{name} {flag}"
    for each, below in getattr(command, "commands", {}).items():
        yield from _of_command(f"{name} {each}", below)


def shown_in(pages: list[str], names: list[str]) -> list[str]:
    """Return the names that appear in the code blocks or the inline code of some page.

    A member or a parameter counts only on a page that also shows its owner. A flag may be on
    another page than its command, because the table of settings names no commands.
    """
    code = [" ".join(re.findall(r"(?s)```.*?```|`[^`]+`", page)) for page in pages]
    words = [set(re.findall(r"\w+", each)) for each in code]
    all_code = " ".join(code)
    all_words = set(re.findall(r"[\w-]+", all_code))

    def is_shown(name: str) -> bool:
        if name.startswith("zray-node"):
            return " ".join(name.split()[:2]) in all_code and set(name.split()) <= all_words
        module = max((each for each in MODULES if name.startswith(f"{each}.")), key=len)
        with_owner = set(re.findall(r"\w+", name.removeprefix(module))[-2:])
        return any(with_owner <= each for each in words)

    return [*filter(is_shown, names)]


def manual_pages(repository: Path) -> list[str]:
    """Return the text of each page for users. The examples count as code blocks."""
    docs = repository / "docs"
    pages = [each for each in docs.rglob("*.md") if not each.is_relative_to(docs / "internals")]
    examples = [f"```{each.read_text()}```" for each in docs.glob("examples/**/*.py")]
    return [each.read_text() for each in (repository / "README.md", *pages)] + examples


def test_every_documented_name_parameter_and_flag_still_exists() -> None:
    documented = DOCUMENTED.read_text().splitlines()
    assert len(documented) > 100
    gone = sorted(set(documented) - set(public_names()))
    assert not gone, f"the last release's manual shows names that are missing: {gone}"


def test_a_name_counts_as_shown_only_in_code_and_beside_its_owner() -> None:
    pages = ["Call `zray.get(ref, timeout=1)`, and put it.", "```sh\nzray-node stop --force\n```"]
    shown = ["zray.get", "zray.get(timeout)", "zray-node stop", "zray-node stop --force"]
    others = ["zray.put", "zray.wait(timeout)", "zray-node drain --force", "zray-node stop --dir"]
    assert shown_in(pages, shown + others) == shown


def test_the_functions_of_the_state_api_have_their_own_names():
    functions = inspect.getmembers(importlib.import_module("zray.util.state"), inspect.isfunction)
    assert not [name for name, each in functions if each.__qualname__ != name]


if __name__ == "__main__":
    print("\n".join(shown_in(manual_pages(REPOSITORY), public_names())))
